//! `knarr store log`, `show` and `diff`: query the history in a data directory.

use std::io::{self, Write as _};
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use knarr_backup::history::{Encoding, diff, log, show};

use crate::base::fatal::Fatal;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum HistoryCommand {
    /// List changes with their revision, time, verb and key.
    #[command(after_help = MOMENTS)]
    Log {
        /// Time range [default: all retained history].
        #[arg(long, value_name = "MOMENT[..MOMENT]", allow_hyphen_values = true)]
        at: Option<String>,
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
    /// Keys such as pods/default/web, or prefixes such as pods/default/ [default: all].
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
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

pub(crate) fn run(command: HistoryCommand) -> Result<(), Fatal> {
    let out = &mut io::BufWriter::new(io::stdout().lock());
    let done = match command {
        HistoryCommand::Log { at, place } => {
            log(&place.data_dir, &place.keys, at.as_deref().unwrap_or_default(), out)
        }
        HistoryCommand::Show { at, output, place } => {
            show(&place.data_dir, &place.keys, at.as_deref(), output.into(), out)
        }
        HistoryCommand::Diff { at, place } => diff(&place.data_dir, &place.keys, &at, out),
    };
    match done.and_then(|()| out.flush().map_err(knarr_backup::Error::Io)) {
        // The reader has closed the pipe, as `head` does.
        Err(knarr_backup::Error::Io(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(knarr_backup::Error::Io(error)) => {
            Err(Fatal(format!("failed to write the output: {error}")))
        }
        result => Ok(result?),
    }
}

impl From<Form> for Encoding {
    fn from(form: Form) -> Self {
        match form {
            Form::Yaml => Self::Yaml,
            Form::Json => Self::Json,
        }
    }
}
