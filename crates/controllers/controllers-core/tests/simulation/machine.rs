//! A simulated kubelet: it registers its node, sends heartbeats, and starts and stops Pods.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ApiRequest, ClientError, Method, ObjectKey, PatchType, Reason, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::Change;

use super::api::{Reflector, request};
use super::cluster::Cluster;

pub const NODES: Resource = Resource::new("v1", "nodes");
pub const PODS: Resource = Resource::new("v1", "pods");
/// Pods with this image do not become ready, so their rollout is stuck.
pub const MISSING_IMAGE: &str = "i:0";
const HEARTBEAT: SignedDuration = SignedDuration::from_secs(20);

pub struct Machine {
    pub name: String,
    pub up: bool,
    /// Whether [`MISSING_IMAGE`] can be pulled by now.
    pub pulls_every_image: bool,
    user: String,
    watch: Reflector,
    /// The node's Pods, as last seen by its watch.
    pods: BTreeMap<ObjectKey, Value>,
    /// The last byte of each Pod's address, by UID.
    addresses: BTreeMap<String, u8>,
    range: Option<String>,
    heartbeat: Option<Timestamp>,
}

impl Machine {
    pub fn new(number: usize) -> Self {
        let name = format!("n{number}");
        let user = format!("system:node:{name} system:nodes");
        let watch = Reflector::new(PODS, &user, &format!("&fieldSelector=spec.nodeName%3D{name}"));
        Self {
            name,
            up: true,
            pulls_every_image: false,
            user,
            watch,
            pods: BTreeMap::new(),
            addresses: BTreeMap::new(),
            range: None,
            heartbeat: None,
        }
    }

    fn ask(&self, cluster: &mut Cluster, request_: &ApiRequest) -> Result<Value, ClientError> {
        request(cluster, &self.user, request_)
    }

    /// Sends a heartbeat when one is due. The first one registers the Node.
    pub fn beat(&mut self, cluster: &mut Cluster, now: Timestamp) {
        if !self.up || self.heartbeat.is_some_and(|last| now.duration_since(last) < HEARTBEAT) {
            return;
        }

        let stamp = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let resources = json!({"cpu": "2", "memory": "4Gi", "pods": "10"});
        let status = json!({"status": {"capacity": resources, "allocatable": resources,
            "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": stamp,
                "lastTransitionTime": stamp}]}});
        let key = ObjectKey::new("", &*self.name);
        let patch = ApiRequest::patch(NODES, &key, "status", PatchType::Strategic, status);

        let mut node = self.ask(cluster, &patch);
        if node.as_ref().is_err_and(|error| error.is(Reason::NotFound)) {
            let object =
                json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": self.name}});
            let create = ApiRequest::new(Method::Post, NODES.path(""), Some(object));
            self.ask(cluster, &create).expect("a node may register");
            // The old Pod CIDR belonged to the deleted Node.
            (self.range, node) = (None, self.ask(cluster, &patch));
        }

        let node = node.expect("a node may say how it is");
        self.range = node["spec"]["podCIDR"].as_str().map(str::to_owned);
        self.heartbeat = Some(now);
    }

    /// Handles one watch event, or advances one Pod by a step.
    pub fn work(&mut self, cluster: &mut Cluster) -> bool {
        if !self.up {
            return false;
        }
        match self.watch.next(cluster) {
            Some(change) => self.deliver_event(&change),
            None => return self.act(cluster),
        }
        true
    }

    fn deliver_event(&mut self, change: &Change) {
        let read = |bytes: &[u8]| -> Value { serde_json::from_slice(bytes).expect("an object") };
        match change {
            Change::Restarted(_) => self.pods.clear(),
            Change::Synced(_) => {}
            Change::Put(bytes, _) => {
                let pod = read(bytes);
                self.pods.insert(key_of(&pod), pod);
            }
            Change::Deleted(bytes, _) => {
                let pod = read(bytes);
                self.forget(&pod);
            }
        }
    }

    fn forget(&mut self, pod: &Value) {
        self.pods.remove(&key_of(pod));
        self.addresses.remove(uid_of(pod));
    }

    fn act(&mut self, cluster: &mut Cluster) -> bool {
        let is_stuck = |pod: &Value| {
            !self.pulls_every_image && pod["spec"]["containers"][0]["image"] == MISSING_IMAGE
        };
        let is_done = |pod: &&Value| {
            pod["metadata"]["deletionTimestamp"].is_null() && (is_ready(pod) || is_stuck(pod))
        };
        let Some(pod) = self.pods.values().find(|pod| !is_done(pod)).cloned() else {
            return false;
        };

        let answer = match pod["metadata"]["deletionTimestamp"].is_null() {
            true => self.run(cluster, &pod),
            false => self.end(cluster, &pod),
        };
        match answer {
            Some(Ok(pod)) if pod["kind"] == "Pod" => drop(self.pods.insert(key_of(&pod), pod)),
            Some(_) => self.forget(&pod),
            None => return false,
        }
        true
    }

    fn run(&mut self, cluster: &mut Cluster, pod: &Value) -> Option<Result<Value, ClientError>> {
        let network = self.range.as_ref()?.strip_suffix("0/24").expect("it is a /24").to_owned();
        let number = (2..).find(|number| !self.addresses.values().any(|taken| taken == number));
        let number = *self.addresses.entry(uid_of(pod).to_owned()).or_insert(number?);
        let address = format!("{network}{number}");
        let ready = json!({"type": "Ready", "status": "True"});
        let body = json!({"metadata": {"uid": uid_of(pod)}, "status": {"phase": "Running",
            "podIP": address, "podIPs": [{"ip": address}], "conditions": [ready]}});
        let patch = ApiRequest::patch(PODS, &key_of(pod), "status", PatchType::Strategic, body);
        Some(self.ask(cluster, &patch))
    }

    fn end(&mut self, cluster: &mut Cluster, pod: &Value) -> Option<Result<Value, ClientError>> {
        let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid_of(pod)}});
        let target = PODS.object_path(&key_of(pod), "");
        let mut answer = self.ask(cluster, &ApiRequest::new(Method::Delete, target, Some(options)));
        if let Ok(pod) = &mut answer {
            pod["kind"] = "Status".into();
        }
        Some(answer)
    }
}

pub fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|found| found["type"] == "Ready" && found["status"] == "True")
}

pub fn key_of(tree: &Value) -> ObjectKey {
    let word = |key: &str| tree["metadata"][key].as_str().unwrap_or_default();
    ObjectKey::new(word("namespace"), word("name"))
}

fn uid_of(pod: &Value) -> &str {
    pod["metadata"]["uid"].as_str().expect("every Pod has one")
}
