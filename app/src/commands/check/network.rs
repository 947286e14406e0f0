//! `knarr check network`: verifies the Kubernetes network model with Pods on every node.
//!
//! Server Pods report each client's source address, client Pods connect to every target and log the
//! responses, and [`verdict`] evaluates the logs. Everything runs in a temporary namespace, which
//! is deleted however the check ends.

mod objects;
pub(crate) mod probe;
mod verdict;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_apiserver_core::Method;
use knarr_client::{Client, EventType, StreamItem};
use knarr_images::OWN_IMAGE;
use knarr_kubeconfig::Kubeconfig;
use knarr_oci_core::cri::EMBEDDED_RUNTIME;
use serde_json::{Value, json};

use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::commands::check::network::objects::Place;
use crate::commands::check::network::verdict::{Findings, NodeInfo, Probe, Seen, ready, text};

const NAMESPACES: Resource = Resource::new("v1", "namespaces");
const NODES: Resource = Resource::new("v1", "nodes");
const PODS: Resource = Resource::new("v1", "pods");
const SERVICES: Resource = Resource::new("v1", "services");
const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
/// Timeout for deleting the test namespace.
const CLEANUP: Duration = Duration::from_secs(60);

/// Flags of `knarr check network`.
#[derive(Clone, Debug, Args)]
pub(crate) struct NetworkFlags {
    /// Name of the cluster, if it was started with --name.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Path to the kubeconfig file.
    #[arg(long, value_name = "FILE", default_value = "/var/lib/knarr/admin.kubeconfig")]
    pub(crate) kubeconfig: PathBuf,
    /// Test image [default: built on each node from its knarr binary].
    ///
    /// Its entrypoint must be knarr; any other image is replaced by the default.
    #[arg(long, value_name = "NAME")]
    pub(crate) image: Option<String>,
    /// Timeout for Pods to start and to finish.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub(crate) timeout: u64,
}

/// Runs the checks, and fails unless all pass.
pub(crate) async fn run(flags: NetworkFlags, mut shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let client = Client::connect(&Kubeconfig::read(&flags.kubeconfig)?)?;
    let check = Check {
        namespace: format!("knarr-check-{:x}", std::process::id()),
        client,
        patience: Duration::from_secs(flags.timeout),
    };
    let result = tokio::select! {
        result = check.run(flags.image) => result,
        () = async { drop(shutdown.wait_for(|shutdown| *shutdown).await) } => {
            Err(Fatal("interrupted".to_owned()))
        }
    };
    progress("deleting the test namespace …");
    check.clean_up().await?;
    result
}

fn progress(text: &str) {
    eprintln!("{text}");
}

struct Check {
    client: Client,
    namespace: String,
    patience: Duration,
}

impl Check {
    async fn run(&self, image: Option<String>) -> Result<(), Fatal> {
        let list = self.client.list(NODES, "", "").await?;
        let nodes: Vec<NodeInfo> = items(&list).map(NodeInfo::read).collect();
        let mut findings = Findings { nodes, ..Findings::default() };
        self.begin().await?;
        let image = match image {
            Some(image) if self.runs_knarr(&image, &findings).await? => image,
            _ => own_image(&list),
        };
        progress(&format!(
            "{} nodes, image {image}, namespace {}",
            findings.nodes.len(),
            self.namespace
        ));
        self.serve(&image, &mut findings).await?;
        self.ask(&image, &mut findings).await?;
        report(&findings)
    }

