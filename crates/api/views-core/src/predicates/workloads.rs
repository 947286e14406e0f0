//! Questions about Pods, their controllers and their Nodes.

use crate::{ConditionStatus, Container, Node, Pod, PodPhase, PodSpec};

impl Pod<'_> {
    /// Whether its phase is final.
    pub fn has_ended(self) -> bool {
        matches!(self.status().phase(), PodPhase::Succeeded | PodPhase::Failed)
    }

    /// Whether its `Ready` condition is true.
    pub fn is_ready(self) -> bool {
        let ready = self.status().conditions().find(|condition| condition.type_() == "Ready");
        ready.is_some_and(|condition| condition.status() == ConditionStatus::True)
    }
}

impl Node<'_> {
    /// Whether its `Ready` condition is true.
    pub fn is_ready(self) -> bool {
        let ready = self.status().conditions().find(|condition| condition.type_() == "Ready");
        ready.is_some_and(|condition| condition.status() == ConditionStatus::True)
    }
}

impl<'a> PodSpec<'a> {
    /// The init, regular and ephemeral containers. An ephemeral one has the fields of the others.
    pub fn all_containers(self) -> impl Iterator<Item = Container<'a>> {
        let ephemeral = self.ephemeral_containers().map(|container| Container(container.json()));
        self.init_containers().chain(self.containers()).chain(ephemeral)
    }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use crate::Pod;

    #[test]
    fn pod_is_ready_only_if_its_ready_condition_is_true() {
        let is_ready = |kind: &str, status: &str| {
            Pod(&json!({"status": {"conditions": [{"type": kind, "status": status}]}})).is_ready()
        };

        assert!(is_ready("Ready", "True"));
        assert!(!is_ready("Ready", "Unknown"));
        assert!(!is_ready("ContainersReady", "True"));
        assert!(!Pod::default().is_ready());
    }
}
