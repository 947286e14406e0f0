//! The changes that have left the mirror's memory, for watches that resume after them. A quiet
//! watch resumes from a bookmark that is up to a minute old, and a busy mirror keeps a few seconds.
//!
//! An index lists the key of each recent change, and values are read from etcd by revision. A watch
//! whose range has not changed thus costs one small read, which detects compaction. The mirror
//! appends to the index. After a restart, the index is extended backwards on demand, once for all
//! watches, by a watch of etcd that replays the missing revisions.
//!
//! Rejected: a watch of etcd for each watch that is behind. etcd would read all revisions of all
//! keys for it, and a watch of a quiet range cannot tell when it has caught up (see `mirror`).
//!
//! Invariant: the index has every change after its start that the mirror has published.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::try_join_all;
use knarr_etcdpb::mvccpb;
use knarr_mvcc_core::{Event, EventBatch, KeyRange, Op, OpResponse, Query, Refusal, Revision, Txn};
use knarr_os::sync::lock;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tonic::Status;

use crate::error::StoreError;
use crate::external::failure::chain;
use crate::external::peers::{PATIENCE, Repeat};
use crate::external::wire::{self, Scope};
use crate::external::{Link, fresh};

/// The maximum memory of the index, enough for about 150,000 changes.
const INDEX_BYTES: usize = 16 << 20;
/// The maximum number of revisions in a replay. etcd reads all of them into memory.
const REPLAY_SPAN: u64 = 50_000;
/// The maximum number of watches that read from etcd at a time.
const READERS: usize = 32;
/// The size of a batch's new values. A single revision may exceed it.
const BATCH_BYTES: usize = 1 << 20;
/// The least size that a change counts with, which limits the number of changes in a batch.
const MIN_CHANGE_BYTES: usize = 2 << 10;
/// The assumed size of a deleted value, which etcd's event does not include.
const DELETION_BYTES: usize = 16 << 10;
/// A change takes two operations, and etcd's `--max-txn-ops` is 128 by default.
const CHANGES_PER_TXN: usize = 50;
/// The revision of an empty etcd. It has no changes.
const FIRST_REVISION: Revision = Revision(1);

/// Reads changes from etcd.
#[derive(Debug)]
pub(crate) struct History {
    link: Link,
    /// Whether etcd's user may read only our prefix.
    is_limited: bool,
    index: Mutex<Index>,
    /// Held while the index is extended backwards.
    replaying: tokio::sync::Mutex<()>,
    readers: Semaphore,
}

/// Every change after `start`, in order.
#[derive(Debug, Default)]
struct Index {
    changes: VecDeque<Change>,
    bytes: usize,
    start: Revision,
    /// Whether changes were dropped, so that earlier ones are of no use or would not fit.
    is_trimmed: bool,
}

/// A change without its values.
#[derive(Clone, Debug)]
struct Change {
    revision: Revision,
    /// The local key.
    key: Box<[u8]>,
    /// The size that it counts with in a batch.
    batch_bytes: usize,
}

impl History {
    /// The history of a mirror that was loaded at `start`.
    pub(crate) fn new(link: Link, is_limited: bool, start: Revision) -> Self {
        Self {
            link,
            is_limited,
            index: Mutex::new(Index { start, ..Index::default() }),
            replaying: tokio::sync::Mutex::default(),
            readers: Semaphore::new(READERS),
        }
    }

    /// Indexes the mirror's next events. It must be called before they are published.
    pub(crate) fn append(&self, events: &[mvccpb::Event], compacted: Revision) {
        let mut index = lock(&self.index);
        for change in events.iter().filter_map(|event| Change::of(&self.link.scope, event)) {
            index.bytes += change.weight();
            index.changes.push_back(change);
        }
        index.trim(compacted);
    }

    /// Empties the index, for a mirror that was reloaded at `start`.
    pub(crate) fn reset(&self, start: Revision) {
        *lock(&self.index) = Index { start, ..Index::default() };
    }

