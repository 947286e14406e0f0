//! Pod lifecycle tests with a real in-process API server and a fake runtime. They check the
//! kubelet's CRI calls and the status that it reports.

mod failing_reads;
mod mount_checks;
mod node_interface;
mod removal;
mod status_updates;
mod volume_layout;
mod volume_removal;

use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use knarr_api_core::node_key::NodeKey;
use knarr_api_core::{ObjectKey, Resource};
use knarr_apiserver::{Credentials, Server, ServerConfig};
use knarr_apiserver_core::{Config, User};
use knarr_client::{Client, EventType, PatchType, StreamItem};
use knarr_informer::Informers;
use knarr_json_core::{Value, json};
use knarr_kubelet::{Cri, EvictionConfig, ImageConfig, LogRotationPolicy, NodeConfig};
use knarr_kubelet_core::eviction::ThresholdConfig;
use knarr_network_policy::{NewPod, SandboxEvent};
use knarr_pki::{Authority, Usage};
use knarr_store::sim::{SimClock, SimDisk};
use knarr_store::{Store, StoreConfig};
use knarr_test_runner::eventually;
use tokio::sync::{mpsc, watch};

use crate::support::FakeRuntime;

const PODS: Resource = Resource::new("v1", "pods");
const EVENTS: Resource = Resource::new("v1", "events");
const NODES: Resource = Resource::new("v1", "nodes");
const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
const CLAIMS: Resource = Resource::new("v1", "persistentvolumeclaims");
const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
const PATIENCE: Duration = Duration::from_secs(60);

/// An agent on its own runtime, so that it can be killed at any moment.
struct Agent(Option<tokio::runtime::Runtime>);

impl Agent {
    fn start(config: NodeConfig, runtime: Arc<FakeRuntime>, client: Client) -> Self {
        let threads = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        threads.spawn(async move {
            let cri = Cri { runtime: runtime.clone(), images: runtime.clone() };
            let (_drain, drained) = watch::channel(false);
            knarr_kubelet::run(config, cri, runtime, Informers::new(client), drained)
                .await
                .unwrap();
        });
        Self(Some(threads))
    }

    /// Blocks all its threads until the result is dropped.
    fn pause(&self) -> Vec<std::sync::mpsc::SyncSender<()>> {
        let threads = self.0.as_ref().unwrap();
        let block_thread = |_| {
            let (sender, receiver) = std::sync::mpsc::sync_channel(0);
            threads.spawn(async move { receiver.iter().count() });
            sender.send(()).unwrap();
            sender
        };
        (0..threads.metrics().num_workers()).map(block_thread).collect()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
    }
}

/// A cluster of one node.
struct Fixture {
    client: Client,
    /// The client of the user `guest`, who has no role yet.
    guest: Client,
    store: Store,
    runtime: Arc<FakeRuntime>,
    agent: Agent,
    config: NodeConfig,
    dir: tempfile::TempDir,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.agent = Agent(None);
        knarr_mount::unmount_below(self.dir.path()).ok();
    }
}

impl Fixture {
    async fn new() -> Self {
        Self::with_policies(None).await
    }

    async fn with_policies(sandbox_events: Option<mpsc::Sender<SandboxEvent>>) -> Self {
        Self::with(sandbox_events, ThresholdConfig::default()).await
    }

    async fn with(
        sandbox_events: Option<mpsc::Sender<SandboxEvent>>,
        thresholds: ThresholdConfig,
    ) -> Self {
        Self::configured(|config| {
            config.sandbox_events = sandbox_events;
            config.eviction.thresholds = thresholds.thresholds().unwrap();
        })
        .await
    }

