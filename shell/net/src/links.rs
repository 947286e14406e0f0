//! Repairs drift on knarr's network interfaces: link state, addresses, neighbour entries, host
//! routes and sysctls. [`knarr_kube_proxy_core::links`] decides what to change.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;

use futures_util::TryStreamExt;
use knarr_kube_proxy_core::links::{LinkChange, LinkSpec, LinkState, Mac, Sysctl, local_mac};
use knarr_sync::lock;
use netlink_packet_route::address::AddressAttribute;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourState};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage};
use nix::net::if_::if_indextoname;
use rtnetlink::{LinkBridge, LinkUnspec};

use crate::monitor::{KernelChange, Monitor};
use crate::veth::{NetError, Network, PodEnd, add_address, during, find, lost, neighbour};

/// `RTPROT_KERNEL`: the routes that come with addresses.
const KERNEL_PROTOCOL: u8 = 2;
/// Leaves time to restore a sysctl within two seconds.
const SYSCTL_POLL: std::time::Duration = std::time::Duration::from_millis(1500);
/// The metric of an IPv6 route that was added without one.
const IPV6_METRIC: u32 = 1024;

/// What to do when a link is gone.
#[derive(Clone, Debug, Default)]
pub(crate) enum Origin {
    /// Forget it: it belongs to another program, or its owner recreates it.
    #[default]
    Other,
    /// Recreate it as a bridge.
    Bridge,
    /// Recreate it as a veth pair.
    Pod(PodEnd),
}

/// A link that is reconciled.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeptLink {
    pub(crate) spec: LinkSpec,
    pub(crate) origin: Origin,
}

/// The links of the namespace by name, and the link of each host route.
#[derive(Default)]
struct Observed {
    links: BTreeMap<String, LinkState>,
    routes: BTreeMap<IpAddr, String>,
}

/// A MAC address for the request that creates a link; see [`local_mac`].
///
/// # Errors
/// The kernel gives no random bytes.
pub fn random_mac() -> Result<Mac, NetError> {
    let mut random = [0; 6];
    getrandom::fill(&mut random)
        .map_err(|error| error.to_string())
        .map_err(during("pick a MAC"))?;
    Ok(local_mac(random))
}

fn sysctl_path(link: &str, sysctl: Sysctl) -> String {
    let (protocol, name, _) = sysctl.row();
    format!("/proc/sys/net/{protocol}/conf/{link}/{name}")
}

/// Writes a sysctl. One of IPv6 may be missing: the kernel is older, or IPv6 is disabled.
pub(crate) fn write_sysctl(link: &str, sysctl: Sysctl) -> Result<(), NetError> {
    let (path, (protocol, _, value)) = (sysctl_path(link, sysctl), sysctl.row());
    match std::fs::write(&path, value) {
        Err(error) if error.kind() == ErrorKind::NotFound && protocol == "ipv6" => Ok(()),
        written => written.map_err(during(format!("write {path}"))),
    }
}

fn sysctl_holds(link: &str, sysctl: Sysctl) -> bool {
    let value = std::fs::read_to_string(sysctl_path(link, sysctl));
    value.ok().is_none_or(|value| value.trim() == sysctl.row().2)
}

/// The sysctls of one of knarr's links that carries packets of these addresses' families.
pub(crate) fn router_sysctls(addresses: impl IntoIterator<Item = IpAddr>) -> BTreeSet<Sysctl> {
    let has_v6 = addresses.into_iter().any(|address| address.is_ipv6());
    Sysctl::ROUTER.into_iter().filter(|sysctl| has_v6 || *sysctl != Sysctl::ForwardV6).collect()
}

/// The prefix length of a single address.
pub(crate) fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Parses a link message: its name, the index of its bridge, and its state.
pub(crate) fn read_link(link: &LinkMessage) -> (String, Option<u32>, LinkState) {
    let (index, up) = (link.header.index, link.header.flags.contains(LinkFlags::Up));
    let (mut name, mut bridge) = (String::new(), None);
    let mut state = LinkState { index, up, ..LinkState::default() };
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::IfName(own) => name.clone_from(own),
            LinkAttribute::Address(mac) => state.mac = mac[..].try_into().ok(),
            LinkAttribute::Mtu(mtu) => state.mtu = *mtu,
            LinkAttribute::Controller(index) => bridge = Some(*index),
            _ => {}
        }
    }
    (name, bridge, state)
}