    /// One batch of a range's changes with `after < revision <= upto`. `newest` is the mirror's
    /// published revision. Cancel safe.
    ///
    /// # Errors
    /// [`Refusal::Compacted`] if etcd has compacted `after`, or the index cannot reach back to it.
    pub(crate) async fn events(
        self: Arc<Self>,
        range: KeyRange,
        after: Revision,
        upto: Revision,
        newest: Revision,
    ) -> Result<EventBatch, StoreError> {
        let (mut reply, result) = oneshot::channel();
        let after = after.max(FIRST_REVISION);

        // In its own task: a watch that its client stalls must not hold a permit or a replay.
        tokio::spawn(async move {
            // Without a permit, so that a replay does not delay the watches that need none.
            if self.needs_replay(after, newest) {
                let _turn = tokio::select! {
                    turn = self.replaying.lock() => turn,
                    () = reply.closed() => return,
                };
                if let Err(error) = self.extend_back_to(after).await {
                    let _ = reply.send(Err(error));
                    return;
                }
            }

            let _permit = self.readers.acquire().await;
            if !reply.is_closed() {
                let _ = reply.send(self.read(&range, after, upto.min(newest)).await);
            }
        });
        result.await.map_err(|_| StoreError::Closed)?
    }

    async fn read(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<EventBatch, StoreError> {
        // The mirror does not notice a compaction that ends before its own history.
        fresh::ask(&self.link, after).await?;

        let selected = lock(&self.index).select(range, after, upto);
        let (changes, next) = selected.ok_or_else(|| compacted(after))?;

        let mut reads = Vec::new();
        for chunk in changes.chunks(CHANGES_PER_TXN) {
            reads.push(self.read_values(chunk));
        }
        let chunks = try_join_all(reads).await?;
        Ok(EventBatch { events: chunks.concat(), next })
    }

    /// Whether a revision is before the index, and recent enough to extend the index to it.
    fn needs_replay(&self, after: Revision, newest: Revision) -> bool {
        let is_recent = newest.0.saturating_sub(after.0) <= REPLAY_SPAN;
        is_recent && lock(&self.index).gap_end(after).is_some()
    }

    /// Extends the index back to a revision. The caller holds `replaying`.
    async fn extend_back_to(&self, after: Revision) -> Result<(), StoreError> {
        // Another watch may have extended it meanwhile.
        let end = lock(&self.index).gap_end(after);
        let Some(end) = end else { return Ok(()) };

        // A compacted revision needs no replay.
        fresh::ask(&self.link, after).await?;
        let changes = self.replay(after, end).await?;
        // Older versions of etcd silently omit a deletion at the revision of a compaction.
        fresh::ask(&self.link, after).await?;

        lock(&self.index).prepend(changes, after, end);
        Ok(())
    }

    /// The changes with `after < revision <= end`, from a watch of etcd.
    async fn replay(&self, after: Revision, end: Revision) -> Result<Vec<Change>, StoreError> {
        // The replay ends at an event that is not before `end`, which a prefix may lack.
        if self.is_limited {
            self.link.write_sync_key().await?;
        }

        let (_, _, channel) = self.link.peers.current();
        let opening = self.link.watch(channel, self.is_limited, after.next());
        let mut responses = replay_step(timeout(PATIENCE, opening).await)?;

        let mut changes = Vec::new();
        let mut reached = after;
        loop {
            let response = replay_step(timeout(PATIENCE, responses.message()).await)?;
            let response = response.ok_or_else(|| replay_failed("the watch ended"))?;
            if response.compact_revision > 0 {
                return Err(compacted(after));
            }
            if response.canceled {
                return Err(replay_failed(&response.cancel_reason));
            }

            for event in &response.events {
                reached = event.kv.as_ref().map_or(reached, |kv| wire::revision(kv.mod_revision));
                if reached <= end {
                    changes.extend(Change::of(&self.link.scope, event));
                }
            }

            // A revision may continue in the next fragment.
            if reached >= end && !response.fragment {
                return Ok(changes);
            }
        }
    }

    /// Reads the versions before and after each change, in one transaction.
    async fn read_values(&self, changes: &[Change]) -> Result<Vec<Event>, StoreError> {
        let mut success = Vec::new();
        for change in changes {
            for at in [change.revision.previous(), change.revision] {
                let key = Bytes::copy_from_slice(&change.key);
                success.push(Op::Range(Query { at, ..Query::one(key) }));
            }
        }

        let request = self.link.scope.txn(&Txn { success, ..Txn::default() });
        let response = self.link.send_txn(Repeat::Large, &request).await?;

        let mut responses = response.responses.into_iter();
        let mut events = Vec::new();
        for change in changes {
            let event = change.event(responses.next(), responses.next()).ok_or_else(|| {
                let revision = change.revision.0;
                StoreError::Etcd(format!("the change at revision {revision} is missing").into())
            })?;
            events.push(event);
        }
        Ok(events)
    }
}

impl Index {
    /// The index's start, if that is after `after` and the index can be extended.
    fn gap_end(&self, after: Revision) -> Option<Revision> {
        (after < self.start && !self.is_trimmed).then_some(self.start)
    }

