//! Transactions: evaluates the compares, then runs one branch with all writes at one revision.
//!
//! As in etcd, all compares, including nested ones, see the state before the transaction; reads
//! inside it see its earlier writes.

use alloc::vec::Vec;
use core::cmp::Ordering;

use crate::command::{Command, Refusal};
use crate::keyspace::Keyspace;
use crate::model::{
    Compare, CompareOp, CompareTarget, LeaseId, Op, OpResponse, Query, RangeResult, Revision, Txn,
    TxnResponse,
};
use crate::version::Version;

/// The branches that a transaction and its nested ones take, in execution order.
type Path = Vec<bool>;

impl Keyspace {
    /// Runs a checked transaction.
    pub(crate) fn run_txn(&mut self, txn: &Txn) -> Result<TxnResponse, Refusal> {
        let mut path = Path::new();
        self.decide(txn, &mut path)?;
        let next = Revision(self.revision.0 + 1);
        let before = self.history.newest();
        let mut response = self.run(txn, next, &mut path.into_iter());
        if self.history.newest() != before {
            self.revision = next;
        }
        stamp(&mut response, self.revision);
        Ok(response)
    }

    /// Evaluates the compares and records the branches taken. Refuses the transaction if an
    /// operation on that path would fail.
    fn decide(&self, txn: &Txn, path: &mut Path) -> Result<(), Refusal> {
        let holds = txn.compare.iter().all(|compare| self.holds(compare));
        path.push(holds);
        branch(txn, holds).iter().try_for_each(|op| match op {
            Op::Put { lease, .. } if !self.leases.attachable(*lease) => Err(Refusal::LeaseNotFound),
            Op::Amend { lease: Some(lease), .. } if !self.leases.attachable(*lease) => {
                Err(Refusal::LeaseNotFound)
            }
            Op::Amend { key, .. } if self.live_key(key).is_none() => Err(Refusal::KeyNotFound),
            Op::Range(query) => self.settled(query.at),
            Op::Txn(nested) => self.decide(nested, path),
            _ => Ok(()),
        })
    }

    /// Checks that a revision is readable, using only replicated state. The history in memory
    /// differs between members and restarts, so it must not affect a write.
    fn settled(&self, at: Revision) -> Result<(), Refusal> {
        match at {
            at if at > self.revision => Err(Refusal::FutureRevision(self.revision)),
            at if at > Revision(0) && at < self.compacted => {
                Err(Refusal::Compacted(self.compacted))
            }
            _ => Ok(()),
        }
    }

    /// Rejects a command that may read a revision that was trimmed from memory but not compacted.
    /// It must not enter the log, because its reads could not be answered.
    ///
    /// # Errors
    /// [`Refusal::Compacted`].
    pub fn check_in_memory(&self, command: &Command) -> Result<(), Refusal> {
        match command {
            Command::Txn(txn) | Command::Authored { txn, .. } => self.recalls_txn(txn),
            Command::Under { command, .. } => self.check_in_memory(command),
            _ => Ok(()),
        }
    }

