//! The memory manager: NUMA-aware memory allocation.
//!
//! With the static policy, each container of a Guaranteed Pod is restricted to the fewest NUMA
//! nodes that can hold its memory. A NUMA node serves either single-node allocations or one
//! multi-node group.

mod checkpoint;
mod state;

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::str::FromStr;

use knarr_api_core::quantity::Quantity;
use knarr_typed_core::k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use knarr_typed_core::{Container, Pod};

use crate::error::ConfigError;
use crate::pod::allocation::Allocation;
use crate::pod::{Rejection, is_sidecar, qos_class, resources};
use crate::resource_managers::topology_manager::{
    HintProvider, Hints, NumaNode, NumaNodes, TopologyHint, containers, pod_request, unexpected,
};

pub use checkpoint::MemoryCheckpoint;
pub use state::Block;
use state::{MachineState, initial_state, is_same, release_block, reserve_memory};

const MEMORY: &str = "memory";
const HUGE_PAGES: &str = "hugepages-";
/// The limit on NUMA nodes. With more, there are too many subsets to enumerate.
const MAX_NODES: usize = 16;

/// Memory of containers by the Pod's uid and the container's name.
type Assignments = BTreeMap<String, BTreeMap<String, Vec<Block>>>;
/// Bytes by resource: `memory`, or a size of huge pages.
type Sizes = BTreeMap<String, u64>;
/// The reserved memory per NUMA node.
pub type ReservedMemory = BTreeMap<u32, BTreeMap<String, Quantity>>;

/// The memory manager policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemoryManagerPolicy {
    /// No NUMA pinning.
    #[default]
    None,
    /// Pins the memory of Guaranteed Pods.
    Static,
}

impl MemoryManagerPolicy {
    /// Upstream's name for it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "None",
            Self::Static => "Static",
        }
    }
}

impl FromStr for MemoryManagerPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = [Self::None, Self::Static].into_iter().find(|policy| policy.name() == text);
        known.ok_or_else(|| format!("unknown policy: {text:?}: expected None or Static"))
    }
}

/// The memory manager's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryManagerConfig {
    /// The memory manager policy.
    pub policy: MemoryManagerPolicy,
    /// The reserved memory per NUMA node.
    pub reserved: ReservedMemory,
}

/// Parses reserved memory: `0:memory=1Gi,hugepages-2Mi=4Mi;1:memory=1Gi`.
///
/// # Errors
/// If the input is invalid; the message is user-facing.
pub fn reserved_memory(text: &str) -> Result<ReservedMemory, ConfigError> {
    if text.is_empty() {
        return Ok(ReservedMemory::new());
    }

    let mut reserved = ReservedMemory::new();
    for node in text.split(';') {
        let malformed = || {
            format!(
                "the reserved memory has incorrect format, expected \
                 numaNodeID:type=quantity[,type=quantity...], got {node:?}"
            )
        };

        let (id, amounts) = node.split_once(':').ok_or_else(malformed)?;
        let of_node = reserved.entry(id.parse().map_err(|_| malformed())?).or_default();

        for amount in amounts.split(',') {
            let (kind, amount) = amount.split_once('=').ok_or_else(malformed)?;
            if kind != MEMORY && !kind.starts_with(HUGE_PAGES) {
                return Err(format!("memory type conversion error, unknown type: {kind:?}").into());
            }

            let amount: Quantity = amount.parse().map_err(|_| malformed())?;
            if amount.signum() <= 0 {
                return Err(format!("reserved memory may not be zero for {kind:?} of {id}").into());
            }
            if of_node.insert(kind.to_owned(), amount).is_some() {
                return Err(format!("{kind:?} of NUMA node {id} has a duplicate value").into());
            }
        }
    }
    Ok(reserved)
}

/// Tracks the node's memory and its allocations.
#[derive(Debug, Default)]
pub struct MemoryManager {
    policy: MemoryManagerPolicy,
    machine: MachineState,
    assignments: Assignments,
}