    async fn configured(change: impl FnOnce(&mut NodeConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::load_or_create(&dir.path().join("pki")).unwrap();
        let (client, guest, store) = api_server(&authority).await;
        let mut config = NodeConfig {
            stop_pods: None,
            tunnel_servers: None,
            sandbox_events: None,
            facts: Default::default(),
            name: "node".to_owned(),
            labels: Vec::new(),
            taints: Vec::new(),
            instance: "test".to_owned(),
            state_dir: dir.path().join("state"),
            pods_dir: dir.path().join("pods"),
            logs_dir: dir.path().join("logs"),
            system_logs_dir: dir.path().join("log"),
            mounts: Vec::new(),
            is_private: false,
            guards_host_ports: false,
            published_ports: Vec::new(),
            configuration: Value::Null,
            images: ImageConfig { archives_dir: dir.path().join("archives"), ..Default::default() },
            sysctls: Default::default(),
            has_apparmor: false,
            limitations: Default::default(),
            seccomp_default: Default::default(),
            features: Default::default(),
            eviction: EvictionConfig {
                thresholds: Vec::new(),
                pressure_transition_period: SignedDuration::from_mins(5),
                max_pod_grace_seconds: 0,
            },
            reservations: Default::default(),
            cpu_manager: Default::default(),
            memory_manager: Default::default(),
            topology_manager: Default::default(),
            max_pods: 110,
            static_pod_path: Some(dir.path().join("manifests")),
            pod_pids_limit: None,
            swap: Default::default(),
            attach_timeout: Duration::from_millis(100),
            shutdown_grace_periods: Vec::new(),
            lease_interval: knarr_kubelet::HEARTBEAT,
            max_restart_period: Default::default(),
            log_rotation: LogRotationPolicy { max_size: 1 << 20, max_files: 2 },
            log_tail_retention: Duration::ZERO,
            cluster_dns: Default::default(),
            resolv_conf: "/etc/resolv.conf".into(),
            address: [127, 0, 0, 1].into(),
            second_address: None,
            port: 0,
            healthz_port: 0,
            ca: tokio::sync::watch::channel(authority.certificate().to_owned()).1,
            certificates: certificates(&authority),
            node_key: Some(NodeKey { public_key: "key".to_owned(), is_certified: true }),
            cloud: Default::default(),
            standalone: None,
            is_offline: false,
            version: "v1".to_owned(),
        };

        change(&mut config);
        std::fs::create_dir(&config.pods_dir).unwrap();
        let runtime = Arc::new(FakeRuntime::default());
        std::fs::create_dir(dir.path().join("manifests")).unwrap();
        let agent = Agent::start(config.clone(), runtime.clone(), client.clone());
        Self { client, guest, store, runtime, agent, config, dir }
    }

    /// Kills the agent and starts another.
    fn replace_agent(&mut self) {
        self.agent = Agent::start(self.config.clone(), self.runtime.clone(), self.client.clone());
    }

    async fn create(&self, name: &str, restart_policy: &str) {
        self.create_with(name, restart_policy, json!({"name": "c"})).await;
    }

    async fn create_with(&self, name: &str, restart_policy: &str, mut container: Value) {
        container["image"] = "registry/i:1".into();
        let pod = json!({"metadata": {"name": name}, "spec": {
            "nodeName": "node", "restartPolicy": restart_policy,
            "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 1,
            "containers": [container]}});
        self.client.create(PODS, "default", &pod).await.unwrap();
    }

    /// Waits until a Pod is as wanted; `None` is one that is gone.
    async fn wait(&self, name: &str, wanted: impl Fn(Option<&Value>) -> bool) -> Value {
        let waiting = async {
            let query = format!(
                "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true\
                 &fieldSelector=metadata.name%3D{name}"
            );
            let mut stream = self.client.watch(PODS, "default", &query).await.unwrap();
            let mut pod = None;
            loop {
                match stream.next().await.unwrap() {
                    StreamItem::Event { event: EventType::Deleted, .. } => pod = None,
                    StreamItem::Event { object, .. } => {
                        pod = Some(serde_json::from_slice(&object).unwrap());
                    }
                    StreamItem::Bookmark { .. } => {}
                }
                if wanted(pod.as_ref()) {
                    return pod.unwrap_or_default();
                }
            }
        };

        match tokio::time::timeout(PATIENCE, waiting).await {
            Ok(pod) => pod,
            Err(_) => {
                let pod = self.client.get(PODS, &ObjectKey::new("default", name)).await;
                panic!("{name}: {pod:#?}\n{:#?}", self.runtime.state().calls)
            }
        }
    }

    async fn wait_for_phase(&self, name: &str, phase: &str) -> Value {
        self.wait(name, |pod| pod.is_some_and(|pod| pod["status"]["phase"] == phase)).await
    }
}

async fn api_server(authority: &Authority) -> (Client, Client, Store) {
    let disk = Arc::new(SimDisk::default());
    let clock = Arc::new(SimClock::default());
    let store = Store::open(disk, clock, StoreConfig::default()).unwrap();
    let pipeline = Config::new("127.0.0.1:6443", vec!["10.43.0.0/16".parse().unwrap()]);
    let credentials = Credentials::issue(authority).unwrap();
    let server =
        Server::new(store.clone(), credentials, ServerConfig::new(pipeline)).await.unwrap();
    server.bootstrap().await.unwrap();
    let client = server.clone().client(User::new("system:apiserver", &["system:masters"]));
    let account = json!({"metadata": {"name": "default"}});
    client.create(ACCOUNTS, "default", &account).await.unwrap();
    (client, server.client(User::new("guest", &[])), store)
}

#[tokio::test]
async fn oom_group_and_no_swap_are_set_where_the_kernel_supports_them() {
    let fixture = Fixture::new().await;
    let oom = ("memory.oom.group", "1");
    let swap = ("memory.swap.max", "0");
    for (name, expected) in [("v1", &[][..]), ("no-swap", &[oom]), ("v2", &[oom, swap])] {
        fixture.runtime.state().v2_files = expected.iter().map(|(file, _)| *file).collect();
        fixture.create_with(name, "Never", json!({"name": name})).await;
        fixture.wait_for_phase(name, "Running").await;
        let unified = fixture.runtime.state().last_resources.unified.clone();
        let unified: Vec<_> = unified.iter().map(|(file, value)| (&**file, &**value)).collect();
        assert_eq!(unified, expected);
    }
}

#[tokio::test]
async fn limited_swap_is_given_to_a_burstable_container_and_follows_a_resize() {
    let swap = knarr_kubelet::SwapBehavior::LimitedSwap { capacity: 1 << 40 };
    let fixture = Fixture::configured(|config| config.swap = swap).await;
    fixture.runtime.state().v2_files = vec!["memory.swap.max"];
    let memory = |asked, most| json!({"requests": {"memory": asked}, "limits": {"memory": most}});
    fixture
        .create_with("p", "Never", json!({"name": "c", "resources": memory("64Mi", "1Gi")}))
        .await;
    fixture.wait_for_phase("p", "Running").await;
    let limit = || fixture.runtime.state().containers["c-0"].1.resources.unified.clone();
    assert_ne!(limit()["memory.swap.max"], "0");
    let of_pod = fixture.runtime.state().sandboxes["p-0"].resources.clone();
    assert_eq!(of_pod.unwrap().memory_swap_limit_in_bytes, -1);

    let refused = fixture.resize("p", memory("96Mi", "1Gi")).await["status"].to_string();
    assert!(refused.contains("In-place resize of containers with swap is not"), "{refused}");
    fixture.resize("p", memory("64Mi", "64Mi")).await;
    fixture.wait("p", |pod| pod.is_some_and(|pod| !is_resizing(pod))).await;
    assert_eq!(limit()["memory.swap.max"], "0");
}

#[tokio::test]
async fn pod_is_started_and_removed_with_the_expected_cri_calls() {
    let fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    let pod = fixture.wait_for_phase("p", "Running").await;
    assert_eq!(pod["status"]["podIP"], "10.0.0.7");
    let container = &pod["status"]["containerStatuses"][0];
    assert_eq!(container["imageID"], "registry/i:1@sha256:0");
    assert_eq!(container["containerID"], "fake://c-0");

    let key = ObjectKey::new("default", "p");
    fixture.client.delete(PODS, &key, &json!({})).await.unwrap();
    fixture.wait("p", |pod| pod.is_none()).await;

    let state = fixture.runtime.state();
    assert!(state.sandboxes.is_empty() && state.containers.is_empty());
    let calls = [
        "run sandbox p-0",
        "pull registry/i:1",
        "create c-0 of id-of-registry/i:1",
        "start c-0",
        "stop c-0",
        "stop sandbox p-0",
        "remove c-0",
        "remove sandbox p-0",
    ];
    assert_eq!(state.calls, calls);
}

impl Fixture {
    /// Waits until a Pod is as wanted, and replaces the agent if it dies.
    async fn outlive(&mut self, wanted: impl Fn(Option<&Value>) -> bool) {
        tokio::select! {
            _ = self.wait("p", &wanted) => return,
            () = self.runtime.death.notified() => {}
        }
        self.runtime.state().death = None;
        self.replace_agent();
        self.wait("p", wanted).await;
    }

