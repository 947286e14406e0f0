//! Reads the history for watches. After a restart, tens of thousands resume from minutes ago, so a
//! watch that is far behind does not scan: it looks up its revisions in a shared index.
//!
//! Segments of the index are built on first use, never on the write path. Changes that are read
//! from the archive are cached for other watches of the same range. Both are bounded by a share
//! of the memory quota, but not counted in it. The log's writer, or the mirror of an external etcd,
//! drops them when no watch has been behind for a while.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use knarr_mvcc_core::{Compacted, Event, EventBatch, KeyHash, KeyRange, Revision, Segment};
use knarr_os::sync::lock;
use tokio::sync::{Semaphore, oneshot};

use crate::error::{PastError, WatchError};
use crate::past::Past;
use crate::store::Store;

/// The maximum memory of the index, enough for about half a million revisions.
const INDEX_BYTES: usize = 16 << 20;
/// The maximum memory of the cached changes from the archive.
const BATCH_BYTES: usize = 64 << 20;
/// Under a memory quota smaller than this, both shrink in proportion.
const FULL_SIZE_QUOTA: usize = 1 << 30;
/// How long both are kept without use, in milliseconds.
const IDLE_MS: u64 = 60_000;
/// How many lookups one call makes before it returns.
const STEPS: usize = 128;
/// How many threads read the archive for watches.
const READERS: usize = 2;

/// The caches that lagging watches share.
#[derive(Debug)]
pub(crate) struct CatchUp {
    caches: Mutex<Caches>,
    readers: Semaphore,
}

/// The map keys begin with the keyspace's generation.
#[derive(Debug, Default)]
struct Caches {
    /// Keyed by the revision after which each begins.
    segments: BTreeMap<(u64, Revision), Arc<Segment>>,
    index_bytes: usize,
    /// Keyed by the first revision that each covers.
    batches: BTreeMap<(u64, KeyHash, Revision), Arc<(KeyRange, EventBatch)>>,
    batch_bytes: usize,
    /// Set by the first [`CatchUp::expire`] after their last use.
    expires_at: Option<u64>,
}

impl Default for CatchUp {
    fn default() -> Self {
        Self { caches: Mutex::default(), readers: Semaphore::new(READERS) }
    }
}

impl CatchUp {
    /// Frees the caches if they are idle. Never waits for the lock. `now` is in milliseconds, on
    /// the caller's clock.
    pub(crate) fn expire(&self, now: u64) {
        let Ok(mut caches) = self.caches.try_lock() else { return };
        if *caches.expires_at.get_or_insert(now.saturating_add(IDLE_MS)) <= now {
            let idle = std::mem::take(&mut *caches);
            // Watches do not wait while the memory is freed.
            drop(caches);
            drop(idle);
        }
    }
}

impl Store {
    /// One batch of a range's changes with `after < revision <= upto`, from memory, from disk or
    /// from an external etcd. Cancel safe.
    ///
    /// # Errors
    /// [`WatchError`].
    pub async fn events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<EventBatch, WatchError> {
        // Try memory first: through the key index for a long span, and otherwise by a scan.
        let is_far = upto.0.saturating_sub(after.0) > Segment::LEN;
        if is_far && KeyHash::of_range(range).is_some() {
            self.check_compacted(after)?;
            let in_memory = Past { archive: None, ..self.past() };
            if let Ok(batch) = Read::new(self, &in_memory, range, upto).events(after) {
                return Ok(batch);
            }
        } else {
            let budget = self.config().watch_batch_bytes;
            if let Ok(batch) = self.read(|keyspace, _| keyspace.events(range, after, upto, budget))
            {
                self.metrics().watch_scans.add(batch.next.0.saturating_sub(after.0));
                return Ok(batch);
            }
        }

        self.check_compacted(after)?;
        match self.external() {
            // Boxed, because its size would otherwise add to every idle watch.
            Some(external) => Box::pin(external.events(range.clone(), after, upto)).await,
            None => self.archived_events(range.clone(), after, upto).await,
        }
    }

    fn check_compacted(&self, after: Revision) -> Result<(), WatchError> {
        let compacted = self.read(|keyspace, _| keyspace.compacted());
        if after.next() >= compacted {
            return Ok(());
        }
        // The archive may reach further back than memory, so report where a watch can resume.
        Err(WatchError::Compacted(Compacted { oldest: compacted.max(self.past().oldest().next()) }))
    }

    async fn archived_events(
        &self,
        range: KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<EventBatch, WatchError> {
        let store = self.clone();
        let (reply, result) = oneshot::channel();

        // In its own task: a watch that its client stalls must not hold a permit.
        tokio::spawn(async move {
            let _permit = store.hub().catch_up.readers.acquire().await;
            if !reply.is_closed() {
                let reader_store = store.clone();
                let read =
                    move |past: &Past| Read::new(&reader_store, past, &range, upto).events(after);
                let _ = reply.send(store.read_blocking(read).await);
            }
        });
        Ok(result.await.map_err(|_| WatchError::Closed)??)
    }
}

/// The read of one batch.
struct Read<'a> {
    store: &'a Store,
    past: &'a Past,
    range: &'a KeyRange,
    upto: Revision,
    /// The keyspace's generation and revisions when the read began.
    generation: u64,
    floor: Revision,
    newest: Revision,
}

