//! Routes to other nodes' Pods: watches Nodes and installs the routes that `kube-proxy-core` plans.
//!
//! Routes that the kernel or another program removes are restored. The routes stay on exit, so
//! traffic keeps flowing.

mod probing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use knarr_api_core::ip::Cidr;
use knarr_client::{Client, ClientError};
use knarr_informer::{Informers, Scope};
use knarr_json_core::{Value, json};
use knarr_net::{HostNetwork, NetError, Network, ProbeSources, RouteWatch, TransitGuard};
use knarr_pod_routes_core::paths::{
    PATH_REPORT, POD_ROUTING, PathReport, PodRouting, Selection, links_annotation,
};
use knarr_pod_routes_core::{
    LINKS, MAX_SOURCE_ADDRESSES, NodeTable, POD_ROUTERS, PodRoute, PublicKey, RoutePlan,
    SOURCE_ADDRESSES, WIREGUARD_ENDPOINTS, WIREGUARD_KEY,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use crate::annotations;
use crate::routes::probing::Targets;

/// The length of the queue of watch events.
const MAX_ITEMS: usize = 256;
/// The retry delay after a failed route change.
const RETRY: Duration = Duration::from_secs(1);
/// After a start, how long BGP sessions have to reconnect before their routers are dropped.
const SESSIONS_BACK: Duration = Duration::from_secs(5);

/// The encryption of Pod traffic between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    /// No encryption.
    #[default]
    None,
    /// WireGuard; nodes without it are unreachable.
    WireGuard,
}

/// The configuration of a node's Pod routes.
#[derive(Clone, Debug)]
pub struct RoutesConfig {
    /// The name of this node.
    pub node_name: String,
    /// Distinguishes its routes from others on the machine.
    pub instance: String,
    /// The encryption of Pod traffic between nodes.
    pub encryption: Encryption,
    /// How nodes on the same link are reached. `None` if a CNI provider owns the Pod network: then
    /// no path is probed, and the node's own Pod CIDRs get no route.
    pub routing: Option<PodRouting>,
    /// The node's public addresses, if it is behind NAT.
    pub external_ips: Vec<IpAddr>,
    /// The cluster's Pod CIDRs.
    pub cluster_cidrs: Vec<Cidr>,
    /// The routers that have this node's Pod CIDRs by BGP, by name.
    pub pod_routers: watch::Receiver<BTreeMap<String, IpAddr>>,
}

/// A node's route state.
struct Routes {
    config: RoutesConfig,
    network: Network,
    transit: TransitGuard,
    nodes: NodeTable,
    client: Client,
    /// The annotations for [`annotations::publish`].
    annotations: watch::Sender<Value>,
    /// `None` until the first plan.
    probe_targets: watch::Sender<Option<Targets>>,
    probe_results: watch::Receiver<(Selection, PathReport)>,
    /// Why the tunnel cannot receive probes.
    tunnel_error: Option<String>,
    /// This node's WireGuard key, if it encrypts.
    key: Option<PublicKey>,
    /// Whether the kernel's routes are up to date.
    done: bool,
    /// The last applied plan, and the uplink's MTU at that time.
    applied: Option<(RoutePlan, u32)>,
    /// The routes of the last applied plan that every plan since has kept.
    installed: BTreeSet<PodRoute>,
    /// Routes that were found changed and are not restored yet.
    drifted: Vec<PodRoute>,
    /// The last failure, which is not logged again at each retry.
    failure: String,
    started: Instant,
}

/// Whether the Node's annotation matches this node's key.
#[derive(Debug, PartialEq, Eq)]
enum Claim {
    True,
    False,
    /// The Node does not exist. Without it, the route plan would send traffic unencrypted.
    Missing,
}

fn claim(said: Option<Option<PublicKey>>, key: Option<PublicKey>) -> Claim {
    match said {
        None if key.is_some() => Claim::Missing,
        Some(said) if said != key => Claim::False,
        _ => Claim::True,
    }
}

/// The value of an annotation with addresses; `None` removes it.
fn joined(addresses: &[IpAddr]) -> Option<String> {
    let words: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    (!words.is_empty()).then(|| words.join(","))
}

/// Sends a value, unless the channel already holds it.
fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}

/// Waits for the shutdown signal.
async fn drained(drain: &mut watch::Receiver<bool>) {
    drain.wait_for(|drain| *drain).await.ok();
}

/// Blocks unencrypted Pod traffic on a node with encryption, before it has Pods.
///
/// # Errors
/// [`NetError`].
pub async fn prepare(config: &RoutesConfig) -> Result<(), NetError> {
    match config.encryption {
        Encryption::None => Ok(()),
        Encryption::WireGuard => {
            Network::open()?.close_pod_routes(&config.instance, &config.cluster_cidrs).await
        }
    }
}

