//! Kubelet admission of a Pod (upstream's AdmissionCheck), using the scheduler's plugins.
//!
//! The scheduler's cache can be stale, and setting `nodeName` bypasses it, so the node makes the
//! final check.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use serde::Deserialize;

use crate::cache::{Cache, CachedPod, NodeIndex};
use crate::critical_pods::{Candidate, QosClass, is_critical, pods_to_preempt};
use crate::framework::{CycleState, run_filters};
use crate::node_info::NodeInfo;
use crate::plugins::PLUGINS;
use crate::plugins::node_resources_fit::{InsufficientResource, insufficient_resources};
use crate::pod_info::{Pod, PodInfo, PodInfos, SchedulingState};

/// Why a node rejects a Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmissionFailure {
    /// Upstream's reason, such as `OutOfcpu`.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

/// The kubelet's accounting of its node and Pods, for admission.
#[derive(Default)]
pub struct NodeAdmission {
    infos: PodInfos,
    cache: Cache,
    /// The Pods' QoS classes, by uid.
    classes: BTreeMap<String, QosClass>,
}

#[derive(Deserialize)]
struct PodObject {
    #[serde(default)]
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PodStatus {
    qos_class: QosClass,
}

impl NodeAdmission {
    /// Records the node's current Node object.
    pub fn handle_node(&mut self, bytes: &[u8]) {
        self.cache.update_node(bytes);
    }

    fn read(&mut self, bytes: &[u8]) -> Option<(Pod, String)> {
        let cache = &mut self.cache;
        let pod = Pod::read(bytes, 0, &cache.profiles, &mut self.infos, &mut cache.resources);
        let mut pod = pod?;
        match core::mem::replace(&mut pod.state, SchedulingState::Ignored) {
            SchedulingState::Assigned(node) => Some((pod, node)),
            _ => None,
        }
    }

    /// Accounts for a Pod that is already on the node, without checking it.
    pub fn add_pod(&mut self, bytes: &[u8]) {
        if let Some((pod, node)) = self.read(bytes) {
            self.count(pod, &node, bytes);
        }
    }

    fn count(&mut self, pod: Pod, node: &str, bytes: &[u8]) {
        let class = serde_json::from_slice(bytes).map(|pod: PodObject| pod.status.qos_class);
        self.classes.insert(pod.uid.clone(), class.unwrap_or_default());
        self.cache.add_pod(pod, node);
    }

    /// Admits a Pod and accounts for it. Returns the uids of the Pods to preempt, which are no
    /// longer counted: a critical Pod is not rejected for lack of resources. A Pod that is already
    /// admitted is resized, or else left unchanged.
    ///
    /// # Errors
    /// If the Pod is rejected.
    pub fn admit(&mut self, bytes: &[u8]) -> Result<Vec<String>, AdmissionFailure> {
        let Some((pod, name)) = self.read(bytes) else { return Ok(Vec::new()) };
        let former = self.cache.take_pod(&pod.key);
        let victims = self.make_room(&pod, &name);
        match (&victims, former) {
            (Ok(_), _) => self.count(pod, &name, bytes),
            (Err(_), Some(former)) => self.cache.insert(Arc::new(pod.key), former),
            (Err(_), None) => {}
        }
        victims
    }

    /// Admits a Pod, and removes the Pods that must be preempted for it.
    fn make_room(&mut self, pod: &Pod, name: &str) -> Result<Vec<String>, AdmissionFailure> {
        let node = self.cache.find(name).ok_or_else(|| AdmissionFailure {
            reason: "InvalidNodeInfo".into(),
            message: "Kubelet cannot get node info.".into(),
        })?;

        let lacking = self.lacking(&pod.info, self.cache.node(node));
        // Only a critical Pod may preempt others.
        if let Some(first) = lacking.first()
            && !is_critical(&pod.info)
        {
            return Err(self.out_of(first));
        }
        self.check(&pod.key, &pod.info, self.cache.node(node))?;

        let victims = self.select_victims(&pod.info, node, &lacking)?;
        for (key, uid) in &victims {
            self.remove_pod(key, uid);
        }
        Ok(victims.into_iter().map(|(_, uid)| uid).collect())
    }

    /// Stops accounting for a Pod that has terminated or is being removed.
    pub fn remove_pod(&mut self, key: &ObjectKey, uid: &str) {
        if self.cache.uid_of(key) == Some(uid) {
            self.cache.remove_pod(key);
            self.classes.remove(uid);
        }
    }

    fn select_victims(
        &self,
        pod: &PodInfo,
        node: NodeIndex,
        lacking: &[InsufficientResource],
    ) -> Result<Vec<(ObjectKey, String)>, AdmissionFailure> {
        let class = |cached: &CachedPod| self.classes.get(&cached.uid).copied().unwrap_or_default();
        let candidates = self
            .cache
            .pods_on(node)
            .filter(|(_, other)| pod.meta.priority > other.info.meta.priority)
            .map(|(_, other)| Candidate { pod: other, class: class(other) })
            .collect();

        let victims = pods_to_preempt(candidates, lacking, &self.cache.resources);
        let victims = victims.map_err(|error| AdmissionFailure {
            reason: "UnexpectedAdmissionError".into(),
            message: format!(
                "Unexpected error while attempting to recover from admission failure: preemption: \
                 error finding a set of pods to preempt: {error}"
            ),
        })?;

        let is_victim =
            |pod: &CachedPod| victims.iter().any(|victim| core::ptr::eq(victim.pod, pod));
        let on_node = self.cache.pods_on(node).filter(|(_, pod)| is_victim(pod));
        Ok(on_node.map(|(key, pod)| ((**key).clone(), pod.uid.clone())).collect())
    }

    fn out_of(&self, lacking: &InsufficientResource) -> AdmissionFailure {
        let InsufficientResource { id, requested, used, capacity } = lacking;
        let name = self.cache.resources.name(*id);
        let message = format!(
            "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, \
             capacity: {capacity}"
        );
        AdmissionFailure { reason: format!("OutOf{name}"), message }
    }

    /// Checks the node's predicates other than resources.
    fn check(
        &self,
        key: &ObjectKey,
        pod: &PodInfo,
        node: &NodeInfo,
    ) -> Result<(), AdmissionFailure> {
        let failed = |plugin: &str, message: &str| AdmissionFailure {
            reason: plugin.into(),
            message: format!("Predicate {plugin} failed: {message}"),
        };

        let state = CycleState::new(key, pod, &self.cache);
        let is_checked = |name| matches!(name, "NodeAffinity" | "NodePorts");
        let filtered =
            run_filters(
                &state,
                node,
                |plugin| if is_checked(plugin.name) { plugin.filter } else { None },
            );
        if let Err(rejection) = filtered {
            let reasons = rejection.status.reasons.join(", ");
            return Err(failed(PLUGINS[rejection.plugin].name, &reasons));
        }

        if node.node.taints.iter().any(|taint| pod.is_evicted_by(taint)) {
            return Err(failed("TaintToleration", "node(s) had untolerated taint(s)"));
        }
        Ok(())
    }

    /// The resources that the node lacks. Extended resources that it does not advertise are
    /// ignored.
    fn lacking(&self, pod: &PodInfo, node: &NodeInfo) -> Vec<InsufficientResource> {
        let mut lacking = insufficient_resources(pod, node);
        let extended = |id| self.cache.resources.name(id).contains('/');
        lacking.retain(|lacking| lacking.capacity > 0 || !extended(lacking.id));
        lacking
    }
}
