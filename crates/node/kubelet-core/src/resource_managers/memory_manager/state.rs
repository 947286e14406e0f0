//! Total and allocated memory per NUMA node, as in upstream's `memory_manager_state`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::{MEMORY, ReservedMemory};
use crate::resource_managers::topology_manager::{NumaNode, NumaNodes};

/// Memory of one kind at a NUMA node, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemoryTable {
    pub(super) total: u64,
    pub(super) system_reserved: u64,
    pub(super) allocatable: u64,
    pub(super) reserved: u64,
    pub(super) free: u64,
}

/// The memory of a NUMA node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NumaNodeState {
    /// The number of allocations that use this node.
    pub(super) number_of_assignments: i64,
    /// Keyed by resource: `memory`, or a size of huge pages.
    pub(super) memory_map: BTreeMap<String, MemoryTable>,
    /// The group of NUMA nodes that this one shares allocations with, including itself.
    pub(super) cells: Vec<u32>,
}

/// The memory of a machine by NUMA node.
pub(super) type MachineState = BTreeMap<u32, NumaNodeState>;

/// Memory allocated to a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Block {
    /// The NUMA nodes that it comes from.
    pub numa_affinity: Vec<u32>,
    /// `memory`, or a size of huge pages.
    #[serde(rename = "type")]
    pub kind: String,
    /// Bytes.
    pub size: u64,
}

impl Block {
    pub(super) fn nodes(&self) -> NumaNodes {
        self.numa_affinity.iter().copied().collect()
    }
}

/// The machine state without any allocation.
///
/// # Errors
/// A reservation exceeds the NUMA node's memory.
pub(super) fn initial_state(
    nodes: &[NumaNode],
    reserved: &ReservedMemory,
) -> Result<MachineState, String> {
    nodes.iter().map(|node| Ok((node.id, initial_node_state(node, reserved)?))).collect()
}

fn initial_node_state(node: &NumaNode, reserved: &ReservedMemory) -> Result<NumaNodeState, String> {
    let table = |kind: &str, total: u64, usable: u64| -> Result<MemoryTable, String> {
        let reservation = reserved.get(&node.id).and_then(|amounts| amounts.get(kind));
        let system_reserved = reservation.map_or(0, |amount| amount.value().unsigned_abs());
        let allocatable = usable
            .checked_sub(system_reserved)
            .ok_or_else(|| format!("NUMA node {} has less {kind} than the reservation", node.id))?;
        Ok(MemoryTable { total, system_reserved, allocatable, reserved: 0, free: allocatable })
    };

    let mut memory_map = BTreeMap::new();
    for (kind, bytes) in &node.huge_pages {
        memory_map.insert(kind.clone(), table(kind, *bytes, *bytes)?);
    }
    let usable = node.memory.saturating_sub(node.huge_pages.values().sum());
    memory_map.insert(MEMORY.into(), table(MEMORY, node.memory, usable)?);

    Ok(NumaNodeState { number_of_assignments: 0, memory_map, cells: [node.id].into() })
}

/// Allocates memory from NUMA nodes, filling them in order.
///
/// # Errors
/// A NUMA node does not exist, or lacks this kind of memory.
pub(super) fn reserve_memory(
    machine: &mut MachineState,
    nodes: &[u32],
    kind: &str,
    mut size: u64,
) -> Result<(), &'static str> {
    for id in nodes {
        let node = machine.get_mut(id).ok_or("the NUMA that does not exist")?;
        node.number_of_assignments += 1;
        node.cells = nodes.to_vec();

        let table = node.memory_map.get_mut(kind);
        let table = table.ok_or("memory resource that does not exist")?;
        let taken = size.min(table.free);
        table.free -= taken;
        table.reserved = table.reserved.saturating_add(taken);
        size -= taken;
    }
    Ok(())
}

pub(super) fn release_block(machine: &mut MachineState, block: &Block) {
    let mut size = block.size;
    for id in &block.numa_affinity {
        let Some(node) = machine.get_mut(id) else { continue };
        node.number_of_assignments -= 1;
        if node.number_of_assignments == 0 {
            node.cells = [*id].into();
        }

        let Some(table) = node.memory_map.get_mut(&block.kind) else { continue };
        let released = size.min(table.reserved);
        table.reserved -= released;
        table.free = table.free.saturating_add(released);
        size -= released;
    }
}

/// Compares machine states by the totals of each NUMA node group, ignoring the split within it.
pub(super) fn is_same(machine: &MachineState, expected: &MachineState) -> bool {
    let cells = |node: &NumaNodeState| node.cells.iter().copied().collect::<BTreeSet<u32>>();
    let is_same_table = |kind: &str, node: &NumaNodeState, other: &NumaNodeState| {
        fixed_sizes(node, kind) == fixed_sizes(other, kind)
            && group_usage(machine, node, kind) == group_usage(expected, node, kind)
    };

    machine.keys().eq(expected.keys())
        && machine.values().zip(expected.values()).all(|(node, other)| {
            node.number_of_assignments == other.number_of_assignments
                && cells(node) == cells(other)
                && node.memory_map.keys().eq(other.memory_map.keys())
                && node.memory_map.keys().all(|kind| is_same_table(kind, node, other))
        })
}

/// The total, system-reserved and allocatable bytes, which no allocation changes.
fn fixed_sizes(node: &NumaNodeState, kind: &str) -> Option<(u64, u64, u64)> {
    let table = node.memory_map.get(kind)?;
    Some((table.total, table.system_reserved, table.allocatable))
}

/// The free and reserved bytes of a NUMA node's group.
fn group_usage(machine: &MachineState, node: &NumaNodeState, kind: &str) -> (u64, u64) {
    let tables = node.cells.iter().filter_map(|id| machine.get(id)?.memory_map.get(kind));
    tables.fold((0_u64, 0_u64), |(free, reserved), table| {
        (free.saturating_add(table.free), reserved.saturating_add(table.reserved))
    })
}
