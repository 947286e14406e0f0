//! Conversions between the store's types and etcd's messages, including key renaming and value
//! transformation.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use knarr_etcdpb::etcdserverpb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use knarr_etcdpb::etcdserverpb::range_request::{SortOrder, SortTarget};
use knarr_etcdpb::etcdserverpb::request_op::Request;
use knarr_etcdpb::etcdserverpb::response_op::Response;
use knarr_etcdpb::{etcdserverpb as pb, mvccpb};
use knarr_mvcc_core::{
    Compare, CompareOp, CompareTarget, KeyRange, KeyValue, LeaseId, Op, OpResponse, OrderBy, Part,
    Query, RangeEnd, RangeResult, Revision, Txn, TxnResponse, Version,
};

/// Converts a value that another writer stored under a key to our canonical form.
pub type Canonical = Arc<dyn Fn(&[u8], Bytes) -> Bytes + Send + Sync>;

/// The etcd keys that belong to this store, and the mapping of keys and values.
#[derive(Clone)]
pub struct Scope {
    /// The local key prefix.
    pub ours: Bytes,
    /// The key prefix in etcd.
    pub theirs: Bytes,
    /// Converts values read from etcd.
    pub canonical: Canonical,
    /// How our values are written to etcd; `canonical` undoes it.
    pub outgoing: Canonical,
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scope").field("ours", &self.ours).field("theirs", &self.theirs).finish()
    }
}

impl Scope {
    /// All of etcd's keys as they are.
    pub fn everything() -> Self {
        let same: Canonical = Arc::new(|_, value| value);
        Self { ours: Bytes::new(), theirs: Bytes::new(), canonical: same.clone(), outgoing: same }
    }

    /// The range of all our keys in etcd.
    pub(crate) fn range(&self) -> KeyRange {
        KeyRange::prefix(self.theirs.clone())
    }

    /// A hidden key that is written to force progress of a prefix watch.
    pub(crate) fn sync_key(&self) -> Bytes {
        [&self.theirs[..], b"knarr-sync"].concat().into()
    }

    /// Maps a local key to its key in etcd.
    fn etcd_key(&self, key: &Bytes) -> Bytes {
        rename(key, &self.ours, &self.theirs).unwrap_or_else(|| key.clone())
    }

    /// Maps a key in etcd to the local key, if it is in scope.
    pub(crate) fn key(&self, key: &Bytes) -> Option<Bytes> {
        let is_hidden = key.ends_with(b"knarr-sync") && *key == self.sync_key();
        rename(key, &self.theirs, &self.ours).filter(|_| !is_hidden)
    }

    /// Converts an etcd key-value to the local form, if it is in scope.
    pub fn key_value(&self, kv: mvccpb::KeyValue) -> Option<KeyValue> {
        let key = self.key(&kv.key)?;
        Some(KeyValue {
            value: (self.canonical)(&key, kv.value),
            key,
            create_revision: revision(kv.create_revision),
            mod_revision: revision(kv.mod_revision),
            version: revision(kv.version).0,
            lease: LeaseId(kv.lease),
        })
    }

    fn key_values(&self, kvs: Vec<mvccpb::KeyValue>) -> Vec<KeyValue> {
        kvs.into_iter().filter_map(|kv| self.key_value(kv)).collect()
    }

    /// A range as etcd's `key` and `range_end`. An unbounded range is limited to our prefix.
    fn bounds(&self, range: &KeyRange) -> (Bytes, Bytes) {
        let prefix_end = KeyRange::prefix(self.ours.clone()).end;
        let end = match &range.end {
            RangeEnd::Single => return (self.etcd_key(&range.start), Bytes::new()),
            end if *end == RangeEnd::Unbounded || *end == prefix_end => self.range().end,
            RangeEnd::Before(end) => RangeEnd::Before(self.etcd_key(end)),
            RangeEnd::Unbounded => unreachable!("matched above"),
        };

        let start = match range.start.is_empty() {
            true => self.theirs.clone(),
            false => self.etcd_key(&range.start),
        };
        named(&KeyRange { start, end })
    }

