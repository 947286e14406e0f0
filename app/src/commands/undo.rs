//! `knarr undo`: previews a plan, asks for confirmation, and does the plan's IO.

mod consequences;

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use knarr_api_core::{ApiRequest, ClientError, LabelSelector};
use knarr_client::Client;
use knarr_diagnosis::Cluster;
use knarr_history_core::Scope;
use knarr_json_core::Value;
use knarr_os::clock::resolve_time_of_day;
use knarr_process::confirm::{self, ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_undo_core::{
    Api, Filter, Options, Outcome, Plan, Point, Selection, StalePod, USER_AGENT, execute, prepare,
    prepare_selection,
};

use super::why::{ClusterFlags, read_files};

const PAUSE: Duration = Duration::from_millis(500);
/// A reason to wait is printed once it has lasted this many pauses.
const QUIET_PAUSES: u32 = 4;

/// Flags of `knarr undo`.
#[derive(Clone, Debug, Args)]
#[command(
    group = ArgGroup::new("objects").args(["words", "filename", "selector"]).multiple(true),
    group = ArgGroup::new("target")
        .args(["words", "filename", "selector", "change", "revision"])
        .multiple(true),
    // A script must not take back whatever its user did last.
    group = ArgGroup::new("unattended").arg("yes").requires("target"),
)]
pub(crate) struct UndoFlags {
    /// Objects, as for kubectl: deploy/web svc/web [default: your last change].
    #[arg(value_name = "OBJECT")]
    words: Vec<String>,
    /// Take back the last change of the objects in a file or directory.
    ///
    /// `-` is standard input.
    #[arg(long, short, value_name = "FILE", conflicts_with_all = ["words", "revision"])]
    filename: Vec<PathBuf>,
    /// Take back the last change of the objects that match this label selector.
    #[arg(long, short = 'l', value_name = "SELECTOR", conflicts_with = "revision")]
    selector: Option<String>,
    /// Take back the whole change with this revision in `knarr history`.
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["objects", "revision"])]
    change: Option<u64>,
    /// Go back to this revision or time; a namespace with its contents.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, requires = "objects")]
    at: Option<String>,
    /// Take back only the edit with this revision in `knarr history`.
    ///
    /// Without an object, it takes a list of revisions.
    #[arg(long, value_name = "NUMBER", value_delimiter = ',', conflicts_with = "at")]
    revision: Vec<u64>,
    /// Also delete the objects that were created since.
    #[arg(long)]
    prune: bool,
    /// Write over newer objects and later edits; start Pods even on a newer claim or version.
    #[arg(long)]
    overwrite: bool,
    /// Restart workloads that hold a replaced value or token; delete Pods that block a rollout.
    #[arg(long)]
    restart: bool,
    /// Time to wait for terminating objects, webhooks, volumes and Pods.
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u64,
    #[command(flatten)]
    confirm: ConfirmFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// A remote API server and the real clock.
pub(super) struct Remote {
    client: Client,
    timeout: Duration,
    first_pause: Option<Instant>,
    /// The reason of the latest pauses, and their number.
    reason: String,
    pauses: u32,
}

