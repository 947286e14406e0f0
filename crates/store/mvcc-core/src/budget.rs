//! The storage quota check, made before a command is appended to the log.
//!
//! New keys are rejected at the quota. Existing keys may grow a sixteenth beyond it, because
//! deleting an object starts with an update (graceful deletion, finalizer removal) and a full store
//! must be able to empty itself. Deletes and compactions always pass.

use crate::command::Command;
use crate::keyspace::{Keyspace, weight, weight_of};
use crate::model::{Op, Txn};

/// Updates of existing keys may exceed the quota by `1 / RESERVE` of it.
const RESERVE: usize = 16;

/// An upper bound of the bytes that a command adds to the latest versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Growth {
    bytes: usize,
    fresh: bool,
}

impl Keyspace {
    /// The memory used by the latest versions and the history, in bytes. The history cache is left
    /// out: it shrinks as they grow.
    pub fn held_bytes(&self) -> usize {
        self.live_bytes() + self.history_bytes()
    }

    /// Whether a command fits in a quota of `budget` bytes, given `pending` bytes that are admitted
    /// but not yet applied. Adds the command's size to `pending`.
    pub fn admits(&self, command: &Command, budget: usize, pending: &mut usize) -> bool {
        // Fast path without key lookups: the command fits even if every key is new.
        let max_growth = growth(command, &fresh).map_or(0, |growth| growth.bytes);
        let used = self.held_bytes().saturating_add(*pending);
        if used.saturating_add(max_growth) <= budget {
            *pending += max_growth;
            return true;
        }

        let growth_of_key = |key: &[u8], len| self.grows(key, len);
        let Some(growth) = growth(command, &growth_of_key) else { return true };

        // Only a command that creates nothing may use the reserve above the quota.
        let limit = if growth.fresh { budget } else { budget.saturating_add(budget / RESERVE) };
        let fits = used.saturating_add(growth.bytes) <= limit;
        if fits {
            *pending += growth.bytes;
        }
        fits
    }

    fn grows(&self, key: &[u8], len: usize) -> Option<Growth> {
        let now = self.live_key(key).map_or(0, weight);
        let bytes = weight_of(key.len(), len);
        (bytes > now).then(|| Growth { bytes: bytes - now, fresh: now == 0 })
    }
}

/// The growth from a put of a new key.
fn fresh(key: &[u8], len: usize) -> Option<Growth> {
    Some(Growth { bytes: weight_of(key.len(), len), fresh: true })
}

/// A command's growth; `None` if it adds nothing. `grows` computes the growth from one put.
fn growth(command: &Command, grows: &impl Fn(&[u8], usize) -> Option<Growth>) -> Option<Growth> {
    match command {
        Command::Txn(txn) | Command::Authored { txn, .. } => growth_of(txn, grows),
        Command::Under { command, .. } => growth(command, grows),
        Command::LeaseGrant { .. } => Some(Growth { bytes: weight_of(0, 0), fresh: true }),
        _ => None,
    }
}

/// The growth from the puts in all branches of a transaction.
fn growth_of(txn: &Txn, grows: &impl Fn(&[u8], usize) -> Option<Growth>) -> Option<Growth> {
    let each = txn.success.iter().chain(&txn.failure).filter_map(|op| match op {
        Op::Put { key, value, .. } | Op::Amend { key, value: Some(value), .. } => {
            grows(key, value.len())
        }
        Op::Txn(nested) => growth_of(nested, grows),
        _ => None,
    });
    each.reduce(|a, b| Growth { bytes: a.bytes + b.bytes, fresh: a.fresh || b.fresh })
}
