//! Persistent network namespaces: a bind mount on a file keeps each alive, even without processes.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use nix::mount::MsFlags;
use nix::sched::CloneFlags;

/// `NSFS_MAGIC`, as `statfs` reports it.
const NSFS: i64 = 0x6e73_6673;

/// A network namespace with a name in the file system.
#[derive(Clone, Debug)]
pub struct Namespace {
    path: PathBuf,
}

impl Namespace {
    /// Opens the namespace at `path`, creating it if missing.
    ///
    /// # Errors
    /// The process lacks the privilege to create one.
    pub fn open_or_make(path: &Path) -> io::Result<Self> {
        let space = Self { path: path.to_owned() };
        if !space.is_there() {
            File::create(path)?;
            space.create_and_mount()?;
        }
        Ok(space)
    }

    fn is_there(&self) -> bool {
        rustix::fs::statfs(&self.path).is_ok_and(|found| found.f_type == NSFS)
    }

    fn create_and_mount(&self) -> io::Result<()> {
        let path = self.path.clone();
        // `unshare` affects only the calling thread.
        on_thread(move || {
            nix::sched::unshare(CloneFlags::CLONE_NEWNET)?;
            let current = Path::new("/proc/thread-self/ns/net");
            let none = None::<&Path>;
            Ok(nix::mount::mount(Some(current), &path, none, MsFlags::MS_BIND, none)?)
        })
    }

    /// The path of its bind mount.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Starts a command in it.
    ///
    /// # Errors
    /// When it cannot be entered, or the command does not start.
    pub fn spawn(&self, mut command: Command) -> io::Result<Child> {
        let space = File::open(&self.path)?;
        on_thread(move || {
            enter(&space)?;
            command.spawn()
        })
    }

    /// Unmounts it; processes still inside keep it alive.
    ///
    /// # Errors
    /// When it is there and cannot be unmounted.
    pub fn remove(&self) -> io::Result<()> {
        if self.is_there() {
            nix::mount::umount2(&self.path, nix::mount::MntFlags::MNT_DETACH)?;
        }
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Puts the calling thread into a network namespace.
pub(crate) fn enter(space: &File) -> io::Result<()> {
    let kind = rustix::thread::LinkNameSpaceType::Network;
    Ok(rustix::thread::move_into_link_name_space(space.as_fd(), Some(kind))?)
}

/// Runs a job in a network namespace, on a thread of its own.
///
/// # Errors
/// When it cannot be entered.
pub fn inside<R: Send>(space: &File, job: impl FnOnce() -> R + Send) -> io::Result<R> {
    let entered = || enter(space).map(|()| job());
    let done = std::thread::scope(|scope| scope.spawn(entered).join());
    done.map_err(|_| io::Error::other("a thread panicked"))?
}

/// Runs a job on a new thread, which is discarded because it may have entered a namespace.
fn on_thread<R: Send + 'static>(
    job: impl FnOnce() -> io::Result<R> + Send + 'static,
) -> io::Result<R> {
    std::thread::spawn(job).join().map_err(|_| io::Error::other("a thread panicked"))?
}
