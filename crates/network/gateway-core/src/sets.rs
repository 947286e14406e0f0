//! Limits the ListenerSets that a Gateway accepts. Users can create any number, and each must be
//! compared with all older ones. A Gateway accepts the oldest first, round-robin across namespaces.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

use knarr_kube_proxy_core::Key;

use crate::rule::Origin;

/// The maximum number of ListenerSets per Gateway.
pub(crate) const MAX_SETS: usize = 100;

/// The Gateway that accepted a set, and the set's origin.
pub(crate) type AcceptedSet = (Key, Arc<Origin>);

/// The ListenerSets that Gateways have accepted.
#[derive(Debug, Default)]
pub(crate) struct TakenSets {
    of_gateways: BTreeMap<Key, BTreeSet<Arc<Origin>>>,
    by_set: BTreeMap<Key, AcceptedSet>,
}

impl TakenSets {
    /// The sets of a Gateway, the oldest first.
    pub(crate) fn of(&self, gateway: &Key) -> impl Iterator<Item = &Origin> {
        self.of_gateways.get(gateway).into_iter().flatten().map(|origin| &**origin)
    }

    /// Whether a set is within its Gateway's limit.
    pub(crate) fn has_place(&self, gateway: &Key, set: &Origin) -> bool {
        let namespace = &set.object.namespace;
        let is_own = |other: &&Origin| other.object.namespace == *namespace;
        let older = self.of(gateway).take_while(|other| *other < set);
        let turn = older.filter(is_own).take(MAX_SETS).count();
        let mut turns: BTreeMap<&str, usize> = BTreeMap::new();
        let mut before = self.of(gateway).filter(|other| {
            let next = turns.entry(&other.object.namespace).or_default();
            let is_before = (*next, *other) < (turn, set);
            *next += 1;
            is_before
        });
        before.nth(MAX_SETS - 1).is_none()
    }

    /// The Gateway that accepted a set.
    pub(crate) fn get(&self, set: &Key) -> Option<&AcceptedSet> {
        self.by_set.get(set)
    }

    pub(crate) fn insert(&mut self, gateway: Key, origin: Arc<Origin>) {
        self.remove(&origin.object);
        self.of_gateways.entry(gateway.clone()).or_default().insert(origin.clone());
        self.by_set.insert(origin.object.clone(), (gateway, origin));
    }

    pub(crate) fn remove(&mut self, set: &Key) -> Option<AcceptedSet> {
        let taken = self.by_set.remove(set)?;
        if let Some(sets) = self.of_gateways.get_mut(&taken.0) {
            sets.remove(&taken.1);
            if sets.is_empty() {
                self.of_gateways.remove(&taken.0);
            }
        }
        Some(taken)
    }
}
