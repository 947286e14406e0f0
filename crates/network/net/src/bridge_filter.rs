//! Passes the traffic between Pods on a Linux bridge through netfilter.
//!
//! Without `br_netfilter`, a bridge forwards frames past the `inet` tables: network policies do not
//! apply, and replies from a Service's endpoints are not translated back. The bridge's own options
//! `nf_call_iptables` and `nf_call_ip6tables` are set rather than the sysctls, which would change
//! every bridge of the host. A Pod's bridge is found by the route to its address, so this works
//! with any CNI plugin and container runtime. The built-in network has none.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::monitor::{KernelChange, Monitor};
use crate::nfnetlink::{Messages, attribute};
use crate::probe::routed_range;
use crate::rtnetlink::{Link, MAIN_TABLE};
use crate::veth::{NetError, Network, during, refused};

/// Exists while `br_netfilter` is loaded or built in.
const SYSCTL: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
/// `IFLA_BR_NF_CALL_IPTABLES` and `IFLA_BR_NF_CALL_IP6TABLES`.
const OPTIONS: [u16; 2] = [36, 37];

/// Whether `br_netfilter` is loaded, or `modprobe` could load it.
pub fn has_bridge_netfilter() -> bool {
    Path::new(SYSCTL).exists() || modprobe(&["--dry-run", "br_netfilter"])
}

fn modprobe(args: &[&str]) -> bool {
    ["modprobe", "/sbin/modprobe"].into_iter().any(|program| {
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).output().is_ok_and(|it| it.status.success())
    })
}

fn has_options(bridge: &Link) -> bool {
    OPTIONS.into_iter().all(|option| attribute(&bridge.data, option) == Some(&[1]))
}

/// Keeps netfilter enabled on the bridges that a node's Pods are on.
pub struct BridgeFilter {
    network: Network,
    monitor: Monitor,
    /// The Pod addresses of the last call of [`Self::sync`].
    pods: BTreeSet<IpAddr>,
    /// The interface index of each bridge that has had a Pod, by name.
    bridges: BTreeMap<String, u32>,
    /// The Pod addresses that are on one of those bridges.
    bridged: BTreeSet<IpAddr>,
    is_due: bool,
    failure: Option<String>,
}

impl BridgeFilter {
    /// A filter for the calling thread's network namespace. Nothing is changed yet.
    ///
    /// # Errors
    /// Netlink is unavailable.
    pub fn open() -> Result<Self, NetError> {
        let monitor = Monitor::routes().map_err(during("subscribe to link changes"))?;
        let (pods, bridges, bridged) = Default::default();
        let network = Network::open()?;
        Ok(Self { network, monitor, pods, bridges, bridged, is_due: false, failure: None })
    }

    /// Waits until [`Self::sync`] has to be called again. Cancel safe.
    pub async fn changed(&mut self) {
        let matters = |it| matches!(it, KernelChange::Link | KernelChange::AddressAdded { .. });
        self.monitor.next(matters).await;
        self.is_due = true;
    }

    /// Why the traffic of bridged Pods bypasses netfilter, if it does.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Whether netfilter sees the traffic of a Pod address that [`Self::sync`] was given.
    pub fn is_filtered(&self, pod: IpAddr) -> bool {
        self.failure.is_none() || !self.bridged.contains(&pod)
    }

    /// Enables netfilter on the bridges of these Pod addresses. Without a new address or a
    /// notification, it reads nothing.
    pub async fn sync(&mut self, pods: BTreeSet<IpAddr>) {
        let is_due = std::mem::take(&mut self.is_due) || !pods.is_subset(&self.pods);
        self.pods = pods;
        if !is_due {
            return;
        }

        let failure = match self.set_options().await {
            Ok(()) => self.load_module().await.err(),
            Err(error) => {
                // It is unknown which Pods are on a bridge, so assume that all are.
                self.bridged.clone_from(&self.pods);
                Some(format!("failed to {error}"))
            }
        };

        if let Some(failure) = &failure {
            self.monitor.retry();
            if self.failure.as_ref() != Some(failure) {
                self.network.shared.warn("BridgeNetfilterUnavailable", failure.clone());
            }
        }
        self.failure = failure;
    }

    async fn set_options(&mut self) -> Result<(), NetError> {
        let bridges = self.network.all_links().await?.into_iter().filter(|it| it.kind == "bridge");
        let host_bridges: BTreeMap<_, _> =
            bridges.map(|it| (it.name.clone(), (it.index, has_options(&it)))).collect();
        let pod_links = match host_bridges.is_empty() {
            true => BTreeMap::new(),
            false => self.pod_links().await?,
        };

        let bridged = pod_links.iter().filter(|(_, link)| host_bridges.contains_key(*link));
        self.bridged = bridged.map(|(pod, _)| *pod).collect();
        self.bridges.retain(|name, _| host_bridges.contains_key(name));

        for (name, (index, is_set)) in host_bridges {
            let last_index = self.bridges.get(&name).copied();
            if last_index.is_none() && !pod_links.values().any(|link| *link == name) {
                continue;
            }

            if !is_set {
                let options = |out: &mut Messages| OPTIONS.iter().for_each(|it| out.put(*it, &[1]));
                let set = self.network.netlink(|host| host.set_bridge(index, options)).await;
                set.map_err(refused(format!("set nf_call_iptables on the bridge {name}")))?;
                // The same bridge had the options before, so another program has cleared them.
                if last_index == Some(index) {
                    self.monitor.count_repair();
                    self.network.shared.restored(&format!("link {name} (nf_call_iptables)"));
                }
            }
            self.bridges.insert(name, index);
        }
        Ok(())
    }

    /// For each Pod address, the link of the longest route to it without a gateway.
    async fn pod_links(&self) -> Result<BTreeMap<IpAddr, String>, NetError> {
        let routes =
            self.network.routes_where(|route| route.table == MAIN_TABLE && !route.has_gateway());
        let routes: Vec<_> = routes.await?.iter().filter_map(routed_range).collect();
        let link = |pod: &IpAddr| {
            let matching = routes.iter().filter(|(range, _)| range.contains(*pod));
            Some((*pod, matching.max_by_key(|(range, _)| range.prefix())?.1.clone()))
        };
        Ok(self.pods.iter().filter_map(link).collect())
    }

    /// Runs `modprobe` only when the module is first missed; retries just look for it.
    async fn load_module(&self) -> Result<(), String> {
        let is_missing = || !Path::new(SYSCTL).exists();
        let Some(bridge) = self.bridges.keys().next() else { return Ok(()) };
        if !is_missing() {
            return Ok(());
        }

        if self.failure.is_none() {
            tokio::task::spawn_blocking(|| modprobe(&["br_netfilter"])).await.ok();
        }
        if !is_missing() {
            return Ok(());
        }

        Err(format!(
            "network policies and Services do not work between Pods on the bridge {bridge}: \
             failed to load the kernel module br_netfilter; run `modprobe br_netfilter` on the host"
        ))
    }
}
