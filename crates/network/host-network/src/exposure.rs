//! Maintains the table that decides what machines outside the cluster may reach on this node.
//!
//! [`knarr_host_network_core::exposure`] has the decisions. The table stays on exit, as the Pods
//! and the Service rules do.

mod kept_ports;
mod machines;
mod reader;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::Cidr;
use knarr_host_network_core::exposure::{
    Exposure, Firewall, REPORT, Report, Routed, machine_changes,
};
use knarr_informer::{ENDPOINT_SLICES, Informers, Scope, Subset};
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::sets::TableKind;
use knarr_net::{HostNetwork, InputRulesWatch, NetError, NetfilterError, Network, Table};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use self::kept_ports::KeptPorts;
pub use self::kept_ports::keep_ports_in_use;
use self::machines::Machines;
use self::reader::Reader;
use crate::annotations;

/// The length of the queue of watch events.
const MAX_ITEMS: usize = 256;
/// The delay after a failure to read the firewall or to write the table.
const RETRY: Duration = Duration::from_secs(1);

/// The configuration of a node's exposure.
#[derive(Clone, Debug)]
pub struct ExposureConfig {
    /// The name of this node.
    pub node_name: String,
    /// Distinguishes its table from others on the machine.
    pub instance: String,
    /// The cluster's Pod CIDRs.
    pub cluster_cidrs: Vec<Cidr>,
    /// The cluster's Service CIDRs.
    pub service_cidrs: Vec<Cidr>,
    /// The ranges of the nodes that other machines reach only through this one.
    pub local_node_cidrs: Vec<Cidr>,
    /// The ranges that may connect to Pod addresses and cluster IPs. `None` if a CNI provider owns
    /// the Pod network, and with it that decision.
    pub routed_clients: Option<Vec<Cidr>>,
    /// The routers that have this node's Pod CIDRs by BGP, by name.
    pub pod_routers: watch::Receiver<BTreeMap<String, IpAddr>>,
    /// The file of the ports that an upgrade keeps open.
    pub kept_ports_file: PathBuf,
}

