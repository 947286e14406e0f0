//! The `info` of a verbose CRI status, with containerd's field names. Debuggers and monitoring
//! agents read the PID and the OCI runtime specification from it.

use knarr_json_core::{Value, json};

use crate::oci;
use crate::spec::{ContainerSpec, SandboxSpec};

/// The `info` of a container; `pid` is 0 unless it runs.
#[must_use]
pub fn container(spec: &ContainerSpec, sandbox_id: &str, pid: i32) -> Value {
    json!({"sandboxID": sandbox_id, "pid": pid, "runtimeSpec": oci::runtime_spec(spec)})
}

/// The `info` of a sandbox. `pid` is that of the shim, which is in the Pod's network, IPC and UTS
/// namespaces; `netns` is the path of the first, unless that is the node's.
#[must_use]
pub fn sandbox(spec: &SandboxSpec, pid: i32, netns: Option<&str>) -> Value {
    let network = netns.map(|path| json!({"type": "network", "path": path}));
    json!({
        "pid": pid,
        "runtimeSpec": {"linux": {"cgroupsPath": spec.cgroup, "namespaces": network.as_slice()}},
    })
}
