//! The process around the roles: logging, runtime, signals, one drain signal for everybody.

use std::fmt;
use std::future::Future;
use std::io::{IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use rustix::process::{
    Pid, Resource, Rlimit, Signal, WaitOptions, getpid, getrlimit, kill_process, setrlimit, waitpid,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};
use tracing::Level;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::SubscriberBuilder;
use tracing_subscriber::fmt::format::{DefaultFields, Format};
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use crate::ALLOCATOR;
use crate::flags::LogFormat;
use crate::journal::{self, Journal};
use crate::notify;

/// Why knarr ends: one sentence that says what to do.
#[derive(Debug)]
pub(crate) struct Fatal(pub(crate) String);

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<E: std::error::Error> From<E> for Fatal {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// The time, to the second.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_second(since.as_secs().cast_signed()).unwrap_or_default()
}

/// Becomes true once, when everybody is to finish.
pub(crate) type ShutdownSignal = watch::Receiver<bool>;

/// A drain that also comes when the standard input ends: when who started this process is gone.
pub(crate) fn or_end_of_stdin(mut drain: ShutdownSignal) -> ShutdownSignal {
    let (send, both) = watch::channel(false);
    let send = Arc::new(send);
    let ended = send.clone();
    std::thread::spawn(move || {
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).ok();
        ended.send_replace(true);
    });
    tokio::spawn(async move {
        drain.wait_for(|drain| *drain).await.ok();
        send.send_replace(true);
    });
    both
}

/// Ends this process as whoever stops it would: all that runs in it ends in order.
pub(crate) fn end_in_order() {
    if let Err(error) = kill_process(getpid(), Signal::TERM) {
        tracing::error!(%error, "this process does not end by itself");
    }
}

/// Tells whoever started this process. What runs goes on when nobody can hear it, as with a full
/// disk behind the standard output.
pub(crate) fn say(text: impl fmt::Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Sends logs to standard error.
pub(crate) fn log_to_stderr(verbosity: u8, format: LogFormat) {
    if !journal::is_stderr() {
        return log_to(BoxMakeWriter::new(std::io::stderr), level(verbosity), format);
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

/// Reports the error that ends the process.
pub(crate) fn report(error: &Fatal) {
    let line = format!("knarr: {error}\n");
    let _ = match journal::is_stderr() {
        true => Journal(Level::ERROR).write_all(line.as_bytes()),
        false => std::io::stderr().write_all(line.as_bytes()),
    };
}

/// How much a verbosity lets through.
pub(crate) fn level(verbosity: u8) -> LevelFilter {
    match verbosity {
        0 => LevelFilter::WARN,
        1 => LevelFilter::INFO,
        2..4 => LevelFilter::DEBUG,
        _ => LevelFilter::TRACE,
    }
}

/// Whether the person wants no colours (<https://no-color.org>).
fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

/// Sends logs somewhere.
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
        // They would go to standard error, too, and a failure there is a panic.
        .log_internal_errors(false)
        .with_writer(writer)
}

/// The limit of open files that the systemd units set. Containers inherit it.
const OPEN_FILES: u64 = 1 << 20;

/// Raises the limit of open files to [`OPEN_FILES`], or as far as the hard limit allows.
fn raise_open_files_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let hard = maximum.unwrap_or(u64::MAX);
    let raise = |soft: u64| {
        setrlimit(Resource::Nofile, Rlimit { current: Some(soft), maximum: Some(soft.max(hard)) })
    };
    if current.is_some_and(|soft| soft < OPEN_FILES)
        && let Err(error) = raise(OPEN_FILES).or_else(|_| raise(hard))
    {
        tracing::warn!(%error, "failed to raise the limit of open files");
    }
}

static RESTART: Notify = Notify::const_new();
static IS_RESTARTING: AtomicBool = AtomicBool::new(false);
/// How long a restart waits for the role to drain. Acknowledged writes are durable regardless.
const RESTART_DRAIN: Duration = Duration::from_secs(10);

/// Drains the role and runs the same command line again, under the same PID.
pub(crate) fn restart() {
    RESTART.notify_one();
}

/// Whether the drain is for [`restart`].
pub(crate) fn is_restarting() -> bool {
    IS_RESTARTING.load(Ordering::Relaxed)
}

fn exec_again() -> Result<(), Fatal> {
    let path = std::env::current_exe()?.to_string_lossy().into_owned();
    // After an upgrade it is the new binary that has this path.
    let path = path.trim_end_matches(" (deleted)");
    let error = Command::new(path).args(std::env::args_os().skip(1)).exec();
    Err(Fatal(format!("failed to restart {path}: {error}")))
}

/// The children from before a [`restart`], such as shims, which nothing else waits for.
fn inherited_children() -> Vec<Pid> {
    let list = std::fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    list.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
}

/// How often what memory is free is given back.
const TIDY_EVERY: Duration = Duration::from_secs(1);

/// Runs a role until it ends or a signal (INT, TERM) asks it to.
pub(crate) fn run<F: Future<Output = Result<(), Fatal>>>(
    role: impl FnOnce(ShutdownSignal) -> F,
) -> Result<(), Fatal> {
    raise_open_files_limit();
    let mut children = inherited_children();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let (send, drain) = watch::channel(false);
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let restart = async {
            RESTART.notified().await;
            IS_RESTARTING.store(true, Ordering::Relaxed);
            send.send_replace(true);
            tokio::time::sleep(RESTART_DRAIN).await;
        };
        let signals = async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                () = restart => return,
            }
            IS_RESTARTING.store(false, Ordering::Relaxed);
            notify::stopping();
            send.send_replace(true);
            std::future::pending::<()>().await;
        };
        let tidy = async {
            loop {
                tokio::time::sleep(TIDY_EVERY).await;
                ALLOCATOR.give_back();
                children.retain(|pid| matches!(waitpid(Some(*pid), WaitOptions::NOHANG), Ok(None)));
            }
        };
        tokio::select! {
            result = role(drain) => result,
            () = signals => Ok(()),
            () = tidy => Ok(()),
        }
    });
    if is_restarting() { exec_again() } else { result }
}
