//! The `/podFacts` endpoint: the node's observations about one Pod (`knarr_pod_facts_core`).
//!
//! Facts are collected on request. Only those that would be gone by then are recorded earlier:
//! failed lookups, dropped connections, OOM kills, and the files of a Pod that has failed.
//!
//! Invariant: the caller chooses nothing but the Pod, and no text leaves unredacted.

mod containers;
mod drops;
mod files;
mod listeners;
mod planned;
mod secrets;
mod storage;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use jiff::Timestamp;
use knarr_api_core::ip::Cidr;
use knarr_api_core::{ObjectKey, Reason};
use knarr_cri_core::{ContainerStatus, PodSandboxState, PodSandboxStatus};
use knarr_data_plane_core::{LocalPod, LocalPods};
use knarr_json_core::Value;
use knarr_kubelet_core::config;
use knarr_network_policy::DropLog;
use knarr_os::sync::lock;
use knarr_pod_facts_core::{FileFacts, PodFacts, UnresolvedName};
use knarr_pod_inspection_core::text;
use knarr_typed_core::{Pod, Typed};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::containers::preserve_files;
pub(crate) use self::listeners::own_namespace;
pub(crate) use self::secrets::annotation;
use crate::agent::{Node, blocking};
use crate::pod_status::{self, PodStatus};
use crate::serve::{Answer, JSON, answer, typed};
use crate::{PODS, etc_files, stamp};

/// The most requests that are served at once, and that are served or waiting.
const MAX_ACTIVE: usize = 4;
const MAX_PENDING: usize = 128;
/// The time limit of a request, including its wait.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The most threads that examine files, in all and for one namespace. A volume that does not
/// answer keeps its thread beyond the request.
const MAX_READERS: usize = 64;
const MAX_NAMESPACE_READERS: usize = 2 * MAX_ACTIVE;

/// A Pod's UID, and the receiver of its unresolved names with the times of their last failures.
pub type LookupQuery = (String, oneshot::Sender<std::io::Result<Vec<(String, i64)>>>);

/// The network components that contribute to Pod facts.
#[derive(Clone, Debug, Default)]
pub struct FactSources {
    /// Receives each Pod's addresses before its containers start.
    pub pods: Option<watch::Sender<LocalPods>>,
    /// Answers with the failed lookups, if the node serves the cluster's DNS.
    pub lookups: Option<mpsc::Sender<LookupQuery>>,
    /// The dropped connections, if the node enforces network policies.
    pub drops: Option<DropLog>,
    /// The cluster's Pod and Service ranges.
    pub cluster_ranges: Vec<Cidr>,
}

/// An HTTP status and its message.
type Refusal = (u16, String);

/// The state that outlasts a request.
pub(crate) struct Collector {
    active: Arc<Semaphore>,
    pending: Semaphore,
    /// The threads that examine files, each with its Pod's namespace.
    readers: Mutex<Vec<Weak<str>>>,
    /// The files of failed Pods before their volumes were removed, by Pod UID and container ID.
    preserved: Mutex<BTreeMap<String, BTreeMap<String, Vec<FileFacts>>>>,
}

impl Default for Collector {
    fn default() -> Self {
        let active = Arc::new(Semaphore::new(MAX_ACTIVE));
        let pending = Semaphore::new(MAX_PENDING);
        Self { active, pending, readers: Mutex::default(), preserved: Mutex::default() }
    }
}

impl Collector {
    /// Runs a request within the limits. Once started, it keeps its slot even if the client
    /// disconnects, because its blocking calls cannot be cancelled.
    async fn limited<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, Refusal>> + Send + 'static,
    ) -> Result<T, Refusal> {
        let busy = |_| (429, "the node has too many requests for facts; try again later".into());
        let late = |_| (504, "the node timed out collecting the Pod's facts".to_owned());

        let _pending = self.pending.try_acquire().map_err(busy)?;
        let deadline = Instant::now() + TIMEOUT;
        let slot = timeout_at(deadline, self.active.clone().acquire_owned()).await.map_err(late)?;

        let task = tokio::spawn(async move {
            let _slot = slot;
            timeout_at(deadline, request).await.map_err(late)?
        });
        task.await.map_err(|error| (500, error.to_string()))?
    }

    /// Reserves a thread to examine files, until the result is dropped.
    fn reserve_reader(&self, namespace: &str) -> Option<Arc<str>> {
        let mut readers = lock(&self.readers);
        readers.retain(|reader| reader.strong_count() > 0);
        let in_namespace =
            readers.iter().filter_map(Weak::upgrade).filter(|it| **it == *namespace).count();
        let is_free = readers.len() < MAX_READERS && in_namespace < MAX_NAMESPACE_READERS;
        is_free.then(|| Arc::from(namespace)).inspect(|it| readers.push(Arc::downgrade(it)))
    }
}

