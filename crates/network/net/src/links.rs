//! Repairs drift on knarr's network interfaces: link state, addresses, neighbour entries, host
//! routes and sysctls. [`knarr_host_network_core::links`] decides what to change.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;

use knarr_host_network_core::links::{LinkChange, LinkSpec, LinkState, Mac, Sysctl, local_mac};
use knarr_os::sync::lock;
use nix::net::if_::if_indextoname;

use crate::monitor::{KernelChange, Monitor};
use crate::nfnetlink::Messages;
use crate::rtnetlink::{Link, MAIN_TABLE, Route, Rtnetlink, link};
use crate::veth::{NetError, Network, PodEnd, add_address, during, lost, neighbour, refused};

/// `RTPROT_KERNEL`: the routes that come with addresses.
const KERNEL_PROTOCOL: u8 = 2;
/// The sysctl poll interval, short enough to restore one within two seconds.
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
pub(crate) struct ManagedLink {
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

pub(crate) fn sysctl_path(link: &str, sysctl: Sysctl) -> String {
    let (protocol, name, _) = sysctl.row();
    format!("/proc/sys/net/{protocol}/conf/{link}/{name}")
}

/// Writes a sysctl. An IPv6 sysctl may be missing, on an older kernel or with IPv6 disabled.
pub(crate) fn write_sysctl(link: &str, sysctl: Sysctl) -> Result<(), NetError> {
    let path = sysctl_path(link, sysctl);
    let (protocol, _, value) = sysctl.row();
    match std::fs::write(&path, value) {
        Err(error) if error.kind() == ErrorKind::NotFound && protocol == "ipv6" => Ok(()),
        written => written.map_err(during(format!("write {path}"))),
    }
}

fn sysctl_holds(link: &str, sysctl: Sysctl) -> bool {
    let value = std::fs::read_to_string(sysctl_path(link, sysctl));
    value.ok().is_none_or(|value| value.trim() == sysctl.row().2)
}

/// The sysctls for a knarr link that forwards packets of these addresses' IP families.
pub(crate) fn router_sysctls(addresses: impl IntoIterator<Item = IpAddr>) -> BTreeSet<Sysctl> {
    let has_v6 = addresses.into_iter().any(|address| address.is_ipv6());
    Sysctl::ROUTER.into_iter().filter(|sysctl| has_v6 || *sysctl != Sysctl::ForwardV6).collect()
}

/// The prefix length of a single address.
pub(crate) fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// The part of a link's state that is in its link message, without its bridge.
pub(crate) fn link_state(link: &Link) -> LinkState {
    let up = link.flags & link::UP != 0;
    let mac = link.mac[..].try_into().ok();
    LinkState { index: link.index, up, mac, mtu: link.mtu, ..LinkState::default() }
}

/// The destination and link of a route that could conflict with a Pod's host route.
fn host_route(route: &Route) -> Option<(IpAddr, u32)> {
    let metric = if route.destination.is_ipv4() { 0 } else { IPV6_METRIC };
    let is_in_place = route.table == MAIN_TABLE
        && route.prefix == host_prefix(route.destination)
        && route.priority.unwrap_or(0) == metric;
    is_in_place.then_some((route.destination, route.link?))
}

impl Network {
    /// Reads all links, with the sysctls that `kept` has.
    async fn observe(&self, kept: &BTreeMap<String, ManagedLink>) -> Result<Observed, NetError> {
        let mut links = BTreeMap::new();
        for link in &self.all_links().await? {
            links.insert(link.index, (link.name.clone(), link.master, link_state(link)));
        }
        for assigned in self.all_addresses().await? {
            let Some((_, _, state)) = links.get_mut(&assigned.link) else { continue };
            state.addresses.extend([assigned.address]);
        }

        let neighbours = self.netlink(Rtnetlink::neighbours).await;
        for (link, address, mac) in neighbours.map_err(refused("list neighbours"))? {
            let Some((_, _, state)) = links.get_mut(&link) else { continue };
            state.neighbours.extend([(address, mac)]);
        }

        let name_of = |index| links.get(&index).map(|(name, ..)| name.clone());
        let routes = self.routes_where(|route| host_route(route).is_some()).await?;
        let routes = routes.iter().filter_map(host_route);
        let routes = routes.filter_map(|(ip, link)| Some((ip, name_of(link)?))).collect();

        let mut states = BTreeMap::new();
        for (name, bridge, state) in links.values() {
            let wanted = kept.get(name).into_iter().flat_map(|link| &link.spec.sysctls);
            let sysctls = wanted.copied().filter(|sysctl| sysctl_holds(name, *sysctl)).collect();
            let state = LinkState { bridge: name_of(*bridge), sysctls, ..state.clone() };
            states.insert(name.clone(), state);
        }
        Ok(Observed { links: states, routes })
    }

