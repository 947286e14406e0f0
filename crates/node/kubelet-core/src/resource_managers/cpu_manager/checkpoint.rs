//! The CPU manager's checkpoint, in the format of upstream's `cpu_manager_state`, so that a node
//! can migrate from or to upstream's kubelet.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_gostd_core::fnv::fnv32a;
use serde::{Deserialize, Serialize};

use super::Assignments;
use super::cpu_set::{CpuSet, cpu_list, parse_cpus};
use crate::error::ConfigError;

/// The file's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CpuCheckpoint {
    policy_name: String,
    default_cpu_set: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    entries: BTreeMap<String, BTreeMap<String, String>>,
    checksum: u64,
}

impl CpuCheckpoint {
    pub(super) fn new(policy: &str, shared: &CpuSet, exclusive: &Assignments) -> Self {
        let texts = |containers: &BTreeMap<String, CpuSet>| {
            containers.iter().map(|(name, cpus)| (name.clone(), cpu_list(cpus))).collect()
        };
        let mut checkpoint = Self {
            policy_name: policy.to_owned(),
            default_cpu_set: cpu_list(shared),
            entries: exclusive
                .iter()
                .map(|(uid, containers)| (uid.clone(), texts(containers)))
                .collect(),
            checksum: 0,
        };
        checkpoint.checksum = checkpoint.compute_checksum();
        checkpoint
    }

    /// Returns the shared pool and the containers' exclusive CPUs.
    ///
    /// # Errors
    /// The checkpoint is corrupt or from another policy, with upstream's message.
    pub(super) fn read(&self, policy: &str) -> Result<(CpuSet, Assignments), ConfigError> {
        // Old checkpoints have no checksum.
        if self.checksum != 0 && self.checksum != self.compute_checksum() {
            return Err("checkpoint is corrupted".into());
        }
        if self.policy_name != policy {
            return Err(format!(
                "configured policy {policy:?} differs from state checkpoint policy {:?}",
                self.policy_name
            )
            .into());
        }

        let text = &self.default_cpu_set;
        let shared = parse_cpus(text)
            .map_err(|error| format!("could not parse default cpu set {text:?}: {error}"))?;

        let mut exclusive = Assignments::new();
        for (pod, containers) in &self.entries {
            for (name, text) in containers {
                let cpus = parse_cpus(text).map_err(|error| {
                    format!(
                        "could not parse cpuset {text:?} for container {name:?} in pod {pod:?}: \
                         {error}"
                    )
                })?;
                exclusive.entry(pod.clone()).or_default().insert(name.clone(), cpus);
            }
        }
        Ok((shared, exclusive))
    }

    /// The checksum: FNV-1a of the checkpoint as upstream's Go code prints it.
    fn compute_checksum(&self) -> u64 {
        let containers = |by_name: &BTreeMap<String, String>| {
            by_name
                .iter()
                .map(|(name, cpus)| format!("{name}:{cpus}"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        let entries =
            self.entries.iter().map(|(pod, by_name)| format!("{pod}:map[{}]", containers(by_name)));

        let text = format!(
            "(*state.CPUManagerCheckpoint){{PolicyName:(string){} DefaultCPUSet:(string){} \
             Entries:(map[string]map[string]string)map[{}] Checksum:(checksum.Checksum)0}}",
            self.policy_name,
            self.default_cpu_set,
            entries.collect::<Vec<_>>().join(" ")
        );
        fnv32a(text.as_bytes()).into()
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    /// The cases of upstream's `TestCheckpointStateRestore`.
    #[test]
    fn upstream_cpu_checkpoints_are_restored_or_rejected() {
        let valid = r#""entries":{"pod":{"container1":"4-6","container2":"1-3"}}"#;
        let unparsable = r#""entries":{"pod":{"container1":"4-6","container2":"asd"}}"#;

        for (policy, shared, entries, checksum, expected) in [
            ("none", "4-6", r#""entries":{}"#, 354_655_845_u64, Ok("4-6")),
            ("none", "1-3", valid, 3_610_638_499, Ok("1-3")),
            ("none", "1-3", valid, 0, Ok("1-3")),
            ("none", "4-6", r#""entries":{}"#, 1337, Err("checkpoint is corrupted")),
            ("other", "1-3", r#""entries":{}"#, 1_394_507_217, Err("configured policy \"none\"")),
            ("none", "1.3", r#""entries":{}"#, 3_021_697_696, Err("could not parse default cpu")),
            ("none", "1-3", unparsable, 962_272_150, Err("could not parse cpuset \"asd\" for")),
        ] {
            let text = format!(
                r#"{{"policyName":"{policy}","defaultCpuSet":"{shared}",{entries},
                    "checksum":{checksum}}}"#
            );
            let read = serde_json::from_str::<CpuCheckpoint>(&text).expect("JSON").read("none");

            match (read, expected) {
                (Ok((shared, _)), Ok(expected)) => assert_eq!(cpu_list(&shared), expected),
                (Err(error), Err(expected)) => {
                    assert!(error.message.starts_with(expected), "{error}")
                }
                (read, _) => panic!("{text}: {read:?}"),
            }
        }
    }

    /// The checkpoint of the `none` policy.
    #[test]
    fn written_cpu_checkpoint_matches_the_upstream_format() {
        let checkpoint = CpuCheckpoint::new("none", &CpuSet::new(), &Assignments::new());
        assert_eq!(
            knarr_json_core::to_value(checkpoint).map(|json| json.to_string()).expect("JSON"),
            r#"{"checksum":1353318690,"defaultCpuSet":"","policyName":"none"}"#
        );
    }
}