impl MemoryManager {
    /// Creates a manager without Pods. `kept` is the node's memory that is not allocatable; the
    /// per-NUMA reservations must add up to it.
    ///
    /// # Errors
    /// If they do not, or the machine lacks the reserved memory, with upstream's message.
    pub fn new(
        config: &MemoryManagerConfig,
        nodes: &[NumaNode],
        kept: &Quantity,
    ) -> Result<Self, ConfigError> {
        if config.policy == MemoryManagerPolicy::None {
            return Ok(Self::default());
        }
        if nodes.len() > MAX_NODES {
            return Err(
                format!("unsupported on machines with more than {MAX_NODES} NUMA Nodes").into()
            );
        }

        check_reserved(&config.reserved, nodes, kept)?;
        let machine = initial_state(nodes, &config.reserved)?;
        Ok(Self { policy: config.policy, machine, assignments: Assignments::new() })
    }

    /// Restores a checkpoint written by knarr or by upstream's kubelet.
    ///
    /// # Errors
    /// If the checkpoint does not fit this node, with upstream's message.
    pub fn restore(&mut self, checkpoint: &MemoryCheckpoint) -> Result<(), ConfigError> {
        let (machine, assignments) = checkpoint.read(self.policy.name())?;
        let is_blank = machine.is_empty() && assignments.is_empty();
        if self.policy == MemoryManagerPolicy::None || is_blank {
            return Ok(());
        }

        // Replaying the assignments must give the checkpoint's machine state.
        let mut expected = self.machine.clone();
        for (pod, containers) in assignments {
            for (name, blocks) in containers {
                for block in blocks {
                    let reserved = reserve_memory(
                        &mut expected,
                        &block.numa_affinity,
                        &block.kind,
                        block.size,
                    );
                    reserved.map_err(|what| {
                        format!(
                            "[memorymanager] (pod: {pod}, container: {name}) the memory assignment \
                                     uses {what}"
                        )
                    })?;
                }
            }
        }

        if !is_same(machine, &expected) {
            let message =
                "[memorymanager] the expected machine state is different from the real one";
            return Err(message.into());
        }

        (self.machine, self.assignments) = (machine.clone(), assignments.clone());
        Ok(())
    }

    /// The state to persist across restarts.
    #[must_use]
    pub fn checkpoint(&self) -> MemoryCheckpoint {
        MemoryCheckpoint::new(self.policy.name(), &self.machine, &self.assignments)
    }

    /// Whether a Pod's memory is pinned to NUMA nodes.
    #[must_use]
    pub fn has(&self, uid: &str) -> bool {
        self.assignments.contains_key(uid)
    }

    /// The memory of a container.
    #[must_use]
    pub fn of_container(&self, uid: &str, container: &str) -> &[Block] {
        self.assignments.get(uid).and_then(|pod| pod.get(container)).map_or(&[], Vec::as_slice)
    }

    /// The NUMA nodes whose memory a container may use; empty allows all.
    #[must_use]
    pub fn numa_nodes(&self, uid: &str, container: &str) -> BTreeSet<u32> {
        self.of_container(uid, container)
            .iter()
            .flat_map(|block| &block.numa_affinity)
            .copied()
            .collect()
    }

    /// The memory that containers may get, by NUMA node.
    #[must_use]
    pub fn allocatable(&self) -> Vec<Block> {
        let of_node = |(id, node): (&u32, &state::NumaNodeState)| {
            let tables = node.memory_map.iter().filter(|(_, table)| table.allocatable > 0);
            let block = |(kind, table): (&String, &state::MemoryTable)| Block {
                numa_affinity: [*id].into(),
                kind: kind.clone(),
                size: table.allocatable,
            };
            tables.map(block).collect::<Vec<_>>()
        };
        self.machine.iter().flat_map(of_node).collect()
    }