    /// Creates the namespace and waits for its default ServiceAccount.
    async fn begin(&self) -> Result<(), Fatal> {
        let object = json!({"apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": self.namespace}});
        self.client.create(NAMESPACES, "", &object).await?;
        let there = |all: &BTreeMap<String, Value>| Ok(all.contains_key("default"));
        self.until(ACCOUNTS, "the default ServiceAccount", there).await.map(drop)
    }

    /// Whether knarr is an image's entrypoint. Scripts for the first release pass a busybox.
    async fn runs_knarr(&self, image: &str, findings: &Findings) -> Result<bool, Fatal> {
        let Some(node) = findings.usable().next() else { return Ok(true) };
        self.create(PODS, &objects::trial(&node.name, image)).await?;
        let phase = |pods: &BTreeMap<String, Value>| {
            pods.values().next().map(|pod| pod["status"]["phase"].clone()).unwrap_or_default()
        };
        let has_ended = |pods: &_| Ok(phase(pods) == "Succeeded" || phase(pods) == "Failed");
        let runs = phase(&self.until(PODS, "--image to run", has_ended).await?) == "Succeeded";
        let path = format!("/api/v1/namespaces/{}/pods/{}", self.namespace, objects::TRIAL);
        // It has no grace period, so it is gone at once.
        self.client.send(Method::Delete, &path, "application/json", Default::default()).await?;
        if !runs {
            progress(&format!("the entrypoint of {image} is not knarr: using the default image"));
        }
        Ok(runs)
    }

    /// Starts the server Pods, which report each client's source address.
    async fn serve(&self, image: &str, findings: &mut Findings) -> Result<(), Fatal> {
        progress("starting server Pods on every node …");
        let nodes: Vec<&NodeInfo> = findings.usable().collect();
        for (number, node) in nodes.iter().enumerate() {
            self.create(PODS, &objects::server(number, &node.name, image)).await?;
            self.create(PODS, &objects::host_server(number, &node.name, image)).await?;
        }
        let service = self.create(SERVICES, &objects::service()).await?;
        let wanted = 2 * nodes.len();
        let pods = self.until(PODS, "the Pods to be ready", |pods| all_in(pods, wanted, ready));
        for pod in pods.await?.values() {
            match pod.pointer("/spec/hostNetwork") {
                Some(Value::Bool(true)) => {}
                _ => findings.servers.push(Probe::read(pod)),
            }
        }
        let ips = service.pointer("/spec/clusterIPs").and_then(Value::as_array);
        let ips = ips.into_iter().flatten().filter_map(Value::as_str);
        findings.services = ips.map(str::to_owned).collect();
        let port = service.pointer("/spec/ports/0/nodePort").and_then(Value::as_u64);
        findings.node_port = port.and_then(|port| port.try_into().ok()).unwrap_or_default();
        Ok(())
    }

    /// Runs the client Pods, which connect to every target.
    async fn ask(&self, image: &str, findings: &mut Findings) -> Result<(), Fatal> {
        progress("testing connections from Pods and from the host network of every node …");
        let targets = findings.targets();
        let nodes: Vec<String> = findings.usable().map(|node| node.name.clone()).collect();
        for (number, node) in nodes.iter().enumerate() {
            for place in [Place::Pod, Place::Node] {
                let pod = objects::client(number, (node, image), place, &targets);
                self.create(PODS, &pod).await?;
            }
        }
        let wanted = 2 * nodes.len();
        let pods = self.until(PODS, "the client Pods to finish", |pods| {
            let clients = pods.iter().filter(|(name, _)| name.contains("client"));
            let clients = clients.map(|(name, pod)| (name.clone(), pod.clone())).collect();
            all_in(&clients, wanted, |pod| text(pod, "/status/phase") == "Succeeded")
        });
        for (name, pod) in pods.await?.iter().filter(|(name, _)| name.contains("client")) {
            let path = PODS.object_path(&ObjectKey::new(&self.namespace, name), "log");
            let log = self.client.send(Method::Get, &path, "", bytes::Bytes::new()).await?;
            let seen = Seen::read(&String::from_utf8_lossy(&log));
            findings.clients.push((Probe::read(pod), seen));
        }
        Ok(())
    }

    async fn create(&self, resource: Resource, object: &Value) -> Result<Value, Fatal> {
        Ok(self.client.create(resource, &self.namespace, object).await?)
    }

    /// Watches the namespace's objects until `wanted` accepts them.
    async fn until(
        &self,
        resource: Resource,
        what: &str,
        wanted: impl Fn(&BTreeMap<String, Value>) -> Result<bool, Fatal>,
    ) -> Result<BTreeMap<String, Value>, Fatal> {
        let mut all = BTreeMap::new();
        let follow = async {
            loop {
                all.clear();
                let mut watch = self.client.watch(resource, &self.namespace, "").await?;
                while let Ok(item) = watch.next().await {
                    let StreamItem::Event { event, object, .. } = item else { continue };
                    let object: Value = serde_json::from_slice(&object).unwrap_or_default();
                    let name = text(&object, "/metadata/name").to_owned();
                    match event {
                        EventType::Deleted => drop(all.remove(&name)),
                        _ => drop(all.insert(name, object)),
                    }
                    if wanted(&all)? {
                        return Ok::<(), Fatal>(());
                    }
                }
            }
        };
        match tokio::time::timeout(self.patience, follow).await {
            Ok(result) => result?,
            Err(_) => return Err(Fatal(format!("timed out waiting for {what}: {}", states(&all)))),
        }
        Ok(all)
    }

    /// Removes the namespace and waits until all of it is gone.
    async fn clean_up(&self) -> Result<(), Fatal> {
        let key = ObjectKey::new("", &self.namespace);
        let gone = async {
            loop {
                match self.client.delete(NAMESPACES, &key, &json!({})).await {
                    Err(error) if error.is(Reason::NotFound) => return Ok(()),
                    Err(error) if !error.is(Reason::Conflict) => return Err(error.into()),
                    _ => tokio::time::sleep(Duration::from_millis(200)).await,
                }
            }
        };
        let late =
            || Fatal(format!("timed out waiting for namespace {} to be deleted", self.namespace));
        tokio::time::timeout(CLEANUP, gone).await.unwrap_or_else(|_| Err(late()))
    }
}