/// The Pod of a request.
struct Subject<'a> {
    node: &'a Node,
    /// The Pod in the API. A mirror Pod has its static Pod's UID here.
    pod: Value,
    /// The Pod's cgroup.
    cgroup: String,
    runtime: PodStatus,
}

impl<'a> Subject<'a> {
    async fn new(node: &'a Node, pod: &Pod) -> Result<Self, String> {
        let runtime = PodStatus::of(&*node.runtime, uid(pod)).await;
        let runtime = runtime.map_err(|error| format!("failed to query the runtime: {error}"))?;
        let cgroup = config::cgroup(pod, &node.paths(pod));
        Ok(Self { node, pod: pod.to_tree(), cgroup, runtime })
    }

    fn uid(&self) -> &str {
        text(&self.pod["metadata"]["uid"])
    }

    fn namespace(&self) -> &str {
        text(&self.pod["metadata"]["namespace"])
    }

    fn has_host_network(&self) -> bool {
        self.pod["spec"]["hostNetwork"] == true
    }

    fn ready_sandbox(&self) -> Option<&PodSandboxStatus> {
        self.runtime.sandboxes.iter().find(|sandbox| sandbox.state == PodSandboxState::Ready)
    }

    /// The instances of a container, newest first.
    fn instances(&self, name: &str) -> Vec<&ContainerStatus> {
        let mut instances =
            Vec::from_iter(self.runtime.containers.iter().filter(|it| it.metadata.name == name));
        instances.sort_by_key(|it| std::cmp::Reverse((it.metadata.attempt, it.created_at)));
        instances
    }

