//! The container manager: exclusive CPUs, NUMA memory and devices for this node's containers.
//!
//! The CPU, memory and device managers admit a Pod together ([`TopologyManager`]), so they are
//! locked together, always in the same order. Allocations are checkpointed before any part of the
//! Pod starts.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use knarr_kubelet_core::ConfigError;
use knarr_kubelet_core::Rejection;
use knarr_kubelet_core::cpu_manager::{CpuCheckpoint, CpuManager};
use knarr_kubelet_core::eviction::Threshold;
use knarr_kubelet_core::memory_manager::{MemoryCheckpoint, MemoryManager};
use knarr_kubelet_core::node_resources::ResourceList;
use knarr_kubelet_core::topology_manager::{
    HintProvider, NumaNode, TopologyManager, resume, unexpected,
};
use knarr_os::sync::lock;
use knarr_typed_core::Pod;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tracing::warn;

use crate::agent::{Node, NodeConfig, blocking};
use crate::{files, key, machine};

/// Whether a Pod is new to this node.
#[derive(Clone, Copy)]
pub(crate) enum Admission {
    /// The Pod must pass admission.
    New,
    /// An earlier agent started the Pod, so it keeps its allocations.
    Begun,
}

/// A manager with a checkpoint file in upstream's format.
pub(crate) struct Checkpointed<M> {
    manager: Mutex<M>,
    /// Locked during a write.
    file: AsyncMutex<PathBuf>,
}

impl<M> Checkpointed<M> {
    pub(crate) fn manager(&self) -> MutexGuard<'_, M> {
        lock(&self.manager)
    }

    async fn write_checkpoint<C>(&self, checkpoint: impl FnOnce(&M) -> C) -> io::Result<()>
    where
        C: Serialize + Send + 'static,
    {
        let file = self.file.lock().await;
        let path = file.clone();
        let checkpoint = checkpoint(&self.manager());
        blocking(move || write(&path, &checkpoint)).await
    }
}

fn write(file: &Path, checkpoint: &impl Serialize) -> io::Result<()> {
    knarr_pki::write_private(file, &serde_json::to_vec(checkpoint)?).map_err(io::Error::other)
}

/// Restores a manager from its checkpoint. A checkpoint that a power cut has emptied or truncated
/// is ignored, as no container survived either. Other damage is an error, as upstream.
fn restore<C: DeserializeOwned>(
    name: &str,
    file: &Path,
    apply: impl FnOnce(&C) -> Result<(), ConfigError>,
) -> Result<(), ConfigError> {
    let failed = |cause: &dyn std::fmt::Display| {
        ConfigError::from(format!(
            "could not restore state from checkpoint: {cause}, please drain this node and delete \
             the {name} checkpoint file {file:?} before restarting"
        ))
    };

    let bytes = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        bytes => bytes.map_err(|error| failed(&error))?,
    };

    // Blocks that were never written read as zeros.
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    match serde_json::from_slice(&bytes[..written]) {
        Ok(checkpoint) => apply(&checkpoint).map_err(|cause| failed(&cause)),
        Err(error) if error.is_eof() => {
            warn!(file = %file.display(), "the checkpoint is empty or truncated; rebuilding it");
            Ok(())
        }
        Err(error) => Err(failed(&error)),
    }
}

fn checkpointed<M, C: Serialize>(
    manager: M,
    file: PathBuf,
    checkpoint: fn(&M) -> C,
) -> Checkpointed<M> {
    // The node must start on a full disk. A new Pod gets no allocation that cannot be saved.
    if let Err(error) = write(&file, &checkpoint(&manager)) {
        warn!(%error, "failed to write a resource manager's checkpoint");
    }
    Checkpointed { manager: Mutex::new(manager), file: AsyncMutex::new(file) }
}

/// The CPU, memory and topology managers. Devices are separate, as plugins come and go.
pub(crate) struct ContainerManager {
    topology: TopologyManager,
    pub(crate) cpus: Checkpointed<CpuManager>,
    pub(crate) memory: Checkpointed<MemoryManager>,
    /// Notified when containers' CPU sets may need an update.
    pub(crate) cpus_changed: Notify,
    /// Notified when a Pod's exclusive resources are released.
    pub(crate) freed: Notify,
}

impl ContainerManager {
    /// Restores the managers from the checkpoints of an earlier agent or upstream's kubelet.
    ///
    /// # Errors
    /// The machine or a checkpoint contradicts the configuration.
    pub(crate) fn open(config: &NodeConfig, capacity: &ResourceList) -> Result<Self, ConfigError> {
        let nodes = machine::numa_nodes(Path::new("/sys/devices/system/node"));
        let nodes = nodes.map_err(|error| format!("failed to read the NUMA topology: {error}"))?;
        let named = |name: &'static str| move |why: ConfigError| format!("the {name}: {why}");
        let topology = TopologyManager::new(&config.topology_manager, &nodes);
        Ok(Self {
            topology: topology.map_err(named("topology manager"))?,
            cpus: open_cpus(config).map_err(named("CPU manager"))?,
            memory: open_memory(config, &nodes, capacity, &config.eviction.thresholds)
                .map_err(named("memory manager"))?,
            cpus_changed: Notify::new(),
            freed: Notify::new(),
        })
    }
}

