//! A hollow node's identity, its Node object and its registration.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError, PatchType};
use knarr_informer::now;
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_kubelet_core::eviction::node_conditions;
use tokio::time::Instant;

use crate::api::{Api, BACKOFF, Request};
use crate::full::{Kubelet, events};
use crate::{Fleet, HOLLOW, Mode, StartError, addresses, heartbeat, rfc3339};

pub(crate) const NODES: Resource = Resource::new("v1", "nodes");
const CSI_NODES: Resource = Resource::new("storage.k8s.io/v1", "csinodes");
pub(crate) const CPUS: i64 = 32;
pub(crate) const MEMORY_BYTES: i64 = 128 << 30;
/// The runtime's name in the Node's status and in container IDs.
pub(crate) const RUNTIME: &str = "hollow";
const POD_CIDR_TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) struct Node {
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) ip: IpAddr,
    pub(crate) pod_cidr: Cidr,
    pub(crate) api: Api,
    pub(crate) kubelet: Kubelet,
}

impl Node {
    /// Obtains a certificate, registers the Node as Ready and creates its Lease.
    pub(crate) async fn start(
        fleet: &Arc<Fleet>,
        index: u32,
        name: &str,
    ) -> Result<Self, StartError> {
        let config = &fleet.config;
        let client = fleet.signer.issue(name).await?;
        let server = rotated(&config.kubeconfig.server, index);
        let kubeconfig = Kubeconfig { server, ..config.kubeconfig.with_client(client) };
        let client = Client::connect(&kubeconfig).map_err(StartError::Pki)?.named("kubelet");
        let client = if config.mode == Mode::Full { client.multiplexed() } else { client };
        let api = Api { client, stats: fleet.stats.clone() };

        let ip = addresses::node_ip(config.node_ip_range, index).expect("the range was checked");
        let object = register(&api, name, &node_object(fleet, index, name)).await?;
        let pod_cidr = match config.pod_ip_range {
            Some(range) => {
                addresses::pod_cidr(range, config.max_pods, index).expect("the range was checked")
            }
            None => wait_for_pod_cidr(&api, name, &object).await?,
        };

        let node = Self {
            fleet: fleet.clone(),
            index,
            name: name.to_owned(),
            ip,
            pod_cidr,
            api,
            kubelet: Kubelet::default(),
        };

        let updated = node.update_status(&object).await;
        updated.map_err(|error| StartError::Api("update its status", error.into()))?;
        let created = heartbeat::create_lease(&node).await;
        created.map_err(|error| StartError::Api("create its Lease", error.into()))?;

        if node.is_full() {
            let created = node.create_csi_node(&object).await;
            created.map_err(|error| StartError::Api("create its CSINode", error.into()))?;
        }
        Ok(node)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.fleet.config.mode == Mode::Full
    }

