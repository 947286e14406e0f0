//! The runtime around a command: allocator, signal handling, the shutdown signal and self-restart.

use std::future::Future;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use knarr_api_core::KubernetesVersion;
use knarr_apiserver_core::PLATFORM;
use knarr_metrics::{component, retain, set};
use rustix::process::{Pid, Resource, Rlimit, WaitOptions, getrlimit, setrlimit, waitpid};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR2};
use signal_hook::flag;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};

use crate::fatal::Fatal;
use crate::interrupt::{IS_PROMPTING, is_ignored};
use crate::{sd_notify, selection};

/// The subcommand under which the binary starts itself as the shim of a Pod.
pub const POD_SHIM: &str = "pod-shim";
/// The limit of open files that the systemd units set. Containers inherit it.
const OPEN_FILES: u64 = 1 << 20;
/// In an unoptimised build, Tokio's 2 MiB do not hold a request with the deepest CEL expression.
/// Only the pages that a thread touches take memory.
const WORKER_STACK_BYTES: usize = 8 << 20;
/// Blocking threads take tasks in turns, so with Tokio's 10 s, a light load keeps all the threads
/// of the last peak. Each holds up to a megabyte of freed memory until it exits.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(100);

static RESTART: Notify = Notify::const_new();

static IS_RESTARTING: AtomicBool = AtomicBool::new(false);
static IS_PARENT_ENDING: AtomicBool = AtomicBool::new(false);

/// How long a restart waits for the role to drain. Acknowledged writes are durable regardless.
const RESTART_DRAIN: Duration = Duration::from_secs(10);
/// How often free memory is returned to the kernel and inherited children are reaped.
pub const TIDY_EVERY: Duration = Duration::from_secs(1);

#[global_allocator]
pub static ALLOCATOR: knarr_allocator::ByRole = knarr_allocator::ByRole(POD_SHIM);

/// Becomes true once, when all components must shut down.
pub type ShutdownSignal = watch::Receiver<bool>;

/// Runs a step of a start. Returns `None` if shutdown cancels it.
pub async fn unless_shutdown<T>(
    mut shutdown: ShutdownSignal,
    step: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        _ = shutdown.wait_for(|shutdown| *shutdown) => None,
        result = step => Some(result),
    }
}

/// Also signals shutdown at the end of standard input, that is, when the parent process is gone.
pub fn or_end_of_stdin(mut shutdown: ShutdownSignal) -> ShutdownSignal {
    let (sender, combined) = watch::channel(false);
    let sender = Arc::new(sender);
    let stdin_sender = sender.clone();

    std::thread::spawn(move || {
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).ok();
        IS_PARENT_ENDING.store(true, Ordering::SeqCst);
        stdin_sender.send_replace(true);
    });

    tokio::spawn(async move {
        shutdown.wait_for(|shutdown| *shutdown).await.ok();
        sender.send_replace(true);
    });
    combined
}

/// Makes SIGINT and SIGTERM run `clean_up` on another thread, and then exit with a shell's status
/// for the signal. For commands that do not use [`run`].
pub fn clean_up_on_signal(clean_up: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _context = runtime.enter();
    let kinds = [SignalKind::interrupt(), SignalKind::terminate()];
    let mut interrupt = signal(kinds[0])?;
    let mut terminate = signal(kinds[1])?;

    std::thread::spawn(move || {
        let kind = runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => kinds[0],
                _ = terminate.recv() => kinds[1],
            }
        });
        clean_up();
        std::process::exit(128 + kind.as_raw_value());
    });
    Ok(())
}

/// Keeps this process's `KNARR_*` settings and its service manager from applying to a child.
pub fn clear_own_variables(child: &mut Command) {
    let names = std::env::vars_os().map(|(name, _)| name);
    let settings = names.filter(|name| name.as_encoded_bytes().starts_with(b"KNARR_"));
    let selecting = [selection::ROOTLESS_VARIABLE, selection::FILE_VARIABLE];
    for name in settings.chain(sd_notify::VARIABLES.into_iter().chain(selecting).map(Into::into)) {
        child.env_remove(name);
    }
}

/// Whether systemd runs this process, or its parent, as the main process of a service. A service
/// such as cron passes its variables on to others.
pub fn is_service() -> bool {
    let pids = [std::process::id(), std::os::unix::process::parent_id()].map(|it| it.to_string());
    let is_other = std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|main| !pids.contains(&main));
    std::env::var_os("INVOCATION_ID").is_some() && !is_other
}