/// Maintains a node's routes until `drain` is signalled. Call [`prepare`] first.
///
/// # Errors
/// [`NetError`], only at startup.
pub async fn run(
    config: RoutesConfig,
    informers: Informers,
    mut drain: watch::Receiver<bool>,
) -> Result<(), NetError> {
    let (send, mut node_changes) = mpsc::channel(MAX_ITEMS);
    let mut tasks = JoinSet::new();
    tasks.spawn(informers.subscribe(Scope::network_of_nodes(), send));

    let network = Network::open()?;
    let mut kernel = RouteWatch::open()?;
    let tunnel_rules = network.watch_tunnel_rules(&config.instance)?;
    let (transit, transit_rules) = TransitGuard::open(&config.instance, &config.cluster_cidrs)?;
    // The machine's forwarding settings may change.
    let mut resync = tokio::time::interval(HostNetwork::current().resync_period());
    resync.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut routes =
        Routes::start(config, network, transit, informers.client(), &mut tasks).await?;

    loop {
        let needs_retry = routes.nodes.is_synced() && !routes.done;
        tokio::select! {
            Some((_, change)) = node_changes.recv() => {
                match routes.nodes.apply(&change) {
                    Ok(has_changed) => routes.done &= !has_changed,
                    Err(error) => warn!(%error, "failed to decode a Node; ignoring it"),
                }
                if node_changes.is_empty() {
                    routes.commit().await;
                }
            }
            Ok(()) = routes.config.pod_routers.changed() => {
                routes.done = false;
                routes.commit().await;
            }
            Ok(()) = routes.probe_results.changed() => {
                routes.done = false;
                routes.commit().await;
            }
            () = kernel.changed(), if routes.done => {
                if let Err(error) = routes.compare().await {
                    warn!(%error, "failed to compare the routes to other nodes with the kernel's");
                    routes.done = false;
                }
                if !routes.drifted.is_empty() {
                    kernel.count_repair();
                }
                routes.commit().await;
            }
            () = tunnel_rules.drifted() => {
                routes.done = false;
                routes.commit().await;
            }
            () = transit_rules.drifted() => {
                routes.transit.invalidate();
                routes.guard_transit(&[]);
            }
            _ = resync.tick() => routes.guard_transit(&[]),
            () = tokio::time::sleep(RETRY), if needs_retry => routes.commit().await,
            () = drained(&mut drain) => return Ok(()),
        }
    }
}