/// The destination and link of a route that could conflict with a Pod's host route.
fn host_route(route: &RouteMessage) -> Option<(IpAddr, u32)> {
    let (mut destination, mut link, mut metric) = (None, None, 0);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(v4)) => destination = Some((*v4).into()),
            RouteAttribute::Destination(RouteAddress::Inet6(v6)) => {
                destination = Some((*v6).into());
            }
            RouteAttribute::Oif(index) => link = Some(*index),
            RouteAttribute::Priority(priority) => metric = *priority,
            _ => {}
        }
    }
    let destination: IpAddr = destination?;
    let is_in_place = route.header.table == RouteHeader::RT_TABLE_MAIN
        && route.header.destination_prefix_length == host_prefix(destination)
        && metric == if destination.is_ipv4() { 0 } else { IPV6_METRIC };
    is_in_place.then_some((destination, link?))
}

fn neighbour_entry(attributes: &[NeighbourAttribute]) -> Option<(IpAddr, Mac)> {
    let (mut address, mut mac) = (None, None);
    for attribute in attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => {
                address = Some((*v4).into());
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => {
                address = Some((*v6).into());
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes[..].try_into().ok(),
            _ => {}
        }
    }
    address.zip(mac)
}

impl Network {
    /// Reads all links, with the sysctls that `kept` has.
    async fn observe(&self, kept: &BTreeMap<String, KeptLink>) -> Result<Observed, NetError> {
        let all: Result<Vec<_>, _> = self.host.link().get().execute().try_collect().await;
        let mut links: BTreeMap<u32, _> = (all.map_err(during("list links"))?.iter())
            .map(|link| (link.header.index, read_link(link)))
            .collect();
        let mut addresses = self.host.address().get().execute();
        while let Some(found) = addresses.try_next().await.map_err(during("list addresses"))? {
            let Some((_, _, state)) = links.get_mut(&found.header.index) else { continue };
            state.addresses.extend(found.attributes.iter().filter_map(|one| match one {
                AddressAttribute::Address(ip) => Some(*ip),
                _ => None,
            }));
        }
        let mut neighbours = self.host.neighbours().get().execute();
        while let Some(found) = neighbours.try_next().await.map_err(during("list neighbours"))? {
            if let Some((_, _, state)) = links.get_mut(&found.header.ifindex)
                && found.header.state == NeighbourState::Permanent
            {
                state.neighbours.extend(neighbour_entry(&found.attributes));
            }
        }
        let name_of = |index| links.get(&index).map(|(name, ..)| name.clone());
        let routes = self.routes_where(|route| host_route(route).is_some()).await?;
        let routes = routes.iter().filter_map(host_route);
        let routes = routes.filter_map(|(ip, link)| Some((ip, name_of(link)?))).collect();
        let complete = |(name, bridge, state): &(String, Option<u32>, LinkState)| {
            let wanted = kept.get(name).into_iter().flat_map(|link| &link.spec.sysctls);
            let sysctls = wanted.copied().filter(|sysctl| sysctl_holds(name, *sysctl)).collect();
            (name.clone(), LinkState { bridge: bridge.and_then(name_of), sysctls, ..state.clone() })
        };
        Ok(Observed { links: links.values().map(complete).collect(), routes })
    }

