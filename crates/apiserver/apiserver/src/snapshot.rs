//! The pipeline's read access to the store. Each read locks the keyspace separately, so a long
//! request does not block writes.

use std::sync::Arc;

use bytes::Bytes;
use knarr_apiserver_core::{Snapshot, Storage};
use knarr_mvcc_core::{Compacted, Event, KeyRange, KeyValue, ReadError, Revision};
use knarr_store::Store;

use crate::encryption::Encryption;

/// How many keys are counted under one lock.
const COUNT_STEP: usize = 2048;

/// The objects as of a durable revision.
pub(crate) fn snapshot(
    store: &Store,
    encryption: Option<&Arc<Encryption>>,
    at: Revision,
) -> Snapshot {
    let keys = Keys { store: store.clone(), encryption: encryption.cloned() };
    Snapshot::new(Arc::new(keys), at)
}

struct Keys {
    store: Store,
    encryption: Option<Arc<Encryption>>,
}

impl Storage for Keys {
    fn range(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<Vec<KeyValue>, ReadError> {
        let mut found =
            self.store.read(|keyspace, _| Storage::range(keyspace, range, at, limit))?;
        if let Some(encryption) = &self.encryption {
            found.iter_mut().for_each(|kv| encryption.open(kv));
        }
        Ok(found)
    }

    fn count(&self, range: &KeyRange, at: Revision, limit: usize) -> Result<usize, ReadError> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let mut rest = range.clone();
        let mut count = 0;
        loop {
            let step = COUNT_STEP.min(limit - count);
            let (more, next) =
                self.store.read(|keyspace, _| keyspace.count_some(&rest, at, step))?;
            count += more;
            let Some(next) = next.filter(|_| count < limit) else { return Ok(count) };
            rest.start = next;
        }
    }

    fn events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<Vec<Event>, Compacted> {
        let mut events =
            self.store.read(|keyspace, _| Storage::events(keyspace, range, after, upto))?;
        if let Some(encryption) = &self.encryption {
            encryption.open_events(&mut events);
        }
        Ok(events)
    }

    fn oldest_readable(&self) -> Revision {
        self.store.read(|keyspace, _| keyspace.oldest_readable())
    }

    fn is_stale(&self, key: &[u8]) -> bool {
        let Some(encryption) = &self.encryption else { return false };
        let range = KeyRange::single(Bytes::copy_from_slice(key));
        let stored =
            self.store.read(|keyspace, _| Storage::range(keyspace, &range, Revision(0), 1));

        // Skipping the write would count as a successful migration.
        stored.map_or(true, |found| found.iter().any(|kv| encryption.is_stale(kv)))
    }
}
