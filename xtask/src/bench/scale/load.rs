//! The objects of the scale benchmark, in the shape of clusterloader2's load test.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread::{self, JoinHandle};

use serde_json::{Value, json};

use super::control_plane::Admin;
use crate::bench::Outcome;

const NODES_PER_NAMESPACE: usize = 10;
const SERVICES_PER_NODE: usize = 2;
const ENDPOINTS_PER_SLICE: usize = 100;
const CONNECTIONS: usize = 4;

/// A collection's path and the body to post to it.
type Object = (String, String);

/// The load for one cluster size.
pub(super) struct Load {
    namespaces: usize,
    /// The replicas of each Deployment, in the order of creation.
    replicas: Vec<usize>,
    services_percent: usize,
}

impl Load {
    pub(super) fn new(nodes: usize, pods_per_node: usize, services_percent: usize) -> Self {
        let namespaces = nodes.div_ceil(NODES_PER_NAMESPACE);
        Self { namespaces, replicas: replicas(nodes * pods_per_node), services_percent }
    }

    pub(super) fn pods(&self) -> usize {
        self.replicas.iter().sum()
    }

    pub(super) fn namespaces(&self) -> Vec<Object> {
        let namespace = |index| json!({"metadata": {"name": self.namespace(index)}}).to_string();
        (0..self.namespaces).map(|index| ("/api/v1/namespaces".into(), namespace(index))).collect()
    }

    /// A ResourceQuota that is never reached for each namespace, and a ConfigMap and a Secret for
    /// each Deployment. Nine in ten of those are immutable.
    pub(super) fn volumes(&self) -> Vec<Object> {
        let hard = json!({"pods": "1M", "requests.cpu": "1M", "requests.memory": "1Pi"});
        let quota = json!({"metadata": {"name": "quota"}, "spec": {"hard": hard}});
        let quota = |index| self.object(index, "api/v1", "resourcequotas", &quota);
        let volumes = (0..self.replicas.len()).flat_map(|index| {
            let object = json!({"metadata": {"name": name(index)}, "immutable": index % 10 != 0,
                "data": {"key": "dmFsdWU="}});
            ["configmaps", "secrets"].map(|plural| self.object(index, "api/v1", plural, &object))
        });
        (0..self.namespaces).map(quota).chain(volumes).collect()
    }

    /// The Deployments, and the Services of an evenly spread share of them.
    pub(super) fn workloads(&self) -> Vec<Object> {
        let services = |deployments: usize| deployments * self.services_percent / 100;
        let mut objects = Vec::new();
        for (index, replicas) in self.replicas.iter().enumerate() {
            let name = name(index);
            if services(index + 1) > services(index) {
                objects.push(self.service(&name, index));
            }
            let deployment = deployment(&name, *replicas);
            objects.push(self.object(index, "apis/apps/v1", "deployments", &deployment));
        }
        objects
    }

    /// The Services of the services phase, spread evenly over the Deployments, and the least number
    /// of EndpointSlices that they need. Their names are numbered from `first`.
    pub(super) fn services(&self, nodes: usize, first: usize) -> (Vec<Object>, usize) {
        let count = nodes * SERVICES_PER_NODE;
        let deployment = |n: usize| n * self.replicas.len() / count;
        let service = |n| self.service(&format!("service-{}", first + n), deployment(n));
        let slices = |n| self.replicas[deployment(n)].div_ceil(ENDPOINTS_PER_SLICE);
        ((0..count).map(service).collect(), (0..count).map(slices).sum())
    }

    fn service(&self, own_name: &str, deployment: usize) -> Object {
        self.object(deployment, "api/v1", "services", &service(own_name, &name(deployment)))
    }

    /// The names of at most `count` namespaces.
    pub(super) fn sample_namespaces(&self, count: usize) -> impl Iterator<Item = String> {
        (0..self.namespaces.min(count)).map(|index| self.namespace(index))
    }

    fn namespace(&self, index: usize) -> String {
        format!("load-{}", index % self.namespaces)
    }

