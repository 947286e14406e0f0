//! Routes to other nodes' Pods: watches Nodes and installs the routes that `core/kube-proxy` plans.
//!
//! Routes that the kernel or another program removes are restored. The routes stay on exit, so
//! traffic keeps flowing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::Cidr;
use knarr_client::{Client, ClientError, PatchType};
use knarr_informer::{Informers, Scope};
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::{
    LINKS, NodeTable, POD_ROUTERS, PodRoute, PublicKey, RoutePlan, WIREGUARD_ENDPOINTS,
    WIREGUARD_KEY,
};
use knarr_net::{HostNetwork, NetError, Network, RouteWatch};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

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
    nodes: NodeTable,
    client: Client,
    /// The published value of the Node's links annotation.
    told: String,
    /// This node's WireGuard key, if it encrypts.
    key: Option<PublicKey>,
    /// Whether the kernel's routes are up to date.
    done: bool,
    /// The last applied plan, and the uplink's MTU at that time.
    applied: Option<(RoutePlan, u32)>,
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
    let (send, mut items) = mpsc::channel(MAX_ITEMS);
    let mut subscription = JoinSet::new();
    subscription.spawn(informers.subscribe(Scope::network_of_nodes(), send));
    let network = Network::open()?;
    let (mut kernel, table) = (RouteWatch::open()?, network.watch_tunnel_rules(&config.instance)?);
    let key = match config.encryption {
        Encryption::None => None,
        Encryption::WireGuard => Some(network.wireguard(&config.instance).await?),
    };
    let mut routes = Routes {
        config,
        network,
        key,
        nodes: NodeTable::default(),
        client: informers.client().clone(),
        told: String::new(),
        done: false,
        applied: None,
        drifted: Vec::new(),
        failure: String::new(),
        started: Instant::now(),
    };
    loop {
        let waits = routes.nodes.is_synced() && !routes.done;
        tokio::select! {
            Some((_, change)) = items.recv() => {
                match routes.nodes.apply(&change) {
                    Ok(any) => routes.done &= !any,
                    Err(error) => warn!(%error, "failed to decode a Node; ignoring it"),
                }
                if items.is_empty() {
                    routes.commit().await;
                }
            }
            Ok(()) = routes.config.pod_routers.changed() => {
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
            () = table.drifted() => {
                routes.done = false;
                routes.commit().await;
            }
            () = tokio::time::sleep(RETRY), if waits => routes.commit().await,
            () = drained(&mut drain) => return Ok(()),
        }
    }
}

impl Routes {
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
            let links = self.sync().await?;
            self.done = self.ensure_routers_annotation(&links).await;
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
        let mut plan = self.nodes.routes(&self.config.node_name, &links);
        plan.encrypt(&self.config.cluster_cidrs);
        let mtu = self.network.mtu_of(&plan.own).await?;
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
        self.follow_uplinks(&wanted.0.own, &links).await;
        Ok(())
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

    /// Like [`Self::ensure_key_annotation`], for the on-link routers with the node's Pod CIDRs.
    async fn ensure_routers_annotation(&self, links: &[Cidr]) -> bool {
        let mut routers: Vec<IpAddr> = self.config.pod_routers.borrow().values().copied().collect();
        routers.retain(|router| links.iter().any(|link| link.contains(*router)));
        if self.nodes.pod_routers(&self.config.node_name).is_none_or(|said| said == routers) {
            return true;
        }
        if routers.is_empty() && self.started.elapsed() < SESSIONS_BACK {
            return false;
        }
        if let Err(error) = self.annotate(json!({POD_ROUTERS: joined(&routers)})).await {
            warn!(%error, "failed to publish the Node's BGP routers");
        }
        false
    }

    /// Updates the routes and returns the connected subnets.
    async fn sync(&mut self) -> Result<Vec<Cidr>, NetError> {
        let (links, wanted) = self.plan().await?;
        self.applied.take_if(|applied| *applied != wanted);
        let (plan, mtu) = wanted;
        // A commit for another reason may be the first to see that routes were changed.
        if self.applied.is_some() && self.drifted.is_empty() {
            self.drifted = self.network.drifted_pod_routes(&self.config.instance, &plan).await?;
        }
        let done = self.network.set_pod_routes(&self.config.instance, &plan).await?;
        if done.added + done.removed > 0 {
            info!(
                added = done.added,
                removed = done.removed,
                "updated routes to other nodes' Pods"
            );
        }
        if let [first, rest @ ..] = &std::mem::take(&mut self.drifted)[..] {
            let more =
                if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
            HostNetwork::current().restored(&format!("routes to other nodes: {first}{more}"));
        }
        self.follow_uplinks(&plan.own, &links).await;
        self.applied = Some((plan, mtu));
        Ok(links)
    }

    async fn follow_uplinks(&mut self, own: &[IpAddr], links: &[Cidr]) {
        if let Err(error) = self.network.forward_from_uplinks(own).await {
            warn!(
                %error,
                "failed to enable forwarding; traffic from other machines may not reach Pods"
            );
        }
        if !own.is_empty() {
            self.publish_links(links).await;
        }
    }

    /// Publishes the connected subnets on the Node, for path tracing. Host routes, such as those of
    /// Pods, are left out.
    async fn publish_links(&mut self, links: &[Cidr]) {
        let wide = |link: &&Cidr| link.prefix() < link.family().bits();
        let ranges = links.iter().filter(wide).filter(|link| !link.network().is_loopback());
        let ranges: BTreeSet<String> = ranges.map(ToString::to_string).collect();
        let links = ranges.into_iter().collect::<Vec<_>>().join(",");
        if links == self.told {
            return;
        }
        match self.annotate(json!({LINKS: links})).await {
            Ok(()) => self.told = links,
            Err(error) => warn!(%error, "failed to publish the Node's link networks"),
        }
    }

    /// Sets annotations of the Node.
    async fn annotate(&self, annotations: Value) -> Result<(), ClientError> {
        let key = ObjectKey::new("", &self.config.node_name);
        let patch = json!({"metadata": {"annotations": annotations}});
        self.client.patch(NodeTable::NODES, &key, "", PatchType::Merge, &patch).await.map(drop)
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
