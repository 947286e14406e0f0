//! Waits until the nodes that `up` has started are Ready.

use std::sync::Arc;

use knarr_api_core::Resource;
use knarr_apiserver::Server;
use knarr_apiserver_core::User;
use knarr_client::{Client, START_TIMEOUT, StreamItem, is_transient, retry};
use knarr_json_core::Value;
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_process::sd_notify;
use tokio::sync::watch;

pub const NODES: Resource = Resource::new("v1", "nodes");
pub const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "leases");
pub const NODE_LEASES: &str = "kube-node-lease";

/// Distinguishes this run's node status from a stale one.
pub struct Readiness {
    client: Client,
    /// The store's revision before the nodes started.
    revision: u64,
}

impl Readiness {
    /// Call this before starting the nodes.
    pub async fn new(server: &Arc<Server>) -> Result<Self, Fatal> {
        let client = server.clone().client(User::new("system:apiserver", &["system:masters"]));
        let list =
            retry(START_TIMEOUT, || client.list(LEASES, NODE_LEASES, "limit=1"), is_transient)
                .await?;
        let revision = list["metadata"]["resourceVersion"].as_str().and_then(|it| it.parse().ok());
        Ok(Self { client, revision: revision.unwrap_or_default() })
    }

    /// Returns the nodes that are Ready: all but those that have `failed` or need a CNI provider.
    pub async fn wait(
        &self,
        names: &[String],
        mut failed: watch::Receiver<Vec<String>>,
    ) -> Result<Vec<String>, Fatal> {
        let mut ready = Vec::new();
        for name in names {
            let has_failed = async {
                failed.wait_for(|failed_nodes| failed_nodes.contains(name)).await.map(drop)
            };
            tokio::select! {
                is_ready = self.node(name) => ready.extend(is_ready?.then(|| name.clone())),
                Ok(()) = has_failed => {}
            }
        }
        Ok(ready)
    }

    async fn node(&self, name: &str) -> Result<bool, Fatal> {
        sd_notify::status(&format!("node {name} is not ready: it has not registered yet"));
        // A node renews its Lease after it has written its status.
        let is_renewed = |_: &Value, revision| (revision > self.revision).then_some(());
        self.watch_until(LEASES, NODE_LEASES, name, is_renewed).await?;
        self.watch_until(NODES, "", name, |node, _| readiness(name, node)).await
    }

    /// Watches an object until `decide` returns something for it and its revision.
    async fn watch_until<T>(
        &self,
        resource: Resource,
        namespace: &str,
        name: &str,
        decide: impl Fn(&Value, u64) -> Option<T>,
    ) -> Result<T, Fatal> {
        let query = format!("fieldSelector=metadata.name%3D{name}");
        loop {
            let open = || self.client.watch(resource, namespace, &query);
            let mut watch = retry(START_TIMEOUT, open, is_transient).await?;

            while let Ok(item) = watch.next().await {
                let StreamItem::Event { object, revision, .. } = item else { continue };
                let object = serde_json::from_slice(&object).unwrap_or_default();
                if let Some(decision) = decide(&object, revision) {
                    return Ok(decision);
                }
            }
        }
    }
}

/// `Some(true)` if Ready, `Some(false)` if it needs a CNI provider, `None` to keep waiting.
fn readiness(name: &str, node: &Value) -> Option<bool> {
    if is_ready(node) {
        return Some(true);
    }
    // A CNI provider is installed through the API, so `up` must not wait for it.
    if not_ready(node).contains(knarr_cni::NOT_INITIALIZED) {
        print_line(format_args!("Node {name} is NotReady until it has a CNI provider."));
        return Some(false);
    }
    sd_notify::status(&format!("node {name} is not ready: {}", not_ready(node)));
    None
}

fn ready_condition(node: &Value) -> Option<&Value> {
    node["status"]["conditions"].as_array()?.iter().find(|it| it["type"] == "Ready")
}

/// Whether a node is Ready and takes Pods.
pub fn is_ready(node: &Value) -> bool {
    let ready = ready_condition(node).is_some_and(|it| it["status"] == "True");
    let taints = node.pointer("/spec/taints").and_then(Value::as_array);
    let closed = taints.into_iter().flatten().any(|t| t["key"] == "node.kubernetes.io/not-ready");
    ready && !closed && node.pointer("/spec/podCIDR").is_some()
}

/// Why a node is not Ready.
pub fn not_ready(node: &Value) -> &str {
    let failed = ready_condition(node).filter(|it| it["status"] != "True");
    failed.and_then(|it| it["message"].as_str()).unwrap_or(match node.pointer("/spec/podCIDR") {
        Some(_) => "no status reported yet",
        None => "no Pod CIDR assigned yet",
    })
}