    pub(crate) async fn apply(
        &self,
        (index, name): (u32, &str),
        changes: &[LinkChange],
    ) -> Result<(), NetError> {
        for change in changes {
            let link = LinkUnspec::new_with_index(index);
            let set = |link| async move {
                let set = self.host.link().set(link).execute().await;
                set.map_err(during(format!("set {change} of {name}")))
            };
            match change {
                LinkChange::Mac(mac) => set(link.address(mac.to_vec()).build()).await?,
                LinkChange::Mtu(mtu) => set(link.mtu(*mtu).build()).await?,
                LinkChange::Up => set(link.up().build()).await?,
                LinkChange::Bridge(bridge) => {
                    let bridge = find(&self.host, bridge).await?.ok_or_else(|| lost(bridge))?;
                    set(link.controller(bridge.index).build()).await?;
                    self.reflect(index, name).await?;
                }
                LinkChange::Sysctl(sysctl) => write_sysctl(name, *sysctl)?,
                LinkChange::Address(ip, bits) => add_address(&self.host, index, *ip, *bits).await?,
                LinkChange::Neighbour(ip, mac) => neighbour(&self.host, index, *ip, mac).await?,
                LinkChange::Route(ip) => self.route(index, *ip).await?,
                LinkChange::RouteConflict(ip, other) => {
                    let why = format!(
                        "{other} of another knarr instance has it; give each cluster on this \
                         machine its own --cluster-cidr"
                    );
                    return Err(during(format!("route {ip}"))(why));
                }
            }
        }
        Ok(())
    }

    /// Applies all of a spec to a link, of which only the link message was read.
    pub(crate) async fn set_up(&self, name: &str, spec: &LinkSpec) -> Result<(), NetError> {
        let state = find(&self.host, name).await?.ok_or_else(|| lost(name))?;
        self.apply((state.index, name), &spec.changes(name, &state, &BTreeMap::new())).await
    }

    /// Applies a spec to a link that exists, and reconciles the link from now on.
    pub(crate) async fn manage(&self, name: &str, link: KeptLink) -> Result<(), NetError> {
        self.forget(name).await;
        self.set_up(name, &link.spec).await?;
        lock(&self.shared.links).insert(name.to_owned(), link);
        Ok(())
    }

    /// Stops reconciling a link, and waits for a repair of it that may be under way.
    pub(crate) async fn forget(&self, name: &str) {
        let was_kept = lock(&self.shared.links).remove(name).is_some();
        if was_kept {
            drop(self.shared.repairing.lock().await);
        }
    }

    /// Sets sysctls of any link, and reconciles them from now on.
    pub(crate) fn manage_sysctls(&self, link: &str, sysctls: &[Sysctl]) -> Result<(), NetError> {
        let mut links = lock(&self.shared.links);
        let kept = &mut links.entry(link.to_owned()).or_default().spec.sysctls;
        for sysctl in sysctls {
            if !kept.contains(sysctl) {
                write_sysctl(link, *sysctl)?;
                kept.insert(*sysctl);
            }
        }
        Ok(())
    }

    /// Creates a bridge unless it exists, and reconciles it from now on.
    pub(crate) async fn manage_bridge(&self, name: &str, spec: LinkSpec) -> Result<(), NetError> {
        let existing = find(&self.host, name).await?.and_then(|link| link.mac);
        let spec = LinkSpec { up: true, mac: Some(existing.map_or_else(random_mac, Ok)?), ..spec };
        if existing.is_none() {
            self.create_bridge(name, &spec).await?;
        }
        self.manage(name, KeptLink { spec, origin: Origin::Bridge }).await
    }

    async fn create_bridge(&self, name: &str, spec: &LinkSpec) -> Result<(), NetError> {
        let mut bridge = LinkBridge::new(name).build();
        bridge.attributes.extend(spec.mac.map(|mac| LinkAttribute::Address(mac.to_vec())));
        self.host.link().add(bridge).execute().await.map_err(during(format!("create link {name}")))
    }

    /// Repairs one link, and returns a description of the repair, if any.
    async fn repair(
        &self,
        (name, link): (&str, &KeptLink),
        observed: &Observed,
    ) -> Result<Option<String>, NetError> {
        if let Some(state) = observed.links.get(name) {
            let changes = link.spec.changes(name, state, &observed.routes);
            self.apply((state.index, name), &changes).await?;
            let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
            return Ok((!changes.is_empty()).then(|| format!("{name} ({})", changes.join(", "))));
        }
        // A dump can miss a link while others are added or removed.
        if find(&self.host, name).await?.is_some() {
            return Ok(None);
        }
        match &link.origin {
            Origin::Bridge => self.create_bridge(name, &link.spec).await?,
            Origin::Pod(pod) if pod.exists() => self.create_pod_link(name, &link.spec, pod).await?,
            Origin::Pod(_) | Origin::Other => {
                lock(&self.shared.links).remove(name);
                return Ok(None);
            }
        }
        self.set_up(name, &link.spec).await?;
        Ok(Some(format!("{name} (deleted)")))
    }

