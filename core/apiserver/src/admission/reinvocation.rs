//! Reinvocation: policies and webhooks that opt in run a second time if the object changed after
//! their first call (upstream's `admission.ReinvocationContext`).

use alloc::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

/// Whether plugins see a request for the first time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    First,
    Reinvocation,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub(super) enum ReinvocationPolicy {
    #[default]
    Never,
    IfNeeded,
}

/// Tracks which webhooks or policies of one plugin need reinvocation during a request.
pub(super) struct Reinvocation<K> {
    /// Those invoked so far that ask for reinvocation if the object changes.
    invoked: BTreeSet<K>,
    /// Those to reinvoke.
    wanted: BTreeSet<K>,
    /// The object as the plugin left it.
    last: Value,
}

impl<K> Default for Reinvocation<K> {
    fn default() -> Self {
        Self { invoked: BTreeSet::new(), wanted: BTreeSet::new(), last: Value::Null }
    }
}

impl<K: Ord> Reinvocation<K> {
    /// Starts a round. Other plugins may have changed the object since the last one.
    pub(super) fn begin(&mut self, round: Round, object: &Value) {
        if round == Round::Reinvocation && *object != self.last {
            self.require();
        }
    }

    /// Records that the object has changed.
    pub(super) fn require(&mut self) {
        self.wanted.append(&mut self.invoked);
    }

    /// Whether `key` is invoked in this round.
    pub(super) fn asks(&self, round: Round, key: &K) -> bool {
        round == Round::First || self.wanted.contains(key)
    }

    pub(super) fn asked(&mut self, key: K, policy: ReinvocationPolicy) {
        if policy == ReinvocationPolicy::IfNeeded {
            self.invoked.insert(key);
        }
    }

    pub(super) fn end(&mut self, object: &Value) {
        self.last = object.clone();
    }
}
