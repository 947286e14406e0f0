//! The pid file of a directory, locked for as long as its process runs.
//!
//! The lock is a POSIX record lock, because the kernel reports its holder in the caller's PID
//! namespace. A process loses such a lock when it closes *any* descriptor of the file, so nothing
//! outside this module may open a pid file, and a pid file is never replaced by a rename.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{
    Flock, FlockType, Pid, PidfdFlags, Signal, fcntl_getlk, pidfd_open, pidfd_send_signal,
};

use crate::fatal::Fatal;
use crate::{invocation, process};

/// How long to wait for a process after each signal.
pub const TERMINATE_TIMEOUT: Duration = Duration::from_secs(15);
const NAME: &str = "pid";
/// The length of the locked range, which tells a data plane the release. Those before 0.4 lock the
/// whole file, and will not adopt it.
const LOCKED_BYTES: libc::off_t = 65;
const LOCKED_BY_0_4: u64 = 64;

/// Terminates the process that uses a directory, if there is one.
pub fn terminate_running(dir: &Path) -> io::Result<()> {
    running(dir).map_or(Ok(()), terminate)
}

/// Sends SIGTERM and waits; sends SIGKILL if the process does not exit in time.
pub fn terminate(pid: Pid) -> io::Result<()> {
    terminate_within(pid, TERMINATE_TIMEOUT)
}

/// As [`terminate`], with SIGKILL after `grace`.
pub fn terminate_within(pid: Pid, grace: Duration) -> io::Result<()> {
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        other => other?,
    };

    for (signal, timeout) in [(Signal::TERM, grace), (Signal::KILL, TERMINATE_TIMEOUT)] {
        match pidfd_send_signal(&process, signal) {
            Err(rustix::io::Errno::SRCH) => return Ok(()),
            other => other?,
        }

        let timeout = Timespec { tv_sec: timeout.as_secs().cast_signed(), tv_nsec: 0 };
        let mut fds = [PollFd::new(&process, PollFlags::IN)];
        if poll(&mut fds, Some(&timeout))? > 0 {
            return Ok(());
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, "still running after SIGKILL"))
}

/// The pid files that this process has locked.
fn locked_files() -> MutexGuard<'static, Vec<File>> {
    static HELD: Mutex<Vec<File>> = Mutex::new(Vec::new());
    knarr_os::sync::lock(&HELD)
}

fn is_among(held: &[File], path: &Path) -> bool {
    let id = |meta: fs::Metadata| (meta.dev(), meta.ino());
    let Ok(wanted) = fs::metadata(path).map(id) else { return false };
    held.iter().any(|file| file.metadata().is_ok_and(|meta| id(meta) == wanted))
}

fn open(path: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o644).open(path)
}

/// Overwrites in place: on a full disk, a block that is freed may not come back.
fn write(file: &File, pid: u32) -> io::Result<()> {
    let text = format!("{pid}\n");
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}

fn failed(path: &Path) -> impl Fn(io::Error) -> Fatal {
    move |error| Fatal(format!("{}: {error}", path.display()))
}

/// Locks a directory until this process ends, and writes its pid and its flags there.
pub fn write_pid(dir: &Path) -> Result<(), Fatal> {
    lock_and(dir, |file| write(file, std::process::id()).inspect(|()| invocation::record(dir)))
}

/// Locks a directory until this process ends. Needs no disk space if the pid file exists.
pub fn lock(dir: &Path) -> Result<(), Fatal> {
    lock_and(dir, |_| Ok(()))
}

fn lock_and(dir: &Path, then: impl FnOnce(&File) -> io::Result<()>) -> Result<(), Fatal> {
    refuse_second(dir)?;
    let path = dir.join(NAME);
    let mut held = locked_files();
    if is_among(&held, &path) {
        return Ok(());
    }

    let file = open(&path).map_err(failed(&path))?;
    match try_lock(&file) {
        Err(Errno::AGAIN | Errno::ACCESS) => {
            return Err(Fatal(format!(
                "{} is in use by another knarr process, possibly in a container: stop it first",
                dir.display()
            )));
        }
        locked => locked.map_err(io::Error::from).map_err(failed(&path))?,
    }

    then(&file).map_err(failed(&path))?;
    held.push(file);
    Ok(())
}

fn try_lock(file: &File) -> Result<(), Errno> {
    let range = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: 0,
        l_len: LOCKED_BYTES,
        l_pid: 0,
    };
    let locked = fcntl(file, FcntlArg::F_SETLK(&range));
    locked.map(drop).map_err(|errno| Errno::from_raw_os_error(errno as i32))
}

/// The lock that another process has on a directory.
fn foreign_lock(dir: &Path) -> Option<Flock> {
    let path = dir.join(NAME);
    let held = locked_files();
    if is_among(&held, &path) {
        return None;
    }

    // Any user may take a read lock, so only write locks count.
    fcntl_getlk(File::open(path).ok()?, &Flock::from(FlockType::ReadLock)).ok()?
}