    /// Creates a local volume for the claim `data`, and returns its directory.
    async fn create_folder(&self) -> std::path::PathBuf {
        let path = self.dir.path().join("volume");
        let made_by = json!({"pv.kubernetes.io/provisioned-by": "knarr.io/local-path",
                "local-path.knarr.io/unused": "true"});
        let volume = json!({"metadata": {"name": "pv", "annotations": made_by}, "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
            "local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}]}}}});
        self.bind(volume).await;
        path
    }
}

fn mounts(volumes: &Value) -> Value {
    let names = volumes.as_array().unwrap().iter().map(|volume| volume["name"].as_str().unwrap());
    names.map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect()
}

/// Runs a Pod's lifecycle with the agent dying at one point. Returns the number of points.
async fn live_through(death: Option<usize>) -> usize {
    let mut fixture = Fixture::new().await;
    let folder = fixture.create_folder().await;
    fixture.runtime.state().death = death;

    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "empty", "emptyDir": {}}, {"name": "self", "downwardAPI": {"items": [
            {"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]}}]);
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "node", "volumes": volumes,
        "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "image": "registry/i:1", "volumeMounts": mounts(&volumes)}]}});
    fixture.client.create(PODS, "default", &pod).await.unwrap();
    fixture.outlive(|pod| pod.is_some_and(|pod| pod["status"]["phase"] == "Running")).await;

    std::fs::write(folder.join("note"), "kept").unwrap();
    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &json!({})).await.unwrap();
    fixture.outlive(|pod| pod.is_none()).await;

    assert_eq!(std::fs::read_to_string(folder.join("note")).unwrap(), "kept");
    let left = std::fs::read_dir(fixture.dir.path().join("pods/pods")).unwrap().count();
    let state = fixture.runtime.state();
    assert_eq!((left, state.sandboxes.len(), state.containers.len()), (0, 0, 0), "{death:?}");
    2 * state.calls.len()
}

#[tokio::test]
async fn agent_recovers_from_a_crash_before_or_after_each_step() {
    let points = live_through(None).await;
    assert!(points >= 16, "{points}");
    for point in 0..points {
        live_through(Some(point)).await;
    }
}

async fn started(events: &mut mpsc::Receiver<SandboxEvent>) -> NewPod {
    match events.recv().await {
        Some(SandboxEvent::Started(new)) => new,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn force_deleted_pod_reports_sandbox_stop_to_network_policies() {
    let (send, mut events) = mpsc::channel(1);
    let fixture = Fixture::with_policies(Some(send)).await;
    fixture.create("p", "Never").await;
    let new = started(&mut events).await;
    new.ready.send(()).unwrap();
    fixture.wait_for_phase("p", "Running").await;
    let at_once = json!({"gracePeriodSeconds": 0});
    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &at_once).await.unwrap();
    let Some(SandboxEvent::Stopped(uid)) = events.recv().await else { panic!("not stopped") };
    assert_eq!(Some(uid), new.pod.metadata.uid);
    let calls = fixture.runtime.state().calls.clone();
    assert!(calls.contains(&"stop sandbox p-0".to_owned()), "{calls:?}");
}

#[tokio::test]
async fn containers_wait_until_network_policies_are_enforced() {
    let (send, mut events) = mpsc::channel(1);
    let fixture = Fixture::with_policies(Some(send)).await;
    fixture.create("held", "Never").await;
    let held = started(&mut events).await;
    assert_eq!(held.addresses, ["10.0.0.7".parse::<std::net::IpAddr>().unwrap()]);

    // Starting another Pod gives this one enough time to start, if it did not wait.
    fixture.create("other", "Never").await;
    started(&mut events).await.ready.send(()).unwrap();
    fixture.wait_for_phase("other", "Running").await;
    let starts =
        || fixture.runtime.state().calls.iter().filter(|call| call.starts_with("start")).count();
    assert_eq!(starts(), 1);

    held.ready.send(()).unwrap();
    fixture.wait_for_phase("held", "Running").await;
    assert_eq!(starts(), 2);
}

#[tokio::test]
async fn failed_or_interrupted_wait_for_network_policies_is_repeated() {
    let (send, mut events) = mpsc::channel(1);
    let mut fixture = Fixture::with_policies(Some(send)).await;
    let mut next_wait = async |fixture: &Fixture| {
        tokio::select! {
            new = started(&mut events) => new,
            _ = fixture.wait_for_phase("p", "Running") => panic!("it runs without its policies"),
        }
    };

    fixture.create("p", "Never").await;
    drop(next_wait(&fixture).await);
    let _interrupted = next_wait(&fixture).await;
    fixture.replace_agent();

    next_wait(&fixture).await.ready.send(()).unwrap();
    fixture.wait_for_phase("p", "Running").await;
}

#[tokio::test]
async fn container_exit_is_detected_after_a_missed_event() {
    let fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    fixture.wait_for_phase("p", "Running").await;
    fixture.runtime.exit_unheard("c-0", 3);
    let pod = fixture.wait_for_phase("p", "Failed").await;
    let ended = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
    assert_eq!(ended["exitCode"], 3);
}

#[tokio::test]
async fn failed_runtime_list_is_not_treated_as_empty() {
    let fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    fixture.wait_for_phase("p", "Running").await;

    fixture.runtime.refuse_lists(true);
    // Trigger a sync without a relevant change.
    let patch = json!({"metadata": {"labels": {"a": "b"}}});
    let key = ObjectKey::new("default", "p");
    fixture.client.patch(PODS, &key, "", PatchType::Merge, &patch).await.unwrap();
    fixture.runtime.refused.notified().await;

    fixture.runtime.refuse_lists(false);
    fixture.runtime.exit_unheard("c-0", 0);
    fixture.wait_for_phase("p", "Succeeded").await;

    let state = fixture.runtime.state();
    let sandbox_runs = state.calls.iter().filter(|call| call.starts_with("run sandbox")).count();
    assert_eq!(sandbox_runs, 1, "{:?}", state.calls);
}

fn is_resizing(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    { conditions }.any(|condition| condition["type"].as_str().unwrap().starts_with("PodResize"))
}

impl Fixture {
    /// Waits until `what` finds a value in the Node's status.
    async fn node_says<T>(&self, what: impl Fn(&Value) -> Option<T>) -> T {
        let known = async {
            loop {
                let node = self.client.get(NODES, &ObjectKey::new("", "node")).await;
                if let Some(found) = what(&node.unwrap_or_default()["status"]) {
                    return found;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(PATIENCE, known).await.unwrap()
    }

    /// The node's allocatable CPUs.
    async fn cpus(&self) -> i64 {
        self.node_says(|status| status["allocatable"]["cpu"].as_str()?.parse().ok()).await
    }

    /// Creates a claim `data` with a volume of the driver `d`, whose handle is `h`.
    async fn create_volume(&self) {
        let volume = json!({"metadata": {"name": "pv"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"}, "csi": {"driver": "d", "volumeHandle": "h"}}});
        self.bind(volume).await;
    }

    /// Creates the volume `pv`, and the claim `data` that is bound to it.
    async fn bind(&self, volume: Value) {
        let volume = self.client.create(VOLUMES, "", &volume).await.unwrap();
        assert_eq!(volume["metadata"]["name"], "pv");
        let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "volumeName": "pv", "resources": {"requests": {"storage": "1Gi"}}}});
        let claim = self.client.create(CLAIMS, "default", &claim).await.unwrap();

        let uid = &claim["metadata"]["uid"];
        let bound = json!({"spec": {"claimRef": {"namespace": "default", "name": "data",
            "uid": uid}}});
        let key = ObjectKey::new("", "pv");
        let form = PatchType::Merge;
        self.client.patch(VOLUMES, &key, "", form, &bound).await.unwrap();

        let key = ObjectKey::new("default", "data");
        let bound = json!({"status": {"phase": "Bound"}});
        self.client.patch(CLAIMS, &key, "status", form, &bound).await.unwrap();
    }

    /// Requests a resize, and waits until the node has observed it.
    async fn resize(&self, name: &str, resources: Value) -> Value {
        let patch = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        let key = ObjectKey::new("default", name);
        let sent = self.client.patch(PODS, &key, "resize", PatchType::Strategic, &patch).await;
        let generation = sent.unwrap()["metadata"]["generation"].clone();
        self.wait(name, |pod| {
            pod.is_some_and(|pod| pod["status"]["observedGeneration"] == generation)
        })
        .await
    }
}

#[tokio::test]
async fn running_container_is_resized_in_place() {
    let fixture = Fixture::new().await;
    let resources = json!({"requests": {"cpu": "100m", "memory": "64Mi"}});
    fixture.create_with("p", "Never", json!({"name": "c", "resources": resources})).await;
    fixture.wait_for_phase("p", "Running").await;

    let wanted = json!({"requests": {"cpu": "200m", "memory": "96Mi"}});
    fixture.resize("p", wanted.clone()).await;
    let pod = fixture.wait("p", |pod| pod.is_some_and(|pod| !is_resizing(pod))).await;

    let container = &pod["status"]["containerStatuses"][0];
    assert_eq!(container["resources"], wanted);
    assert_eq!(container["allocatedResources"], wanted["requests"]);
    assert_eq!(container["restartCount"], 0);
    let calls = fixture.runtime.state().calls.clone();
    assert_eq!(calls.last().unwrap(), "resize c-0: 204 shares, 0 bytes");
}

/// An unanswered or cancelled request of the node can cause such a write.
#[tokio::test]
async fn volumes_in_use_is_corrected_after_a_stale_status_write() {
    let fixture = Fixture::new().await;
    fixture.create_volume().await;
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "node", "volumes": volumes,
        "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "image": "registry/i:1", "volumeMounts": mounts(&volumes)}]}});
    fixture.client.create(PODS, "default", &pod).await.unwrap();

    let in_use = async |wanted: &[&str]| {
        let is_reported = |status: &Value| {
            let reported = status["volumesInUse"].as_array().into_iter().flatten();
            reported.filter_map(Value::as_str).eq(wanted.iter().copied()).then_some(())
        };
        fixture.node_says(is_reported).await;
    };
    in_use(&["kubernetes.io/csi/d^h"]).await;

    for wrong in [json!([]), json!(["kubernetes.io/csi/d^h", "kubernetes.io/csi/d^old"])] {
        let key = ObjectKey::new("", "node");
        let status = json!({"status": {"volumesInUse": wrong}});
        fixture.client.patch(NODES, &key, "status", PatchType::Merge, &status).await.unwrap();
        in_use(&["kubernetes.io/csi/d^h"]).await;
    }

    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &json!({})).await.unwrap();
    in_use(&[]).await;
}

#[tokio::test]
async fn resize_is_deferred_until_it_fits() {
    let fixture = Fixture::new().await;
    let cpus = fixture.cpus().await;
    let requests = |milli: i64| json!({"requests": {"cpu": format!("{milli}m")}});
    let container = |name: &str, milli| json!({"name": name, "resources": requests(milli)});

    fixture.create_with("other", "Never", container("o", cpus * 500)).await;
    fixture.create_with("p", "Never", container("c", 100)).await;
    fixture.wait_for_phase("other", "Running").await;
    fixture.wait_for_phase("p", "Running").await;

    let pod = fixture.resize("p", requests(cpus * 1000)).await;
    let conditions = pod["status"]["conditions"].as_array().unwrap();
    let pending = conditions.iter().find(|it| it["type"] == "PodResizePending").unwrap();
    assert_eq!(
        (&pending["reason"], &pending["observedGeneration"]),
        (&json!("Deferred"), &json!(2))
    );
    let container = &pod["status"]["containerStatuses"][0];
    assert_eq!(container["allocatedResources"], json!({"cpu": "100m"}));

    fixture.client.delete(PODS, &ObjectKey::new("default", "other"), &json!({})).await.unwrap();
    let pod = fixture.wait("p", |pod| pod.is_some_and(|pod| !is_resizing(pod))).await;
    let allocated = &pod["status"]["containerStatuses"][0]["allocatedResources"];
    assert_eq!(*allocated, json!({"cpu": cpus.to_string()}));
}

#[tokio::test]
async fn ephemeral_container_runs_without_blocking_pod_completion() {
    let fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    fixture.wait_for_phase("p", "Running").await;

    let shell = json!({"name": "shell", "image": "registry/shell:1", "targetContainerName": "c"});
    let patch = json!({"spec": {"ephemeralContainers": [shell]}});
    let key = ObjectKey::new("default", "p");
    let sub = "ephemeralcontainers";
    fixture.client.patch(PODS, &key, sub, PatchType::Strategic, &patch).await.unwrap();

    let running = |pod: &Value| {
        pod["status"]["ephemeralContainerStatuses"][0]["state"]["running"].is_object()
    };
    let pod = fixture.wait("p", |pod| pod.is_some_and(running)).await;
    assert_eq!(pod["status"]["ephemeralContainerStatuses"][0]["resources"], json!({}));

    fixture.runtime.exit_unheard("c-0", 0);
    fixture.wait_for_phase("p", "Succeeded").await;
}

#[tokio::test]
async fn memory_pressure_evicts_pods_and_rejects_best_effort_pods() {
    // More than any machine has. As a hard threshold it would leave nothing allocatable.
    let thresholds = ThresholdConfig {
        soft: [("memory.available".to_owned(), "1000Ti".to_owned())].into(),
        soft_grace_period: [("memory.available".to_owned(), SignedDuration::from_millis(1))].into(),
        ..ThresholdConfig::default()
    };
    let fixture = Fixture::with(None, thresholds).await;
    let held = fixture.node_says(|status| {
        let conditions = status["conditions"].as_array()?.iter();
        { conditions }.find(|one| one["reason"] == "KubeletHasInsufficientMemory").cloned()
    });
    assert_eq!(held.await["status"], "True");

    fixture.create("best-effort", "Never").await;
    let refused = fixture.wait_for_phase("best-effort", "Failed").await;
    let why = "Pod was rejected: The node had condition: [MemoryPressure]. ";
    assert_eq!(
        (&refused["status"]["reason"], &refused["status"]["message"]),
        (&"Evicted".into(), &why.into())
    );

    let resources = json!({"requests": {"memory": "64Mi"}});
    fixture.create_with("p", "Always", json!({"name": "c", "resources": resources})).await;
    fixture.wait_for_phase("p", "Running").await;
    let evicted = fixture.wait_for_phase("p", "Failed").await;
    let status = &evicted["status"];
    let message = status["message"].as_str().unwrap();
    assert!(
        message.starts_with("The node was low on resource: memory. Threshold quantity: 1000Ti")
    );

    let conditions = status["conditions"].as_array().unwrap();
    let target = conditions.iter().find(|it| it["type"] == "DisruptionTarget").unwrap();
    assert_eq!(
        (&target["reason"], &target["message"]),
        (&"TerminationByKubelet".into(), &status["message"])
    );

    let events = fixture.client.list(EVENTS, "default", "").await.unwrap();
    let events = events["items"].as_array().unwrap();
    let has_event = |reason: &str| events.iter().any(|event| event["reason"] == reason);
    assert!(
        has_event("Evicted")
            && has_event("EvictionThresholdMet")
            && has_event("NodeHasInsufficientMemory")
    );
}

#[tokio::test]
async fn qos_cgroup_shares_follow_allocatable_and_pod_requests() {
    let fixture = Fixture::new().await;
    let limits = |cpu: &str| json!({"requests": {"cpu": cpu}});
    fixture.create_with("p", "Never", json!({"name": "c", "resources": limits("100m")})).await;
    fixture.wait_for_phase("p", "Running").await;

    let shares = |group: &str| {
        let groups = &fixture.runtime.state().groups;
        groups.get(&format!("/knarr-test/kubepods{group}")).map(|limits| limits.cpu_shares)
    };
    // The two QoS cgroups are updated one after the other.
    eventually!(
        "the QoS cgroups have their shares",
        (shares("/burstable"), shares("/besteffort")) == (Some(102), Some(2))
    );

    let cpus = fixture.cpus().await;
    let memory = |status: &Value| status["capacity"]["memory"].clone();
    assert_eq!(shares(""), Some(cpus * 1024));
    let (capacity, allocatable) = fixture
        .node_says(|status| Some((memory(status), status["allocatable"]["memory"].clone())))
        .await;
    assert_eq!(capacity, allocatable, "nothing is reserved, and there is no threshold");
}

#[tokio::test]
async fn static_pod_runs_until_its_manifest_is_removed() {
    let fixture = Fixture::new().await;
    let file = fixture.dir.path().join("manifests/web.yaml");
    let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\n\
                spec: {terminationGracePeriodSeconds: 1, containers: [{name: c, image: 'r/i:1'}]}";
    std::fs::write(&file, text).unwrap();
    let first = fixture.wait_for_phase("web-node", "Running").await;
    let annotations = &first["metadata"]["annotations"];
    assert_eq!(annotations["kubernetes.io/config.source"], "file");
    assert_eq!(
        annotations["kubernetes.io/config.mirror"],
        annotations["kubernetes.io/config.hash"]
    );

    // Deleting the mirror Pod does not stop the static Pod.
    let key = ObjectKey::new("default", "web-node");
    fixture.client.delete(PODS, &key, &json!({})).await.unwrap();
    let is_other = |pod: &Value| pod["metadata"]["uid"] != first["metadata"]["uid"];
    let is_shown = |pod: &Value| is_other(pod) && pod["status"]["phase"] == "Running";
    fixture.wait("web-node", |pod| pod.is_some_and(is_shown)).await;
    let starts = || {
        let state = fixture.runtime.state();
        state.calls.iter().filter(|call| call.starts_with("start")).count()
    };
    assert_eq!(starts(), 1, "{:?}", fixture.runtime.state().calls);

    std::fs::remove_file(&file).unwrap();
    fixture.wait("web-node", |pod| pod.is_none()).await;
    let state = fixture.runtime.state();
    assert!(state.sandboxes.is_empty() && state.containers.is_empty(), "{:?}", state.calls);
}

fn certificates(
    authority: &Authority,
) -> tokio::sync::watch::Receiver<knarr_kubelet::Certificates> {
    let issue = |usage| authority.issue(&Default::default(), usage).unwrap();
    let client = issue(Usage::Client);
    let serving = issue(Usage::Server);
    tokio::sync::watch::channel(knarr_kubelet::Certificates { client, serving }).1
}

#[tokio::test(flavor = "multi_thread")]
async fn final_pod_deletion_is_retried_after_a_server_error() {
    const WEBHOOKS: Resource =
        Resource::new("admissionregistration.k8s.io/v1", "validatingwebhookconfigurations");

    let fixture = Fixture::new().await;
    fixture.create("a", "Always").await;
    fixture.wait_for_phase("a", "Running").await;

    // The listener accepts no TLS connection, so the kubelet's request fails with 500.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let webhook = json!({"metadata": {"name": "down"}, "webhooks": [{"name": "down.example.com",
        "clientConfig": {"url": format!("https://{}", listener.local_addr().unwrap())},
        "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "matchConditions": [{"name": "a",
            "expression": "has(oldObject.metadata.deletionTimestamp)"}],
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["DELETE"],
            "resources": ["pods"]}]}]});
    fixture.client.create(WEBHOOKS, "", &webhook).await.unwrap();

