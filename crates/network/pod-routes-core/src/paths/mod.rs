//! Chooses between a direct route and the tunnel, for nodes on the same link or behind BGP routers.
//!
//! Sharing a subnet does not prove that a direct route works: cloud networks drop packets whose
//! source or destination is not the machine's address. Nodes therefore exchange [`Probe`]s with
//! Pod addresses, the [`Prober`] chooses a [`Transport`] for each [`Path`], and each Node carries
//! the result as a [`PathReport`]. Likewise, a router may lack a node's route while the API, which
//! would say so, has no quorum.
//!
//! Both ends must choose alike, or `rp_filter` drops their packets. They derive the setting from
//! the same Node objects, and a probe is a round trip, so they also measure the same.

mod probe;
mod prober;
mod report;

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Cidr;

pub use probe::{PROBE_HOP_LIMIT, PROBE_PORT, Probe, ProbeKind};
pub use prober::{Prober, Selection};
pub use report::{PATH_REPORT, PathReport, PathState};

/// The annotation with the [`PodRouting`] of a Node that answers probes.
pub const POD_ROUTING: &str = "network.knarr.io/pod-routing";
/// These leave the annotation behind after a rollback.
const RELEASES_WITHOUT_PROBES: [&str; 3] = ["+knarr0.1.", "+knarr0.2.", "+knarr0.3."];
/// These answer probes only from nodes on the same link.
const RELEASES_WITHOUT_ROUTED_PROBES: [&str; 2] = ["+knarr0.4.", "+knarr0.5."];

/// Whether a node that answers probes also answers those that have crossed a router.
pub(crate) fn answers_routed_probes(kubelet_version: &str) -> bool {
    !RELEASES_WITHOUT_ROUTED_PROBES.iter().any(|it| kubelet_version.contains(it))
}

/// The setting of `--pod-routing`. Between two nodes, the greater one applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodRouting {
    /// A direct route, or the tunnel if only that works.
    Auto,
    /// The tunnel, once it is shown to work.
    PreferVxlan,
    /// Always the tunnel.
    Vxlan,
    /// Always a direct route.
    Direct,
}

impl PodRouting {
    /// All settings.
    pub const ALL: [Self; 4] = [Self::Auto, Self::Direct, Self::PreferVxlan, Self::Vxlan];

    /// The flag's value.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::PreferVxlan => "prefer-vxlan",
            Self::Vxlan => "vxlan",
            Self::Direct => "direct",
        }
    }

    /// The inverse of [`Self::name`].
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|routing| routing.name() == name)
    }

    /// Reads a Node's [`POD_ROUTING`] annotation. `None` if the node answers no probes.
    pub(crate) fn of_node(annotation: &str, kubelet_version: &str) -> Option<Self> {
        let is_rolled_back = RELEASES_WITHOUT_PROBES.iter().any(|it| kubelet_version.contains(it));
        Self::parse(annotation).filter(|_| !is_rolled_back)
    }

    fn preferred(self) -> Transport {
        match self {
            Self::Auto | Self::Direct => Transport::Direct,
            Self::PreferVxlan | Self::Vxlan => Transport::Tunnel,
        }
    }

    fn fallback(self) -> Option<Transport> {
        match self {
            Self::Auto => Some(Transport::Tunnel),
            Self::PreferVxlan => Some(Transport::Direct),
            Self::Vxlan | Self::Direct => None,
        }
    }

    /// The transport to use, given the one that probes have selected.
    pub(crate) fn transport(self, selected: Transport) -> Transport {
        if self.fallback().is_some() { selected } else { self.preferred() }
    }
}

/// The value of a node's [`crate::LINKS`] annotation. Single addresses are left out.
pub fn links_annotation(links: &[Cidr]) -> String {
    let is_subnet = |link: &&Cidr| link.prefix() < link.family().bits();
    let subnets = links.iter().filter(is_subnet).filter(|link| !link.network().is_loopback());
    let subnets: BTreeSet<String> = subnets.map(ToString::to_string).collect();

    subnets.into_iter().collect::<Vec<_>>().join(",")
}

/// How packets travel along a [`Path`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// With their Pod addresses.
    Direct,
    /// Encapsulated in VXLAN-GPE.
    Tunnel,
}

/// The path to one Pod CIDR of a node that answers probes, on the same link or behind a router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path {
    /// The peer's name.
    pub node: String,
    /// The peer's tunnel endpoint. Without a router, it is on the link.
    pub next_hop: IpAddr,
    /// The BGP router that direct packets go to.
    pub router: Option<IpAddr>,
    /// Whether this node has no session with that router, which will then drop its route.
    pub is_session_down: bool,
    /// The peer's Pod CIDR.
    pub pods: Cidr,
    /// This node's Pod CIDR of the same family.
    pub own_pods: Cidr,
    /// The setting that applies to the two nodes.
    pub routing: PodRouting,
}

impl Path {
    /// The address to which packets of a transport are sent.
    pub fn hop(&self, transport: Transport) -> IpAddr {
        self.router.filter(|_| transport == Transport::Direct).unwrap_or(self.next_hop)
    }
}
