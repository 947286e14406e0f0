//! The data model: revisions, key-values, comparisons, operations, events.

use alloc::vec::Vec;
use bytes::Bytes;

use crate::version::Version;

/// A revision of the keyspace. 0 is "before anything"; the empty store is at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

impl Revision {
    /// The next revision.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The previous revision, saturating at 0.
    pub fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// A lease; 0 is "none".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

/// One version of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value, shared with every reader.
    pub value: Bytes,
    /// The revision at which the key was last created.
    pub create_revision: Revision,
    /// Revision of this version.
    pub mod_revision: Revision,
    /// 1 at creation, plus one with each put.
    pub version: u64,
    /// The lease that the key is attached to.
    pub lease: LeaseId,
}

/// Keys from `start` (inclusive) to `end` (exclusive).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// First key.
    pub start: Bytes,
    /// The end of the range.
    pub end: RangeEnd,
}

/// The three ways a range may end (etcd's `range_end`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RangeEnd {
    /// Only `start` itself.
    Single,
    /// Up to this key, exclusive.
    Before(Bytes),
    /// To the end of the keyspace.
    Unbounded,
}

/// The field that a comparison tests. A missing key has version, revisions and lease 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    /// Number of versions since creation.
    Version(u64),
    /// Revision of creation.
    Create(Revision),
    /// Revision of the newest version.
    Mod(Revision),
    /// The bytes; a missing key never equals.
    Value(Bytes),
    /// The lease.
    Lease(LeaseId),
}

/// The operator of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareOp {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `>`
    Greater,
    /// `<`
    Less,
}

/// A condition of a transaction. It holds if every key in the range satisfies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key range.
    pub range: KeyRange,
    /// `key OP target`.
    pub op: CompareOp,
    /// The right-hand side.
    pub target: CompareTarget,
}

/// A range request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The key range.
    pub range: KeyRange,
    /// As of this revision; 0: the newest.
    pub at: Revision,
    /// The maximum number of results, applied last; 0 means no limit.
    pub limit: usize,
    /// The sort order; by key if `None`.
    pub order: Option<Order>,
    /// Only key-values last changed within these revisions, both inclusive; 0 is no bound.
    pub modified: (Revision, Revision),
    /// Only key-values created within these revisions, both inclusive; 0 is no bound.
    pub created: (Revision, Revision),
    /// The projection of the results.
    pub part: Part,
}

/// An order of key-values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Order {
    /// The sort field.
    pub by: OrderBy,
    /// Largest first.
    pub descending: bool,
}

/// The sort field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderBy {
    /// The key.
    Key,
    /// Number of versions since creation.
    Version,
    /// Revision of creation.
    Create,
    /// Revision of the newest version.
    Mod,
    /// The value.
    Value,
}

/// The projection of a range request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Part {
    /// Keys, values and metadata.
    #[default]
    Whole,
    /// All but the values.
    Keys,
    /// Only the count.
    Count,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Writes a new version.
    Put {
        /// Key.
        key: Bytes,
        /// New value.
        value: Bytes,
        /// Lease to attach to; must exist unless 0.
        lease: LeaseId,
    },
    /// Deletes every key of the range.
    Delete {
        /// The key range.
        range: KeyRange,
    },
    /// Updates an existing key, keeping the fields that are `None` (etcd's `ignore_value` and
    /// `ignore_lease`).
    Amend {
        /// Key.
        key: Bytes,
        /// New value.
        value: Option<Bytes>,
        /// Lease to attach to; must exist unless 0.
        lease: Option<LeaseId>,
    },
    /// Reads, as of this point of the transaction.
    Range(Query),
    /// A nested transaction.
    Txn(Txn),
}

/// If all of `compare` hold then `success`, else `failure`; all writes share one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions, all of which must hold.
    pub compare: Vec<Compare>,
    /// The operations to run if the conditions hold.
    pub success: Vec<Op>,
    /// The operations to run otherwise.
    pub failure: Vec<Op>,
}

/// The result of a range request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// The key-values, up to the limit.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, ignoring the limit and the revision bounds.
    pub count: usize,
    /// Whether the limit left some out.
    pub more: bool,
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResponse {
    /// The result of a put or an amend: the replaced version, if any.
    Put(Option<Version>),
    /// The versions that were deleted, in key order.
    Delete(Vec<Version>),
    /// The result of a range request.
    Range(RangeResult),
    /// The answer of a nested transaction.
    Txn(TxnResponse),
}

/// The answer to a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResponse {
    /// The store's revision after it.
    pub revision: Revision,
    /// Whether the conditions held.
    pub succeeded: bool,
    /// One answer per operation of the branch taken.
    pub responses: Vec<OpResponse>,
}

/// A change of one key as a watcher sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The revision that made it.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// The new version; `None` when the key was deleted.
    pub new: Option<KeyValue>,
    /// The version before the revision, when there was one (and it is still known).
    pub old: Option<KeyValue>,
}

impl Query {
    /// Reads a whole range at the current revision.
    pub fn of(range: KeyRange) -> Self {
        Self {
            range,
            at: Revision(0),
            limit: 0,
            order: None,
            modified: (Revision(0), Revision(0)),
            created: (Revision(0), Revision(0)),
            part: Part::Whole,
        }
    }

    /// Reads one key at the current revision.
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self::of(KeyRange::single(key))
    }
}

impl Txn {
    /// Whether no branch, however nested, can write.
    pub fn only_reads(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) => true,
            Op::Txn(nested) => nested.only_reads(),
            _ => false,
        })
    }
}

impl KeyRange {
    /// The range of one key.
    pub fn single(key: impl Into<Bytes>) -> Self {
        Self { start: key.into(), end: RangeEnd::Single }
    }

    /// All keys that begin with `prefix`; an empty prefix is the whole keyspace.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = prefix_end(&start).map_or(RangeEnd::Unbounded, RangeEnd::Before);
        Self { start, end }
    }

    /// Whether `key` lies in this range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Single => key == self.start,
            RangeEnd::Before(end) => key >= &self.start[..] && key < &end[..],
            RangeEnd::Unbounded => key >= &self.start[..],
        }
    }

    /// Whether a key with this prefix can lie in this range.
    pub fn overlaps_prefix(&self, prefix: &[u8]) -> bool {
        self.start.starts_with(prefix) || self.contains(prefix)
    }
}

/// The first key after all keys with this prefix; `None` if there is none.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|&b| b != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}