/// Why a node's exposure cannot be controlled.
#[derive(Debug, thiserror::Error)]
pub enum ExposureError {
    /// Netlink cannot be used.
    #[error(transparent)]
    Net(#[from] NetError),
    /// Netfilter cannot be used.
    #[error("the rules for clients outside the cluster need nftables: {0}")]
    Netfilter(#[from] NetfilterError),
    /// The file of the kept ports is unreadable or damaged.
    #[error("failed to read {0:?}: {1}; correct it, or delete it to close its ports")]
    KeptPorts(PathBuf, std::io::Error),
}

/// Runs until `drain` is signalled. Signals `ready` once the node may publish ports. After a boot,
/// they stay closed until the firewall has been read and applied.
///
/// # Errors
/// [`ExposureError`], only at startup.
pub async fn run(
    config: ExposureConfig,
    informers: Informers,
    ready: oneshot::Sender<()>,
    mut drain: watch::Receiver<bool>,
) -> Result<(), ExposureError> {
    let mut table = Table::open(&config.instance, TableKind::Exposure)?.owned();
    let kernel = table.watch()?;
    let is_serving = has_published_ports(&config.instance)?;
    let kept = KeptPorts::load(&config.kept_ports_file)
        .map_err(|error| ExposureError::KeptPorts(config.kept_ports_file.clone(), error))?;

    let (send, mut changes) = mpsc::channel(MAX_ITEMS);
    let closed = Report { firewall: Firewall::unread(), ..Report::default() };
    let (send_rules, host_rules) = watch::channel((!is_serving).then_some(closed));
    let (annotation, wanted) = watch::channel(Value::Null);
    let name = config.node_name.clone();
    let reader = Reader::new(Network::open()?, kept, informers.clone(), name.clone());

    let mut tasks = JoinSet::new();
    let api_servers = Subset::Named(ObjectKey::new("default", "kubernetes"));
    tasks.spawn(informers.subscribe_to(Scope::all(ENDPOINT_SLICES), api_servers, send.clone()));
    tasks.spawn(informers.subscribe(Scope::network_of_nodes(), send));
    tasks.spawn(annotations::publish(informers.client().clone(), name, wanted));

    let mut state = State {
        config,
        table,
        machines: Machines::default(),
        was_serving: is_serving,
        host_rules,
        annotation,
        loaded: None,
        failure: None,
    };
    state.commit()?;
    ready.send(()).ok();

    let reading = reader.follow(InputRulesWatch::open()?, send_rules);
    tasks.spawn(async move { match reading.await {} });

    let mut has_new_machines = false;
    loop {
        tokio::select! {
            Some((resource, change)) = changes.recv() => {
                has_new_machines |= state.machines.apply(resource, &change);
                if !changes.is_empty() || (state.loaded.is_some() && !has_new_machines) {
                    continue;
                }
            }
            Ok(()) = state.host_rules.changed() => {}
            Ok(()) = state.config.pod_routers.changed() => {}
            () = kernel.drifted() => state.loaded = None,
            () = tokio::time::sleep(RETRY), if state.failure.is_some() => {}
            _ = drain.wait_for(|drain| *drain) => return Ok(()),
        }
        has_new_machines = false;
        let result = state.commit();
        state.record(result);
    }
}

/// Whether an earlier process may have published ports since the machine started.
fn has_published_ports(instance: &str) -> Result<bool, NetfilterError> {
    for kind in [TableKind::Exposure, TableKind::Services, TableKind::HostPorts] {
        if Table::open(instance, kind)?.exists()? {
            return Ok(true);
        }
    }
    Ok(false)
}

struct State {
    config: ExposureConfig,
    table: Table,
    machines: Machines,
    /// Whether the node had its rules when this process started.
    was_serving: bool,
    /// `None` until the firewall has been read, if the node was serving.
    host_rules: watch::Receiver<Option<Report>>,
    annotation: watch::Sender<Value>,
    /// The loaded rules, with the addresses of the cluster's machines.
    loaded: Option<(Exposure, BTreeSet<IpAddr>)>,
    /// Why the last write failed.
    failure: Option<String>,
}

impl State {
    /// Until the firewall and the machines are known, the rules of the previous process stay.
    /// Without such rules there is no traffic to lose, and the machines are added as they arrive.
    fn commit(&mut self) -> Result<(), NetfilterError> {
        let report = self.host_rules.borrow_and_update().clone();
        let has_machines = self.machines.is_synced() || !self.was_serving;
        let Some(mut report) = report.filter(|_| has_machines) else { return Ok(()) };

        let routed = self.routed();
        if let Routed::Only(ranges) = &routed {
            report.routed_clients = Some(ranges.iter().map(ToString::to_string).collect());
        }
        let exposure = Exposure {
            links: format!("kn{}", self.config.instance),
            pod_cidrs: self.config.cluster_cidrs.clone(),
            service_cidrs: self.config.service_cidrs.clone(),
            local_node_cidrs: self.config.local_node_cidrs.clone(),
            routed,
            firewall: report.firewall.clone(),
        };

        self.load(exposure)?;
        self.publish(report);
        Ok(())
    }

    /// A failed write leaves the previous rules in place. Each new cause gets an Event.
    fn record(&mut self, result: Result<(), NetfilterError>) {
        let failure = result.err().map(|error| {
            format!("failed to load the rules for clients outside the cluster; will retry: {error}")
        });
        if let Some(message) = failure.clone().filter(|_| failure != self.failure) {
            HostNetwork::current().warn("HostNetworkSetupFailed", message);
        }
        self.failure = failure;
    }

    /// An administrator who advertises the Pod CIDRs wants them reached. The Node's annotation
    /// bridges a restart.
    fn routed(&self) -> Routed {
        let announced = self.machines.nodes.pod_routers(&self.config.node_name).unwrap_or_default();
        let is_advertised = !announced.is_empty() || !self.config.pod_routers.borrow().is_empty();
        let ranges = self.config.routed_clients.clone().filter(|_| !is_advertised);
        ranges.map_or(Routed::Open, Routed::Only)
    }

    fn load(&mut self, exposure: Exposure) -> Result<(), NetfilterError> {
        let machines = self.machines.addresses();
        match self.loaded.take() {
            Some((loaded, known)) if loaded == exposure => {
                self.table.change(&machine_changes(&known, &machines))?;
            }
            _ => self.table.replace(&exposure.rules(&machines))?,
        }
        self.loaded = Some((exposure, machines));
        Ok(())
    }

    fn publish(&self, report: Report) {
        let is_registered = self.machines.nodes.pod_routers(&self.config.node_name).is_some();
        let wanted = if is_registered { json!({REPORT: report.annotation()}) } else { Value::Null };

        // A Node that is deleted loses the annotation, and gets it again once it is back.
        self.annotation.send_if_modified(|current| {
            std::mem::replace(current, wanted) != *current && is_registered
        });
    }
}
