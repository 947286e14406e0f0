//! The authors of revisions. Like timestamps, they are kept beside the history and expire with it,
//! so values and the state hash do not depend on them.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::keyspace::Keyspace;
use crate::model::{Event, Revision};
use crate::time::Marks;

/// The number of recent runs that are searched for an allocation to share.
const SHARED_RUNS: usize = 16;

/// Consecutive revisions with one author.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorRun {
    /// The first revision.
    pub first: Revision,
    /// The last revision, inclusive.
    pub last: Revision,
    /// Opaque to the store.
    pub author: Arc<str>,
}

/// Disjoint runs in ascending order. A revision outside them has no known author.
#[derive(Clone, Debug, Default)]
pub struct Authors(VecDeque<AuthorRun>);

impl Authors {
    /// Appends a run, unless it begins at a revision that is not new.
    pub fn push(&mut self, mut run: AuthorRun) {
        if let Some(newest) = self.0.back_mut() {
            if run.first <= newest.last {
                return;
            }
            if run.first == newest.last.next() && run.author == newest.author {
                newest.last = run.last;
                return;
            }
        }

        let mut recent = self.0.iter().rev().take(SHARED_RUNS);
        if let Some(same) = recent.find(|earlier| earlier.author == run.author) {
            run.author = same.author.clone();
        }
        self.0.push_back(run);
    }

    /// Appends one revision, as [`Self::push`].
    pub fn record(&mut self, revision: Revision, author: Arc<str>) {
        self.push(AuthorRun { first: revision, last: revision, author });
    }

    /// The author of a revision.
    pub fn of(&self, revision: Revision) -> Option<Arc<str>> {
        self.between(revision.previous(), revision).next().map(|run| run.author)
    }

    /// The runs, cut to `after < revision <= upto`.
    pub fn between(&self, after: Revision, upto: Revision) -> impl Iterator<Item = AuthorRun> {
        let start = self.0.partition_point(|run| run.last <= after);
        let cut = self.0.range(start..).map(move |run| AuthorRun {
            first: run.first.max(after.next()),
            last: run.last.min(upto),
            author: run.author.clone(),
        });
        cut.take_while(|run| run.first <= run.last)
    }

    /// Drops the runs that end at `floor` or before it.
    pub(crate) fn forget(&mut self, floor: Revision) {
        while self.0.front().is_some_and(|oldest| oldest.last <= floor) {
            self.0.pop_front();
        }
    }
}

/// A change with its author and time, as far as they were recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthoredEvent {
    /// The change.
    pub event: Event,
    /// As in [`crate::Command::Authored`].
    pub author: Option<Arc<str>>,
    /// Milliseconds since 1970.
    pub wall_ms: Option<u64>,
}

impl AuthoredEvent {
    /// Looks up the author and time of a change.
    pub fn new(event: Event, authors: &Authors, marks: &Marks) -> Self {
        let author = authors.of(event.revision);
        let wall_ms = marks.time_of(event.revision);
        Self { event, author, wall_ms }
    }
}

/// A piece of a backward scan of the history. It never splits a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReverseBatch {
    /// Newest first.
    pub events: Vec<AuthoredEvent>,
    /// The next cursor: everything above it has been seen.
    pub next: Revision,
}

impl Keyspace {
    /// The authors of the retained history.
    pub fn authors(&self) -> &Authors {
        &self.authors
    }
}
