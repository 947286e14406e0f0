//! The standalone kubelet, which takes the place of upstream's: it registers late, and runs static
//! Pods before an API server answers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use knarr_json_core::{Value, json};
use knarr_kubelet_core::SpecError;
use knarr_kubelet_core::static_pods::{qos_class, static_pod};
use knarr_schema_core::Schema;
use knarr_typed_core::{Pod, Typed};
use tracing::warn;

use crate::agent::Node;
use crate::{node_status, now, stamp};

/// The pause after a failed registration; upstream's longest is 7 s.
const REGISTER_AGAIN: Duration = Duration::from_secs(2);

/// The settings of a kubelet that replaces upstream's. Its Pods have upstream's cgroups, and its
/// Node is not bound to a key.
#[derive(Clone, Debug)]
pub struct StandaloneConfig {
    /// The parent of `kubepods`, without a final slash.
    pub cgroup_root: String,
    /// The address of the HTTPS server.
    pub bind_address: IpAddr,
    /// The address of `/healthz`.
    pub healthz: Option<SocketAddr>,
}

/// Registers the node. Refusals are retried too: kubeadm creates permissions after the kubelet has
/// started the API server.
pub(crate) async fn register(node: Arc<Node>) {
    let is_complete = loop {
        match node_status::register(&node).await {
            Ok(is_complete) => break is_complete,
            Err(error) => warn!(%error, "failed to register the node; will retry"),
        }
        tokio::time::sleep(REGISTER_AGAIN).await;
    };
    node.set_registered();
    node.mirrors_changed.notify_one();
    if !is_complete {
        node_status::complete_registration(node).await;
    }
}

/// Builds the static Pod from a mirror Pod that no API server has defaulted.
pub(crate) fn local_pod(mirror: &Value) -> Result<Pod, SpecError> {
    let schema = Schema::builtin();
    let id = schema.kind_type("", "v1", "Pod").expect("Pod is built in");
    let mut tree = schema.decode_value(id, mirror).map_err(|error| error.to_string())?.tree;
    schema.default(id, &mut tree);
    // A start time skips admission against the Node, which may not exist yet.
    tree["status"] = json!({"qosClass": qos_class(&tree["spec"]), "startTime": stamp(now())});
    Pod::decode(tree.to_string().as_bytes())
        .map(static_pod)
        .map_err(|error| error.to_string().into())
}
