//! Sets up `tracing` for a terminal, a file or the systemd journal.

use std::fmt;
use std::io::{IsTerminal as _, Write as _};
use std::str::FromStr;
use std::sync::OnceLock;

use clap::ValueEnum;
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, Format};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, Registry};

use crate::fatal::Fatal;
use crate::journal::{self, Journal};
use crate::log_filter::LogFilter;

/// The value of `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines.
    #[value(alias = "console")]
    Text,
    /// One JSON object per line.
    Json,
}

/// How a process logs to standard error. The data plane's processes get those of knarr.
#[derive(Clone, Debug)]
pub struct LogSettings {
    verbosity: u8,
    filter: LogFilter,
    format: LogFormat,
    is_journal: bool,
}

static CURRENT: OnceLock<LogSettings> = OnceLock::new();

impl LogSettings {
    pub fn new(verbosity: u8, filter: LogFilter, format: LogFormat) -> Self {
        Self { verbosity, filter, format, is_journal: journal::is_stderr() }
    }

    pub fn current() -> &'static Self {
        CURRENT.get().expect("logging starts before any role")
    }

    /// Installs the global subscriber, which writes to standard error.
    pub fn apply(self) {
        let settings = CURRENT.get_or_init(|| self);
        let level = settings.level();
        if !settings.is_journal {
            return settings.log_to(BoxMakeWriter::new(|| super::log_queue::Output), level);
        }

        let writer = BoxMakeWriter::new(Journal(Level::INFO));
        match settings.format {
            LogFormat::Text => {
                let output = output(writer).with_target(false).without_time().with_level(false);
                settings.install(output, level);
            }
            LogFormat::Json => settings.log_to(writer, level),
        }
    }

    /// The level of `-v`.
    pub fn level(&self) -> LevelFilter {
        match self.verbosity {
            0 => LevelFilter::WARN,
            1 => LevelFilter::INFO,
            2..4 => LevelFilter::DEBUG,
            _ => LevelFilter::TRACE,
        }
    }

    /// Installs the global subscriber. `level` is for the modules that the filter does not name.
    pub fn log_to(&self, writer: BoxMakeWriter, level: LevelFilter) {
        match self.format {
            LogFormat::Text => self.install(output(writer).with_target(false), level),
            LogFormat::Json => self.install(output(writer).json(), level),
        }
    }

    fn install(&self, output: impl Layer<Registry> + Send + Sync, default: LevelFilter) {
        // `tracing` asks once per call site, and not at all above the hint.
        let modules = self.filter.clone();
        let filter = filter_fn(move |call_site| {
            *call_site.level() <= modules.level_of(call_site.target()).unwrap_or(default)
        });
        let filter = filter.with_max_level_hint(self.filter.max_level(default));

        Registry::default().with(output).with(filter).init();
    }
}

impl fmt::Display for LogSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = if self.format == LogFormat::Json { "json" } else { "text" };
        let output = if self.is_journal { "journal" } else { "stderr" };
        write!(f, "{},{format},{output},{}", self.verbosity, self.filter)
    }
}

impl FromStr for LogSettings {
    type Err = Fatal;

    fn from_str(text: &str) -> Result<Self, Fatal> {
        let [verbosity, format, output, filter] = text.splitn(4, ',').collect::<Vec<_>>()[..]
        else {
            return Err(Fatal(format!("invalid log settings {text:?}")));
        };

        Ok(Self {
            verbosity: verbosity.parse()?,
            filter: filter.parse().map_err(Fatal)?,
            format: ValueEnum::from_str(format, false).map_err(Fatal)?,
            is_journal: output == "journal",
        })
    }
}

/// Reports the error that ends the process.
pub fn report(error: &Fatal) {
    let line = format!("knarr: {error}\n");
    let _ = match journal::is_stderr() {
        true => Journal(Level::ERROR).write_all(line.as_bytes()),
        false => std::io::stderr().write_all(line.as_bytes()),
    };
}

/// Whether `NO_COLOR` is set (<https://no-color.org>).
fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

type Output = tracing_subscriber::fmt::Layer<Registry, DefaultFields, Format, BoxMakeWriter>;

fn output(writer: BoxMakeWriter) -> Output {
    tracing_subscriber::fmt::layer()
        .with_ansi(std::io::stderr().is_terminal() && !no_color())
        // Internal errors would also go to standard error, where a failed write panics.
        .log_internal_errors(false)
        .with_writer(writer)
}