    fixture.client.delete(PODS, &ObjectKey::new("default", "a"), &json!({})).await.unwrap();
    let call = tokio::time::timeout(PATIENCE, listener.accept()).await.unwrap();
    fixture.client.delete(WEBHOOKS, &ObjectKey::new("", "down"), &json!({})).await.unwrap();
    drop((call, listener));
    fixture.wait("a", |pod| pod.is_none()).await;
}

impl Fixture {
    async fn create_of(&self, finalizers: &[&str], restart_policy: &str, containers: Value) {
        let pod = json!({"metadata": {"name": "p", "finalizers": finalizers}, "spec": {
            "nodeName": "node", "restartPolicy": restart_policy,
            "automountServiceAccountToken": false, "containers": containers}});
        self.client.create(PODS, "default", &pod).await.unwrap();
    }

    /// Waits until the first container's status has `value` at `pointer`.
    async fn wait_for_container(&self, pointer: &str, value: &str) -> Value {
        let pointer = format!("/status/containerStatuses/0{pointer}");
        let has_it = |pod: &Value| pod.pointer(&pointer).is_some_and(|found| found == value);
        self.wait("p", |pod| pod.is_some_and(has_it)).await["status"].take()
    }
}

#[tokio::test]
async fn container_that_fails_to_start_follows_its_restart_policy() {
    for (policy, pointer, reason, restarts) in [
        ("Never", "/state/terminated/reason", "StartError", 0),
        ("Always", "/state/waiting/reason", "CrashLoopBackOff", 1),
    ] {
        let fixture = Fixture::new().await;
        fixture.runtime.state().unstartable = "a";
        let containers = ["a", "b"].map(|name| json!({"name": name, "image": "registry/i:1"}));
        fixture.create_of(&[], policy, json!(containers)).await;
        let status = fixture.wait_for_container(pointer, reason).await;
        assert_eq!(status["containerStatuses"][0]["restartCount"], restarts, "{policy}");
    }
}

