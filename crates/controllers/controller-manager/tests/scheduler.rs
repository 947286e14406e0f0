//! Runs the scheduler against an in-process API server: every Pod gets a node, and a stopped
//! scheduler exits at once and leaves the remaining Pods to its successor.

use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::{Features, KubernetesVersion, ObjectKey, Resource};
use knarr_client::Client;
use knarr_controller_manager::{Figures, Gauges, run_scheduler};
use knarr_json_core::{Value, json};
use knarr_scheduler_core::Configuration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::cluster::cluster;

const PODS: Resource = Resource::new("v1", "pods");
const NODES: Resource = Resource::new("v1", "nodes");
const PATIENCE: Duration = Duration::from_secs(60);

async fn create_pods(client: &Client, names: std::ops::Range<usize>) {
    for number in names {
        let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}});
        let pod = json!({"metadata": {"name": format!("p{number}")}, "spec":
            {"containers": [container], "tolerations": [{"operator": "Exists"}]}});
        client.create(PODS, "default", &pod).await.unwrap();
    }
}

/// The number of Pods on each node, in name order, and the number of unbound Pods.
async fn placed(client: &Client) -> (Vec<usize>, usize) {
    let pods = client.list(PODS, "", "").await.unwrap();
    let pods = pods["items"].as_array().unwrap();
    let on = |name: &str| pods.iter().filter(|pod| pod["spec"]["nodeName"] == name).count();
    let placed: Vec<usize> = ["n0", "n1", "n2"].map(on).into();
    let waiting = pods.len() - placed.iter().sum::<usize>();
    (placed, waiting)
}

struct Running {
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
    gauges: Arc<Gauges>,
}

fn start(client: &Client, configuration: Configuration) -> Running {
    let (stop, stopped) = watch::channel(false);
    let gauges = Arc::<Gauges>::default();
    let task = tokio::spawn(run_scheduler(client.clone(), configuration, gauges.clone(), stopped));
    Running { stop, task, gauges }
}

impl Running {
    /// Waits for these numbers of scheduled and unschedulable Pods.
    async fn until(&self, scheduled: u64, unschedulable: usize) {
        let is_done = || {
            matches!(self.gauges.get(), Some(Figures::Scheduler(pending, attempts))
            if attempts.scheduled == scheduled && pending.unschedulable == unschedulable)
        };
        knarr_test_runner::eventually!(
            format!("the counts match: {:?}", self.gauges.get()),
            is_done()
        );
    }

    async fn stop(self) {
        self.stop.send_replace(true);
        tokio::time::timeout(PATIENCE, self.task).await.unwrap().unwrap();
        assert_eq!(self.gauges.get(), None);
    }
}

async fn create_nodes(client: &Client) {
    for number in 0..3 {
        let capacity = json!({"cpu": "100", "memory": "9Gi", "pods": "110"});
        let node = json!({"metadata": {"name": format!("n{number}")}});
        let mut node = client.create(NODES, "", &node).await.unwrap();
        node["status"]["allocatable"] = capacity;
        let key = ObjectKey::new("", format!("n{number}"));
        client.update(NODES, &key, "status", &node).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_are_scheduled_and_a_restarted_scheduler_counts_them() {
    let client = cluster().await;
    create_nodes(&client).await;
    create_pods(&client, 0..150).await;

    let first = start(&client, Configuration::default());
    first.until(150, 0).await;
    assert_eq!(placed(&client).await, (vec![50, 50, 50], 0));
    let pod = client.get(PODS, &ObjectKey::new("default", "p0")).await.unwrap();
    assert_eq!(pod["status"]["conditions"][0]["status"], "True");
    first.stop().await;

    create_pods(&client, 150..310).await;
    assert_eq!(placed(&client).await.1, 160, "nobody schedules");

    // The second scheduler counts the first one's Pods: 300 fit in all.
    let second = start(&client, Configuration::default());
    second.until(150, 10).await;
    assert_eq!(placed(&client).await, (vec![100, 100, 100], 10));
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_does_not_wait_for_taint_rules_that_are_not_served() {
    let client = cluster().await;
    create_nodes(&client).await;
    create_pods(&client, 0..1).await;

    let mut configuration = Configuration::default();
    configuration.features = Features::of(KubernetesVersion::V1_37);
    let running = start(&client, configuration);
    running.until(1, 0).await;
    running.stop().await;
}

/// An extender that allows only the last node of each request. It serves one request per
/// connection.
async fn extend(listener: TcpListener) {
    loop {
        let (mut connection, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        let mut part = [0; 4096];
        let body: Value = loop {
            let length = connection.read(&mut part).await.unwrap();
            request.extend_from_slice(&part[..length]);
            let text = String::from_utf8_lossy(&request);
            let body = text.split_once("\r\n\r\n").map(|(_, body)| serde_json::from_str(body));
            if let Some(Ok(body)) = body {
                break body;
            }
        };

        assert!(request.starts_with(b"POST /extend/filter HTTP/1.1\r\n"));
        assert_eq!(body["Pod"]["spec"]["containers"][0]["image"], "i");
        let last = body["Nodes"]["items"].as_array().unwrap().last().unwrap();
        assert_eq!(last["status"]["allocatable"]["cpu"], "100");

        let answer = json!({"Nodes": {"items": [last]}}).to_string();
        let head =
            format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}", answer.len());
        connection.write_all(format!("{head}\r\n\r\n{answer}").as_bytes()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn extender_filters_nodes() {
    let client = cluster().await;
    create_nodes(&client).await;

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/extend/", listener.local_addr().unwrap());
    let extender = tokio::spawn(extend(listener));

    let configuration = json!({"kind": "KubeSchedulerConfiguration",
        "extenders": [{"urlPrefix": url, "filterVerb": "filter"}]});
    let running = start(&client, Configuration::read(&configuration).unwrap());
    create_pods(&client, 0..5).await;
    running.until(5, 0).await;

    let (mut placed, _) = placed(&client).await;
    placed.sort_unstable();
    assert_eq!(placed, [0, 0, 5]);

    running.stop().await;
    extender.abort();
}