    /// Releases the allocations of Pods that are gone. Returns whether there were any.
    pub fn retain(&mut self, is_here: impl Fn(&str) -> bool) -> bool {
        let gone = self.assignments.extract_if(.., |uid, _| !is_here(uid));
        let gone: Vec<Block> = gone.flat_map(|(_, pod)| pod.into_values().flatten()).collect();
        gone.iter().for_each(|block| release_block(&mut self.machine, block));
        !gone.is_empty()
    }

    /// Why a Pod cannot be resized from its allocated memory to the requested amount, if so.
    #[must_use]
    pub fn refuse_resize(&self, promised: &Allocation, pod: &Pod) -> Option<String> {
        let is_refused = self.policy == MemoryManagerPolicy::Static
            && qos_class(pod) == "Guaranteed"
            && promised.differs_in(MEMORY, pod);
        is_refused.then(|| {
            "Resize is infeasible for Guaranteed Pods alongside Memory Manager policy \"Static\""
                .to_owned()
        })
    }
}

/// Checks that the per-node reservations add up to the node's reserved memory.
fn check_reserved(
    reserved: &ReservedMemory,
    nodes: &[NumaNode],
    non_allocatable: &Quantity,
) -> Result<(), String> {
    if let Some(id) = reserved.keys().find(|id| nodes.iter().all(|node| node.id != **id)) {
        return Err(format!(
            "the reserved memory configuration references a NUMA node {id} that does not exist on \
             this machine"
        ));
    }

    let kinds = reserved.values().flat_map(BTreeMap::keys).map(String::as_str);
    for kind in kinds.chain([MEMORY]).collect::<BTreeSet<&str>>() {
        let amounts = reserved.values().filter_map(|node| node.get(kind));
        let total = amounts.fold(Quantity::default(), |sum, amount| &sum + amount);
        let expected = if kind == MEMORY { non_allocatable.clone() } else { Quantity::default() };
        if total != expected {
            return Err(format!(
                "the total amount \"{total}\" of type {kind:?} is not equal to the value \
                 \"{expected}\" determined by Node Allocatable feature"
            ));
        }
    }

    match non_allocatable.signum() {
        0 => Err("[memorymanager] you should specify the system reserved memory".to_owned()),
        _ => Ok(()),
    }
}

impl HintProvider for MemoryManager {
    fn topology_hints(&self, pod: &Pod, container: &Container) -> Hints {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let wanted = self.wanted(pod, container);
        match self.of_container(uid, &container.name) {
            [] => self.hints_for(pod, &wanted),
            blocks => known_hints(blocks, &wanted),
        }
    }

    fn pod_topology_hints(&self, pod: &Pod) -> Hints {
        let apps = pod.spec.iter().flat_map(|spec| &spec.containers);
        let kinds: BTreeSet<String> =
            apps.flat_map(|container| self.wanted(pod, container).into_keys()).collect();

        let mut wanted = Sizes::new();
        for kind in kinds {
            let size = pod_request(pod, |container| {
                self.wanted(pod, container).get(&kind).copied().unwrap_or(0)
            });
            wanted.insert(kind, size);
        }

        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let mut assigned = containers(pod).map(|it| self.of_container(uid, &it.name));
        match assigned.find(|blocks| !blocks.is_empty()) {
            None => self.hints_for(pod, &wanted),
            Some(blocks) => known_hints(blocks, &wanted),
        }
    }

    fn allocate(
        &mut self,
        pod: &Pod,
        container: &Container,
        hint: TopologyHint,
    ) -> Result<(), Rejection> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let wanted = self.wanted(pod, container);
        if wanted.is_empty() || !self.of_container(uid, &container.name).is_empty() {
            return Ok(());
        }

        let nodes = self.choose(pod, &wanted, hint);
        let nodes = nodes.map_err(|error| unexpected(&format!("[memorymanager] {error}")))?;
        let numa_affinity: Vec<u32> = nodes.iter().collect();

