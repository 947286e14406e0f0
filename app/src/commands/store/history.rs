//! `knarr store log`, `show` and `diff`: query the history in a data directory.

use std::cell::LazyCell;
use std::io::{self, Write as _};
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use knarr_backup::history::{Encoding, KeyFilter, ManagedFields, Users, diff, log, past, show};
use knarr_diagnosis_core::{StoreKey, TargetError, store_keys};
use knarr_json_core::Value;
use knarr_process::fatal::Fatal;
use knarr_store::mvcc::KeyRange;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum HistoryCommand {
    /// List changes with their revision, time, verb and key.
    #[command(after_help = MOMENTS)]
    Log {
        /// Time range [default: all retained history].
        #[arg(long, value_name = "MOMENT[..MOMENT]", allow_hyphen_values = true)]
        at: Option<String>,
        /// Also show the user who made each change.
        #[arg(long)]
        show_users: bool,
        #[command(flatten)]
        place: HistoryFlags,
    },
    /// Print objects as of a point in time.
    #[command(after_help = MOMENTS)]
    Show {
        /// Point in time [default: now].
        #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
        at: Option<String>,
        /// Output format.
        #[arg(long, short = 'o', value_enum, default_value_t = Form::Yaml)]
        output: Form,
        #[command(flatten)]
        place: HistoryFlags,
    },
    /// Show field-level changes between two points in time.
    #[command(after_help = MOMENTS)]
    Diff {
        /// Time range; the end defaults to now.
        #[arg(long, value_name = "MOMENT[..MOMENT]", allow_hyphen_values = true)]
        at: String,
        /// Also show changes to metadata.managedFields.
        #[arg(long)]
        show_managed_fields: bool,
        #[command(flatten)]
        place: HistoryFlags,
    },
}

/// The store and the keys to read.
#[derive(Clone, Debug, Args)]
pub(crate) struct HistoryFlags {
    /// Data directory of the control plane.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    data_dir: PathBuf,
    /// Namespace of the objects [default: default for KIND/NAME, otherwise all].
    #[arg(long, short, value_name = "NAMESPACE")]
    namespace: Option<String>,
    /// Objects as kubectl names them, such as deploy/web or nodes [default: all].
    ///
    /// Also KIND/NAMESPACE/NAME, KIND/NAMESPACE/, or a key under /registry/; a trailing / makes it
    /// a prefix.
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
}

impl HistoryFlags {
    fn resolve(&self) -> Vec<StoreKey> {
        // An unreadable store is reported by the query that follows.
        let definitions = LazyCell::new(|| self.definitions().unwrap_or_default());
        store_keys(&self.keys, self.namespace.as_deref(), || Vec::clone(&definitions))
    }

    fn definitions(&self) -> Result<Vec<Value>, Fatal> {
        let past = past(&self.data_dir)?;
        let stored = past.state(&KeyRange::prefix(DEFINITIONS), past.newest())?.kvs;
        Ok(stored.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok()).collect())
    }
}

/// The value of `store show --output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Form {
    /// One YAML document per object.
    Yaml,
    /// One JSON object per line.
    Json,
}

const MOMENTS: &str = "A MOMENT is a revision (1234), a timestamp (2026-11-28T12:00:00Z), or a \
                       relative time (-10m, \"1h30m ago\"). Times have a resolution of one second.";

const DEFINITIONS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

pub(crate) fn run(command: HistoryCommand) -> Result<(), Fatal> {
    let (HistoryCommand::Log { place, .. }
    | HistoryCommand::Show { place, .. }
    | HistoryCommand::Diff { place, .. }) = &command;
    let resolved = place.resolve();
    let keys: Vec<String> = resolved.iter().map(|it| it.key.clone()).collect();
    // Resolved keys already have their namespace.
    let namespace = place.namespace.as_deref().filter(|name| keys.is_empty() && !name.is_empty());
    let filter = KeyFilter { keys: &keys, namespace };
    let data = &place.data_dir;

    let out = &mut io::BufWriter::new(io::stdout().lock());
    let matched = match &command {
        HistoryCommand::Log { at, show_users, .. } => {
            let users = if *show_users { Users::Show } else { Users::Hide };
            log(data, filter, at.as_deref().unwrap_or_default(), users, out)
        }
        HistoryCommand::Show { at, output, .. } => {
            show(data, filter, at.as_deref(), (*output).into(), out)
        }
        HistoryCommand::Diff { at, show_managed_fields, .. } => {
            let fields =
                if *show_managed_fields { ManagedFields::Show } else { ManagedFields::Hide };
            diff(data, filter, at, fields, out)
        }
    };

    match matched.and_then(|matched| out.flush().map(|()| matched).map_err(Into::into)) {
        // The reader has closed the pipe, as `head` does.
        Err(knarr_backup::Error::Io(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(knarr_backup::Error::Io(error)) => {
            Err(Fatal(format!("failed to write the output: {error}")))
        }
        matched => report_unmatched(&command, &resolved, &matched?),
    }
}

/// Reports the keys that produced no output. `matched` has an entry for each key.
fn report_unmatched(
    command: &HistoryCommand,
    keys: &[StoreKey],
    matched: &[bool],
) -> Result<(), Fatal> {
    let is_show = matches!(command, HistoryCommand::Show { .. });
    let mut problems = Vec::new();
    for (StoreKey { key, unknown_kind }, _) in keys.iter().zip(matched).filter(|(_, it)| !**it) {
        problems.push(match unknown_kind {
            Some(word) => TargetError::Kind(word.clone()).to_string(),
            None if is_show => format!("no matching objects at that time: {key}"),
            None => format!("no changes in that time range: {key}"),
        });
    }

    // A known kind without changes is not an error.
    let is_answered = !is_show && keys.iter().all(|it| it.unknown_kind.is_none());
    if is_answered || matched.contains(&true) {
        problems.iter().for_each(|problem| eprintln!("{problem}"));
        return Ok(());
    }

    if problems.is_empty() {
        problems.push("no objects at that time".to_owned());
    }
    Err(Fatal(problems.join("; ")))
}

impl From<Form> for Encoding {
    fn from(form: Form) -> Self {
        match form {
            Form::Yaml => Self::Yaml,
            Form::Json => Self::Json,
        }
    }
}
