//! `knarr up --detach`: runs the same command line as a background process that logs to a file. The
//! parent waits until the nodes are Ready, and reports why if they are not.

use std::fs;
use std::io::{self, IsTerminal as _};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use knarr_config::local::UpFlags;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::{kubeconfig, log_file, pid_file, sd_notify};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Access, OFlags};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

/// The flag that marks the detached process.
pub(crate) const BACKGROUND: &str = "--background";
/// The socket's directory, for root; socket paths are limited to 108 bytes.
const RUN: &str = "/run";
/// Longer than any line that is sent.
const LARGEST_MESSAGE: usize = 4096;

/// The `NOTIFY_SOCKET` of the detached process, removed on drop.
struct Socket {
    inner: UnixDatagram,
    path: PathBuf,
}

impl Socket {
    fn open() -> io::Result<Self> {
        let user = rustix::process::geteuid();
        // A rootless cluster sees no other directory of the host's /run.
        let run_dir =
            if user.is_root() { RUN.to_owned() } else { format!("{RUN}/user/{}", user.as_raw()) };
        let dir = rustix::fs::access(&run_dir, Access::WRITE_OK).map_or("/tmp", |()| &run_dir);
        let name = format!("knarr-up-{}-{}.sock", user.as_raw(), std::process::id());
        let path = Path::new(dir).join(name);

        // A killed process with the same pid may have left one.
        let _ = fs::remove_file(&path);
        Ok(Self { inner: UnixDatagram::bind(&path)?, path })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// The outcome of one wait.
enum Event {
    Ready(String),
    Status(String),
    Warning(String),
    Failed(String),
    Degraded(String),
    Ended,
    TooLate,
}

/// Starts the detached process and waits until it is ready.
pub fn run(flags: &UpFlags) -> Result<(), Fatal> {
    pid_file::refuse_second(&flags.server.data_dir)?;
    let log = log_path(flags);
    let write_failed =
        |error: io::Error| Fatal(format!("failed to write {}: {error}", log.display()));
    let file = log_file::open(&log).map_err(write_failed)?;

    let socket = Socket::open()?;
    close_inherited_descriptors()?;
    let mut child = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .arg(BACKGROUND)
        .env("NOTIFY_SOCKET", &socket.path)
        .envs(knarr_process::selection::variables())
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        .spawn()?;
    // Write the PID now, so that `knarr down` finds the child at any stage of its start.
    pid_file::write_pid_of(&flags.server.data_dir, child.id())?;

    wait_until_ready(flags, &socket, &mut child, &log)
}

/// Follows the child's notifications until it is ready, fails, or takes too long.
fn wait_until_ready(
    flags: &UpFlags,
    socket: &Socket,
    child: &mut Child,
    log: &Path,
) -> Result<(), Fatal> {
    let deadline = Instant::now() + flags.detach.wait;
    let mut status = "no status reported yet".to_owned();
    print_progress("Starting the control plane …");

    loop {
        match next_event(&socket.inner, child, deadline)? {
            Event::Ready(text) => {
                println!("{text}");
                print_access(flags, log);
                return Ok(());
            }

            Event::Status(text) if text == status || text.is_empty() => {}
            Event::Status(text) => {
                print_progress(&format!("Waiting: {text}"));
                status = text;
            }
            Event::Warning(text) => eprintln!("knarr: warning: {text}"),

            Event::Failed(reason) => {
                child.wait()?;
                return Err(Fatal(reason));
            }
            Event::Degraded(reason) => return Err(still_running(&reason, log)),
            Event::Ended => {
                let status = child.wait()?;
                let log = log.display();
                return Err(Fatal(format!("knarr exited ({status}): see {log}")));
            }
            Event::TooLate => {
                let wait = flags.detach.wait.as_secs();
                return Err(still_running(&format!("not ready after {wait}s: {status}"), log));
            }
        }
    }
}

/// Scripts get only the outcome and the warnings.
fn print_progress(line: &str) {
    if io::stderr().is_terminal() {
        eprintln!("{line}");
    }
}

/// Prints how to reach the cluster, and where its log is.
fn print_access(flags: &UpFlags, log: &Path) {
    // This process's flags still have the mappings that the detached one has dropped.
    let published = crate::ports::recorded_published(&flags.server.data_dir);
    crate::ports::print(flags, &published);

    println!("context: {}", flags.server.cluster_name());
    println!("kubeconfig: {}", kubeconfig::last_installed(&flags.server.data_dir).display());
    println!("log: {}", log.display());
}

/// Otherwise the detached process would hold the caller's pipes and locks until it stops. It reads
/// its settings again, so a descriptor that one of them names, as in `--token-file <(…)`, stays.
fn close_inherited_descriptors() -> io::Result<()> {
    let settings = std::env::args_os().chain(std::env::vars_os().map(|(_, value)| value));
    let named_fds: Vec<i32> =
        settings.filter_map(|text| text.to_str()?.rsplit_once("/fd/")?.1.parse().ok()).collect();

    for entry in fs::read_dir("/proc/self/fdinfo")? {
        let entry = entry?;
        let Ok(fd) = entry.file_name().to_string_lossy().parse::<i32>() else { continue };
        let info = fs::read_to_string(entry.path()).unwrap_or_default();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
        let flags = flags.and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok());

        // Every descriptor that this process owns is close-on-exec.
        let is_inherited = flags.is_some_and(|flags| flags & OFlags::CLOEXEC.bits() == 0);
        if fd > 2 && is_inherited && !named_fds.contains(&fd) {
            nix::unistd::close(fd)?;
        }
    }
    Ok(())
}

fn still_running(why: &str, log: &Path) -> Fatal {
    Fatal(format!(
        "{why}. It keeps trying in the background: see `knarr status` and {}, or stop it with \
         `knarr down`",
        log.display()
    ))
}

/// The log file of the detached process.
fn log_path(flags: &UpFlags) -> PathBuf {
    let log = &flags.detach.log_file;
    log.clone().unwrap_or_else(|| NodePaths::new(&flags.node.root_dir).log)
}

/// Waits for a message, the process's end, or the deadline.
fn next_event(socket: &UnixDatagram, child: &Child, deadline: Instant) -> io::Result<Event> {
    let process = pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
    let remaining = deadline.saturating_duration_since(Instant::now());
    let timeout = Timespec {
        tv_sec: remaining.as_secs().cast_signed(),
        tv_nsec: i64::from(remaining.subsec_nanos()),
    };

    let mut fds = [PollFd::new(socket, PollFlags::IN), PollFd::new(&process, PollFlags::IN)];
    if poll(&mut fds, Some(&timeout))? == 0 {
        return Ok(Event::TooLate);
    }
    if !fds[0].revents().contains(PollFlags::IN) {
        return Ok(Event::Ended);
    }

    let mut message = [0; LARGEST_MESSAGE];
    let length = socket.recv(&mut message)?;
    let text = String::from_utf8_lossy(&message[..length]);
    if let Some(warning) = text.strip_prefix(sd_notify::WARNING) {
        return Ok(Event::Warning(warning.trim_end().to_owned()));
    }

    let status = text.lines().find_map(|line| line.strip_prefix("STATUS=")).unwrap_or_default();
    let event = match text.lines().find(|line| !line.starts_with("STATUS=")) {
        Some("READY=1") => Event::Ready,
        Some("ERRNO=1") => Event::Failed,
        Some(sd_notify::DEGRADED) => Event::Degraded,
        _ => Event::Status,
    };
    Ok(event(status.to_owned()))
}

/// Detaches from the terminal if this is the background process, and redirects output to the log.
pub fn begin(flags: &UpFlags) -> Result<(), Fatal> {
    if flags.detach.background {
        // Fails for a process that leads a session already.
        let _ = rustix::process::setsid();
    }
    match logs_to(flags) {
        Some(path) => log_file::begin(&path),
        None => Ok(()),
    }
}

/// The log file; `None` if logs go to the terminal.
pub fn logs_to(flags: &UpFlags) -> Option<PathBuf> {
    (flags.detach.background || flags.detach.log_file.is_some()).then(|| log_path(flags))
}
