//! An index of scheduled Pods for label selector queries.
//!
//! Pods with identical information are counted together per node, so a selector is evaluated once
//! per template. A Pod that has no affinity, and matches no other Pod's, costs two lookups
//! regardless of the number of Pods.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::sync::Arc;

use knarr_api_core::ObjectKey;

use crate::cache::NodeIndex;
use crate::pod_info::{PodInfo, Termination};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodCount {
    pub(crate) total: i64,
    /// The Pods that are not terminating.
    pub(crate) staying: i64,
}

impl PodCount {
    pub(crate) fn one(termination: Termination) -> Self {
        Self { total: 1, staying: i64::from(termination == Termination::None) }
    }

    pub(crate) fn negated(self) -> Self {
        Self { total: -self.total, staying: -self.staying }
    }
}

/// Pods that no selector can tell apart.
pub(crate) struct PodsAlike {
    pub(crate) info: Arc<PodInfo>,
    pub(crate) nodes: BTreeMap<NodeIndex, PodCount>,
}

#[derive(Default)]
pub(crate) struct PodIndex {
    alike: BTreeMap<u64, PodsAlike>,
    by_namespace: BTreeMap<String, BTreeSet<u64>>,
    /// The Pods with affinity terms for each namespace. The empty name stands for any.
    by_affinity: BTreeMap<String, BTreeSet<u64>>,
    by_claim: BTreeMap<String, BTreeSet<u64>>,
}

fn insert(index: &mut BTreeMap<String, BTreeSet<u64>>, name: &str, id: u64) {
    match index.get_mut(name) {
        Some(ids) => drop(ids.insert(id)),
        None => drop(index.insert(name.into(), [id].into())),
    }
}

fn remove(index: &mut BTreeMap<String, BTreeSet<u64>>, name: &str, id: u64) {
    if let Some(ids) = index.get_mut(name) {
        ids.remove(&id);
        if ids.is_empty() {
            index.remove(name);
        }
    }
}

impl PodIndex {
    /// Adds Pods to a node's count, or subtracts them.
    pub(crate) fn count(&mut self, info: &Arc<PodInfo>, node: NodeIndex, change: PodCount) {
        let group = self.alike.entry(info.id).or_insert_with(|| {
            insert(&mut self.by_namespace, &info.meta.namespace, info.id);
            for namespace in info.affinity.namespaces() {
                insert(&mut self.by_affinity, namespace, info.id);
            }
            for claim in info.claim_keys() {
                insert(&mut self.by_claim, &claim.to_string(), info.id);
            }
            PodsAlike { info: info.clone(), nodes: BTreeMap::new() }
        });

        let count = group.nodes.entry(node).or_default();
        *count =
            PodCount { total: count.total + change.total, staying: count.staying + change.staying };
        if count.total == 0 {
            group.nodes.remove(&node);
        }

        if group.nodes.is_empty() {
            self.alike.remove(&info.id);
            remove(&mut self.by_namespace, &info.meta.namespace, info.id);
            for namespace in info.affinity.namespaces() {
                remove(&mut self.by_affinity, namespace, info.id);
            }
            for claim in info.claim_keys() {
                remove(&mut self.by_claim, &claim.to_string(), info.id);
            }
        }
    }

    fn get<'a>(
        &'a self,
        ids: impl Iterator<Item = u64> + 'a,
    ) -> impl Iterator<Item = &'a PodsAlike> {
        ids.filter_map(|id| self.alike.get(&id))
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &PodsAlike> {
        self.get(self.by_namespace.get(namespace).into_iter().flatten().copied())
    }

    /// Whether any Pod uses this PersistentVolumeClaim.
    pub(crate) fn has_claim(&self, claim: &ObjectKey) -> bool {
        !self.by_claim.is_empty() && self.by_claim.contains_key(&claim.to_string())
    }

    /// The Pods that this Pod's affinity may match, or whose affinity may match it.
    pub(crate) fn related(&self, pod: &PodInfo) -> impl Iterator<Item = &PodsAlike> {
        let by_affinity = |name| self.by_affinity.get(name).into_iter().flatten();
        let mut ids: BTreeSet<u64> =
            by_affinity("").chain(by_affinity(&pod.meta.namespace)).copied().collect();
        for namespace in pod.affinity.namespaces() {
            match namespace {
                "" => ids.extend(self.alike.keys()),
                name => ids.extend(self.by_namespace.get(name).into_iter().flatten()),
            }
        }
        self.get(ids.into_iter())
    }
}
