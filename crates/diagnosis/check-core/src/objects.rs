//! The manifests of the network check. Their containers run `knarr check probe`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_json_core::{Value, json};
use serde::{Deserialize, Serialize};

/// The port of a server's first container.
pub const WEB: u16 = 8080;
/// The port of its second container.
pub const PEER: u16 = 8081;
/// Port of the host-network servers. It is below the node ports and the ephemeral ports, where any
/// outgoing connection of the node could hold it.
pub const HOST: u16 = 28080;
/// The port of the Service.
pub const SERVICE_PORT: u16 = 80;

/// The network namespace of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientNetwork {
    /// The Pod's own.
    Pod,
    /// The host's.
    Node,
}

/// An endpoint that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The key under which the response is logged.
    pub key: String,
    /// An IP address or a DNS name.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The request to send.
    pub page: Page,
    /// `host` is a cluster DNS name, which the host network cannot resolve.
    pub by_name: bool,
}

/// A request to a server Pod. Variant names are the wire format, also across releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Page {
    /// The client's address.
    Who,
    /// The server's own addresses.
    Own,
    /// The source address that the container at [`WEB`] sees for a loopback connection.
    Local,
}

fn container(name: &str, image: &str, args: impl IntoIterator<Item = String>) -> Value {
    let args: Value = ["check", "probe"].map(str::to_owned).into_iter().chain(args).collect();
    json!({"name": name, "image": image, "imagePullPolicy": "IfNotPresent", "args": args})
}

fn serving(name: &str, image: &str, port: u16) -> Value {
    let mut container = container(name, image, [format!("--serve={port}")]);
    container["ports"] = json!([{"containerPort": port}]);
    container
}

fn pod(name: String, labels: Value, node: &str, containers: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": containers,
            "automountServiceAccountToken": false, "enableServiceLinks": false,
            "tolerations": [{"operator": "Exists"}]}})
}

/// The name of [`trial`].
pub const TRIAL: &str = "trial";

/// A Pod that succeeds if knarr is the image's entrypoint.
pub fn trial(node: &str, image: &str) -> Value {
    let containers = json!([container("ask", image, [])]);
    let mut pod = pod(TRIAL.to_owned(), json!({}), node, containers);
    pod["spec"]["restartPolicy"] = "Never".into();
    pod
}

/// A Pod with two server containers.
pub fn server(number: usize, node: &str, image: &str) -> Value {
    let containers = json!([serving("web", image, WEB), serving("peer", image, PEER)]);
    pod(format!("server-{number}"), json!({"app": "web"}), node, containers)
}

/// A server Pod in the host network.
pub fn host_server(number: usize, node: &str, image: &str) -> Value {
    let containers = json!([serving("web", image, HOST)]);
    let mut pod = pod(format!("host-{number}"), json!({}), node, containers);
    pod["spec"]["hostNetwork"] = true.into();
    pod
}

/// The Service of all servers.
pub fn service() -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"type": "NodePort", "ipFamilyPolicy": "PreferDualStack",
            "selector": {"app": "web"},
            "ports": [{"name": "http", "port": SERVICE_PORT, "targetPort": WEB}]}})
}

/// A Pod that connects to all targets and exits.
pub fn client(
    number: usize,
    (node, image): (&str, &str),
    network: ClientNetwork,
    targets: &[Target],
) -> Value {
    let targets = targets.iter().filter(|target| network == ClientNetwork::Pod || !target.by_name);
    let targets = targets.map(|target| json!(target).to_string());
    let containers = json!([container("ask", image, targets)]);

    let (name, is_host_network) = match network {
        ClientNetwork::Pod => (format!("client-{number}"), false),
        ClientNetwork::Node => (format!("hostclient-{number}"), true),
    };

    let mut pod = pod(name, json!({}), node, containers);
    pod["spec"]["restartPolicy"] = "Never".into();
    pod["spec"]["hostNetwork"] = is_host_network.into();
    pod
}
