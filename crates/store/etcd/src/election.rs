//! The Election service: candidates form a queue, and the first is the leader.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use knarr_etcd_core::auth::{Need, Right};
use knarr_etcdpb::v3electionpb as pb;
use knarr_mvcc_core::{
    Compare, CompareOp, CompareTarget, KeyRange, KeyValue, LeaseId, Op, Order, OrderBy, Query,
    Revision, Txn,
};
use knarr_store::Watch;
use pb::election_server::Election;
use tonic::{Request, Response, Status};

use crate::errors::unreadable;
use crate::lock::Waiting;
use crate::server::{Caller, EtcdServer};
use crate::wire::{ParsedTxn, key_value, revision, signed};

/// Holds an `Arc`, because streams outlive their call.
#[derive(Clone, Debug)]
pub(crate) struct Elections(pub(crate) Arc<EtcdServer>);

impl EtcdServer {
    /// The leader of an election: the oldest key under its name.
    fn leader(&self, name: &Bytes) -> Result<(Revision, Option<KeyValue>), Status> {
        let query = Query {
            order: Some(Order { by: OrderBy::Create, descending: false }),
            limit: 1,
            ..Query::of(below(name))
        };
        let (now, found) = self.store.read(|keyspace, now| (now, keyspace.query(&query)));
        Ok((now, found.map_err(unreadable)?.kvs.pop()))
    }

    /// Runs an operation on a leader's key, if it is still the leader.
    async fn as_leader(
        &self,
        caller: &Caller,
        leader: Option<pb::LeaderKey>,
        op: impl FnOnce(&pb::LeaderKey) -> Op,
    ) -> Result<bool, Status> {
        let leader =
            leader.ok_or_else(|| Status::invalid_argument("\"leader\" field must be provided"))?;

        let range = KeyRange::single(leader.key.clone());
        let needs = vec![Need { right: Right::Write, range: range.clone() }];
        let target = CompareTarget::Create(revision(leader.rev));
        let compare = vec![Compare { range, op: CompareOp::Equal, target }];
        let txn = Txn { compare, success: vec![op(&leader)], failure: Vec::new() };

        let leases = vec![LeaseId(leader.lease)];
        Ok(self.run(caller, ParsedTxn { txn, needs, leases }).await?.succeeded)
    }
}

fn below(name: &Bytes) -> KeyRange {
    KeyRange::prefix([&name[..], b"/"].concat())
}

fn no_leader() -> Status {
    Status::unknown("election: no leader")
}

#[tonic::async_trait]
impl Election for Elections {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let server = &self.0;
        let caller = server.caller(&request)?;
        let pb::CampaignRequest { name, lease, value } = request.into_inner();

        let (position, is_new) = server.enqueue(&caller, &name, lease, value.clone()).await?;
        let leader = pb::LeaderKey {
            name,
            key: position.key.clone(),
            rev: signed(position.created.0),
            lease: position.lease.0,
        };

        let mut waiting = Waiting::new(server.clone(), caller.clone(), position);
        if !is_new {
            // A repeated campaign keeps its key and proclaims the new value.
            server
                .as_leader(&caller, Some(leader.clone()), |leader| proclaimed(leader, value))
                .await?;
        }

        let revision = server.wait_until_first(waiting.place()).await?;
        waiting.done();
        let header = Some(server.header(revision));
        Ok(Response::new(pb::CampaignResponse { header, leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let caller = self.0.caller(&request)?;
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let leads = self.0.as_leader(&caller, leader, |leader| proclaimed(leader, value)).await?;
        if !leads {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(Response::new(pb::ProclaimResponse { header: self.0.header_now() }))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let caller = self.0.caller(&request)?;
        let name = request.into_inner().name;
        self.0.may_read(&caller, &name)?;
        self.0.fresh().await?;
        let (now, leader) = self.0.leader(&name)?;
        let kv = Some(key_value(leader.ok_or_else(no_leader)?));
        Ok(Response::new(pb::LeaderResponse { header: Some(self.0.header(now)), kv }))
    }

    type ObserveStream = BoxStream<'static, Result<pb::LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let caller = self.0.caller(&request)?;
        let name = request.into_inner().name;
        self.0.may_read(&caller, &name)?;
        let watch = self.0.store.watch(below(&name), self.0.store.durable());
        let observer = Observer { server: self.0.clone(), name, watch, sent_revision: None };
        Ok(Response::new(stream::unfold(observer, Observer::next).boxed()))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let caller = self.0.caller(&request)?;
        let delete =
            |leader: &pb::LeaderKey| Op::Delete { range: KeyRange::single(leader.key.clone()) };
        self.0.as_leader(&caller, request.into_inner().leader, delete).await?;
        Ok(Response::new(pb::ResignResponse { header: self.0.header_now() }))
    }
}

impl EtcdServer {
    fn may_read(&self, caller: &Caller, name: &Bytes) -> Result<(), Status> {
        self.authorize(&self.auth(), caller, &[Need { right: Right::Read, range: below(name) }])
    }
}

fn proclaimed(leader: &pb::LeaderKey, value: Bytes) -> Op {
    Op::Put { key: leader.key.clone(), value, lease: LeaseId(leader.lease) }
}

/// Follows an election's leader and its value.
struct Observer {
    server: Arc<EtcdServer>,
    name: Bytes,
    watch: Watch,
    /// The revision of the last value sent.
    sent_revision: Option<Revision>,
}

impl Observer {
    async fn next(mut self) -> Option<(Result<pb::LeaderResponse, Status>, Self)> {
        loop {
            match self.server.leader(&self.name) {
                Err(status) => return Some((Err(status), self)),
                Ok((revision, Some(kv))) if self.sent_revision != Some(kv.mod_revision) => {
                    self.sent_revision = Some(kv.mod_revision);
                    let header = Some(self.server.header(revision));
                    let response = pb::LeaderResponse { header, kv: Some(key_value(kv)) };
                    return Some((Ok(response), self));
                }
                Ok(_) => {}
            }

            // The store is closed or the watch was compacted. The stream ends, and the client
            // reopens it.
            self.watch.next().await.ok()?;
        }
    }
}
