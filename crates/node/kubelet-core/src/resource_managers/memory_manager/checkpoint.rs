//! The memory manager's checkpoint, in the format of upstream's `memory_manager_state`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_gostd_core::fnv::fnv32a;
use serde::{Deserialize, Serialize};

use super::Assignments;
use super::state::{Block, MachineState, MemoryTable, NumaNodeState};

/// The file's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemoryCheckpoint {
    policy_name: String,
    machine_state: MachineState,
    #[serde(default, skip_serializing_if = "Assignments::is_empty")]
    entries: Assignments,
    checksum: u64,
}

impl MemoryCheckpoint {
    pub(super) fn new(policy: &str, machine: &MachineState, entries: &Assignments) -> Self {
        let mut this = Self {
            policy_name: policy.to_owned(),
            machine_state: machine.clone(),
            entries: entries.clone(),
            checksum: 0,
        };
        this.checksum = this.compute_checksum();
        this
    }

    /// Returns the machine state and the containers' assignments.
    ///
    /// # Errors
    /// The checkpoint is corrupt or from another policy, with upstream's message.
    pub(super) fn read(&self, policy: &str) -> Result<(&MachineState, &Assignments), String> {
        // Old checkpoints have no checksum.
        if self.checksum != 0 && self.checksum != self.compute_checksum() {
            return Err("checkpoint is corrupted".to_owned());
        }
        match self.policy_name == policy {
            true => Ok((&self.machine_state, &self.entries)),
            false => Err(format!(
                "[memorymanager] configured policy {policy:?} differs from state checkpoint policy \
                 {:?}",
                self.policy_name
            )),
        }
    }

    /// The checksum: FNV-1a of the checkpoint as upstream's Go code prints it.
    fn compute_checksum(&self) -> u64 {
        let nodes = self.machine_state.iter().map(|(id, node)| format!("{id}:<*>{}", shown(node)));
        let of_pod = |containers: &alloc::collections::BTreeMap<String, Vec<Block>>| {
            joined(containers.iter().map(|(name, blocks)| {
                format!("{name}:[{}]", joined(blocks.iter().map(shown_block)))
            }))
        };
        let entries = self
            .entries
            .iter()
            .map(|(pod, containers)| format!("{pod}:map[{}]", of_pod(containers)));

        let text = format!(
            "(*state.MemoryManagerCheckpoint){{PolicyName:(string){} \
             MachineState:(state.NUMANodeMap)map[{}] \
             Entries:(state.ContainerMemoryAssignments)map[{}] Checksum:(checksum.Checksum)0}}",
            self.policy_name,
            joined(nodes),
            joined(entries)
        );
        fnv32a(text.as_bytes()).into()
    }
}

fn joined(texts: impl Iterator<Item = String>) -> String {
    texts.collect::<Vec<_>>().join(" ")
}

fn ids(ids: &[u32]) -> String {
    joined(ids.iter().map(ToString::to_string))
}

fn shown(node: &NumaNodeState) -> String {
    let table = |(kind, it): (&String, &MemoryTable)| {
        format!(
            "{kind}:<*>{{TotalMemSize:(uint64){} SystemReserved:(uint64){} Allocatable:(uint64){} \
             Reserved:(uint64){} Free:(uint64){}}}",
            it.total, it.system_reserved, it.allocatable, it.reserved, it.free
        )
    };

    format!(
        "{{NumberOfAssignments:(int){} MemoryMap:(map[v1.ResourceName]*state.MemoryTable)map[{}] \
         Cells:([]int)[{}]}}",
        node.number_of_assignments,
        joined(node.memory_map.iter().map(table)),
        ids(&node.cells)
    )
}

fn shown_block(block: &Block) -> String {
    format!(
        "{{NUMAAffinity:([]int)[{}] Type:(v1.ResourceName){} Size:(uint64){}}}",
        ids(&block.numa_affinity),
        block.kind,
        block.size
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The valid file of upstream's `TestCheckpointStateRestore`, and invalid variants.
    #[test]
    fn upstream_memory_checkpoints_are_restored_or_rejected() {
        let file = |sum: u64| {
            let text = format!(
                r#"{{"policyName":"static","machineState":{{"0":{{"numberOfAssignments":0,
                "memoryMap":{{"memory":{{"total":2048,"systemReserved":512,"allocatable":1536,
                "reserved":512,"free":1024}}}},"cells":[]}}}},"entries":{{"pod":{{"container1":
                [{{"numaAffinity":[0],"type":"memory","size":512}}]}}}},"checksum":{sum}}}"#
            );
            serde_json::from_str::<MemoryCheckpoint>(&text).expect("JSON")
        };

        let valid = file(4_215_593_881);
        let (machine, entries) = valid.read("static").expect("valid");
        assert_eq!((machine[&0].memory_map["memory"].free, entries["pod"].len()), (1024, 1));
        assert_eq!(file(101_010).read("static"), Err("checkpoint is corrupted".to_owned()));
        let other = valid.read("None").expect_err("another policy's");
        assert!(other.ends_with("\"None\" differs from state checkpoint policy \"static\""));
    }
}
