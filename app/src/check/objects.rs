//! The Pods of the check; [`super::probe`] runs in them.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Ports of the two containers of a server.
pub(super) const WEB: u16 = 8080;
pub(super) const PEER: u16 = 8081;
/// Port of the servers on nodes themselves, where few others are.
pub(super) const HOST: u16 = 48080;

/// Where a client lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Pod,
    Node,
}

/// Somebody to ask.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Target {
    /// What the answer is noted under.
    pub(super) key: String,
    /// Its address or name.
    pub(super) host: String,
    pub(super) port: u16,
    /// Which page of it.
    pub(super) page: Page,
    /// A name of the cluster, which nodes do not know.
    pub(super) by_name: bool,
}

/// What a server is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Page {
    /// The client's address.
    Who,
    /// Its own addresses.
    LocalMember,
    /// What the container at [`WEB`] says who asks by the loopback address.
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
pub(super) const TRIAL: &str = "trial";

/// A Pod that succeeds if knarr is the image's entrypoint.
pub(super) fn trial(node: &str, image: &str) -> Value {
    let containers = json!([container("ask", image, [])]);
    let mut pod = pod(TRIAL.to_owned(), json!({}), node, containers);
    pod["spec"]["restartPolicy"] = "Never".into();
    pod
}

/// A Pod with two containers that serve.
pub(super) fn server(number: usize, node: &str, image: &str) -> Value {
    let containers = json!([serving("web", image, WEB), serving("peer", image, PEER)]);
    pod(format!("server-{number}"), json!({"app": "web"}), node, containers)
}

/// A Pod in its node's own network that serves.
pub(super) fn host_server(number: usize, node: &str, image: &str) -> Value {
    let containers = json!([serving("web", image, HOST)]);
    let mut pod = pod(format!("host-{number}"), json!({}), node, containers);
    pod["spec"]["hostNetwork"] = true.into();
    pod
}

/// The Service of all servers.
pub(super) fn service() -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"type": "NodePort", "ipFamilyPolicy": "PreferDualStack",
            "selector": {"app": "web"},
            "ports": [{"name": "http", "port": 80, "targetPort": WEB}]}})
}

/// A Pod that asks and ends.
pub(super) fn client(
    number: usize,
    (node, image): (&str, &str),
    place: Place,
    targets: &[Target],
) -> Value {
    let targets = targets.iter().filter(|target| place == Place::Pod || !target.by_name);
    let targets = targets.map(|target| json!(target).to_string());
    let containers = json!([container("ask", image, targets)]);
    let (name, host) = match place {
        Place::Pod => (format!("client-{number}"), false),
        Place::Node => (format!("hostclient-{number}"), true),
    };
    let mut pod = pod(name, json!({}), node, containers);
    pod["spec"]["restartPolicy"] = "Never".into();
    pod["spec"]["hostNetwork"] = host.into();
    pod
}
