//! Sets up `tracing` for a terminal, a file or the systemd journal.

use std::fmt;
use std::io::{IsTerminal as _, Write as _};
use std::str::FromStr;
use std::sync::OnceLock;

use clap::ValueEnum;
use tracing::Level;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::SubscriberBuilder;
use tracing_subscriber::fmt::format::{DefaultFields, Format};
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use crate::base::fatal::Fatal;
use crate::base::journal::{self, Journal};

/// The value of `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable lines.
    #[value(alias = "console")]
    Text,
    /// One JSON object per line.
    Json,
}

/// How a process logs to standard error. The data plane's processes get those of knarr.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogSettings {
    verbosity: u8,
    format: LogFormat,
    is_journal: bool,
}

static CURRENT: OnceLock<LogSettings> = OnceLock::new();

impl LogSettings {
    pub(crate) fn current() -> Self {
        *CURRENT.get().expect("logging starts before any role")
    }

    /// Installs the global subscriber.
    pub(crate) fn apply(self) {
        let Self { verbosity, format, is_journal } = *CURRENT.get_or_init(|| self);
        if !is_journal {
            return log_to(
                BoxMakeWriter::new(|| super::log_queue::Output),
                level(verbosity),
                format,
            );
        }

        let writer = BoxMakeWriter::new(Journal(Level::INFO));
        match format {
            LogFormat::Text => {
                let builder = subscriber(writer, level(verbosity)).with_target(false);
                builder.without_time().with_level(false).init();
            }
            LogFormat::Json => log_to(writer, level(verbosity), format),
        }
    }
}

impl fmt::Display for LogSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = if self.format == LogFormat::Json { "json" } else { "text" };
        let output = if self.is_journal { "journal" } else { "stderr" };
        write!(f, "{},{format},{output}", self.verbosity)
    }
}

impl FromStr for LogSettings {
    type Err = Fatal;

    fn from_str(text: &str) -> Result<Self, Fatal> {
        let [verbosity, format, output] = text.split(',').collect::<Vec<_>>()[..] else {
            return Err(Fatal(format!("invalid log settings {text:?}")));
        };

        Ok(Self {
            verbosity: verbosity.parse()?,
            format: ValueEnum::from_str(format, false).map_err(Fatal)?,
            is_journal: output == "journal",
        })
    }
}

/// Sends logs to standard error.
pub(crate) fn log_to_stderr(verbosity: u8, format: LogFormat) {
    LogSettings { verbosity, format, is_journal: journal::is_stderr() }.apply();
}

/// Reports the error that ends the process.
pub(crate) fn report(error: &Fatal) {
    let line = format!("knarr: {error}\n");
    let _ = match journal::is_stderr() {
        true => Journal(Level::ERROR).write_all(line.as_bytes()),
        false => std::io::stderr().write_all(line.as_bytes()),
    };
}

/// Maps `-v` to a log level.
pub(crate) fn level(verbosity: u8) -> LevelFilter {
    match verbosity {
        0 => LevelFilter::WARN,
        1 => LevelFilter::INFO,
        2..4 => LevelFilter::DEBUG,
        _ => LevelFilter::TRACE,
    }
}

/// Whether `NO_COLOR` is set (<https://no-color.org>).
fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

/// Installs the global subscriber.
pub(crate) fn log_to(writer: BoxMakeWriter, level: LevelFilter, format: LogFormat) {
    match format {
        LogFormat::Text => subscriber(writer, level).with_target(false).init(),
        LogFormat::Json => subscriber(writer, level).json().init(),
    }
}

type Subscriber = SubscriberBuilder<DefaultFields, Format, LevelFilter, BoxMakeWriter>;

fn subscriber(writer: BoxMakeWriter, level: LevelFilter) -> Subscriber {
    tracing_subscriber::fmt()
        .with_max_level(level)
        .with_ansi(std::io::stderr().is_terminal() && !no_color())
        // Internal errors would also go to standard error, where a failed write panics.
        .log_internal_errors(false)
        .with_writer(writer)
}