    /// Prepends the changes with `after < revision <= end`, unless the start has moved from `end`.
    fn prepend(&mut self, changes: Vec<Change>, after: Revision, end: Revision) {
        if self.gap_end(after) != Some(end) {
            return;
        }

        for change in changes.into_iter().rev() {
            self.bytes += change.weight();
            self.changes.push_front(change);
        }
        self.start = after;
        self.trim(Revision(0));
    }

    /// Drops the changes up to a compaction, and the oldest ones beyond [`INDEX_BYTES`].
    fn trim(&mut self, compacted: Revision) {
        while let Some(oldest) = self.changes.front()
            && (oldest.revision <= compacted || self.bytes > INDEX_BYTES)
        {
            self.bytes -= oldest.weight();
            self.start = oldest.revision;
            self.is_trimmed = true;
            self.changes.pop_front();
        }
    }

    /// One batch of a range's changes with `after < revision <= upto`, and the cursor after it;
    /// `None` if the index begins later. It never splits a revision.
    fn select(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Option<(Vec<Change>, Revision)> {
        if after < self.start {
            return None;
        }

        let first = self.changes.partition_point(|change| change.revision <= after);
        let in_span = self.changes.range(first..).take_while(|change| change.revision <= upto);

        let mut selected = Vec::<Change>::new();
        let mut bytes = 0;
        for change in in_span.filter(|change| range.contains(&change.key)) {
            let is_next = selected.last().is_some_and(|last| last.revision < change.revision);
            if is_next && bytes >= BATCH_BYTES {
                return Some((selected, change.revision.previous()));
            }
            bytes += change.batch_bytes;
            selected.push(change.clone());
        }
        Some((selected, upto.max(after)))
    }
}

impl Change {
    /// `None` if the key is not in scope.
    fn of(scope: &Scope, event: &mvccpb::Event) -> Option<Self> {
        let kv = event.kv.as_ref()?;
        let key = scope.key(&kv.key)?;
        let batch_bytes = match event.r#type() {
            mvccpb::event::EventType::Put => kv.value.len().max(MIN_CHANGE_BYTES),
            mvccpb::event::EventType::Delete => DELETION_BYTES,
        };

        // The key is copied, because it would keep the whole response in memory.
        let key = Box::from(&key[..]);
        Some(Self { revision: wire::revision(kv.mod_revision), key, batch_bytes })
    }

    /// Its memory cost in bytes.
    fn weight(&self) -> usize {
        size_of::<Self>() + self.key.len()
    }

    /// The event, from reads of the key before and at its revision; `None` if they show no change.
    fn event(&self, before: Option<OpResponse>, at: Option<OpResponse>) -> Option<Event> {
        let (OpResponse::Range(before), OpResponse::Range(at)) = (before?, at?) else {
            return None;
        };
        let old = before.kvs.into_iter().next();
        let new = at.kvs.into_iter().next();

        let has_changed = match &new {
            Some(new) => new.mod_revision == self.revision,
            None => old.is_some(),
        };
        let key = Bytes::copy_from_slice(&self.key);
        has_changed.then_some(Event { revision: self.revision, key, new, old })
    }
}

fn compacted(after: Revision) -> StoreError {
    StoreError::Refused(Refusal::Compacted(after.next()))
}

/// Converts the outcome of a replay's call to etcd.
fn replay_step<T>(outcome: Result<Result<T, Status>, Elapsed>) -> Result<T, StoreError> {
    let answer = outcome.map_err(|_| replay_failed("request timed out"))?;
    answer.map_err(|status| replay_failed(&chain(&status)))
}

fn replay_failed(cause: &str) -> StoreError {
    StoreError::Etcd(format!("failed to replay earlier revisions: {cause}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: u64, key_bytes: usize) -> Change {
        Change { revision: Revision(revision), key: vec![b'a'; key_bytes].into(), batch_bytes: 0 }
    }

    #[test]
    fn full_index_refuses_cursors_before_its_dropped_changes() {
        let mut index = Index { start: Revision(9), ..Index::default() };
        let changes = (2..=9).map(|revision| change(revision, INDEX_BYTES / 4)).collect();
        index.prepend(changes, Revision(1), Revision(9));

        let all = KeyRange::prefix("a");
        assert!(index.bytes <= INDEX_BYTES);
        assert!(index.select(&all, Revision(5), Revision(9)).is_none());
        assert_eq!(index.select(&all, Revision(6), Revision(9)).unwrap().0.len(), 3);
        assert_eq!(index.gap_end(Revision(5)), None);
    }
}
