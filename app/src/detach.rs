//! `knarr up --detach`: the same command line again as a process of its own, which outlives the
//! terminal and writes to a file. Whoever started it waits until the nodes are ready, and hears why
//! they are not.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::check::host;
use crate::flags::UpFlags;
use crate::paths::NodePaths;
use crate::process::Fatal;
use crate::{kubeconfig, lifecycle, log_file};

/// Tells the process that it is the one in the background.
pub(crate) const BACKGROUND: &str = "--background";
/// Short, as a socket's path must be.
const RUN: &str = "/run";
/// Longer than any line that is sent.
const LARGEST_MESSAGE: usize = 4096;

/// Where the process says how it is.
struct Socket {
    inner: UnixDatagram,
    path: PathBuf,
}

impl Socket {
    fn open() -> io::Result<Self> {
        fs::create_dir_all(RUN)?;
        let path = Path::new(RUN).join(format!("knarr-up-{}.sock", std::process::id()));
        // One of a process that was killed and had this number.
        let _ = fs::remove_file(&path);
        Ok(Self { inner: UnixDatagram::bind(&path)?, path })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// What came of waiting.
enum News {
    Ready(String),
    Status(String),
    Failed(String),
    Ended,
    TooLate,
}

/// Starts the process and waits for it.
pub(crate) fn run(flags: &UpFlags) -> Result<(), Fatal> {
    host::require_root()?;
    lifecycle::refuse_second(&flags.server.data_dir)?;
    let log = log_path(flags);
    let cannot = |error: io::Error| Fatal(format!("cannot write {}: {error}", log.display()));
    fs::create_dir_all(log.parent().unwrap_or(Path::new("/"))).map_err(cannot)?;
    let file = OpenOptions::new().create(true).append(true).open(&log).map_err(cannot)?;
    let socket = Socket::open()?;
    let mut child = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .arg(BACKGROUND)
        .env("NOTIFY_SOCKET", &socket.path)
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        .spawn()?;
    // From now on `knarr down` finds it, however early.
    lifecycle::write_pid_of(&flags.server.data_dir, child.id())?;
    let deadline = Instant::now() + flags.detach.wait;
    let mut status = "it has not said anything yet".to_owned();
    loop {
        match next(&socket.inner, &child, deadline)? {
            News::Ready(text) => {
                println!("{text}");
                println!("kubeconfig: {}", kubeconfig::told(&flags.server.data_dir).display());
                println!("log: {}", log.display());
                return Ok(());
            }
            News::Status(text) => status = text,
            News::Failed(why) => {
                child.wait()?;
                return Err(Fatal(why));
            }
            News::Ended => {
                let (status, log) = (child.wait()?, log.display());
                return Err(Fatal(format!("it ended ({status}): see {log}")));
            }
            News::TooLate => {
                let wait = flags.detach.wait.as_secs();
                let log = log.display();
                return Err(Fatal(format!(
                    "not ready after {wait}s: {status}. It goes on trying: see `knarr status` and \
                     {log}, or stop it with `knarr down`"
                )));
            }
        }
    }
}

/// Where a process in the background writes.
fn log_path(flags: &UpFlags) -> PathBuf {
    let log = &flags.detach.log_file;
    log.clone().unwrap_or_else(|| NodePaths::new(&flags.node.root_dir).log)
}

/// Waits for a message, the process's end, or the deadline.
fn next(socket: &UnixDatagram, child: &Child, deadline: Instant) -> io::Result<News> {
    let process = pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
    let left = deadline.saturating_duration_since(Instant::now());
    let left =
        Timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: i64::from(left.subsec_nanos()) };
    let mut fds = [PollFd::new(socket, PollFlags::IN), PollFd::new(&process, PollFlags::IN)];
    if poll(&mut fds, Some(&left))? == 0 {
        return Ok(News::TooLate);
    }
    if !fds[0].revents().contains(PollFlags::IN) {
        return Ok(News::Ended);
    }
    let mut message = [0; LARGEST_MESSAGE];
    let length = socket.recv(&mut message)?;
    let text = String::from_utf8_lossy(&message[..length]);
    let status = text.lines().find_map(|line| line.strip_prefix("STATUS=")).unwrap_or_default();
    let news = match text.lines().find(|line| !line.starts_with("STATUS=")) {
        Some("READY=1") => News::Ready,
        Some("ERRNO=1") => News::Failed,
        _ => News::Status,
    };
    Ok(news(status.to_owned()))
}

/// Prepares the process that runs the cluster: independent of the terminal, if it is the one in the
/// background, and with its outputs in the log.
pub(crate) fn begin(flags: &UpFlags) -> Result<(), Fatal> {
    if flags.detach.background {
        // Fails for a process that leads a session already.
        let _ = rustix::process::setsid();
    }
    match logs_to(flags) {
        Some(path) => log_file::begin(&path),
        None => Ok(()),
    }
}

/// The file that the process which runs the cluster writes to, if it is not the terminal.
pub(crate) fn logs_to(flags: &UpFlags) -> Option<PathBuf> {
    (flags.detach.background || flags.detach.log_file.is_some()).then(|| log_path(flags))
}