impl Routes {
    /// Reads the kernel's state, and adds the prober and the annotation writer to `tasks`.
    async fn start(
        config: RoutesConfig,
        network: Network,
        transit: TransitGuard,
        client: &Client,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, NetError> {
        let key = match config.encryption {
            Encryption::None => None,
            Encryption::WireGuard => Some(network.wireguard(&config.instance).await?),
        };

        // The previous process's routes stay until probes say otherwise.
        let tunnelled = network.tunnelled_ranges(&config.instance).await?;
        let inherited = Selection { tunnelled, probes_tunnel: false };
        let (results, probe_results) = watch::channel((inherited, PathReport::default()));
        let (probe_targets, targets) = watch::channel(None);
        tasks.spawn(probing::run(targets, results));

        let (annotations, wanted) = watch::channel(Value::Null);
        tasks.spawn(annotations::publish(client.clone(), config.node_name.clone(), wanted));

        Ok(Self {
            config,
            network,
            transit,
            key,
            nodes: NodeTable::default(),
            client: client.clone(),
            annotations,
            probe_targets,
            probe_results,
            tunnel_error: None,
            done: false,
            applied: None,
            installed: BTreeSet::new(),
            drifted: Vec::new(),
            failure: String::new(),
            started: Instant::now(),
        })
    }

    /// Applies pending changes, once the Node watch has synced.
    async fn commit(&mut self) {
        if self.done || !self.nodes.is_synced() {
            return;
        }
        match self.try_commit().await {
            Ok(()) => self.failure.clear(),
            Err(error) if error.to_string() == self.failure => {}
            Err(error) => {
                warn!(%error, "failed to change the routes to other nodes; will retry");
                self.failure = error.to_string();
            }
        }
    }

    async fn try_commit(&mut self) -> Result<(), NetError> {
        self.restore_key().await?;
        if self.ensure_key_annotation().await {
            // Inherited routers need one more commit after the time for their sessions.
            let is_early = self.started.elapsed() < SESSIONS_BACK;
            self.sync().await?;
            self.done = !is_early || self.published_routers().is_empty();
        }
        Ok(())
    }

    /// Recreates a WireGuard link that was deleted. Its key went with it.
    async fn restore_key(&mut self) -> Result<(), NetError> {
        let Some(known) = self.key else { return Ok(()) };
        let key = self.network.wireguard(&self.config.instance).await?;
        if key != known {
            HostNetwork::current().restored("the WireGuard link, with a new key");
            (self.key, self.done) = (Some(key), false);
        }
        Ok(())
    }

    /// The connected subnets, the route plan and the uplink's MTU.
    async fn plan(&self) -> Result<(Vec<Cidr>, (RoutePlan, u32)), NetError> {
        let links = self.network.neighbourhoods().await?;
        let selection = self.probe_results.borrow().0.clone();

        let mut plan = self.nodes.selected_routes(&self.config.node_name, &links, &selection);
        plan.note_sessions(&self.routers(&links));
        plan.encrypt(&self.config.cluster_cidrs);
        if self.config.routing.is_some() {
            let foreign = self.network.foreign_routes(&plan.own_pods).await?;
            plan.reject_unused_addresses(&foreign);
        }

        let mtu = self.network.mtu_of(&plan.local_addresses).await?;
        Ok((links, (plan, mtu)))
    }

    /// Checks whether a commit is needed after the kernel's state has changed. It writes no route
    /// itself, so a commit's own notifications cause no loop.
    async fn compare(&mut self) -> Result<(), NetError> {
        self.restore_key().await?;
        let (links, wanted) = self.plan().await?;
        if self.applied.as_ref() != Some(&wanted) {
            self.done = false;
            return Ok(());
        }
        self.drifted = self.network.drifted_pod_routes(&self.config.instance, &wanted.0).await?;
        self.done &= self.drifted.is_empty();

        self.configure_uplinks(&wanted.0).await;
        self.open_tunnel_for_probes(&wanted.0).await;
        self.publish(&wanted.0, &links).await
    }

    /// Whether the Node's annotations have this node's key and endpoints (or none, without
    /// encryption). Other nodes and the plan rely on them. If not, patches them; the watch reports
    /// the change.
    async fn ensure_key_annotation(&self) -> bool {
        let name = &self.config.node_name;
        let endpoints = if self.key.is_some() { &self.config.external_ips[..] } else { &[] };
        let has_endpoints = self.nodes.wireguard_endpoints(name).is_none_or(|it| it == endpoints);
        match claim(self.nodes.wireguard_key(name), self.key) {
            Claim::True if has_endpoints => return true,
            Claim::Missing => return false,
            Claim::True | Claim::False => {}
        }

        let key = self.key.map(|key| key.to_string());
        let annotations = json!({WIREGUARD_KEY: key, WIREGUARD_ENDPOINTS: joined(endpoints)});
        if let Err(error) = self.annotate(annotations).await {
            warn!(%error, "failed to publish the Node's WireGuard key");
        }
        false
    }

    /// The on-link routers that have the node's Pod CIDRs over an established session.
    fn routers(&self, links: &[Cidr]) -> Vec<IpAddr> {
        let mut routers: Vec<IpAddr> = self.config.pod_routers.borrow().values().copied().collect();
        routers.retain(|router| links.iter().any(|link| link.contains(*router)));
        routers
    }

    /// The routers in the Node's annotation.
    fn published_routers(&self) -> &[IpAddr] {
        self.nodes.pod_routers(&self.config.node_name).unwrap_or_default()
    }

    /// The routers for that annotation. The previous process's stay while sessions may come back.
    fn routers_to_publish(&self, links: &[Cidr]) -> Vec<IpAddr> {
        let routers = self.routers(links);
        let awaits_sessions = routers.is_empty() && self.started.elapsed() < SESSIONS_BACK;
        if awaits_sessions { self.published_routers().to_vec() } else { routers }
    }

    /// Updates the routes.
    async fn sync(&mut self) -> Result<(), NetError> {
        let (links, wanted) = self.plan().await?;
        self.applied.take_if(|applied| *applied != wanted);
        let (plan, mtu) = wanted;
        self.installed.retain(|route| plan.routes.contains(route));
        // A commit for another reason may be the first to see that routes were changed.
        if self.drifted.is_empty() {
            self.drifted = self.find_drift(&plan).await?;
        }

        let result = self.network.set_pod_routes(&self.config.instance, &plan).await;
        if result.is_ok() {
            self.configure_uplinks(&plan).await;
            self.open_tunnel_for_probes(&plan).await;
        }
        // Also after a failure, which a changed setting or a probe result may be needed to end.
        self.publish(&plan, &links).await?;
        let counts = result?;

        let has_peers = plan.routes.iter().any(|route| !plan.own_pods.contains(&route.pods));
        if counts.removed > 0 || (counts.added > 0 && has_peers) {
            info!(
                added = counts.added,
                removed = counts.removed,
                "updated routes to other nodes' Pods"
            );
        }

        if let [first, rest @ ..] = &std::mem::take(&mut self.drifted)[..] {
            let more =
                if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
            HostNetwork::current().restored(&format!("routes to other nodes: {first}{more}"));
        }
        self.installed.clone_from(&plan.routes);
        self.applied = Some((plan, mtu));
        Ok(())
    }

    /// The routes in which the kernel differs from `plan`, apart from the plan's own changes.
    async fn find_drift(&self, plan: &RoutePlan) -> Result<Vec<PodRoute>, NetError> {
        let is_new_plan = self.applied.is_none();
        if is_new_plan && self.installed.is_empty() {
            return Ok(Vec::new());
        }

        let mut drifted = self.network.drifted_pod_routes(&self.config.instance, plan).await?;
        if is_new_plan {
            drifted.retain(|route| self.installed.contains(route));
        }
        Ok(drifted)
    }

    /// The rules against transit come first. If they fail, Pods still need the forwarding.
    async fn forward_from_uplinks(&mut self, plan: &RoutePlan) -> Result<(), NetError> {
        let uplinks = self.network.uplink_names(&plan.local_addresses).await?;
        self.guard_transit(&uplinks);
        uplinks.iter().try_for_each(|link| self.network.forward_from(link))
    }

    fn guard_transit(&mut self, uplinks: &[String]) {
        if let Err(error) = self.transit.sync(uplinks) {
            warn!(%error, "the node may forward between other machines; will retry");
        }
    }

    async fn configure_uplinks(&mut self, plan: &RoutePlan) {
        if let Err(error) = self.forward_from_uplinks(plan).await {
            warn!(
                %error,
                "failed to enable forwarding; traffic from other machines may not reach Pods"
            );
        }
        if let Err(error) = self.network.ignore_redirects(plan).await {
            warn!(%error, "failed to turn off ICMP redirects, which can divert Pod traffic");
        }
    }

    async fn open_tunnel_for_probes(&mut self, plan: &RoutePlan) {
        let opened = self.network.open_tunnel_for_probes(&self.config.instance, plan).await;
        let error = opened.err().map(|error| {
            format!("failed to {error}; it needs the kernel module vxlan and a free UDP port 4790")
        });

        if let Some(error) = error.as_ref().filter(|_| error != self.tunnel_error) {
            warn!("{error}");
        }
        self.tunnel_error = error;
    }

    /// Passes the plan's paths to the prober, and the subnets, routers and results to the Node.
    async fn publish(&self, plan: &RoutePlan, links: &[Cidr]) -> Result<(), NetError> {
        // The Node is not registered yet.
        if plan.local_addresses.is_empty() {
            return Ok(());
        }

        let sources = ProbeSources {
            links: self.network.probe_links(&self.config.instance, plan).await?,
            are_routed: plan.paths.iter().any(|path| path.router.is_some()),
        };
        let targets = Targets { paths: plan.paths.clone(), sources };
        send_if_changed(&self.probe_targets, Some(targets));

        let mut report = self.probe_results.borrow().1.clone();
        report.tunnel_error.clone_from(&self.tunnel_error);
        let is_encrypted = self.key.is_some();
        let routing = if is_encrypted { None } else { self.config.routing };
        let mut sources = self.network.sibling_addresses(&plan.local_addresses).await?;
        sources.truncate(MAX_SOURCE_ADDRESSES);
        let routers = self.routers_to_publish(links);
        let annotations = json!({
            POD_ROUTERS: joined(&routers),
            LINKS: links_annotation(links),
            SOURCE_ADDRESSES: joined(&sources),
            POD_ROUTING: routing.map(PodRouting::name),
            PATH_REPORT: report.annotation(),
        });

        if self.nodes.pod_routing(&self.config.node_name) == routing
            && self.published_routers() == routers
        {
            send_if_changed(&self.annotations, annotations);
        } else {
            // Written even if unchanged: the Node may have lost its annotations.
            self.annotations.send_replace(annotations);
        }
        Ok(())
    }

    /// Sets annotations of the Node.
    async fn annotate(&self, annotations: Value) -> Result<(), ClientError> {
        annotations::patch(&self.client, &self.config.node_name, annotations).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announced_wireguard_key_is_compared_with_the_local_key() {
        let [old, key] = [1, 2].map(|byte| PublicKey([byte; 32]));
        assert_eq!(claim(None, Some(key)), Claim::Missing);
        assert_eq!(claim(None, None), Claim::True);
        assert_eq!(claim(Some(None), Some(key)), Claim::False);
        assert_eq!(claim(Some(Some(old)), Some(key)), Claim::False);
        assert_eq!(claim(Some(Some(old)), None), Claim::False);
        assert_eq!(claim(Some(Some(key)), Some(key)), Claim::True);
    }
}
