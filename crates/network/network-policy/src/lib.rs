//! Enforces NetworkPolicies and ClusterNetworkPolicies on a node with nftables.
//!
//! `kube-proxy-core` plans the table ([`Policies`]). Pods come from the API, and the kubelet
//! reports their sandboxes ([`SandboxEvent`]): a new Pod's containers start once the rules for its
//! addresses are loaded, and those rules stay until its sandbox has stopped. Without policies there
//! is no table. The table is owned. On an older kernel, it is reloaded after a foreign change.
//!
//! Pods on a bridge also wait until its traffic passes through netfilter ([`BridgeFilter`]).
//!
//! The rules stay when the kubelet exits. Policies that are too large for a node are reported in
//! the log and as Events.

mod drops;
mod pods;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::Resource;
use knarr_client::Client;
use knarr_informer::{Informers, Recorder, RecorderTask, Scope, Subset};
use knarr_json_core::json;
use knarr_kube_proxy_core::sets::TableKind;
use knarr_kube_proxy_core::{Key, Services};
use knarr_net::{BridgeFilter, HostNetwork, NetfilterError, Table};
use knarr_network_api_core::cluster_network_policy::CLUSTER_NETWORK_POLICIES;
use knarr_network_api_core::network_policy::{NETWORK_POLICIES, PEERS};
use knarr_network_policy_core::{DropRecording, LocalPod, Policies, TooLarge};
use knarr_reconcile_core::{Change, Event, EventKind, EventSource};
use knarr_typed_core::{Pod, Typed};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

pub use drops::{DropLog, Dropped};
use pods::Pods;

const PODS: Resource = Resource::new("v1", "pods");
/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 1024;
/// The delay after a failed commit.
const RETRY: Duration = Duration::from_secs(1);

/// A Pod that has its addresses, and whose containers wait for the rules.
#[derive(Debug)]
pub struct NewPod {
    /// The Pod.
    pub pod: Arc<Pod>,
    /// Its addresses; the API does not know them yet.
    pub addresses: Vec<IpAddr>,
    /// Signalled when its rules are in force.
    pub ready: oneshot::Sender<()>,
}

/// A sandbox network event from the kubelet.
#[derive(Debug)]
pub enum SandboxEvent {
    /// A sandbox's network is set up.
    Started(NewPod),
    /// The sandbox of the Pod with this UID has lost its network, whatever the API says about the
    /// Pod.
    Stopped(String),
}

/// The configuration of network policy enforcement.
#[derive(Clone, Debug)]
pub struct PoliciesConfig {
    /// The node.
    pub node_name: String,
    /// Distinguishes its nftables table from others on the machine.
    pub instance: String,
    /// Gives the kubelet the connections that the table dropped.
    pub drops: DropLog,
}

/// Enforces the policies of a node's Pods until `drain` is signalled.
///
/// # Errors
/// Where netfilter cannot be used.
pub async fn run(
    config: PoliciesConfig,
    bridges: BridgeFilter,
    informers: Informers,
    mut sandboxes: mpsc::Receiver<SandboxEvent>,
    mut drain: watch::Receiver<bool>,
) -> Result<(), NetfilterError> {
    let mut enforcer = Enforcer::open(&config.instance, bridges)?;
    enforcer.drops = config.drops;
    let table = enforcer.table.watch()?;
    let mut size_warnings = SizeWarnings::new(informers.client().clone(), &config.node_name);

    let (send, mut items) = mpsc::channel(MAX_ITEMS);
    let mut subscriptions = JoinSet::new();
    // The node's other components watch all EndpointSlices.
    let slices = Scope::all(Services::SLICES);
    subscriptions.spawn(informers.subscribe_to(slices, Subset::Labelled(PEERS), send.clone()));

    let mut watch = |scope| drop(subscriptions.spawn(informers.subscribe(scope, send.clone())));
    watch(Scope::with_field(PODS, "spec.nodeName", &config.node_name));
    watch(Scope::all(NETWORK_POLICIES));
    watch(Scope::custom(CLUSTER_NETWORK_POLICIES));
    let mut namespaces = Some(Scope::all(Policies::NAMESPACES));

    loop {
        // Namespaces are watched only once a policy needs them.
        if enforcer.policies.needs_namespaces()
            && let Some(scope) = namespaces.take()
        {
            watch(scope);
        }

        let retry_at = enforcer.retry;
        let retry = async {
            match retry_at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            Some((resource, change)) = items.recv() => {
                enforcer.handle_change(resource, &change);
                while let Ok((resource, change)) = items.try_recv() {
                    enforcer.handle_change(resource, &change);
                }
            }
            Some(event) = sandboxes.recv() => enforcer.handle(event),
            () = table.drifted() => enforcer.loaded = Loaded::Unknown,
            () = enforcer.bridges.changed() => {}
            () = retry => {}
            _ = drain.wait_for(|drain| *drain) => return Ok(()),
        }

        enforcer.filter_bridges().await;
        enforcer.commit();
        size_warnings.report_new(&enforcer.policies);
    }
}