impl Remote {
    /// `timeout` limits the time of all pauses.
    pub(super) fn new(client: &Client, timeout: Duration) -> Self {
        let client = client.clone().named(USER_AGENT);
        Self { client, timeout, first_pause: None, reason: String::new(), pauses: 0 }
    }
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

pub(crate) async fn run(flags: &UndoFlags) -> Result<(), Fatal> {
    let (cluster, namespace) = flags.cluster.connect()?;
    let namespace = namespace.as_deref().unwrap_or("default");
    let mut api = Remote::new(cluster.client(), Duration::from_secs(flags.timeout));

    let plan = make_plan(flags, &cluster, namespace, &mut api).await?;

    let selection = flags.cluster.selection();
    if plan.is_empty() {
        print_line(format_args!("{plan}\nThere is nothing to change."));
    } else if confirm_preview(flags.confirm, &preview(flags, &cluster, &plan))? {
        print_line(format_args!("To resume if interrupted: {}{selection}", plan.repeat_command()));
        if let Some(command) = plan.reverse_command() {
            print_line(format_args!("To take this undo back: {command}{selection}"));
        }
    }
    if flags.confirm.dry_run {
        return check(&plan.problems);
    }

    // An empty plan may be that of an undo which was interrupted before its checks.
    let mut outcome = execute(&mut api, &plan).await;
    if plan.is_empty() && outcome.is_undone() {
        return Ok(());
    }
    if wants_restart(flags, &outcome)? {
        // The prompt must not use up the time.
        api.first_pause = None;
        outcome.restart(&mut api, &format!("{:.0}", jiff::Timestamp::now())).await;
    }
    report(&outcome, "Undone.", &selection)
}

/// The plan with its consequences. With `--yes`, no decision depends on those.
fn preview(flags: &UndoFlags, cluster: &Cluster, plan: &Plan) -> String {
    match flags.confirm.yes && !flags.confirm.dry_run {
        true => plan.to_string(),
        false => format!("{plan}{}", consequences::describe(cluster.client(), plan, flags.restart)),
    }
}

/// Shows the preview. Returns false after a dry run.
pub(super) fn confirm_preview(confirm: ConfirmFlags, preview: &str) -> Result<bool, Fatal> {
    // The usual refusal would put the whole preview on one line.
    if !confirm.yes && !confirm.dry_run && !io::stdin().is_terminal() {
        eprintln!("{preview}");
        return Err(Fatal("nothing was changed: add --yes to do it".to_owned()));
    }
    confirm.confirm(preview, Unattended::Refuse)
}

async fn make_plan(
    flags: &UndoFlags,
    cluster: &Cluster,
    namespace: &str,
    api: &mut Remote,
) -> Result<Plan, Fatal> {
    let options = Options { prune: flags.prune, overwrite: flags.overwrite };
    let moment = flags.at.as_deref().map(resolve_time_of_day);
    let words = knarr_diagnosis_core::Selection {
        words: &flags.words,
        manifests: &[],
        namespace,
        selector: flags.selector.as_deref().unwrap_or_default(),
    };
    let targets = cluster.ask(|known| words.named(known)).await??;
    let scopes = Vec::from_iter(targets.iter().map(|target| target.scope()));

    let selection = match (&scopes[..], &flags.revision[..]) {
        _ if flags.selector.is_some() || !flags.filename.is_empty() => {
            Selection::Matching(filter(flags, scopes, namespace)?, moment)
        }
        _ if scopes.iter().any(|scope| scope.name.is_empty()) => {
            return Err(Fatal("expected KIND/NAME or KIND NAME, such as pod/web".to_owned()));
        }
        ([], []) => flags.change.map_or(Selection::LastChange, Selection::Change),
        ([], revisions) => Selection::Revisions(revisions.to_vec()),
        ([scope], [] | [_]) => {
            let edit = flags.revision.first().map_or(Point::LastEdit, |it| Point::Revision(*it));
            return Ok(prepare(api, scope, &moment.map_or(edit, Point::Moment), options).await?);
        }
        (_, []) => Selection::Objects(scopes, moment),
        _ => return Err(Fatal("for several edits, give --revision without objects".to_owned())),
    };
    Ok(prepare_selection(api, &selection, options).await?)
}

fn filter(flags: &UndoFlags, mut kinds: Vec<Scope>, namespace: &str) -> Result<Filter, Fatal> {
    let whole_namespace = Scope { namespace: namespace.to_owned(), ..Scope::default() };
    let scope = kinds.pop().unwrap_or(whole_namespace);
    if !kinds.is_empty() {
        return Err(Fatal("-l takes one kind, or none for all kinds".to_owned()));
    }

    // An unset shell variable must not select everything.
    if flags.selector.as_ref().is_some_and(|selector| selector.trim().is_empty()) {
        return Err(Fatal("the selector of -l is empty".to_owned()));
    }
    let selector = flags.selector.as_deref().map(LabelSelector::parse).transpose();
    let selector = selector.map_err(|error| Fatal(format!("invalid selector: {error}")))?;
    Ok(Filter { scope, manifests: read_files(&flags.filename)?, selector })
}

/// Asks on a terminal, unless a flag has decided.
fn wants_restart(flags: &UndoFlags, outcome: &Outcome) -> Result<bool, Fatal> {
    let pods = Vec::from_iter(outcome.stale_pods.iter().filter(|pod| pod.is_restartable()));
    if pods.is_empty() || !outcome.problems.is_empty() {
        return Ok(false);
    }
    if flags.restart || flags.confirm.yes || !io::stdin().is_terminal() {
        return Ok(flags.restart);
    }

    pods.iter().for_each(|pod| eprintln!("{pod}"));
    Ok(confirm::ask("Restart them?")?)
}

/// Prints what differs from the past. Any difference fails the command.
pub(super) fn report(outcome: &Outcome, success: &str, selection: &str) -> Result<(), Fatal> {
    let stale_pods = outcome.stale_pods.iter().map(StalePod::to_string).collect();
    for (label, lines) in [
        ("Warning", &outcome.unchecked),
        ("Differs", &outcome.differences),
        ("Not ready", &outcome.unready),
        ("Needs a restart", &stale_pods),
        ("Incomplete", &outcome.problems),
    ] {
        lines.iter().for_each(|line| eprintln!("{label}: {line}"));
    }
    check(&outcome.problems)?;

    if outcome.is_undone() {
        print_line(success);
        return Ok(());
    }

    if !outcome.stale_pods.is_empty() {
        print_line("Restored, but not in effect until those Pods are restarted.");
    } else if !outcome.unready.is_empty() {
        print_line(format_args!(
            "Restored, but not ready yet. For the cause: knarr why -A{selection}"
        ));
    } else if !outcome.differences.is_empty() {
        print_line("Restored, with the differences above.");
    } else {
        print_line("Restored, but not fully checked.");
    }
    Err(Fatal("the objects were written, but the earlier state is not confirmed".to_owned()))
}

pub(super) fn check(problems: &BTreeSet<String>) -> Result<(), Fatal> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(Fatal("not everything can be brought back: see above".to_owned()))
}
