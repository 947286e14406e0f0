//! Serves the pipeline's history queries from the store.

use std::sync::Arc;

use jiff::Timestamp;
use knarr_apiserver_core::{ChangeBatch, ChangeQuery, Moment, PastRange, PastRefusal};
use knarr_mvcc_core::{KeyRange, Revision};
use knarr_store::{ExpiredRenewals, Past, PastError, Store};

use crate::encryption::Encryption;

/// The pieces of history that one batch scans. A cancelled request stops after its batch.
const MAX_PIECES: usize = 64;
/// A batch ends with the piece in which it reaches this many changes.
const MAX_CHANGES: usize = 64;
const EXTERNAL_ETCD: &str = "with an external etcd, the history has no users or times, and only \
    the latest changes since this server started: name a revision, or restore an etcd snapshot";
const OLD_GROUP: &str = "users are not recorded until the group has version 4: see `knarr sites`";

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
        let revision = resolve(past, moment)?;
        if revision < oldest && !compacted {
            return Err(PastError::Compacted(oldest));
        }
        state(past, &range, revision, limit)
    });

    let mut result = result.await;
    if let (Ok(result), Some(encryption)) = (&mut result, encryption) {
        result.kvs.iter_mut().for_each(|kv| encryption.open(kv));
    }

    result.map_err(refusal)
}

/// Resolves a point in time to a revision that the history has.
pub(crate) async fn revision(store: &Store, moment: Moment) -> Result<Revision, PastRefusal> {
    let result = store.read_blocking(move |past| match resolve(past, moment)? {
        at if at > past.newest() => Err(PastError::Future(past.newest())),
        at if at < past.oldest() => Err(PastError::Gone { oldest: past.oldest(), since: None }),
        at => Ok(at),
    });

    result.await.map_err(|error| match refusal(error) {
        PastRefusal::Gone(why) if is_external(store) => {
            PastRefusal::Gone(format!("{why}; {EXTERNAL_ETCD}"))
        }
        other => other,
    })
}

/// Reads the newest changes that a query selects.
pub(crate) async fn changes(
    store: &Store,
    encryption: Option<&Arc<Encryption>>,
    query: ChangeQuery,
) -> Result<ChangeBatch, PastRefusal> {
    let mut batch = store.read_blocking(move |past| scan(past, &query)).await.map_err(refusal)?;

    if let Some(encryption) = encryption {
        for change in &mut batch.changes {
            encryption.open_events(std::slice::from_mut(&mut change.event));
        }
    }
    if !store.records_authors() {
        batch.warning = Some(if is_external(store) { EXTERNAL_ETCD } else { OLD_GROUP });
    }
    Ok(batch)
}

fn scan(past: &Past, query: &ChangeQuery) -> Result<ChangeBatch, PastError> {
    let mut changes = Vec::new();
    let mut cursor = query.upto;

    for _ in 0..MAX_PIECES {
        let Some(piece) = past.events_backwards(cursor, &|key| query.keys.matches(key))? else {
            return Ok(ChangeBatch { changes, next: None, warning: None });
        };
        changes.extend(piece.events.into_iter().filter(|change| query.selects(change)));

        cursor = piece.next;
        if cursor <= query.after || changes.len() >= MAX_CHANGES {
            break;
        }
    }
    Ok(ChangeBatch { changes, next: Some(cursor), warning: None })
}

fn is_external(store: &Store) -> bool {
    store.is_shared() && store.group().is_none()
}

fn resolve(past: &Past, moment: Moment) -> Result<Revision, PastError> {
    match moment {
        Moment::Revision(revision) => Ok(revision),
        Moment::Time(time) => past.revision_at(millis(time), millis(crate::server::now())),
    }
}

fn refusal(error: PastError) -> PastRefusal {
    match error {
        PastError::Gone { .. }
        | PastError::RenewalsExpired { .. }
        | PastError::Trimmed { .. }
        | PastError::Compacted(_)
        | PastError::ClockWasAhead { .. } => PastRefusal::Gone(error.to_string()),
        PastError::Future(newest) => PastRefusal::Future(newest),
        error => PastRefusal::Failed(error.to_string()),
    }
}

fn state(
    past: &Past,
    range: &KeyRange,
    at: Revision,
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