    /// Converts a query to a range request.
    pub fn query(&self, query: &Query) -> pb::RangeRequest {
        let (key, range_end) = self.bounds(&query.range);
        let order = query.order.map_or(SortOrder::None, |order| match order.descending {
            true => SortOrder::Descend,
            false => SortOrder::Ascend,
        });
        let target = query.order.map_or(SortTarget::Key, |order| match order.by {
            OrderBy::Key => SortTarget::Key,
            OrderBy::Version => SortTarget::Version,
            OrderBy::Create => SortTarget::Create,
            OrderBy::Mod => SortTarget::Mod,
            OrderBy::Value => SortTarget::Value,
        });

        let (min_modified, max_modified) = query.modified;
        let (min_created, max_created) = query.created;
        pb::RangeRequest {
            key,
            range_end,
            limit: i64::try_from(query.limit).unwrap_or(i64::MAX),
            revision: signed(query.at.0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable: false,
            keys_only: query.part == Part::Keys,
            count_only: query.part == Part::Count,
            min_mod_revision: signed(min_modified.0),
            max_mod_revision: signed(max_modified.0),
            min_create_revision: signed(min_created.0),
            max_create_revision: signed(max_created.0),
        }
    }

    /// Converts a transaction to a request.
    pub fn txn(&self, txn: &Txn) -> pb::TxnRequest {
        let ops = |ops: &[Op]| ops.iter().map(|op| self.op(op)).collect();
        pb::TxnRequest {
            compare: txn.compare.iter().map(|compare| self.compare(compare)).collect(),
            success: ops(&txn.success),
            failure: ops(&txn.failure),
        }
    }

    fn op(&self, op: &Op) -> pb::RequestOp {
        let request = match op {
            Op::Put { key, value, lease } => Request::RequestPut(pb::PutRequest {
                key: self.etcd_key(key),
                value: (self.outgoing)(key, value.clone()),
                lease: lease.0,
                prev_kv: true,
                ..pb::PutRequest::default()
            }),
            Op::Amend { key, value, lease } => Request::RequestPut(pb::PutRequest {
                key: self.etcd_key(key),
                value: value.clone().unwrap_or_default(),
                lease: lease.unwrap_or_default().0,
                prev_kv: true,
                ignore_value: value.is_none(),
                ignore_lease: lease.is_none(),
            }),
            Op::Delete { range } => {
                let (key, range_end) = self.bounds(range);
                let request = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
                Request::RequestDeleteRange(request)
            }
            Op::Range(query) => Request::RequestRange(self.query(query)),
            Op::Txn(txn) => Request::RequestTxn(self.txn(txn)),
        };

        pb::RequestOp { request: Some(request) }
    }

    fn compare(&self, compare: &Compare) -> pb::Compare {
        let (key, range_end) = self.bounds(&compare.range);
        let result = match compare.op {
            CompareOp::Equal => CompareResult::Equal,
            CompareOp::NotEqual => CompareResult::NotEqual,
            CompareOp::Greater => CompareResult::Greater,
            CompareOp::Less => CompareResult::Less,
        };

        let (target, value) = match &compare.target {
            CompareTarget::Version(n) => (Target::Version, TargetUnion::Version(signed(*n))),
            CompareTarget::Create(revision) => {
                (Target::Create, TargetUnion::CreateRevision(signed(revision.0)))
            }
            CompareTarget::Mod(revision) => {
                (Target::Mod, TargetUnion::ModRevision(signed(revision.0)))
            }
            CompareTarget::Value(value) => (Target::Value, TargetUnion::Value(value.clone())),
            CompareTarget::Lease(id) => (Target::Lease, TargetUnion::Lease(id.0)),
        };

        pb::Compare {
            result: result.into(),
            target: target.into(),
            key,
            range_end,
            target_union: Some(value),
        }
    }

    /// Converts a range response.
    pub fn range_result(&self, answer: pb::RangeResponse) -> RangeResult {
        RangeResult {
            kvs: self.key_values(answer.kvs),
            count: usize::try_from(answer.count).unwrap_or(0),
            more: answer.more,
        }
    }

    /// Converts a transaction response.
    pub fn done(&self, answer: pb::TxnResponse) -> TxnResponse {
        let at = answer.header.as_ref().map_or(Revision(0), |header| revision(header.revision));
        self.txn_response_at(answer, at)
    }

    /// etcd omits the revision in nested responses, so they get the outer one.
    fn txn_response_at(&self, answer: pb::TxnResponse, revision: Revision) -> TxnResponse {
        let responses = answer.responses.into_iter().filter_map(|op| op.response);
        let responses = responses.map(|response| match response {
            Response::ResponsePut(put) => {
                let old = put.prev_kv.and_then(|kv| self.key_value(kv));
                OpResponse::Put(old.as_ref().map(Version::of))
            }
            Response::ResponseDeleteRange(deleted) => {
                let deleted = self.key_values(deleted.prev_kvs);
                OpResponse::Delete(deleted.iter().map(Version::of).collect())
            }
            Response::ResponseRange(range) => OpResponse::Range(self.range_result(range)),
            Response::ResponseTxn(nested) => {
                OpResponse::Txn(self.txn_response_at(nested, revision))
            }
        });
        TxnResponse { revision, succeeded: answer.succeeded, responses: responses.collect() }
    }
}

/// Makes a transaction's own puts omit the versions that they replace.
pub(crate) fn omit_replaced(txn: &mut pb::TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        if let Some(Request::RequestPut(put)) = &mut op.request {
            put.prev_kv = false;
        }
    }
}

/// A range as etcd encodes it: a zero byte means the first key as start, and unbounded as end.
pub fn named(range: &KeyRange) -> (Bytes, Bytes) {
    const ZERO: Bytes = Bytes::from_static(b"\0");
    let end = match &range.end {
        RangeEnd::Single => return (range.start.clone(), Bytes::new()),
        RangeEnd::Before(end) => end.clone(),
        RangeEnd::Unbounded => ZERO,
    };
    (if range.start.is_empty() { ZERO } else { range.start.clone() }, end)
}

/// A revision (or a version) as etcd counts: never negative.
pub fn revision(n: i64) -> Revision {
    Revision(u64::try_from(n).unwrap_or(0))
}

/// A number as etcd sends it.
pub fn signed(n: u64) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

/// Replaces a key's prefix.
fn rename(key: &Bytes, from: &Bytes, to: &Bytes) -> Option<Bytes> {
    let rest = key.strip_prefix(&from[..])?;
    if from == to {
        return Some(key.clone());
    }
    Some([to, rest].concat().into())
}