    fn object(&self, index: usize, api: &str, plural: &str, body: &Value) -> Object {
        (format!("/{api}/namespaces/{}/{plural}", self.namespace(index)), body.to_string())
    }
}

fn name(index: usize) -> String {
    format!("app-{index}")
}

/// A quarter of the Pods in Deployments of 250, a quarter in 30 and the rest in 5. The sizes are
/// interleaved, so that a run that ends early has had the same mix.
fn replicas(pods: usize) -> Vec<usize> {
    let large = pods / 4 / 250;
    let medium = pods / 4 / 30;
    let rest = pods - large * 250 - medium * 30;
    let groups = [(250, large), (30, medium), (5, rest / 5), (rest % 5, 1)];

    let spread = |(size, count): (usize, usize)| (0..count).map(move |n| (n * pods / count, size));
    let mut positioned: Vec<_> = groups.into_iter().flat_map(spread).collect();
    positioned.sort_unstable();
    positioned.into_iter().map(|(_, size)| size).filter(|size| *size > 0).collect()
}

pub(super) fn service(name: &str, app: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"selector": {"app": app}, "ports": [{"port": 80}]}})
}

pub(super) fn deployment(name: &str, replicas: usize) -> Value {
    let container = json!({
        "name": "app", "image": "registry.k8s.io/pause:3.10",
        "resources": {"requests": {"cpu": "10m", "memory": "10Mi"}},
        "volumeMounts": [
            {"name": "config", "mountPath": "/var/config"},
            {"name": "secret", "mountPath": "/var/secret"},
        ],
    });
    let pod = json!({
        "containers": [container],
        "tolerations": [{"key": "knarr.io/hollow", "operator": "Exists"}],
        "volumes": [
            {"name": "config", "configMap": {"name": name}},
            {"name": "secret", "secret": {"secretName": name}},
        ],
    });
    json!({"metadata": {"name": name}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
    }})
}

/// Creates objects in the background, on several connections. It stops when it is dropped.
pub(super) struct Creator {
    queue: Arc<Queue>,
    threads: Vec<JoinHandle<Result<(), String>>>,
}

struct Queue {
    objects: Vec<Object>,
    next: AtomicUsize,
}

impl Queue {
    fn create(&self, admin: &Admin) -> Outcome<()> {
        let mut connection = admin.connect()?;
        while let Some((path, body)) = self.objects.get(self.next.fetch_add(1, Relaxed)) {
            connection.send_as("application/json", "POST", path, body)?;
        }
        Ok(())
    }
}

impl Drop for Creator {
    fn drop(&mut self) {
        self.queue.next.store(self.queue.objects.len(), Relaxed);
    }
}

impl Creator {
    pub(super) fn start(admin: &Admin, objects: Vec<Object>) -> Self {
        let queue = Arc::new(Queue { objects, next: AtomicUsize::new(0) });
        let spawn = |_| {
            let queue = queue.clone();
            let admin = admin.clone();
            thread::spawn(move || queue.create(&admin).map_err(|error| error.to_string()))
        };
        let threads = (0..CONNECTIONS).map(spawn).collect();
        Self { queue, threads }
    }

    /// Whether all objects exist. Fails if the server refused one.
    pub(super) fn is_finished(&mut self) -> Outcome<bool> {
        for thread in self.threads.extract_if(.., |thread| thread.is_finished()) {
            thread.join().map_err(|_| "a thread that creates objects panicked")??;
        }
        Ok(self.threads.is_empty())
    }

    pub(super) fn progress(&self) -> String {
        let total = self.queue.objects.len();
        format!("{} of {total} objects sent", self.queue.next.load(Relaxed).min(total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_has_the_upstream_shape_and_the_requested_pod_count() {
        let load = Load::new(5_000, 30, 0);
        let count = |size| load.replicas.iter().filter(|replicas| **replicas == size).count();
        assert_eq!((load.namespaces, [250, 30, 5].map(count)), (500, [150, 1_250, 15_000]));
        assert_eq!(load.services(5_000, 0).0.len(), 10_000);
        assert_eq!(Load::new(7, 19, 0).pods(), 133);
    }
}