/// Raises the open file limit to [`OPEN_FILES`], or as far as the hard limit allows.
fn raise_open_files_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let hard = maximum.unwrap_or(u64::MAX);
    let raise = |soft: u64| {
        setrlimit(Resource::Nofile, Rlimit { current: Some(soft), maximum: Some(soft.max(hard)) })
    };
    if current.is_some_and(|soft| soft < OPEN_FILES)
        && let Err(error) = raise(OPEN_FILES).or_else(|_| raise(hard))
    {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Drains the role and runs the same command line again, under the same PID.
pub fn restart() {
    RESTART.notify_one();
}

/// Whether the drain is for [`restart`].
pub fn is_restarting() -> bool {
    IS_RESTARTING.load(Ordering::Relaxed)
}

/// The path of the binary. After an upgrade, it names the new one.
pub fn own_path() -> std::io::Result<PathBuf> {
    Ok(std::env::current_exe()?.to_string_lossy().trim_end_matches(" (deleted)").into())
}

fn exec_again() -> Result<(), Fatal> {
    let path = own_path()?;
    let error =
        Command::new(&path).args(std::env::args_os().skip(1)).envs(selection::variables()).exec();
    Err(Fatal(format!("failed to restart {}: {error}", path.display())))
}

/// The children from before a [`restart`], such as shims, which nothing else waits for.
fn inherited_children() -> Vec<Pid> {
    let list = std::fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    list.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
}

/// Runs `role` on a Tokio runtime until it returns. SIGINT and SIGTERM set its shutdown signal.
pub fn run<F: Future<Output = Result<(), Fatal>>>(
    role: impl FnOnce(ShutdownSignal) -> F,
) -> Result<(), Fatal> {
    run_with_exec(boxed(role), &[SIGINT, SIGTERM], &|_| Ok(()), exec_again)
}

/// Runs a command, which [signals end](crate::interrupt).
pub fn run_command(command: impl Future<Output = Result<(), Fatal>>) -> Result<(), Fatal> {
    raise_open_files_limit();

    let command: RoleFuture<'_> = Box::pin(command);
    let runtime = build_runtime()?;
    let result = runtime.block_on(command);
    runtime.shutdown_background();
    result
}

/// A role without its type, so that the code that runs it is compiled once and not per command.
type Role<'a> = Box<dyn FnOnce(ShutdownSignal) -> RoleFuture<'a> + 'a>;
type RoleFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Fatal>> + 'a>>;

fn boxed<'a, F: Future<Output = Result<(), Fatal>> + 'a>(
    role: impl FnOnce(ShutdownSignal) -> F + 'a,
) -> Role<'a> {
    Box::new(|shutdown| -> RoleFuture<'a> { Box::pin(role(shutdown)) })
}

/// Why a role has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// By [`restart`] or SIGUSR2; or it is a child node, whose parent decides.
    Restart,
    /// By SIGTERM, which a service manager also sends for a restart.
    Terminated,
    /// By an error.
    Failed,
    /// By SIGINT or SIGHUP, or by itself.
    Stopped,
}

/// As [`run`], for a role whose children outlive it. SIGHUP and SIGUSR2 set its shutdown signal
/// too, and `at_end` is called before the process exits or restarts.
pub fn run_service<F: Future<Output = Result<(), Fatal>>>(
    role: impl FnOnce(ShutdownSignal) -> F,
    at_end: impl Fn(Ending) -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    let mut signals = vec![SIGINT, SIGTERM, SIGUSR2];
    signals.extend((is_ignored(SIGHUP) == Some(false)).then_some(SIGHUP));
    run_with_exec(boxed(role), &signals, &at_end, exec_again)
}

/// `last_signal` is 0 without one.
fn ending(last_signal: i32, result: &Result<(), Fatal>) -> Ending {
    match last_signal {
        _ if IS_PARENT_ENDING.load(Ordering::SeqCst) => Ending::Restart,
        SIGUSR2 => Ending::Restart,
        SIGTERM => Ending::Terminated,
        0 if result.is_err() => Ending::Failed,
        _ => Ending::Stopped,
    }
}

fn build_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .thread_stack_size(WORKER_STACK_BYTES)
        .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
        .enable_all()
        .build()
}