    fn recalls_txn(&self, txn: &Txn) -> Result<(), Refusal> {
        let oldest = self.oldest_readable();
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            Op::Range(query)
                if query.at >= self.compacted.max(Revision(1)) && query.at < oldest =>
            {
                Err(Refusal::Compacted(oldest))
            }
            Op::Txn(nested) => self.recalls_txn(nested),
            _ => Ok(()),
        })
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut found = self.live(&compare.range).peekable();
        if found.peek().is_none() {
            return compare.holds_for(None);
        }
        found.all(|kv| compare.holds_for(Some(kv)))
    }

    fn run(
        &mut self,
        txn: &Txn,
        revision: Revision,
        path: &mut impl Iterator<Item = bool>,
    ) -> TxnResponse {
        let succeeded = path.next().expect("decide() walked the same transactions");
        let mut responses = Vec::new();

        for op in branch(txn, succeeded) {
            responses.push(match op {
                Op::Put { key, value, lease } => {
                    OpResponse::Put(self.put(revision, key, value, *lease))
                }
                Op::Delete { range } => {
                    let deleted: Vec<Version> = self.live(range).cloned().collect();
                    for version in &deleted {
                        self.write(version.key(), |_| Version::gone(revision, version.key()));
                    }
                    OpResponse::Delete(deleted)
                }
                Op::Amend { key, value, lease } => {
                    let old = self.live_key(key).cloned().expect("decide() found it");
                    let value = value.as_ref().map_or(old.value(), |value| &value[..]);
                    OpResponse::Put(self.put(revision, key, value, lease.unwrap_or(old.lease())))
                }
                Op::Range(query) => OpResponse::Range(self.read_inside(query)),
                Op::Txn(nested) => OpResponse::Txn(self.run(nested, revision, path)),
            });
        }

        TxnResponse { revision, succeeded, responses }
    }

    /// Runs a validated read-only transaction on the current state.
    ///
    /// # Errors
    /// As when it would come from the log.
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnResponse, Refusal> {
        debug_assert!(txn.only_reads(), "writes go through the log");
        self.recalls_txn(txn)?;
        let mut path = Path::new();
        self.decide(txn, &mut path)?;
        Ok(self.read_branch(txn, &mut path.into_iter()))
    }

    fn read_branch(&self, txn: &Txn, path: &mut impl Iterator<Item = bool>) -> TxnResponse {
        let succeeded = path.next().expect("decide() walked the same transactions");
        let answers = branch(txn, succeeded).iter().filter_map(|op| match op {
            Op::Range(query) => Some(OpResponse::Range(self.read_inside(query))),
            Op::Txn(nested) => Some(OpResponse::Txn(self.read_branch(nested, path))),
            _ => None,
        });
        let responses = answers.collect();
        TxnResponse { revision: self.revision, succeeded, responses }
    }

    /// Runs a query that [`Keyspace::decide`] has validated. It sees the earlier writes of its
    /// transaction.
    fn read_inside(&self, query: &Query) -> RangeResult {
        match query.at {
            Revision(0) => query.answer_with(self.live(&query.range), Version::kv),
            at => query.answer_with(self.versions_at(&query.range, at), Version::kv),
        }
    }

    fn put(
        &mut self,
        revision: Revision,
        key: &[u8],
        value: &[u8],
        lease: LeaseId,
    ) -> Option<Version> {
        self.write(key, |old| Version::put(revision, old, key, value, lease))
    }
}

fn branch(txn: &Txn, succeeded: bool) -> &[Op] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Sets the final revision in a response and in its nested responses.
fn stamp(response: &mut TxnResponse, revision: Revision) {
    response.revision = revision;
    for nested in &mut response.responses {
        if let OpResponse::Txn(nested) = nested {
            stamp(nested, revision);
        }
    }
}

impl Compare {
    /// Evaluates the comparison for one key; `None` is a missing key.
    fn holds_for(&self, version: Option<&Version>) -> bool {
        let ordering = match (&self.target, version) {
            (CompareTarget::Value(_), None) => return false,
            (CompareTarget::Value(value), Some(version)) => version.value().cmp(value),
            (CompareTarget::Version(n), version) => version.map_or(0, Version::count).cmp(n),
            (CompareTarget::Create(revision), version) => {
                version.map_or(Revision(0), Version::created).cmp(revision)
            }
            (CompareTarget::Mod(revision), version) => {
                version.map_or(Revision(0), Version::revision).cmp(revision)
            }
            (CompareTarget::Lease(id), version) => {
                version.map_or(LeaseId(0), Version::lease).cmp(id)
            }
        };

        match self.op {
            CompareOp::Equal => ordering == Ordering::Equal,
            CompareOp::NotEqual => ordering != Ordering::Equal,
            CompareOp::Greater => ordering == Ordering::Greater,
            CompareOp::Less => ordering == Ordering::Less,
        }
    }
}