    /// Compares all kept links once, and repairs them.
    async fn repair_all(&self) -> Result<Outcome, NetError> {
        let _repairing = self.shared.repairing.lock().await;
        let kept = lock(&self.shared.links).clone();
        let observed = self.observe(&kept).await?;
        let mut outcome = Outcome::default();
        for (name, link) in &kept {
            match self.repair((name, link), &observed).await {
                Ok(restored) => outcome.restored.extend(restored),
                // A link that disappeared with its Pod cannot be repaired, and need not be.
                Err(_) if matches!(&link.origin, Origin::Pod(pod) if !pod.exists()) => {}
                Err(error) => outcome.failures.push(error.to_string()),
            }
        }
        Ok(outcome)
    }

    /// Whether the link with this index has neighbour entries of ours.
    fn has_peers(&self, index: u32) -> bool {
        let Ok(name) = if_indextoname(index) else { return false };
        let links = lock(&self.shared.links);
        links.get(&*name.to_string_lossy()).is_some_and(|link| !link.spec.peers.is_empty())
    }

    /// Waits until a sysctl without notifications has changed.
    async fn sysctl_drift(&self) {
        loop {
            tokio::time::sleep(SYSCTL_POLL).await;
            let mut polled = Vec::new();
            for (name, link) in lock(&self.shared.links).iter() {
                let silent = link.spec.sysctls.iter().filter(|sysctl| !sysctl.has_notification());
                polled.extend(silent.map(|sysctl| (name.clone(), *sysctl)));
            }
            if polled.iter().any(|(link, sysctl)| !sysctl_holds(link, *sysctl)) {
                return;
            }
        }
    }

    /// Reconciles the links that this process configured in the namespace, forever.
    ///
    /// # Errors
    /// Only at startup: notifications cannot be subscribed to.
    pub async fn reconcile_links(self) -> Result<std::convert::Infallible, NetError> {
        let mut monitor = Monitor::routes().map_err(during("subscribe to link changes"))?;
        let mut reported = Vec::new();
        loop {
            let failed = |error: NetError| Outcome {
                failures: vec![error.to_string()],
                ..Outcome::default()
            };
            let outcome = self.repair_all().await.unwrap_or_else(failed);
            if !outcome.restored.is_empty() {
                monitor.count_repair();
                self.shared.restored(&format!("link {}", list(&outcome.restored)));
            }
            if !outcome.failures.is_empty() {
                monitor.retry();
                if outcome.failures != reported {
                    let message = format!("failed to {}; will retry", list(&outcome.failures));
                    self.shared.warn("HostNetworkRestoreFailed", message);
                }
            }
            reported = outcome.failures;
            let matters = |change| match change {
                KernelChange::Link | KernelChange::AddressRemoved | KernelChange::Sysctl => true,
                KernelChange::Route { protocol, prefix } => {
                    protocol != KERNEL_PROTOCOL && matches!(prefix, 32 | 128)
                }
                KernelChange::Neighbour { link } => self.has_peers(link),
                KernelChange::AddressAdded { .. } | KernelChange::Firewall => false,
            };
            tokio::select! {
                () = monitor.next(matters) => {}
                () = self.sysctl_drift() => {}
            }
        }
    }
}

/// The result of one comparison.
#[derive(Default)]
struct Outcome {
    restored: Vec<String>,
    failures: Vec<String>,
}

/// The first few items, short enough for an Event.
fn list(items: &[String]) -> String {
    const SHOWN: usize = 4;
    let shown = items[..items.len().min(SHOWN)].join(", ");
    match items.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