    pub(crate) async fn apply(
        &self,
        (index, name): (u32, &str),
        changes: &[LinkChange],
    ) -> Result<(), NetError> {
        for change in changes {
            let failed = || refused(format!("set {change} of {name}"));
            let set_attribute = async |kind: u16, value: Vec<u8>| {
                let request =
                    self.netlink(|host| host.set_link(index, (0, 0), |out| out.put(kind, &value)));
                request.await.map_err(failed())
            };

            match change {
                LinkChange::Mac(mac) => set_attribute(link::MAC, mac.to_vec()).await?,
                LinkChange::Mtu(mtu) => set_attribute(link::MTU, mtu.to_ne_bytes().into()).await?,
                LinkChange::Up => {
                    let request = self.netlink(|host| host.set_link(index, (link::UP, 0), |_| {}));
                    request.await.map_err(failed())?;
                }
                LinkChange::Bridge(bridge) => {
                    let bridge = self.find(bridge).await?.ok_or_else(|| lost(bridge))?;
                    set_attribute(link::MASTER, bridge.index.to_ne_bytes().into()).await?;
                    self.enable_hairpin(index, name).await?;
                }
                LinkChange::Sysctl(sysctl) => write_sysctl(name, *sysctl)?,
                LinkChange::Address(ip, bits) => {
                    self.netlink(|host| add_address(host, index, (*ip, *bits), None)).await?
                }
                LinkChange::Neighbour(ip, mac) => {
                    self.netlink(|host| neighbour(host, index, *ip, mac)).await?
                }
                LinkChange::Route(ip) => self.route(index, *ip).await?,
                LinkChange::RouteConflict(ip, other) => {
                    let reason = format!(
                        "{other} of another knarr instance has it; give each cluster on this \
                         machine its own --cluster-cidr"
                    );
                    return Err(during(format!("route {ip}"))(reason));
                }
            }
        }
        Ok(())
    }

    /// Applies a whole spec to a link, without reading more of its state than the link message.
    pub(crate) async fn set_up(&self, name: &str, spec: &LinkSpec) -> Result<(), NetError> {
        let state = self.find(name).await?.ok_or_else(|| lost(name))?;
        self.apply((state.index, name), &spec.changes(name, &state, &BTreeMap::new())).await
    }

    /// Applies a spec to a link that exists, and reconciles the link from now on.
    pub(crate) async fn manage(&self, name: &str, link: ManagedLink) -> Result<(), NetError> {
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
        let existing = self.find(name).await?.and_then(|link| link.mac);
        let spec = LinkSpec { up: true, mac: Some(existing.map_or_else(random_mac, Ok)?), ..spec };
        if existing.is_none() {
            self.create_bridge(name, &spec).await?;
        }
        self.manage(name, ManagedLink { spec, origin: Origin::Bridge }).await
    }

    async fn create_bridge(&self, name: &str, spec: &LinkSpec) -> Result<(), NetError> {
        let mac = |out: &mut Messages| spec.mac.iter().for_each(|mac| out.put(link::MAC, mac));
        let created =
            self.netlink(|host| host.create_link((name, "bridge"), link::UP, mac, |_| {}));
        created.await.map_err(refused(format!("create link {name}")))
    }

    /// Repairs one link, and returns a description of the repair, if any.
    async fn repair(
        &self,
        (name, link): (&str, &ManagedLink),
        observed: &Observed,
    ) -> Result<Option<String>, NetError> {
        if let Some(state) = observed.links.get(name) {
            let changes = link.spec.changes(name, state, &observed.routes);
            self.apply((state.index, name), &changes).await?;
            let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
            return Ok((!changes.is_empty()).then(|| format!("{name} ({})", changes.join(", "))));
        }

        // A dump can miss a link while others are added or removed.
        if self.find(name).await?.is_some() {
            return Ok(None);
        }

        match &link.origin {
            Origin::Bridge => self.create_bridge(name, &link.spec).await?,
            Origin::Pod(pod) if pod.exists() => self.create_pod_link(name, &link.spec, pod).await?,
            Origin::Pod(_) | Origin::Other => {
                // It cannot be recreated, so it is no longer managed.
                lock(&self.shared.links).remove(name);
                return Ok(None);
            }
        }

        self.set_up(name, &link.spec).await?;
        Ok(Some(format!("{name} (deleted)")))
    }

    /// Checks all reconciled links once, and repairs them.
    async fn repair_all(&self) -> Result<Outcome, NetError> {
        let _repairing = self.shared.repairing.lock().await;
        let managed = lock(&self.shared.links).clone();
        let observed = self.observe(&managed).await?;

        let mut outcome = Outcome::default();
        for (name, link) in &managed {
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
            let outcome = match self.repair_all().await {
                Ok(outcome) => outcome,
                Err(error) => Outcome { failures: vec![error.to_string()], ..Outcome::default() },
            };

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

            let is_relevant = |change| self.may_affect_links(change);
            tokio::select! {
                () = monitor.next(is_relevant) => {}
                () = self.sysctl_drift() => {}
            }
        }
    }

    fn may_affect_links(&self, change: KernelChange) -> bool {
        match change {
            KernelChange::Link | KernelChange::AddressRemoved | KernelChange::Sysctl => true,
            KernelChange::Route { protocol, prefix } => {
                protocol != KERNEL_PROTOCOL && matches!(prefix, 32 | 128)
            }
            KernelChange::Neighbour { link } => self.has_peers(link),
            KernelChange::AddressAdded { .. }
            | KernelChange::RuleRemoved
            | KernelChange::Firewall => false,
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