    /// The cgroup of a container or a sandbox.
    fn cgroup_of(&self, id: &str) -> String {
        self.node.cgroups.container_path(&self.cgroup, id)
    }
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Serves a Pod's facts. An unknown Pod gets 410, because 404 means that there is no such endpoint.
pub(crate) async fn serve(node: &Arc<Node>, key: ObjectKey, api_uid: &str) -> Answer {
    let collector = &node.facts;
    let node = node.clone();
    let api_uid = api_uid.to_owned();
    let request = async move {
        let pod = find_pod(&node, &key, &api_uid).await?;
        let subject = Subject::new(&node, &pod).await.map_err(|why| (500, why))?;
        Ok(serde_json::to_vec(&collect(&subject).await).expect("facts have a JSON form"))
    };
    match collector.limited(request).await {
        Ok(facts) => typed(JSON, answer(200, facts)),
        Err((code, why)) => answer(code, why),
    }
}

async fn find_pod(node: &Node, key: &ObjectKey, api_uid: &str) -> Result<Pod, Refusal> {
    let gone = || (410, format!("pod {:?} not found on node {}", key.name, node.config.name));
    let failed = |error: &dyn std::fmt::Display| (500, format!("failed to get the Pod: {error}"));
    let mut pod = match node.client.get(PODS, key).await {
        Err(error) if error.is(Reason::NotFound) => return Err(gone()),
        found => found.map_err(|error| failed(&error))?,
    };
    if pod["metadata"]["uid"] != api_uid || pod["spec"]["nodeName"] != *node.config.name {
        return Err(gone());
    }
    pod["metadata"]["uid"] = node.local_uid(api_uid).into();
    Pod::decode(pod.to_string().as_bytes()).map_err(|error| failed(&error))
}

async fn collect(subject: &Subject<'_>) -> PodFacts {
    let mut facts = PodFacts::default();
    let unchecked = &mut facts.unchecked;
    facts.listeners = checked("listeners", listeners::of(subject).await, unchecked);
    facts.unresolved = checked("unresolved names", unresolved(subject).await, unchecked);
    facts.dropped = checked("dropped connections", drops::of(subject).await, unchecked);
    facts.containers = containers::of(subject, unchecked).await;

    let Some(redactor) = checked("names and paths", secrets::redactor(subject).await, unchecked)
    else {
        return without_texts(facts);
    };
    blocking(move || {
        redactor.apply(&mut facts);
        facts
    })
    .await
}

/// A fact, or else the reason that it is missing in `unchecked`.
fn checked<T>(name: &str, fact: Result<T, String>, unchecked: &mut Vec<String>) -> Option<T> {
    fact.map_err(|why| unchecked.push(format!("{name}: {why}"))).ok()
}

/// The facts that cannot contain a Secret's value.
fn without_texts(mut facts: PodFacts) -> PodFacts {
    facts.unresolved = None;
    facts.dropped.iter_mut().flatten().for_each(|dropped| dropped.peer.clear());
    for container in &mut facts.containers {
        (container.files, container.image_entrypoint, container.image_cmd) = Default::default();
    }
    facts
}

async fn unresolved(subject: &Subject<'_>) -> Result<Vec<UnresolvedName>, String> {
    let log = subject.node.config.facts.lookups.as_ref();
    let log = log.ok_or("the node does not run knarr's cluster DNS")?;
    if subject.has_host_network() {
        return Err("the queries of a hostNetwork Pod cannot be told from the node's".into());
    }

    let spec = &subject.pod["spec"];
    let servers = &subject.node.config.cluster_dns.servers;
    let names_cluster_dns =
        servers.iter().any(|server| spec["dnsConfig"]["nameservers"][0] == **server);
    if spec["dnsPolicy"] == "Default" || (spec["dnsPolicy"] == "None" && !names_cluster_dns) {
        return Err("the Pod does not use the cluster's DNS".into());
    }

    let (sender, answer) = oneshot::channel();
    log.send((subject.uid().to_owned(), sender)).await.ok();
    let names = answer.await.map_err(|_| "the node is stopping")?;
    let names = names.map_err(|error| format!("failed to ask the node's DNS: {error}"))?;

    let since_seconds = secrets::known_since(subject) / 1_000_000_000;
    let names = names.into_iter().filter(|(_, at)| *at >= since_seconds);
    let time = |at| Timestamp::from_second(at).map(stamp).unwrap_or_default();
    Ok(names.map(|(name, at)| UnresolvedName { name, last_seen: time(at) }).collect())
}

/// Tells the data plane a Pod's current addresses.
pub(crate) fn track_addresses(node: &Node, pod: &Pod, sandboxes: &[PodSandboxStatus]) {
    let Some(pods) = &node.config.facts.pods else { return };
    if config::host_network(pod) {
        return;
    }

    let ready = sandboxes.iter().filter(|sandbox| sandbox.state == PodSandboxState::Ready);
    let addresses = ready.flat_map(pod_status::addresses).filter_map(|it| it.parse().ok());

    let describe = || {
        // Without the search list, failed lookups are only reported under their full names.
        let node_files = etc_files::NodeFiles::read(&node.config);
        let search = node_files.map(|files| files.sandbox_dns(&node.config, pod).searches);
        LocalPod {
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            name: pod.metadata.name.clone().unwrap_or_default(),
            addresses: Vec::new(),
            search: search.unwrap_or_default(),
        }
    };
    pods.send_if_modified(|pods| pods.assign(uid(pod), addresses.collect(), describe));
}

/// Discards the records about a Pod that has left the node.
pub(crate) fn forget(node: &Node, pod: &Pod) {
    if let Some(pods) = &node.config.facts.pods {
        pods.send_if_modified(|pods| pods.0.remove(uid(pod)).is_some());
    }
    lock(&node.facts.preserved).remove(uid(pod));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_keeps_its_slot_after_its_client_disconnects() {
        let collector = Collector::default();
        let request = collector.limited::<()>(std::future::pending());
        tokio::time::timeout(Duration::ZERO, request).await.unwrap_err();
        assert_eq!(collector.active.available_permits(), MAX_ACTIVE - 1);
    }

    #[test]
    fn stuck_readers_of_one_namespace_do_not_block_another() {
        let collector = Collector::default();
        let stuck = Vec::from_iter(std::iter::from_fn(|| collector.reserve_reader("a")));
        assert_eq!(stuck.len(), MAX_NAMESPACE_READERS);
        assert!(collector.reserve_reader("b").is_some());
        drop(stuck);
        assert!(collector.reserve_reader("a").is_some());
    }
}