fn open_cpus(config: &NodeConfig) -> Result<Checkpointed<CpuManager>, ConfigError> {
    let topology = machine::cpu_topology(Path::new("/sys/devices/system/cpu"));
    let topology = topology.map_err(|error| format!("the machine's CPUs: {error}"))?;
    let mut manager = CpuManager::new(&config.cpu_manager, topology, &config.reservations)?;

    let file = config.pods_dir.join("cpu_manager_state");
    restore("CPU manager", &file, |read: &CpuCheckpoint| manager.restore(read))?;

    let pod_uids = files::pod_uids(config).map_err(|error| error.to_string())?;
    manager.retain(|uid| pod_uids.iter().any(|it| it == uid));
    Ok(checkpointed(manager, file, CpuManager::checkpoint))
}

fn open_memory(
    config: &NodeConfig,
    nodes: &[NumaNode],
    capacity: &ResourceList,
    thresholds: &[Threshold],
) -> Result<Checkpointed<MemoryManager>, ConfigError> {
    let non_allocatable =
        config.reservations.non_allocatable("memory", &capacity["memory"], thresholds);
    let mut manager = MemoryManager::new(&config.memory_manager, nodes, &non_allocatable)?;

    let file = config.pods_dir.join("memory_manager_state");
    restore("memory manager", &file, |read: &MemoryCheckpoint| manager.restore(read))?;

    let pod_uids = files::pod_uids(config).map_err(|error| error.to_string())?;
    manager.retain(|uid| pod_uids.iter().any(|it| it == uid));
    Ok(checkpointed(manager, file, MemoryManager::checkpoint))
}

impl Node {
    /// Allocates a Pod's exclusive CPUs, memory and devices.
    ///
    /// # Errors
    /// The Pod does not fit; the reason and message are upstream's.
    pub(crate) async fn allocate(&self, pod: &Pod, admission: Admission) -> Result<(), Rejection> {
        let managers = &self.containers;
        {
            let mut devices = self.devices.manager();
            let mut cpus = managers.cpus.manager();
            let mut memory = managers.memory.manager();
            let providers: &mut [&mut dyn HintProvider] =
                &mut [&mut *devices, &mut *cpus, &mut *memory];
            match admission {
                Admission::New => managers.topology.admit(pod, providers)?,
                Admission::Begun => resume(pod, providers)?,
            }
        }

        let changed = self.owned(pod.metadata.uid.as_deref().unwrap_or_default());
        match (self.write_checkpoint(changed).await, admission) {
            (Ok(()), _) => Ok(()),
            (Err(error), Admission::New) => Err(unexpected(&error)),
            // A rejection would kill the running Pod.
            (Err(error), Admission::Begun) => {
                warn!(pod = %key(pod), %error, "failed to checkpoint a running Pod's resources");
                Ok(())
            }
        }
    }

    fn owned(&self, uid: &str) -> Changed {
        Changed {
            devices: self.devices.manager().has(uid),
            cpus: self.containers.cpus.manager().has(uid),
            memory: self.containers.memory.manager().has(uid),
        }
    }

    /// Whether a Pod has exclusive devices, CPUs or memory.
    pub(crate) fn has_own(&self, uid: &str) -> bool {
        let Changed { devices, cpus, memory } = self.owned(uid);
        devices || cpus || memory
    }

    /// Releases a terminated Pod's exclusive resources.
    pub(crate) async fn free(&self, uid: &str) {
        self.dra.forget(uid);
        let is_other_pod = |pod: &str| pod != uid;
        let freed = Changed {
            devices: self.devices.manager().retain(is_other_pod),
            cpus: self.containers.cpus.manager().retain(is_other_pod),
            memory: self.containers.memory.manager().retain(is_other_pod),
        };

        self.containers.freed.notify_one();
        if let Err(error) = self.write_checkpoint(freed).await {
            warn!(%error, "failed to checkpoint freed resources");
        }
    }

    async fn write_checkpoint(&self, changed: Changed) -> io::Result<()> {
        let managers = &self.containers;
        if changed.devices {
            self.devices.write_checkpoint().await?;
        }
        if changed.cpus {
            managers.cpus_changed.notify_one();
            managers.cpus.write_checkpoint(CpuManager::checkpoint).await?;
        }
        if changed.memory {
            managers.memory.write_checkpoint(MemoryManager::checkpoint).await?;
        }
        Ok(())
    }
}

/// Which checkpoints have to be written.
struct Changed {
    devices: bool,
    cpus: bool,
    memory: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_that_a_power_cut_damaged_is_rebuilt() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cpu_manager_state");
        for content in ["", "\0\0\0\0", r#"{"policyName":"sta"#] {
            fs::write(&file, content).unwrap();
            restore("CPU manager", &file, |_: &CpuCheckpoint| Err("read".into())).unwrap();
            restore("memory manager", &file, |_: &MemoryCheckpoint| Err("read".into())).unwrap();
        }
        fs::write(&file, "damaged").unwrap();
        restore("CPU manager", &file, |_: &CpuCheckpoint| Ok(())).unwrap_err();
    }
}