/// Prints each check's result, and fails unless all passed.
fn report(findings: &Findings) -> Result<(), Fatal> {
    let mut failed = 0;
    for (name, reasons) in findings.verdicts() {
        println!("{:<6} {name}", if reasons.is_empty() { "ok" } else { "FAILED" });
        reasons.iter().for_each(|why| println!("         {why}"));
        failed += usize::from(!reasons.is_empty());
    }
    let skipped: Vec<&str> =
        findings.nodes.iter().filter(|node| !node.ready).map(|node| node.name.as_str()).collect();
    match (failed, skipped.is_empty()) {
        (0, true) => Ok(()),
        (0, false) => {
            Err(Fatal(format!("skipped nodes that are not Ready: {}", skipped.join(", "))))
        }
        (count, _) => Err(Fatal(format!("{count} of 9 network checks failed"))),
    }
}

/// Whether `wanted` Pods exist and satisfy `so`. A failed Pod is an error, as it never will.
fn all_in(
    pods: &BTreeMap<String, Value>,
    wanted: usize,
    so: impl Fn(&Value) -> bool,
) -> Result<bool, Fatal> {
    if let Some(pod) = pods.values().find(|pod| text(pod, "/status/phase") == "Failed") {
        let name = text(pod, "/metadata/name");
        return Err(Fatal(format!("Pod {name} failed: {}", text(pod, "/status/message"))));
    }
    Ok(pods.len() == wanted && pods.values().all(so))
}

/// A one-line summary of the Pods' states.
fn states(all: &BTreeMap<String, Value>) -> String {
    let state = |(name, pod): (&String, &Value)| {
        let waiting = pod.pointer("/status/containerStatuses/0/state/waiting/reason");
        let phase = text(pod, "/status/phase");
        format!("{name} {}", waiting.and_then(Value::as_str).unwrap_or(phase))
    };
    all.iter().map(state).collect::<Vec<_>>().join(", ")
}

/// The image that each node builds from its binary. Warns about nodes with an external runtime,
/// which cannot.
fn own_image(nodes: &Value) -> String {
    let image = OWN_IMAGE.to_owned();
    for node in items(nodes) {
        let runtime = text(node, "/status/nodeInfo/containerRuntimeVersion");
        if ready(node) && !runtime.starts_with(EMBEDDED_RUNTIME) {
            progress(&format!(
                "node {} runs {runtime}: import the image there first, from the archive written \
                 by `knarr images pull {image} && knarr images export {image} FILE`",
                text(node, "/metadata/name")
            ));
        }
    }
    image
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}
