//! Allocation of cluster IPs and node ports as extra keys in an object's transaction.
//!
//! Each allocation is guarded by the absence of its key, so nothing is allocated twice or lost
//! between two writes. A watcher's only cursor is the revision, so a transaction changes at most
//! one object per watchable resource. A second cluster IP is therefore allocated in an earlier
//! transaction. If the main write then fails, the address stays under the object's name until a
//! retry reuses it or the `service-ip-repair` controller frees it.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_mvcc_core::{Compare, CompareOp, CompareTarget, KeyRange, LeaseId, Op, Revision, Txn};

/// An allocated key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocatedKey {
    pub(crate) key: String,
    pub(crate) value: Bytes,
}

/// A ResourceQuota that the write is charged to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Charge {
    /// The quota's name.
    pub name: String,
    /// Its storage key.
    pub key: Bytes,
    /// The quota must be unchanged since this revision.
    pub revision: Revision,
    /// The quota with the new usage.
    pub value: Bytes,
}

impl Charge {
    /// Adds the quota update to a transaction.
    fn join(self, txn: &mut Txn) {
        let range = KeyRange::single(self.key.clone());
        let target = CompareTarget::Mod(self.revision);
        txn.compare.push(Compare { range, op: CompareOp::Equal, target });
        txn.success.push(Op::Put { key: self.key, value: self.value, lease: LeaseId(0) });
    }
}

/// The allocations and releases of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// Allocated in an earlier transaction.
    pub before: Vec<AllocatedKey>,
    /// Allocated in the object's transaction.
    pub take: Vec<AllocatedKey>,
    /// Released in the object's transaction, if still at this revision.
    pub free: Vec<(String, Revision)>,
    /// Quota charges: the last is in the object's transaction, the others before it. If the write
    /// then fails, the quota controller corrects them.
    pub charges: Vec<Charge>,
}

fn single(key: &str) -> KeyRange {
    KeyRange::single(Bytes::copy_from_slice(key.as_bytes()))
}

fn guard(key: &str, target: CompareTarget) -> Compare {
    Compare { range: single(key), op: CompareOp::Equal, target }
}

fn put(taken: &AllocatedKey) -> Op {
    let key = Bytes::copy_from_slice(taken.key.as_bytes());
    Op::Put { key, value: taken.value.clone(), lease: LeaseId(0) }
}

impl Claims {
    /// The next transaction that must succeed before the object's own, if any. `joined` is the
    /// number of quota charges to leave for the object's transaction.
    pub fn next(&mut self, joined: usize) -> Option<Txn> {
        self.addresses().or_else(|| {
            let mut txn = Txn { compare: Vec::new(), success: Vec::new(), failure: Vec::new() };
            (self.charges.len() > joined)
                .then(|| self.charges.remove(0).join(&mut txn))
                .map(|()| txn)
        })
    }

    fn addresses(&mut self) -> Option<Txn> {
        let taken = core::mem::take(&mut self.before);
        let guards = taken.iter().map(|taken| guard(&taken.key, CompareTarget::Version(0)));
        let txn = Txn {
            compare: guards.collect(),
            success: taken.iter().map(put).collect(),
            failure: Vec::new(),
        };
        (!taken.is_empty()).then_some(txn)
    }

    /// Adds the remaining allocations, releases and charges to the object's transaction.
    pub fn join(&mut self, txn: &mut Txn) {
        let absent = self.take.iter().map(|taken| guard(&taken.key, CompareTarget::Version(0)));
        txn.compare.extend(absent);
        let owned = self.free.iter().map(|(key, at)| guard(key, CompareTarget::Mod(*at)));
        txn.compare.extend(owned);
        txn.success.extend(self.take.iter().map(put));
        let freed = self.free.iter().map(|(key, _)| Op::Delete { range: single(key) });
        txn.success.extend(freed);
        self.charges.drain(..).for_each(|charge| charge.join(txn));
    }
}
