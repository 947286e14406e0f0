//! The KV service: range, put, delete, transactions, compaction.

use knarr_etcd_core::auth::{Need, Right};
use knarr_etcdpb::etcdserverpb as pb;
use knarr_mvcc_core::{Answer, Command, ReadError, TxnResponse};
use pb::kv_server::Kv;
use pb::request_op::Request as Operation;
use pb::response_op::Response as Outcome;
use tonic::{Request, Response, Status};

use crate::errors::{past_read_failed, refused, unreadable};
use crate::server::{Caller, EtcdServer};
use crate::wire::{ParsedTxn, op_response, query, range_response, revision, txn_response};

impl EtcdServer {
    /// Authorizes and runs a transaction. A read-only one bypasses the log.
    pub(crate) async fn run(
        &self,
        caller: &Caller,
        request: ParsedTxn,
    ) -> Result<TxnResponse, Status> {
        let ParsedTxn { txn, needs, leases } = request;
        if txn.only_reads() {
            self.authorize(&self.auth(), caller, &needs)?;
            txn.check().map_err(refused)?;
            self.fresh().await?;
            return self.store.read(|keyspace, _| keyspace.read_txn(&txn)).map_err(refused);
        }

        let authorize = |auth: &_| {
            // Attaching a key to a lease needs write permission on the lease's other keys.
            let lease_needs = leases.iter().flat_map(|id| self.lease_needs(*id, Right::Write));
            let all_needs: Vec<Need> = needs.iter().cloned().chain(lease_needs).collect();
            self.authorize(auth, caller, &all_needs)
        };
        match self.commit(caller, Command::Txn(txn), authorize).await? {
            Answer::Txn(response) => Ok(response),
            other => unreachable!("a transaction answered {other:?}"),
        }
    }

    /// Runs one operation as a transaction of its own.
    async fn run_one(&self, caller: &Caller, operation: Operation) -> Result<Outcome, Status> {
        let mut answer = self.run(caller, ParsedTxn::one(&operation)?).await?;
        let outcome = answer.responses.pop().expect("one operation has one answer");
        Ok(op_response(self.header(answer.revision), &operation, outcome))
    }
}

#[tonic::async_trait]
impl Kv for EtcdServer {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let caller = self.caller(&request)?;
        let query = query(request.get_ref())?;
        let need = Need { right: Right::Read, range: query.range.clone() };

        if !request.get_ref().serializable {
            self.fresh().await?;
        }
        self.authorize(&self.auth(), &caller, &[need])?;

        let (revision, result) =
            self.store.read(|keyspace, revision| (revision, keyspace.query(&query)));
        let result = match result {
            // The revision is no longer in memory, but may be on disk.
            Err(ReadError::Compacted(_)) => {
                self.store.query(query).await.map_err(past_read_failed)?
            }
            result => result.map_err(unreadable)?,
        };
        Ok(Response::new(range_response(self.header(revision), result)))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let caller = self.caller(&request)?;
        match self.run_one(&caller, Operation::RequestPut(request.into_inner())).await? {
            Outcome::ResponsePut(response) => Ok(Response::new(response)),
            other => unreachable!("a put answered {other:?}"),
        }
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let caller = self.caller(&request)?;
        match self.run_one(&caller, Operation::RequestDeleteRange(request.into_inner())).await? {
            Outcome::ResponseDeleteRange(response) => Ok(Response::new(response)),
            other => unreachable!("a deletion answered {other:?}"),
        }
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let caller = self.caller(&request)?;
        let request = request.into_inner();
        let answer = self.run(&caller, ParsedTxn::many(&request, self.config.max_txn_ops)?).await?;
        let header = self.header(answer.revision);
        Ok(Response::new(txn_response(header, &request, answer)))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let caller = self.caller(&request)?;
        let revision = revision(request.get_ref().revision);
        // As in etcd, any authenticated user may compact.
        let judge = |auth: &_| self.authorize(auth, &caller, &[]);
        self.commit(&caller, Command::Compact { revision }, judge).await?;
        Ok(Response::new(pb::CompactionResponse { header: self.header_now() }))
    }
}
