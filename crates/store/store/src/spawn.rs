//! The abstraction for spawning background work that the writer does not wait for.

use std::io;
use std::thread;

/// The kinds of background job. At most one of each runs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JobKind {
    Archive,
    Checkpoint,
    Hash,
    Segment,
}

impl JobKind {
    /// Its thread's name.
    fn name(self) -> &'static str {
        match self {
            Self::Archive => "knarr-archive",
            Self::Checkpoint => "knarr-checkpoint",
            Self::Hash => "knarr-hash",
            Self::Segment => "knarr-segment",
        }
    }
}

pub(crate) type Work = Box<dyn FnOnce() + Send>;

/// Runs background jobs.
pub(crate) trait Spawn: Send + Sync {
    /// Schedules a job.
    fn spawn(&self, what: JobKind, work: Work) -> io::Result<()>;

    /// Called before waiting for all jobs.
    fn awaited(&self) {}
}

/// Runs each job on its own thread.
pub(crate) struct Threads;

impl Spawn for Threads {
    fn spawn(&self, what: JobKind, work: Work) -> io::Result<()> {
        thread::Builder::new().name(what.name().into()).spawn(work).map(drop)
    }
}