pub fn is_locked_by_another(dir: &Path) -> bool {
    foreign_lock(dir).is_some()
}

/// Whether a release without a data plane uses a directory.
pub fn is_locked_by_earlier_release(dir: &Path) -> bool {
    foreign_lock(dir).is_some_and(|lock| lock.length == 0)
}

/// Whether release 0.4 uses a directory, whose data plane has neither the Service rules nor the
/// virtual IP.
pub fn is_locked_by_0_4(dir: &Path) -> bool {
    foreign_lock(dir).is_some_and(|lock| lock.length == LOCKED_BY_0_4)
}

/// Writes the pid of a child process that is about to lock the directory.
pub fn write_pid_of(dir: &Path, pid: u32) -> Result<(), Fatal> {
    let path = dir.join(NAME);
    open(&path).and_then(|file| write(&file, pid)).map_err(failed(&path))
}

/// The other knarr process that uses a directory, if it is visible in this PID namespace.
pub fn running(dir: &Path) -> Option<Pid> {
    let path = dir.join(NAME);
    let held = locked_files();
    if is_among(&held, &path) {
        return None;
    }

    let file = File::open(path).ok()?;
    if let Ok(Some(lock)) = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)) {
        return lock.pid;
    }

    // The number in the file may be one of another PID namespace.
    if crate::selection::is_rootless() {
        return None;
    }
    let pid: u32 = io::read_to_string(&file).ok()?.trim().parse().ok()?;
    let age = file.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default();
    let is_other = pid != std::process::id() && is_knarr(&pid.to_string()) && is_older(pid, age);
    if !is_other {
        return None;
    }
    Pid::from_raw(pid.try_into().ok()?)
}

/// Recognizes a process without a lock by its name: release 0.1 takes none, and a child that is
/// still starting has none yet. Its pid may since have been given to any other process.
fn is_knarr(pid: &str) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let is_shim = line.split(|byte| *byte == 0).nth(1) == Some(process::POD_SHIM.as_bytes());
    let is_ours = |name: String| name.starts_with("knarr") || Some(name) == name_of("self");
    !is_shim && name_of(pid).is_some_and(is_ours)
}

/// Whether a process started before a file of this age was written. After a reboot none did.
fn is_older(pid: u32, age: Duration) -> bool {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let number = |text: &str, at: usize| text.split_whitespace().nth(at)?.parse::<f64>().ok();
    let stat = read(&format!("/proc/{pid}/stat"));
    // Field 22 of proc_pid_stat(5), in hundredths of a second since the boot.
    let started = stat.rsplit_once(')').and_then(|(_, fields)| number(fields, 19));
    let times = number(&read("/proc/uptime"), 0).zip(started);
    times.is_some_and(|(uptime, started)| uptime - started / 100.0 + 1.0 >= age.as_secs_f64())
}

/// The name of a process, unless it is a zombie.
fn name_of(pid: &str) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (name, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
    (!rest.trim_start().starts_with(['Z', 'X'])).then(|| name.to_owned())
}

/// Whether this user may not see if a directory is in use.
pub fn is_hidden(dir: &Path) -> bool {
    let readable = rustix::fs::access(dir.join(NAME), rustix::fs::Access::READ_OK);
    readable == Err(Errno::ACCESS)
}

/// Fails if another knarr process uses the directory, or if it is not a directory.
pub fn refuse_second(dir: &Path) -> Result<(), Fatal> {
    if dir.exists() && !dir.is_dir() {
        let dir = dir.display();
        return Err(Fatal(format!(
            "{dir} is not a directory: --data-dir takes a directory, and --config a file"
        )));
    }

    match running(dir) {
        None => Ok(()),
        Some(pid) => Err(Fatal(format!(
            "this cluster is already running (process {}, state in {}): stop it with `knarr \
             down`, or start another one with a new --name; `sudo knarr kubeconfig` gives access \
             to it",
            pid.as_raw_nonzero(),
            dir.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn zombie_process_is_not_alive() {
        let mut child =
            Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("cat");
        let pid = child.id().to_string();
        assert!(name_of(&pid).is_some());
        assert!(is_older(child.id(), Duration::ZERO) && !is_older(child.id(), Duration::MAX));
        drop(child.stdin.take());
        let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).expect("a handle");
        poll(&mut [PollFd::new(&process, PollFlags::IN)], None).expect("its end");
        assert!(name_of(&pid).is_none());
        child.wait().expect("reaped");
    }

    #[test]
    fn file_is_refused_as_a_directory() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        assert!(lock(file.path()).is_err_and(|error| error.0.contains("is not a directory")));
    }
}
