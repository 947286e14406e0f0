//! Runs a container's `poststop` hooks at least once, whichever process sees its end.
//!
//! They are stored in `poststop.json` before any other hook runs, and the file is removed when they
//! have run. So an exit while knarr is down only delays them, and a crash in between repeats them.
//! A lock on the container's directory keeps them from running twice at once, or during the start.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

use knarr_sandbox_core::hook::{Hook, Stage, State};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::hook::Invocation;
use crate::state::{self, ContainerDir};

/// `poststop.json`.
#[derive(Serialize, Deserialize)]
struct Pending {
    hooks: Vec<Hook>,
    state: State,
}

/// Holds back a container's `poststop` hooks until the returned file is closed.
pub(crate) fn lock(dir: &ContainerDir) -> io::Result<File> {
    lock_file(File::open(&dir.0)?)
}

fn lock_file(file: File) -> io::Result<File> {
    loop {
        match file.lock() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            locked => return locked.map(|()| file),
        }
    }
}

/// Stores the `poststop` hooks among `hooks`, if there are any.
pub(crate) fn schedule(dir: &ContainerDir, hooks: &[Hook], state: &State) -> io::Result<()> {
    let hooks: Vec<Hook> = hooks.iter().filter(|it| it.stage == Stage::Poststop).cloned().collect();
    if hooks.is_empty() {
        return Ok(());
    }
    state::write(&dir.poststop(), &Pending { hooks, state: state.clone() })
}

/// Calls [`finish`] on a new thread.
pub(crate) fn begin(dir: ContainerDir) {
    let container = dir.id();
    if let Err(error) =
        std::thread::Builder::new().name("poststop".into()).spawn(move || finish(&dir))
    {
        warn!(container, %error, "failed to start poststop hooks; will run them on removal");
    }
}

/// Runs the pending hooks of a container that has ended, or waits for the thread that does. A
/// failure is only logged, as the specification says.
pub(crate) fn finish(dir: &ContainerDir) {
    match run_pending(dir) {
        // No hooks are pending, or the container has been removed.
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => warn!(container = dir.id(), %error, "failed to run poststop hooks"),
        Ok(()) => {}
    }
}

fn run_pending(dir: &ContainerDir) -> io::Result<()> {
    // Root may be removing the state of a user's rootless cluster. That user can swap paths and
    // hold locks, so the owners of the open files are checked first.
    let owned = |fd: OwnedFd| {
        let file = File::from(fd);
        match file.metadata()?.uid() == rustix::process::geteuid().as_raw() {
            true => Ok(file),
            false => Err(io::Error::other("they belong to another user")),
        }
    };
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let path = dir.poststop();

    let bundle = match owned(rustix::fs::open(&dir.0, flags | OFlags::DIRECTORY, Mode::empty())?) {
        Ok(bundle) => lock_file(bundle)?,
        Err(error) => return fs::symlink_metadata(&path).and(Err(error)),
    };
    let name = path.file_name().expect("it is a file of the directory");
    let file = owned(rustix::fs::openat(&bundle, name, flags, Mode::empty())?)?;

    let Pending { hooks, state } = serde_json::from_reader(io::BufReader::new(file))?;
    for hook in &hooks {
        if let Err(error) = Invocation::on_node(&state).run(hook) {
            warn!(container = state.id, error, "a poststop hook failed");
        }
    }
    fs::remove_file(path)
}