        let mut blocks = Vec::new();
        for (kind, size) in wanted {
            let missing = size.saturating_sub(self.reuse(pod, container, nodes, &kind, size));
            let taken = reserve_memory(&mut self.machine, &numa_affinity, &kind, missing);
            taken.map_err(|what| unexpected(&format!("[memorymanager] the Pod needs {what}")))?;
            blocks.push(Block { numa_affinity: numa_affinity.clone(), kind, size });
        }

        self.assignments.entry(uid.to_owned()).or_default().insert(container.name.clone(), blocks);
        Ok(())
    }

    fn release(&mut self, uid: &str) {
        self.retain(|other| other != uid);
    }
}

/// The hints that match an existing allocation.
fn known_hints(blocks: &[Block], wanted: &Sizes) -> Hints {
    let is_wanted = |block: &Block| wanted.get(&block.kind) == Some(&block.size);
    if blocks.len() != wanted.len() || !blocks.iter().all(is_wanted) {
        return Hints::new();
    }

    let hint = |block: &Block| {
        let hint = TopologyHint { affinity: Some(block.nodes()), preferred: true };
        (block.kind.clone(), Some([hint].into()))
    };
    blocks.iter().map(hint).collect()
}

impl MemoryManager {
    /// The amounts of memory and huge pages to pin for a container.
    fn wanted(&self, pod: &Pod, container: &Container) -> Sizes {
        let is_pod_level = pod.spec.as_ref().is_some_and(resources::has_pod_level);
        let is_guaranteed = qos_class(pod) == "Guaranteed";
        if self.policy == MemoryManagerPolicy::None || is_pod_level || !is_guaranteed {
            return Sizes::new();
        }

        let requests = container.resources.iter().flat_map(|it| it.requests.iter().flatten());
        let mut sizes = Sizes::new();
        for (kind, ApiQuantity(amount)) in requests {
            if kind != MEMORY && !kind.starts_with(HUGE_PAGES) {
                continue;
            }
            let size = amount.parse::<Quantity>().map_or(0, |amount| amount.value());
            if size > 0 {
                sizes.insert(kind.clone(), size.unsigned_abs());
            }
        }
        sizes
    }

    fn hints_for(&self, pod: &Pod, wanted: &Sizes) -> Hints {
        let hints = if wanted.is_empty() { Vec::new() } else { self.hints(pod, wanted) };
        match hints.is_empty() {
            // As upstream: without candidates there is no preference, and the allocation fails
            // later.
            true => Hints::new(),
            false => wanted.keys().map(|kind| (kind.clone(), Some(hints.clone()))).collect(),
        }
    }

    /// The sets of NUMA nodes that have enough memory.
    fn hints(&self, pod: &Pod, wanted: &Sizes) -> Vec<TopologyHint> {
        let all_nodes: NumaNodes = self.machine.keys().copied().collect();
        // A hint is preferred if it has the fewest nodes that would do on an idle machine.
        let mut min_nodes = all_nodes.len();
        let mut candidates = Vec::new();
        for nodes in all_nodes.subsets() {
            let sum = |kind: &str, field: fn(&state::MemoryTable) -> u64| -> u64 {
                let tables = nodes.iter().filter_map(|id| self.machine[&id].memory_map.get(kind));
                tables.map(field).fold(0, u64::saturating_add)
            };
            if wanted.iter().any(|(kind, size)| sum(kind, |it| it.allocatable) < *size) {
                continue;
            }

            min_nodes = min_nodes.min(nodes.len());
            let fits = |(kind, size): (&String, &u64)| {
                sum(kind, |it| it.free).saturating_add(self.reusable(pod, nodes, kind)) >= *size
            };
            if !self.is_in_other_group(nodes) && wanted.iter().all(fits) {
                candidates.push(nodes);
            }
        }

        let hint = |nodes: NumaNodes| TopologyHint {
            affinity: Some(nodes),
            preferred: nodes.len() == min_nodes,
        };
        candidates.into_iter().map(hint).collect()
    }

