//! Marks the Nodes of a lost site out of service after a promotion, so that their Pods are replaced
//! without the five-minute wait.
//!
//! A Node that is only cut off would then run a StatefulSet's Pod beside its replacement. So the
//! operator names the Nodes, and one whose kubelet still answers is refused.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use knarr_api_core::json::{items, text};
use knarr_api_core::{ObjectKey, Reason};
use knarr_client::{Client, ClientError, PatchType, is_transient, retry};
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_local_cluster::readiness::NODES;
use knarr_process::fatal::Fatal;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::commands::volumes::promote::{self, Consent};

const TAINT: &str = "node.kubernetes.io/out-of-service";
pub(super) const ADVICE: &str = "The Pods of lost Nodes are replaced after about six minutes. To \
    replace them now, run this command again with --out-of-service NODE,...";
/// How long the API server may take to serve the new epoch.
const API_TIMEOUT: Duration = Duration::from_secs(30);
const KUBELET_TIMEOUT: Duration = Duration::from_secs(2);

/// Lists the Nodes, and marks those that the operator names.
pub(super) async fn ask_and_mark(data: &Path) -> Result<(), Fatal> {
    let (_, nodes) = list_nodes(data).await?;
    let mut names = Vec::new();
    if !nodes.is_empty() {
        println!("\nThe cluster has these Nodes:");
        for node in &nodes {
            let addresses = Vec::from_iter(kubelets(node).map(|it| it.ip().to_string()));
            println!("  {} ({})", name(node), addresses.join(", "));
        }
        print!("Type the names of those whose machines are OFF, or nothing to skip this: ");
        io::stdout().flush()?;

        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        let words = answer.split([' ', ',', '\n']).filter(|word| !word.is_empty());
        names.extend(words.map(str::to_owned));
    }

    if names.is_empty() {
        println!("{ADVICE}");
        return Ok(());
    }
    mark(data, &names, Consent::Ask).await
}

/// Taints all of these Nodes, or none if one is unknown or still runs. Then offers to promote the
/// copies of their volumes.
pub(super) async fn mark(data: &Path, names: &[String], consent: Consent) -> Result<(), Fatal> {
    let (client, nodes) = list_nodes(data).await?;
    if let Some(objection) = objection(&nodes, names).await {
        return Err(Fatal(format!(
            "the promotion is complete, but no Node was marked out of service: {objection}. Run \
             this command again with a corrected --out-of-service"
        )));
    }

    for name in names {
        let is_retriable = |error: &ClientError| is_transient(error) || error.is(Reason::Conflict);
        let tainted = retry(API_TIMEOUT, || taint(&client, name), is_retriable).await;
        tainted.map_err(|error| Fatal(format!("failed to taint Node {name}: {error}")))?;
        println!("Node {name} is out of service.");
    }
    println!("Once a machine is back, remove its taint: kubectl taint node NODE {TAINT}-");
    promote::offer(&client, names, consent).await
}

async fn list_nodes(data: &Path) -> Result<(Client, Vec<Value>), Fatal> {
    let client = Client::connect(&Kubeconfig::read(&knarr_os::paths::kubeconfig(data))?)?;
    let list = retry(API_TIMEOUT, || client.list(NODES, "", ""), is_transient).await;
    let list = list.map_err(|error| {
        Fatal(format!("the promotion is complete, but listing the Nodes failed: {error}"))
    })?;

    let nodes = items(&list, "/items").cloned().collect();
    Ok((client, nodes))
}

async fn objection(nodes: &[Value], names: &[String]) -> Option<String> {
    let mut probes = JoinSet::new();
    for wanted in names {
        let Some(node) = nodes.iter().find(|node| name(node) == wanted) else {
            return Some(format!("there is no Node {wanted:?}"));
        };

        for kubelet in kubelets(node) {
            let objection = format!("the kubelet of {wanted} still answers at {kubelet}");
            probes.spawn(async move {
                let connected = timeout(KUBELET_TIMEOUT, TcpStream::connect(kubelet)).await;
                matches!(connected, Ok(Ok(_))).then_some(objection)
            });
        }
    }
    probes.join_all().await.into_iter().flatten().next()
}

fn name(node: &Value) -> &str {
    text(node, "/metadata/name")
}

fn kubelets(node: &Value) -> impl Iterator<Item = SocketAddr> {
    let port = node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64();
    let port = port.and_then(|port| port.try_into().ok()).unwrap_or_default();

    let addresses = items(node, "/status/addresses");
    addresses.filter_map(move |it| Some(SocketAddr::new(text(it, "/address").parse().ok()?, port)))
}

async fn taint(client: &Client, name: &str) -> Result<(), ClientError> {
    let key = ObjectKey::new("", name);
    let node = client.get(NODES, &key).await?;
    let others = items(&node, "/spec/taints").filter(|taint| text(taint, "/key") != TAINT).cloned();
    let added = json!({"key": TAINT, "value": "nodeshutdown", "effect": "NoExecute"});

    // The list is replaced whole, and the node controller writes it too.
    let taints: Value = others.chain([added]).collect();
    let patch = json!({"metadata": {"resourceVersion": node["metadata"]["resourceVersion"]},
        "spec": {"taints": taints}});
    client.patch(NODES, &key, "", PatchType::Merge, &patch).await?;

    // Pods are removed only from a Node that is not Ready, and a new leader waits 50 s to say so.
    let unknown = json!({"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown",
        "message": "The Node was marked out of service.",
        "lastTransitionTime": jiff::Timestamp::now().strftime("%FT%TZ").to_string()});
    let status = json!({"status": {"conditions": [unknown]}});
    client.patch(NODES, &key, "status", PatchType::Strategic, &status).await.map(drop)
}