/// The part of [`run`] that Services need too, for a node that enforces no policies.
pub async fn filter_bridges(
    node_name: &str,
    mut bridges: BridgeFilter,
    informers: Informers,
    mut drain: watch::Receiver<bool>,
) {
    let (send, mut items) = mpsc::channel(MAX_ITEMS);
    let mut subscription = JoinSet::new();
    let scope = Scope::with_field(PODS, "spec.nodeName", node_name);
    subscription.spawn(informers.subscribe(scope, send));

    let mut pods = BTreeMap::new();
    loop {
        tokio::select! {
            Some((_, change)) = items.recv() => note_addresses(&mut pods, &change),
            () = bridges.changed() => {}
            _ = drain.wait_for(|drain| *drain) => return,
        }
        bridges.sync(pods.values().flatten().copied().collect()).await;
    }
}

/// Tracks Pod addresses. A Pod missing from a relist stays, which is harmless: bridge options are
/// never turned off again.
fn note_addresses(pods: &mut BTreeMap<Option<String>, BTreeSet<IpAddr>>, change: &Change) {
    let (Change::Put(bytes, _) | Change::Deleted(bytes, _)) = change else { return };
    let Ok(pod) = Pod::decode(bytes) else { return };
    match change {
        Change::Put(..) => pods.insert(pod.metadata.uid.clone(), LocalPod::of(&pod).addresses),
        _ => pods.remove(&pod.metadata.uid),
    };
}

/// Reports the policies that allow less than they specify.
struct SizeWarnings {
    client: Client,
    source: EventSource,
    recorder: Recorder,
    _recording: RecorderTask,
    reported: BTreeSet<(Key, TooLarge)>,
}

impl SizeWarnings {
    fn new(client: Client, node: &str) -> Self {
        let source = EventSource { component: "kubelet", host: node.to_owned() };
        let (recorder, _recording) = Recorder::start();
        Self { client, source, recorder, _recording, reported: BTreeSet::new() }
    }

    fn report_new(&mut self, policies: &Policies) {
        let too_large: BTreeSet<(Key, TooLarge)> = policies.too_large().collect();
        for (policy, reason) in too_large.difference(&self.reported) {
            warn!(%policy, "{reason}");

            let (resource, kind) = match &*policy.namespace {
                "" => (CLUSTER_NETWORK_POLICIES, "ClusterNetworkPolicy"),
                _ => (NETWORK_POLICIES, "NetworkPolicy"),
            };
            let regarding = json!({"apiVersion": resource.api_version, "kind": kind,
                "namespace": policy.namespace, "name": policy.name});
            let event = Event {
                kind: EventKind::Warning,
                reason: "NetworkPolicyTooLarge".into(),
                message: reason.to_string(),
                regarding,
            };
            self.recorder.record(&self.client, self.source.clone(), event);
        }

        self.reported = too_large;
    }
}

/// The state of the kernel's table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loaded {
    /// There may be a table from an earlier run.
    Unknown,
    /// There is no table.
    Nothing,
    /// The table matches the plan.
    Table,
}

/// The policy state, and the kernel's table for it.
struct Enforcer {
    policies: Policies,
    table: Table,
    loaded: Loaded,
    drops: DropLog,
    pods: Pods,
    bridges: BridgeFilter,
    /// New Pods, each with its addresses.
    waiting: Vec<(Vec<IpAddr>, oneshot::Sender<()>)>,
    retry: Option<tokio::time::Instant>,
}

impl Enforcer {
    fn open(instance: &str, bridges: BridgeFilter) -> Result<Self, NetfilterError> {
        Ok(Self {
            policies: Policies::default(),
            table: Table::open(instance, TableKind::Policies)?.owned(),
            loaded: Loaded::Unknown,
            drops: DropLog::new(instance),
            pods: Pods::default(),
            bridges,
            waiting: Vec::new(),
            retry: None,
        })
    }

    fn handle_change(&mut self, resource: Resource, change: &Change) {
        if resource == PODS {
            self.pods.apply(change, &mut self.policies);
        } else if let Err(error) = self.policies.apply(resource, change) {
            warn!(%resource, %error, "failed to decode an object; ignoring it");
        }
    }

