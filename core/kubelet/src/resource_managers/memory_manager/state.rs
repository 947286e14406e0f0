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
pub(super) fn unused(
    nodes: &[NumaNode],
    reserved: &ReservedMemory,
) -> Result<MachineState, String> {
    let state = |node: &NumaNode| {
        let table = |kind: &str, total: u64, usable: u64| -> Result<MemoryTable, String> {
            let own = reserved.get(&node.id).and_then(|own| own.get(kind));
            let system_reserved = own.map_or(0, |own| own.value().unsigned_abs());
            let allocatable = usable.checked_sub(system_reserved).ok_or_else(|| {
                format!("NUMA node {} has less {kind} than the reservation", node.id)
            })?;
            Ok(MemoryTable { total, system_reserved, allocatable, reserved: 0, free: allocatable })
        };
        let pages = node.huge_pages.iter();
        let pages = pages.map(|(kind, bytes)| Ok((kind.clone(), table(kind, *bytes, *bytes)?)));
        let mut memory_map = pages.collect::<Result<BTreeMap<_, _>, String>>()?;
        let usable = node.memory.saturating_sub(node.huge_pages.values().sum());
        memory_map.insert(MEMORY.into(), table(MEMORY, node.memory, usable)?);
        let cells = [node.id].into();
        Ok((node.id, NumaNodeState { number_of_assignments: 0, memory_map, cells }))
    };
    nodes.iter().map(state).collect()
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
        let own = size.min(table.free);
        table.free -= own;
        table.reserved = table.reserved.saturating_add(own);
        size -= own;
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
        let own = size.min(table.reserved);
        table.reserved -= own;
        table.free = table.free.saturating_add(own);
        size -= own;
    }
}

/// Compares machine states by the totals of each NUMA node group, ignoring the split within it.
pub(super) fn is_same(machine: &MachineState, expected: &MachineState) -> bool {
    let cells = |node: &NumaNodeState| node.cells.iter().copied().collect::<BTreeSet<u32>>();
    let of_group = |machine: &MachineState, node: &NumaNodeState, kind: &str| {
        let tables = node.cells.iter().filter_map(|id| machine.get(id)?.memory_map.get(kind));
        tables.fold((0_u64, 0_u64), |(free, reserved), own| {
            (free.saturating_add(own.free), reserved.saturating_add(own.reserved))
        })
    };
    let table_is_same = |kind: &str, one: &NumaNodeState, other: &NumaNodeState| {
        let fixed = |node: &NumaNodeState| {
            let table = node.memory_map.get(kind);
            table.map(|own| (own.total, own.system_reserved, own.allocatable))
        };
        fixed(one) == fixed(other) && of_group(machine, one, kind) == of_group(expected, one, kind)
    };
    let node_is_same = |one: &NumaNodeState, other: &NumaNodeState| {
        one.number_of_assignments == other.number_of_assignments
            && cells(one) == cells(other)
            && one.memory_map.keys().eq(other.memory_map.keys())
            && one.memory_map.keys().all(|kind| table_is_same(kind, one, other))
    };
    machine.keys().eq(expected.keys())
        && machine.values().zip(expected.values()).all(|(one, other)| node_is_same(one, other))
}