fn run_with_exec(
    role: Role<'_>,
    shutdown_signals: &[i32],
    at_end: &dyn Fn(Ending) -> Result<(), Fatal>,
    exec: fn() -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    // Tokio reports a signal later than its handler runs, and not at all once the role has
    // returned. A restart would lose such a signal.
    let last_signal = Arc::new(AtomicUsize::new(0));
    let is_in_exec = Arc::new(AtomicBool::new(false));

    raise_open_files_limit();
    export_version(KubernetesVersion::DEFAULT);

    let children = inherited_children();
    let runtime = build_runtime()?;

    let result = runtime.block_on(async {
        let (shutdown_sender, shutdown) = watch::channel(false);
        let mut received = tokio::task::JoinSet::new();
        for &number in shutdown_signals {
            let mut stream = signal(SignalKind::from_raw(number))?;
            received.spawn(async move { stream.recv().await });
            flag::register_usize(number, last_signal.clone(), number as usize)?;
            flag::register_conditional_default(number, IS_PROMPTING.clone())?;
            flag::register_conditional_shutdown(number, 0, is_in_exec.clone())?;
        }

        let signals = signal_shutdown(&mut received, &shutdown_sender);

        tokio::select! {
            result = role(shutdown) => result,
            () = signals => Ok(()),
            () = tidy_periodically(children) => Ok(()),
        }
    });

    let last_signal = || last_signal.load(Ordering::SeqCst) as i32;
    if !is_restarting() || last_signal() != 0 {
        // No task may start a child after `at_end`.
        drop(runtime);
        let cleanup_result = at_end(ending(last_signal(), &result));
        return result.and(cleanup_result);
    }

    at_end(Ending::Restart)?;
    is_in_exec.store(true, Ordering::SeqCst);
    // A signal that arrived meanwhile cancels the restart.
    if last_signal() != 0 {
        return at_end(ending(last_signal(), &result)).and(result);
    }
    exec()
}

/// Starts the shutdown on a signal or a restart request. Completes only if a restart's drain times
/// out; after a signal, the role has no deadline.
async fn signal_shutdown(
    received: &mut tokio::task::JoinSet<Option<()>>,
    shutdown_sender: &watch::Sender<bool>,
) {
    let restart = async {
        RESTART.notified().await;
        IS_RESTARTING.store(true, Ordering::Relaxed);
        shutdown_sender.send_replace(true);
        tokio::time::sleep(RESTART_DRAIN).await;
    };
    tokio::select! {
        _ = received.join_next() => {}
        () = restart => return,
    }

    // A signal cancels a restart that has begun.
    IS_RESTARTING.store(false, Ordering::Relaxed);
    sd_notify::stopping();
    shutdown_sender.send_replace(true);
    std::future::pending::<()>().await;
}

/// Shows the Kubernetes version of this process in its metrics and z-pages.
pub fn export_version(version: KubernetesVersion) {
    let git_version = super::version::git_version(version);
    let minor = version.minor().to_string();
    let labels = [git_version.as_str(), "1", &minor, "", "rustc", "", "clean", "", PLATFORM];

    retain(component::kubernetes_build_info, |_| false);
    set(component::kubernetes_build_info, &labels, 1.0);
    knarr_metrics::set_version(version);
}

/// Returns free memory to the system, and reaps the inherited `children`. Never returns.
async fn tidy_periodically(mut children: Vec<Pid>) {
    loop {
        tokio::time::sleep(TIDY_EVERY).await;
        ALLOCATOR.give_back();
        ALLOCATOR.use_huge_pages_if_large();
        children.retain(|pid| matches!(waitpid(Some(*pid), WaitOptions::NOHANG), Ok(None)));
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, raise};

    use super::*;

    #[test]
    fn sigterm_at_the_end_of_the_drain_cancels_a_restart() {
        let role = |mut shutdown: ShutdownSignal| async move {
            restart();
            shutdown.wait_for(|shutdown| *shutdown).await.unwrap();
            raise(Signal::SIGTERM).unwrap();
            Ok(())
        };
        let at_end = |ending| {
            assert_eq!(ending, Ending::Terminated);
            Ok(())
        };
        run_with_exec(boxed(role), &[SIGTERM], &at_end, || Err(Fatal("restarted".into()))).unwrap();
    }
}
