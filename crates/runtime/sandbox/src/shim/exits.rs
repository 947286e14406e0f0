//! Writes the exit statuses of containers, and keeps those that a full or failing disk refuses.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use crate::protocol::Exit;
use crate::state::{self, SandboxDir};

/// The delay before failed writes are repeated.
const RETRY: Duration = Duration::from_secs(5);

/// The writer of a sandbox's `exit.json` files.
pub(super) struct ExitWriter {
    dir: SandboxDir,
    /// By container ID.
    unsaved: BTreeMap<String, Exit>,
    next_attempt: Instant,
}

impl ExitWriter {
    pub(super) fn new(dir: SandboxDir) -> Self {
        Self { dir, unsaved: BTreeMap::new(), next_attempt: Instant::now() }
    }

    /// Writes an exit status. After an error it is kept for [`Self::retry`].
    pub(super) fn save(&mut self, id: &str, exit: &Exit) -> io::Result<()> {
        match state::write(&self.dir.container(id).exit(), exit) {
            // The container has been removed.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => {
                self.unsaved.insert(id.to_owned(), exit.clone());
                self.next_attempt = Instant::now() + RETRY;
                Err(error)
            }
            Ok(()) => Ok(()),
        }
    }

    pub(super) fn unsaved(&self) -> &BTreeMap<String, Exit> {
        &self.unsaved
    }

    /// When [`Self::retry`] has work.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        (!self.unsaved.is_empty()).then_some(self.next_attempt)
    }

    /// Repeats the failed writes, if it is time.
    pub(super) fn retry(&mut self) {
        if self.retry_at().is_none_or(|at| at > Instant::now()) {
            return;
        }
        for (id, exit) in std::mem::take(&mut self.unsaved) {
            // The first failure was reported with the exit.
            self.save(&id, &exit).ok();
        }
    }
}
