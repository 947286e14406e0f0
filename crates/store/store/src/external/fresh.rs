//! The read barrier for the mirror: asks etcd for its current revision, once for all concurrent
//! readers. A response serves only readers that arrived before the request was sent.
//!
//! The same request detects compaction: it reads at the mirror's oldest readable revision, which
//! etcd rejects once that is compacted. There is no other signal, since a watch that has caught up
//! is not notified, and the compactor need not be knarr.

use std::sync::{Arc, RwLock};

use knarr_mvcc_core::{Command, Keyspace, Refusal, Revision};
use tokio::sync::{mpsc, oneshot, watch};

use crate::error::StoreError;
use crate::external::{Link, at};
use crate::store::{read_lock, write_lock};

/// The maximum number of waiters that share one request to etcd.
const TOGETHER: usize = 1024;

/// The error when etcd's revision is lower than the mirror's.
pub(crate) const RESTORED: &str = "etcd was restored to an earlier revision";

/// A waiter for etcd's current revision.
pub(crate) type RevisionWaiter = oneshot::Sender<Result<Revision, StoreError>>;

pub(crate) fn queue() -> (mpsc::Sender<RevisionWaiter>, mpsc::Receiver<RevisionWaiter>) {
    mpsc::channel(TOGETHER)
}

/// Asks etcd for its revision.
pub(crate) struct Freshness {
    pub(crate) link: Link,
    pub(crate) keyspace: Arc<RwLock<Keyspace>>,
    pub(crate) durable: watch::Receiver<Revision>,
}

impl Freshness {
    /// Answers waiters in batches, until all senders are dropped.
    pub(crate) async fn run(self, mut inbox: mpsc::Receiver<RevisionWaiter>) {
        let mut askers = Vec::new();
        while inbox.recv_many(&mut askers, TOGETHER).await > 0 {
            let answer = self.checked_revision().await;
            for asker in askers.drain(..) {
                // The waiter may have been cancelled.
                let _ = asker.send(answer.clone());
            }
        }
    }

    /// etcd's revision, or an error if it is behind the mirror's, which must then not be read.
    async fn checked_revision(&self) -> Result<Revision, StoreError> {
        let seen = *self.durable.borrow();
        match self.revision().await {
            Ok(revision) if revision >= seen => Ok(revision),
            Ok(_) | Err(StoreError::Refused(Refusal::FutureRevision(_))) => {
                Err(StoreError::Unreachable(RESTORED.into()))
            }
            Err(error) => Err(error),
        }
    }

    /// etcd's revision. Also applies etcd's compaction to the mirror.
    async fn revision(&self) -> Result<Revision, StoreError> {
        let oldest = read_lock(&self.keyspace).oldest_readable();
        match ask(&self.link, oldest).await {
            Err(StoreError::Refused(Refusal::Compacted(_))) => {}
            done => return done,
        }
        let now = ask(&self.link, Revision(0)).await?;
        let compacted = search(&self.link, oldest, now).await?;
        let mut keyspace = write_lock(&self.keyspace);
        // A compaction beyond the mirror's revision is completed by a later call.
        let revision = compacted.min(keyspace.revision());
        let _ = keyspace.apply(0, &Command::Compact { revision });
        Ok(now)
    }
}

/// Binary search for etcd's oldest readable revision, above `gone` and at most `has`.
async fn search(link: &Link, gone: Revision, has: Revision) -> Result<Revision, StoreError> {
    let mut gone = gone.0;
    let mut has = has.0;
    while gone + 1 < has {
        let middle = gone.midpoint(has);
        match ask(link, Revision(middle)).await {
            Ok(_) => has = middle,
            Err(StoreError::Refused(Refusal::Compacted(_))) => gone = middle,
            Err(error) => return Err(error),
        }
    }
    Ok(Revision(has))
}

/// etcd's revision by a linearizable read, at a revision (0: the newest).
pub(crate) async fn ask(link: &Link, revision: Revision) -> Result<Revision, StoreError> {
    Ok(at(link.get(link.scope.sync_key(), revision).await?.header))
}