    /// Whether any of these NUMA nodes already serves allocations as part of a different group.
    fn is_in_other_group(&self, nodes: NumaNodes) -> bool {
        let mut states = nodes.iter().filter_map(|id| self.machine.get(&id));
        states.any(|node| {
            let group: NumaNodes = node.cells.iter().copied().collect();
            match nodes.len() {
                1 => group.len() > 1,
                _ => node.number_of_assignments > 0 && group != nodes,
            }
        })
    }

    /// The NUMA nodes for a container's memory: the hint's, extended if they have too little.
    fn choose(&self, pod: &Pod, wanted: &Sizes, hint: TopologyHint) -> Result<NumaNodes, String> {
        let hints = self.hints(pod, wanted);

        let mut best_hint = hint;
        let mut hint_origin = "";
        if hint.affinity.is_none() {
            best_hint = best_memory_hint(hints.iter()).ok_or(
                "failed to get the default NUMA affinity, no NUMA nodes with enough memory is \
                             available",
            )?;
            hint_origin = "default";
        }

        let nodes = best_hint.affinity.unwrap_or_default();
        if !self.has_free(nodes, wanted) {
            let is_superset =
                |it: &&TopologyHint| it.affinity.is_some_and(|it| it.and(nodes) == nodes);
            best_hint = best_memory_hint(hints.iter().filter(is_superset))
                .ok_or("failed to find NUMA nodes to extend the current topology hint")?;
            hint_origin = "extended";
        }

        if hint.preferred && !best_hint.preferred {
            return Err(format!("failed to find the {hint_origin} preferred hint"));
        }
        let nodes = best_hint.affinity.unwrap_or_default();
        if nodes.len() > 1 && self.is_in_other_group(nodes) {
            return Err("preferred hint violates NUMA node allocation".to_owned());
        }
        Ok(nodes)
    }

    fn has_free(&self, nodes: NumaNodes, wanted: &Sizes) -> bool {
        wanted.iter().all(|(kind, size)| {
            let tables = nodes.iter().filter_map(|id| self.machine.get(&id)?.memory_map.get(kind));
            tables.map(|table| table.free).fold(0, u64::saturating_add) >= *size
        })
    }

    /// The init containers' memory on these NUMA nodes that has not been reused yet.
    fn reusable(&self, pod: &Pod, nodes: NumaNodes, kind: &str) -> u64 {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let inits = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        let blocks = inits.filter(|it| !is_sidecar(it));
        let blocks = blocks.flat_map(|it| self.of_container(uid, &it.name));
        let matching = blocks.filter(|block| block.kind == kind && block.nodes() == nodes);
        matching.map(|block| block.size).fold(0, u64::saturating_add)
    }

    /// Moves memory from earlier init containers to this one, and returns the amount. The Pod's
    /// assignments then add up to what was allocated for it.
    fn reuse(
        &mut self,
        pod: &Pod,
        container: &Container,
        nodes: NumaNodes,
        kind: &str,
        size: u64,
    ) -> u64 {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let Some(assigned) = self.assignments.get_mut(uid) else { return 0 };
        let inits = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        let earlier = inits.take_while(|it| it.name != container.name);

        let mut missing = size;
        for init in earlier.filter(|it| !is_sidecar(it)) {
            let blocks = assigned.get_mut(&init.name).into_iter().flatten();
            for block in blocks.filter(|block| block.kind == kind && block.nodes() == nodes) {
                let reused = block.size.min(missing);
                block.size -= reused;
                missing -= reused;
            }
        }
        size - missing
    }
}

/// Preferred hints win, then narrower ones.
fn best_memory_hint<'a>(hints: impl Iterator<Item = &'a TopologyHint>) -> Option<TopologyHint> {
    hints.min_by_key(|hint| (!hint.preferred, hint.affinity.map(NumaNodes::width))).copied()
}
