//! The Lock service: each waiter has a leased key under the lock's name, and the oldest key owns
//! the lock.
//!
//! It is built on the other services, as a client would build it: a lock consists only of keys.

use std::sync::Arc;

use bytes::Bytes;
use knarr_etcd_core::auth::{Need, Right};
use knarr_etcdpb::v3lockpb as pb;
use knarr_mvcc_core::{
    Answer, Command, Compare, CompareOp, CompareTarget, KeyRange, KeyValue, LeaseId, Op,
    OpResponse, Order, OrderBy, Query, Revision, Txn,
};
use pb::lock_server::Lock;
use tonic::{Request, Response, Status};

use crate::errors::unreadable;
use crate::server::{Caller, EtcdServer};
use crate::wire::ParsedTxn;

/// The TTL of the lease granted to a caller without one, in seconds.
const SESSION_TTL: i64 = 60;

/// A key in the queue of a lock or an election.
#[derive(Clone, Debug)]
pub(crate) struct QueuePosition {
    pub(crate) prefix: Bytes,
    pub(crate) key: Bytes,
    pub(crate) created: Revision,
    pub(crate) lease: LeaseId,
}

/// Holds an `Arc`, because cleanup outlives a cancelled call.
#[derive(Clone, Debug)]
pub(crate) struct Locks(pub(crate) Arc<EtcdServer>);

impl EtcdServer {
    /// Finds this lease's key under `name`, or creates it with `value` at the end of the queue.
    /// Also returns whether it was created.
    pub(crate) async fn enqueue(
        &self,
        caller: &Caller,
        name: &Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<(QueuePosition, bool), Status> {
        let lease = match lease {
            0 => self.session(caller).await?,
            id => LeaseId(id),
        };
        let prefix = Bytes::from([&name[..], b"/"].concat());
        let key = Bytes::from([&prefix[..], format!("{:x}", lease.0).as_bytes()].concat());

        let absent = Compare {
            range: KeyRange::single(key.clone()),
            op: CompareOp::Equal,
            target: CompareTarget::Create(Revision(0)),
        };
        let txn = Txn {
            compare: vec![absent],
            success: vec![Op::Put { key: key.clone(), value, lease }],
            failure: vec![Op::Range(Query::one(key.clone()))],
        };
        let needs = [Right::Read, Right::Write]
            .map(|right| Need { right, range: KeyRange::prefix(prefix.clone()) });
        let request = ParsedTxn { txn, needs: needs.into(), leases: vec![lease] };

        let response = self.run(caller, request).await?;
        let created = match response.responses.into_iter().next() {
            Some(OpResponse::Range(existing)) => {
                existing.kvs.first().map_or(response.revision, |kv| kv.create_revision)
            }
            _ => response.revision,
        };
        Ok((QueuePosition { prefix, key, created, lease }, response.succeeded))
    }

    /// Grants a lease for a caller without one.
    async fn session(&self, caller: &Caller) -> Result<LeaseId, Status> {
        let command =
            Command::LeaseGrant { id: LeaseId(0), ttl_secs: SESSION_TTL, now: self.store.now() };
        let judge = |auth: &_| self.authorize(auth, caller, &[]);
        match self.commit(caller, command, judge).await? {
            Answer::LeaseGrant { id, .. } => Ok(id),
            other => unreachable!("a lease grant answered {other:?}"),
        }
    }

    /// Waits until every older key in the queue is deleted, and returns the revision at that point.
    ///
    /// # Errors
    /// If the caller's own key is deleted meanwhile, because its lease has expired.
    pub(crate) async fn wait_until_first(
        &self,
        position: &QueuePosition,
    ) -> Result<Revision, Status> {
        loop {
            let (revision, entry, older) = self.store.read(|keyspace, revision| {
                let entry = keyspace.get(&position.key, revision).ok().flatten();
                (revision, entry, keyspace.query(&older_than(position)))
            });
            if entry.is_none_or(|entry| entry.create_revision != position.created) {
                return Err(Status::unavailable("etcdserver: session expired"));
            }

            let Some(ahead) = older.map_err(unreadable)?.kvs.pop() else { return Ok(revision) };
            self.wait_for_deletion(&ahead, position, revision).await?;
        }
    }

    /// Waits until the key ahead, or the caller's own key, is deleted.
    async fn wait_for_deletion(
        &self,
        ahead: &KeyValue,
        position: &QueuePosition,
        now: Revision,
    ) -> Result<(), Status> {
        let deleted = async |key: Bytes| {
            let mut watch = self.store.watch(KeyRange::single(key), now);
            loop {
                let batch = watch
                    .next()
                    .await
                    .map_err(|error| Status::unavailable(format!("etcdserver: {error}")))?;
                if batch.events.iter().any(|event| event.new.is_none()) {
                    return Ok(());
                }
            }
        };

        tokio::select! {
            done = deleted(ahead.key.clone()) => done,
            done = deleted(position.key.clone()) => done,
        }
    }
}

/// The query for the key directly ahead in the queue.
fn older_than(place: &QueuePosition) -> Query {
    Query {
        created: (Revision(0), place.created.previous()),
        order: Some(Order { by: OrderBy::Create, descending: true }),
        limit: 1,
        ..Query::of(KeyRange::prefix(place.prefix.clone()))
    }
}

#[tonic::async_trait]
impl Lock for Locks {
    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        let server = &self.0;
        let caller = server.caller(&request)?;
        let pb::LockRequest { name, lease } = request.into_inner();
        let (position, _) = server.enqueue(&caller, &name, lease, Bytes::new()).await?;
        let key = position.key.clone();

        // A cancelled call deletes its key.
        let mut waiting = Waiting::new(server.clone(), caller, position);
        let revision = server.wait_until_first(waiting.place()).await?;
        waiting.done();
        Ok(Response::new(pb::LockResponse { header: Some(server.header(revision)), key }))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let caller = self.0.caller(&request)?;
        let key = request.into_inner().key;
        self.0.delete(&caller, key).await?;
        Ok(Response::new(pb::UnlockResponse { header: self.0.header_now() }))
    }
}

impl EtcdServer {
    async fn delete(&self, caller: &Caller, key: Bytes) -> Result<(), Status> {
        let range = KeyRange::single(key);
        let needs = vec![Need { right: Right::Write, range: range.clone() }];
        let txn = Txn { success: vec![Op::Delete { range }], ..Txn::default() };
        self.run(caller, ParsedTxn { txn, needs, leases: Vec::new() }).await.map(drop)
    }
}

/// A guard that deletes the queued key when the call is cancelled.
pub(crate) struct Waiting {
    server: Arc<EtcdServer>,
    caller: Caller,
    place: Option<QueuePosition>,
    held: QueuePosition,
}

impl Waiting {
    pub(crate) fn new(server: Arc<EtcdServer>, caller: Caller, place: QueuePosition) -> Self {
        Self { server, caller, held: place.clone(), place: Some(place) }
    }

    pub(crate) fn place(&self) -> &QueuePosition {
        &self.held
    }

    /// Disarms the guard, because the lock was acquired.
    pub(crate) fn done(&mut self) {
        self.place = None;
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let Some(place) = self.place.take() else { return };
        let server = self.server.clone();
        let caller = self.caller.clone();
        tokio::spawn(async move {
            if let Err(status) = server.delete(&caller, place.key).await {
                tracing::debug!(
                    %status,
                    "failed to delete a waiter's key; it expires with its lease"
                );
            }
        });
    }
}
