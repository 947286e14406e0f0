//! Node affinity, taints, tolerations, persistent volumes and sysctls, as the API server, the
//! controllers, the scheduler and the kubelet all read them.
#![no_std]

extern crate alloc;

pub mod kept_volumes;
pub mod local_volumes;
pub mod placement;
pub mod storage;
pub mod sysctl;
pub mod taint;
pub mod volume_archives;
pub mod volume_snapshots;
pub mod volume_transfers;
