//! Reinvocation: policies and webhooks that opt in run a second time if the object changed after
//! their first call (upstream's `admission.ReinvocationContext`).

use alloc::collections::BTreeSet;

use knarr_apiserver_context_core::dynamic_admission::policy::ReinvocationPolicy;
use knarr_json_core::Value;

/// Whether plugins see a request for the first time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Round {
    First,
    Reinvocation,
}

/// Tracks which webhooks or policies of one plugin need reinvocation during a request.
pub(crate) struct Reinvocation<K> {
    /// The webhooks or policies called so far that have `reinvocationPolicy: IfNeeded`.
    invoked: BTreeSet<K>,
    /// The ones to call again, because the object changed after their call.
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
    pub(crate) fn begin(&mut self, round: Round, object: &Value) {
        if round == Round::Reinvocation && *object != self.last {
            self.require();
        }
    }

    /// Records that the object has changed.
    pub(crate) fn require(&mut self) {
        self.wanted.append(&mut self.invoked);
    }

    /// Whether `key` is invoked in this round.
    pub(crate) fn should_invoke(&self, round: Round, key: &K) -> bool {
        round == Round::First || self.wanted.contains(key)
    }

    pub(crate) fn record_invocation(&mut self, key: K, policy: ReinvocationPolicy) {
        if policy == ReinvocationPolicy::IfNeeded {
            self.invoked.insert(key);
        }
    }

    pub(crate) fn end(&mut self, object: &Value) {
        self.last = object.clone();
    }
}
