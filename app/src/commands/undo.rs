//! `knarr undo`: previews a plan, asks for confirmation, and does the plan's IO.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use clap::Args;
use knarr_api_core::{ApiRequest, ClientError};
use knarr_client::Client;
use knarr_diagnosis_core::Target;
use knarr_json_core::Value;
use knarr_os::clock::resolve_time_of_day;
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_undo_core::{Api, Options, Point, execute, prepare};

use super::why::ClusterFlags;

const PAUSE: Duration = Duration::from_millis(500);
/// A reason to wait is printed once it has lasted this many pauses.
const QUIET_PAUSES: u32 = 4;

/// Flags of `knarr undo`.
#[derive(Clone, Debug, Args)]
pub(crate) struct UndoFlags {
    /// The object, as for kubectl: namespace/shop or deploy/web.
    #[arg(value_name = "OBJECT", required = true)]
    words: Vec<String>,
    /// Go back to this revision or time; a namespace with its contents.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    at: Option<String>,
    /// Take back only the edit with this revision in `knarr history`.
    #[arg(long, value_name = "NUMBER", conflicts_with = "at")]
    revision: Option<u64>,
    /// Also delete the objects that were created since.
    #[arg(long)]
    prune: bool,
    /// Write over newer objects that have the names of deleted ones.
    #[arg(long)]
    overwrite: bool,
    /// Time to wait for terminating objects, webhooks and volumes.
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u64,
    #[command(flatten)]
    confirm: ConfirmFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// A remote API server and the real clock.
struct Remote {
    client: Client,
    timeout: Duration,
    first_pause: Option<Instant>,
    /// The reason of the latest pauses, and their number.
    reason: String,
    pauses: u32,
}

impl Api for Remote {
    async fn send(&mut self, request: ApiRequest) -> Result<Value, ClientError> {
        self.client.request(&request).await
    }

    async fn pause(&mut self, reason: &str) -> bool {
        if self.first_pause.get_or_insert_with(Instant::now).elapsed() >= self.timeout {
            return false;
        }

        if self.reason != reason {
            reason.clone_into(&mut self.reason);
            self.pauses = 0;
        }
        self.pauses += 1;
        if self.pauses == QUIET_PAUSES {
            eprintln!("Waiting for {reason}");
        }

        tokio::time::sleep(PAUSE).await;
        true
    }
}

/// Installs no signal handlers, so that Ctrl-C ends the prompt, and never looks like success.
pub(crate) fn run(flags: &UndoFlags) -> Result<(), Fatal> {
    tokio::runtime::Runtime::new()?.block_on(undo(flags))
}

async fn undo(flags: &UndoFlags) -> Result<(), Fatal> {
    let (cluster, namespace) = flags.cluster.connect()?;
    let namespace = namespace.as_deref().unwrap_or("default");
    let target = cluster.ask(|known| Target::parse(&flags.words, namespace, known)).await??;
    let mut api = Remote {
        client: cluster.client().clone(),
        timeout: Duration::from_secs(flags.timeout),
        first_pause: None,
        reason: String::new(),
        pauses: 0,
    };

    let point = match (&flags.at, flags.revision) {
        (Some(moment), _) => Point::Moment(resolve_time_of_day(moment)),
        (None, Some(revision)) => Point::Revision(revision),
        (None, None) => Point::LastEdit,
    };
    let options = Options { prune: flags.prune, overwrite: flags.overwrite };
    let plan = prepare(&mut api, &target.scope(), &point, options).await?;

    if plan.is_empty() {
        print_line(format_args!("{plan}\nThere is nothing to change."));
        return check(&plan.problems);
    }
    // The usual refusal would put the whole preview on one line.
    if !flags.confirm.yes && !flags.confirm.dry_run && !io::stdin().is_terminal() {
        eprintln!("{plan}");
        return Err(Fatal("nothing was changed: add --yes to do it".to_owned()));
    }
    if !flags.confirm.confirm(&plan.to_string(), Unattended::Refuse)? {
        return check(&plan.problems);
    }

    let selection = flags.cluster.selection();
    print_line(format_args!("To resume if interrupted: {}{selection}", plan.repeat_command()));
    print_line(format_args!("To take this undo back: {}{selection}", plan.reverse_command()));
    let problems = execute(&mut api, &plan).await;

    for problem in &problems {
        eprintln!("Incomplete: {problem}");
    }
    check(&problems)?;
    print_line("Undone.");
    Ok(())
}

fn check(problems: &BTreeSet<String>) -> Result<(), Fatal> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(Fatal("not everything can be brought back: see above".to_owned()))
}
