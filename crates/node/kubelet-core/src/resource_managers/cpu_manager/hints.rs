//! The CPU manager's topology hints.

use alloc::borrow::ToOwned;
use alloc::vec::Vec;

use knarr_typed_core::{Container, Pod};

use super::cpu_set::CpuSet;
use super::options::PolicyOption;
use super::{CpuManager, CpuManagerPolicy, whole_cpus};
use crate::pod::Rejection;
use crate::resource_managers::topology_manager::{
    HintProvider, Hints, NumaNodes, TopologyHint, containers, pod_request,
};

fn hints(cpu: Vec<TopologyHint>) -> Hints {
    [("cpu".to_owned(), Some(cpu))].into()
}

impl HintProvider for CpuManager {
    fn topology_hints(&self, pod: &Pod, container: &Container) -> Hints {
        let count = self.wanted(pod, container);
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        match self.of_container(uid, &container.name) {
            _ if count == 0 => Hints::new(),
            Some(assigned) if assigned.len() != count => hints(Vec::new()),
            Some(assigned) => hints(self.numa_hints(assigned, &CpuSet::new(), count)),
            None => hints(self.numa_hints(&self.free(), &self.reusable(pod), count)),
        }
    }

    fn pod_topology_hints(&self, pod: &Pod) -> Hints {
        let count = pod_request(pod, |container| self.wanted(pod, container) as u64);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        if count == 0 {
            return Hints::new();
        }

        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let mut assigned = CpuSet::new();
        for container in containers(pod) {
            let Some(cpus) = self.of_container(uid, &container.name) else { continue };
            if cpus.len() != self.wanted(pod, container) {
                return hints(Vec::new());
            }
            assigned.extend(cpus);
        }

        match assigned.len() == count {
            true => hints(self.numa_hints(&assigned, &CpuSet::new(), count)),
            false => hints(self.numa_hints(&self.free(), &assigned, count)),
        }
    }

    fn allocate(
        &mut self,
        pod: &Pod,
        container: &Container,
        hint: TopologyHint,
    ) -> Result<(), Rejection> {
        self.allocate_near(pod, container, hint.affinity)
    }

    fn release(&mut self, uid: &str) {
        self.retain(|other| other != uid);
    }
}

impl CpuManager {
    fn wanted(&self, pod: &Pod, container: &Container) -> usize {
        match self.policy {
            CpuManagerPolicy::None => 0,
            CpuManagerPolicy::Static => whole_cpus(pod, container),
        }
    }

    /// The sets of NUMA nodes that can supply `count` CPUs, including the Pod's `reusable`.
    fn numa_hints(&self, free: &CpuSet, reusable: &CpuSet, count: usize) -> Vec<TopologyHint> {
        let all_nodes: NumaNodes =
            self.topology.distinct(|info| info.numa_node).into_iter().collect();
        let mut min_nodes = all_nodes.len();
        let mut candidates = Vec::new();
        for nodes in all_nodes.subsets() {
            let node_cpus = self.topology.cpus_where(|info| nodes.contains(info.numa_node));
            if node_cpus.len() >= count {
                min_nodes = min_nodes.min(nodes.len());
            }
            let matching = reusable.len() + free.intersection(&node_cpus).count();
            if reusable.is_subset(&node_cpus) && matching >= count {
                candidates.push(nodes);
            }
        }

        let hint = |nodes: NumaNodes| {
            let preferred = nodes.len() == min_nodes || self.is_aligned_by_socket(nodes, min_nodes);
            TopologyHint { affinity: Some(nodes), preferred }
        };
        candidates.into_iter().map(hint).collect()
    }

    /// Whether the NUMA nodes span no more sockets than `least` NUMA nodes need.
    fn is_aligned_by_socket(&self, nodes: NumaNodes, least: usize) -> bool {
        let sockets = self.topology.distinct(|info| info.socket).len().max(1);
        let per_socket = self.topology.distinct(|info| info.numa_node).len() / sockets;
        self.options.has(PolicyOption::AlignBySocket)
            && per_socket > 0
            && self.topology.sockets(nodes).len() == least.div_ceil(per_socket)
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;
    use alloc::string::String;

    use knarr_json_core::json;

    use super::super::cpu_set::parse_cpus;
    use super::super::options::PolicyOptions;
    use super::super::topology::{CpuInfo, CpuTopology};
    use super::*;

    /// Upstream's `returnMachineInfo` of `topology_hints_test.go`.
    fn manager(free: &str, assigned: &str) -> CpuManager {
        let info = |cpu: u32| {
            let node = cpu % 6 / 3;
            (cpu, CpuInfo { numa_node: node, socket: node, core: cpu % 6, uncore_cache: 1 })
        };
        let topology = CpuTopology::new((0..12).map(info).collect());

        let assigned = parse_cpus(assigned).expect("CPUs");
        let mut exclusive = BTreeMap::new();
        if !assigned.is_empty() {
            exclusive.insert("own".into(), BTreeMap::from([("main".into(), assigned)]));
        }

        let shared = parse_cpus(free).expect("CPUs");
        let options = PolicyOptions::default();
        CpuManager {
            policy: CpuManagerPolicy::Static,
            options,
            topology,
            reserved: CpuSet::new(),
            shared,
            exclusive,
        }
    }

    fn shown(hints: &Hints) -> String {
        let text = |hint: &TopologyHint| {
            let nodes = hint.affinity.into_iter().flat_map(NumaNodes::iter);
            let nodes: String = nodes.map(|id| alloc::format!("{id}")).collect();
            alloc::format!("{nodes}{}", if hint.preferred { '+' } else { '-' })
        };
        hints["cpu"].iter().flatten().map(text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn topology_hints_list_numa_nodes_with_enough_cpus() {
        for (count, free, assigned, expected) in [
            (2, "2-11", "", "0+ 1+ 01-"),
            (5, "2-11", "", "1+ 01-"),
            (7, "2-11", "", "01+"),
            (11, "2-11", "", ""),
            (2, "0,3", "", "01-"),
            (5, "0-3", "", ""),
            (2, "", "0,6", "0+ 01-"),
            (2, "", "3,9", "1+ 01-"),
            (11, "", "0-10", "01+"),
            (2, "", "0,3,6,9", ""),
            (11, "", "0,3,6,9", ""),
        ] {
            let resources = json!({"requests": {"cpu": alloc::format!("{count}")}});
            let pod: Pod = knarr_json_core::from_value(json!({
                "metadata": {"uid": "own"},
                "spec": {"containers": [{"name": "main", "resources": resources}]},
                "status": {"qosClass": "Guaranteed"},
            }))
            .expect("a Pod");

            let manager = manager(free, assigned);
            let container = &pod.spec.as_ref().expect("a spec").containers[0];
            let hints = shown(&manager.topology_hints(&pod, container));
            assert_eq!(hints, expected, "{count} of {free:?}, {assigned:?}");
            assert_eq!(shown(&manager.pod_topology_hints(&pod)), expected, "{count} of {free:?}");
        }
    }
}