#[tokio::test]
async fn pod_that_is_deleted_before_its_first_container_fails() {
    let mut fixture = Fixture::new().await;
    let missing = json!([{"configMapRef": {"name": "missing"}}]);
    let container = json!({"name": "c", "image": "registry/i:1", "envFrom": missing});
    fixture.create_of(&["example.com/held"], "Never", json!([container])).await;
    fixture.wait_for_container("/state/waiting/reason", "CreateContainerConfigError").await;

    // The kubelet that first sees the deletion has reported nothing yet.
    let config = fixture.config.clone();
    let runtime = fixture.runtime.clone();
    fixture.agent = Agent(None);
    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &json!({})).await.unwrap();
    fixture.agent = Agent::start(config, runtime, fixture.client.clone());

    let status =
        fixture.wait_for_container("/state/terminated/reason", "ContainerStatusUnknown").await;
    assert_eq!(status["phase"], "Failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn final_status_of_a_deleted_pod_is_retried_after_a_server_error() {
    const WEBHOOKS: Resource =
        Resource::new("admissionregistration.k8s.io/v1", "validatingwebhookconfigurations");
    let fixture = Fixture::new().await;
    let containers = json!([{"name": "c", "image": "registry/i:1"}]);
    fixture.create_of(&["example.com/held"], "Always", containers).await;
    fixture.wait_for_phase("p", "Running").await;

    // The listener accepts no TLS connection, so the kubelet's request fails with 500.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let webhook = json!({"metadata": {"name": "down"}, "webhooks": [{"name": "down.example.com",
        "clientConfig": {"url": format!("https://{}", listener.local_addr().unwrap())},
        "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "matchConditions": [{"name": "a", "expression": "object.status.phase == 'Failed'"}],
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"],
            "resources": ["pods/status"]}]}]});
    fixture.client.create(WEBHOOKS, "", &webhook).await.unwrap();

    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &json!({})).await.unwrap();
    for _ in 0..2 {
        drop(tokio::time::timeout(PATIENCE, listener.accept()).await.unwrap());
    }

    fixture.client.delete(WEBHOOKS, &ObjectKey::new("", "down"), &json!({})).await.unwrap();
    drop(listener);
    let status = fixture.wait_for_container("/state/terminated/reason", "Error").await;
    assert_eq!(status["phase"], "Failed");
}

#[tokio::test]
async fn failing_probe_is_one_counted_event_about_its_container() {
    const EVENTS: Resource = Resource::new("v1", "events");
    let fixture = Fixture::new().await;
    let query = "fieldSelector=reason%3DUnhealthy";
    let mut events = fixture.client.watch(EVENTS, "default", query).await.unwrap();

    let probe = json!({"tcpSocket": {"host": "127.0.0.1", "port": "missing"}, "periodSeconds": 1});
    fixture.create_with("p", "Always", json!({"name": "c", "readinessProbe": probe})).await;

    for count in 1..=2 {
        let item = tokio::time::timeout(PATIENCE, events.next()).await.unwrap().unwrap();
        let StreamItem::Event { object, .. } = item else { panic!("no bookmark was requested") };
        let event: Value = serde_json::from_slice(&object).unwrap();
        assert_eq!(event["count"], count, "{event}");
        assert_eq!(event["involvedObject"]["fieldPath"], "spec.containers{c}");
    }
}