    fn handle(&mut self, event: SandboxEvent) {
        match event {
            SandboxEvent::Started(NewPod { pod, addresses, ready }) => {
                self.pods.start(&pod, addresses.clone(), &mut self.policies);
                self.waiting.push((addresses, ready));
            }
            SandboxEvent::Stopped(uid) => self.pods.stop(&uid, &mut self.policies),
        }
    }

    async fn filter_bridges(&mut self) {
        self.bridges.sync(self.pods.addresses()).await;
        HostNetwork::current().note_bridge_failure(self.bridges.failure());
    }

    /// Loads the whole table. A kernel that refuses to record drops gets it without those rules.
    fn load(&mut self) -> Result<(), NetfilterError> {
        let whole_table = self.policies.everything();
        info!(elements = whole_table.add.len(), "loaded network policy rules");

        let recording = match self.table.replace(&whole_table) {
            Err(error @ NetfilterError::Refused(..)) => {
                self.table.replace(&self.policies.everything_with(DropRecording::Off))?;
                warn!(%error, "dropped connections are not recorded; the kernel needs nft_limit");
                DropRecording::Off
            }
            loaded => loaded.map(|()| DropRecording::On)?,
        };
        self.drops.set_recording(recording);
        Ok(())
    }

    /// Updates the kernel, once all watches have synced.
    fn commit(&mut self) {
        if !self.policies.is_synced() || !self.pods.is_synced() {
            return;
        }

        let delta = self.policies.plan();
        let wants_table = !self.policies.is_empty();
        let result = match self.loaded {
            Loaded::Table if wants_table => self.table.change(&delta),
            _ if wants_table => self.load().map(|()| self.loaded = Loaded::Table),
            Loaded::Nothing => Ok(()),
            _ => {
                self.drops.retain();
                self.table.remove().map(|()| self.loaded = Loaded::Nothing)
            }
        };

        if let Err(error) = result {
            warn!(%error, "failed to update network policy rules; will reload them in full");
            self.loaded = Loaded::Unknown;
            self.retry = Some(tokio::time::Instant::now() + RETRY);
            return;
        }

        self.retry = None;
        self.release_filtered_pods();
    }

    /// Notifies the waiting Pods whose addresses are all filtered now.
    fn release_filtered_pods(&mut self) {
        let is_done = |(addresses, ready): &mut (Vec<IpAddr>, oneshot::Sender<()>)| {
            ready.is_closed() || addresses.iter().all(|it| self.bridges.is_filtered(*it))
        };
        for (_, ready) in self.waiting.extract_if(.., is_done) {
            // Sending fails harmlessly if the Pod's worker has given up.
            ready.send(()).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn sh(script: &str) {
        assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
    }

    fn start(enforcer: &mut Enforcer, address: &str) -> oneshot::Receiver<()> {
        let pod = json!({"metadata": {"namespace": "a", "name": "p", "uid": address}});
        let pod = Arc::new(Pod::decode(pod.to_string().as_bytes()).unwrap());
        let (ready, is_ready) = oneshot::channel();
        let addresses = vec![address.parse().unwrap()];
        enforcer.handle(SandboxEvent::Started(NewPod { pod, addresses, ready }));
        is_ready
    }

    #[tokio::test]
    async fn bridged_pod_waits_for_br_netfilter() {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("root");
        sh("mount --make-rprivate /; mount -t tmpfs none /proc/sys/net/bridge
            ip link add cni0 up type bridge; ip address add 10.88.0.1/24 dev cni0");
        let mut enforcer = Enforcer::open("test", BridgeFilter::open().unwrap()).unwrap();
        for resource in [PODS, Services::SLICES, NETWORK_POLICIES, CLUSTER_NETWORK_POLICIES] {
            enforcer.handle_change(resource, &Change::Synced(1));
        }
        let failure = || HostNetwork::current().policy_tables().borrow().bridge_failure.clone();
        let mut bridged = start(&mut enforcer, "10.88.0.2");
        let mut routed = start(&mut enforcer, "10.42.0.2");
        enforcer.filter_bridges().await;
        enforcer.commit();
        assert_eq!((bridged.try_recv().is_ok(), routed.try_recv().is_ok()), (false, true));
        assert!(failure().unwrap().contains("modprobe br_netfilter"));

        sh("umount /proc/sys/net/bridge");
        enforcer.bridges.changed().await;
        enforcer.filter_bridges().await;
        enforcer.commit();
        assert_eq!((bridged.try_recv().is_ok(), failure()), (true, None));
    }
}
