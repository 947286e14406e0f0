//! Serves the pipeline's history queries from the store.

use std::sync::Arc;

use jiff::Timestamp;
use knarr_apiserver_core::{Moment, PastRange, PastRefusal};
use knarr_mvcc_core::KeyRange;
use knarr_store::{ExpiredRenewals, Past, PastError, Store};

use crate::encryption::Encryption;

/// Reads the first `limit` keys of a range at a past revision. A compacted revision is allowed only
/// if `compacted` is set.
pub(crate) async fn read(
    (store, encryption): (&Store, Option<&Arc<Encryption>>),
    range: KeyRange,
    moment: Moment,
    limit: usize,
    compacted: bool,
) -> Result<PastRange, PastRefusal> {
    let oldest = store.read(|keyspace, _| keyspace.compacted());
    let result = store.read_blocking(move |past| {
        let revision = match moment {
            Moment::Revision(revision) => revision,
            Moment::Time(time) => past.revision_at(millis(time), millis(crate::server::now()))?,
        };
        if revision < oldest && !compacted {
            return Err(PastError::Compacted(oldest));
        }
        state(past, &range, revision, limit)
    });

    let mut result = result.await;
    if let (Ok(result), Some(encryption)) = (&mut result, encryption) {
        result.kvs.iter_mut().for_each(|kv| encryption.open(kv));
    }

    result.map_err(|error| match error {
        PastError::Gone { .. }
        | PastError::RenewalsExpired { .. }
        | PastError::Compacted(_)
        | PastError::ClockWasAhead { .. } => PastRefusal::Gone(error.to_string()),
        PastError::Future(newest) => PastRefusal::Future(newest),
        error => PastRefusal::Failed(error.to_string()),
    })
}

fn state(
    past: &Past,
    range: &KeyRange,
    at: knarr_mvcc_core::Revision,
    limit: usize,
) -> Result<PastRange, PastError> {
    let state = past.page(range, at, limit, ExpiredRenewals::Refuse)?;
    let time = state.wall_ms.and_then(|ms| i64::try_from(ms).ok());
    let time = time.and_then(|ms| Timestamp::from_millisecond(ms).ok());
    Ok(PastRange { revision: state.revision, time, kvs: state.kvs })
}

/// Milliseconds since 1970; 0 for an earlier time.
fn millis(time: Timestamp) -> u64 {
    u64::try_from(time.as_millisecond()).unwrap_or(0)
}