impl<'a> Read<'a> {
    fn new(store: &'a Store, past: &'a Past, range: &'a KeyRange, upto: Revision) -> Self {
        let (generation, floor, newest) =
            store.read(|keyspace, newest| (keyspace.generation(), keyspace.floor(), newest));
        Self { store, past, range, upto: upto.min(newest), generation, floor, newest }
    }

    fn caches(&self) -> std::sync::MutexGuard<'_, Caches> {
        lock(&self.store.hub().catch_up.caches)
    }

    /// The size limit of a cache under the store's memory quota.
    fn limit(&self, max_bytes: usize) -> usize {
        max_bytes.min(self.store.config().memory_bytes / (FULL_SIZE_QUOTA / max_bytes))
    }

    fn events(&self, after: Revision) -> Result<EventBatch, PastError> {
        let Some(hash) = KeyHash::of_range(self.range) else { return self.scan(after, self.upto) };
        // The caches do not expire while they are in use.
        self.caches().expires_at = None;

        let mut batch = EventBatch { events: Vec::new(), next: after };
        let mut bytes = 0;
        // Held across steps, because a full index may evict a segment as soon as it is built.
        let mut segment: Option<Arc<Segment>> = None;
        let mut segment_end = after;

        for _ in 0..STEPS {
            if batch.next >= self.upto || bytes > self.store.config().watch_batch_bytes {
                break;
            }
            if batch.next >= segment_end {
                segment = self.segment(batch.next);
                segment_end = Segment::bounds(batch.next).1;
            }

            let step = match self.step(segment.as_deref(), hash, batch.next) {
                // Return the progress so far; the next call reports the error.
                Err(_) if batch.next > after => break,
                step => step?,
            };
            bytes += weight(&step.events);
            batch.events.extend(step.events);
            batch.next = step.next;
        }
        Ok(batch)
    }

    /// The next changes after a cursor, within one segment.
    fn step(
        &self,
        segment: Option<&Segment>,
        hash: KeyHash,
        cursor: Revision,
    ) -> Result<EventBatch, PastError> {
        let upto = Segment::bounds(cursor).1.min(self.upto);
        let Some(segment) = segment.filter(|segment| segment.covers(self.range)) else {
            return self.scan(cursor, upto);
        };

        match segment.find(hash, cursor, upto) {
            None => Ok(EventBatch { events: Vec::new(), next: upto }),
            Some((first, _)) if first > self.floor => self.scan(first.previous(), first),
            Some((first, last)) => self.scan_shared(hash, first, last),
        }
    }

    /// The segment that follows a cursor; `None` if it is incomplete or cannot be read whole.
    fn segment(&self, cursor: Revision) -> Option<Arc<Segment>> {
        let (after, upto) = Segment::bounds(cursor);
        if upto > self.newest {
            return None;
        }

        let key = (self.generation, after);
        if let Some(segment) = self.caches().segments.get(&key) {
            return Some(segment.clone());
        }

        let segment = Arc::new(self.past.segment(cursor).ok()?);
        self.store.metrics().watch_scans.add(Segment::LEN);

        let mut caches = self.caches();
        if caches.segments.insert(key, segment.clone()).is_none() {
            caches.index_bytes += segment.weight();
        }
        while caches.index_bytes > self.limit(INDEX_BYTES)
            && let Some((_, oldest)) = caches.segments.pop_first()
        {
            caches.index_bytes = caches.index_bytes.saturating_sub(oldest.weight());
        }
        Some(segment)
    }

    /// As [`Read::scan`] from `first` to `last`, through the cache.
    fn scan_shared(
        &self,
        hash: KeyHash,
        first: Revision,
        last: Revision,
    ) -> Result<EventBatch, PastError> {
        let key = |revision| (self.generation, hash, revision);
        // The last batch that starts at or before `first` may cover it.
        let earlier = key(Revision(0))..=key(first);
        let cached = self.caches().batches.range(earlier).next_back().map(|(_, it)| it.clone());
        if let Some((range, batch)) = cached.as_deref()
            && range == self.range
            && batch.next >= first
        {
            let events = batch.events.iter().filter(|it| (first..=last).contains(&it.revision));
            return Ok(EventBatch {
                events: events.cloned().collect(),
                next: batch.next.min(last),
            });
        }

        let batch = self.scan(first.previous(), last)?;
        let mut caches = self.caches();
        if caches.batch_bytes > self.limit(BATCH_BYTES) {
            (caches.batches, caches.batch_bytes) = (BTreeMap::new(), 0);
        }
        caches.batch_bytes += size_of::<(KeyRange, EventBatch)>() + weight(&batch.events);
        caches.batches.insert(key(first), Arc::new((self.range.clone(), batch.clone())));
        Ok(batch)
    }

    /// Reads without the index.
    fn scan(&self, after: Revision, upto: Revision) -> Result<EventBatch, PastError> {
        let budget = self.store.config().watch_batch_bytes;
        let batch = self.past.events(self.range, after, upto, budget)?;
        self.store.metrics().watch_scans.add(batch.next.0.saturating_sub(after.0));
        Ok(batch)
    }
}

/// The memory of events that share nothing with the keyspace.
fn weight(events: &[Event]) -> usize {
    let new = |event: &Event| event.new.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
    events.iter().map(|event| size_of::<Event>() + event.weight() + new(event)).sum()
}