    async fn create_csi_node(&self, live: &Value) -> Result<(), ClientError> {
        let uid = live["metadata"]["uid"].as_str().unwrap_or_default();
        let object = knarr_csi_core::csi_node(&self.name, uid);
        match self.api.send(&Request::create(CSI_NODES, "", &object)).await {
            Err(error) if !error.is(Reason::AlreadyExists) => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) fn get_request(&self) -> Request {
        Request::get(NODES, &ObjectKey::new("", &self.name))
    }

    /// Reads the Node object.
    pub(crate) async fn get(&self) -> Result<Value, ClientError> {
        get(&self.api, &self.name).await
    }

    /// Posts the whole status. Conditions that are unchanged in `live` keep their transition time.
    pub(crate) async fn update_status(&self, live: &Value) -> Result<(), ClientError> {
        let target = NODES.object_path(&ObjectKey::new("", &self.name), "status");
        let mut status = self.status(live);
        if self.is_full() {
            status["images"] = self.kubelet.reported_images();
            let pressure = node_conditions(&BTreeSet::new());
            let changed =
                pressure.iter().filter(|it| find_condition(live, it.name, "False").is_none());
            changed.for_each(|condition| events::record_transition(self, condition.reason));
        }
        let patch = json!({"status": status});
        self.api.send(&Request::patch(target, PatchType::Strategic, &patch)).await.map(drop)
    }

    fn status(&self, live: &Value) -> Value {
        let config = &self.fleet.config;
        let memory = format!("{}Gi", MEMORY_BYTES >> 30);
        let resources = json!({"cpu": CPUS.to_string(), "memory": memory,
            "ephemeral-storage": "500Gi", "pods": config.max_pods.to_string()});
        let id = format!("{:032x}", self.index);

        json!({
            "capacity": resources, "allocatable": resources,
            "conditions": conditions(live),
            "addresses": [
                {"type": "InternalIP", "address": self.ip},
                {"type": "Hostname", "address": self.name},
            ],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "nodeInfo": {
                "machineID": id, "systemUUID": id, "bootID": id,
                "kernelVersion": "6.12.0", "osImage": "Hollow node",
                "containerRuntimeVersion": format!("{RUNTIME}://{}", env!("CARGO_PKG_VERSION")),
                "kubeletVersion": config.version, "kubeProxyVersion": "",
                "operatingSystem": "linux", "architecture": "amd64",
            },
        })
    }
}

/// A comma-separated list of servers, starting with the one that a node uses first.
fn rotated(servers: &str, index: u32) -> String {
    let mut servers: Vec<&str> = servers.split(',').collect();
    let first = index as usize % servers.len();
    servers.rotate_left(first);
    servers.join(",")
}

fn node_object(fleet: &Fleet, index: u32, name: &str) -> Value {
    let zone = format!("{}-{}", fleet.config.name_prefix, index % fleet.config.zones);
    let labels = json!({
        HOLLOW: "true",
        "kubernetes.io/hostname": name,
        "kubernetes.io/os": "linux", "beta.kubernetes.io/os": "linux",
        "kubernetes.io/arch": "amd64", "beta.kubernetes.io/arch": "amd64",
        "node.kubernetes.io/instance-type": "hollow",
        "node.kubernetes.io/exclude-from-external-load-balancers": "",
        "topology.kubernetes.io/region": "hollow",
        "topology.kubernetes.io/zone": zone,
    });

    let taint = json!({"key": HOLLOW, "value": "true", "effect": "NoSchedule"});
    let spec = if fleet.config.is_tainted { json!({"taints": [taint]}) } else { json!({}) };
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels},
        "spec": spec})
}

async fn get(api: &Api, name: &str) -> Result<Value, ClientError> {
    api.json(&Request::get(NODES, &ObjectKey::new("", name))).await
}

/// Creates the Node, or adopts a hollow one of an earlier run. Returns the stored object.
async fn register(api: &Api, name: &str, object: &Value) -> Result<Value, StartError> {
    let stored = match api.json(&Request::create(NODES, "", object)).await {
        Err(error) if error.is(Reason::AlreadyExists) => get(api, name).await,
        created => created,
    };
    let stored = stored.map_err(|error| StartError::Api("register", error.into()))?;
    let is_hollow = stored["metadata"]["labels"][HOLLOW] == "true";
    if is_hollow { Ok(stored) } else { Err(StartError::NameTaken) }
}

async fn wait_for_pod_cidr(api: &Api, name: &str, object: &Value) -> Result<Cidr, StartError> {
    let pod_cidr = |node: &Value| node["spec"]["podCIDR"].as_str()?.parse().ok();
    let started = Instant::now();
    let mut backoff = BACKOFF;
    let mut found = pod_cidr(object);
    while found.is_none() && started.elapsed() < POD_CIDR_TIMEOUT {
        backoff.sleep().await;
        let live =
            get(api, name).await.map_err(|error| StartError::Api("read its Node", error.into()))?;
        found = pod_cidr(&live);
    }
    found.ok_or(StartError::NoPodCidr)
}

/// The condition of a Node with this type and status.
pub(crate) fn find_condition<'a>(node: &'a Value, kind: &str, status: &str) -> Option<&'a Value> {
    let conditions = node["status"]["conditions"].as_array()?;
    conditions.iter().find(|condition| condition["type"] == kind && condition["status"] == status)
}

fn conditions(live: &Value) -> Vec<Value> {
    let now = Value::from(rfc3339(now()));
    let condition = |(kind, status, reason, message): (&str, &str, &str, &str)| {
        let since = find_condition(live, kind, status).map_or(&now, |it| &it["lastTransitionTime"]);
        json!({"type": kind, "status": status, "reason": reason, "message": message,
            "lastHeartbeatTime": now, "lastTransitionTime": since})
    };
    let pressure = node_conditions(&BTreeSet::new());
    let pressure = pressure.iter().map(|it| (it.name, "False", it.reason, it.message));
    let ready = ("Ready", "True", "KubeletReady", "kubelet is posting ready status");
    pressure.chain([ready]).map(condition).collect()
}
