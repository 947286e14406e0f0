//! Says which node announces a Service's address from an IPPool, and why the others do not.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Cidr;
use knarr_json_core::Value;
use knarr_kube_proxy_core::Services;
use knarr_lb_speaker_core::{
    Cluster, EXCLUDED, Exclusion, Health, MAX_CANDIDATES, SPEAKER_STATUS, SpeakerStatus, WITHHELD,
};
use knarr_network_api_core::bgp_peer::BGP_PEERS;
use knarr_network_api_core::ip_pool::{Announcement, IP_POOLS, IpPool};

use crate::finding::abbreviated_list;
use crate::policies::put;
use crate::traffic::service_name;
use crate::{Code, Finding, NODES, Object, SERVICES, Snapshot, server_status};

/// What a node does for an address, in the order of the output.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Holder,
    /// It answers on another subnet, which is all that a node can do for a routed pool.
    HolderWithoutLink,
    Advertiser,
    LastResort,
    IsolatedLastResort,
    WithoutSession,
    Standby,
    WithoutLink,
    Isolated,
    StaleRules,
    /// A candidate without a complete status: of an earlier release, or just started.
    Unreported,
    NoCandidate,
    /// It cannot know that it is not Ready, if it is cut off from the API.
    UnreadyAdvertiser,
    Excluded(Exclusion),
}

/// One finding for each address of the Service that lies in a pool. Its code is
/// [`Code::AddressNotAnnounced`] if no node announces the address where it is needed.
pub(crate) fn of_service(service: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    if service.kind != "service" {
        return Vec::new();
    }

    let ingress = service.as_service().status().load_balancer().ingress();
    let addresses = ingress.filter_map(|it| it.ip().parse().ok());
    addresses.filter_map(|address| of_address(service, address, cluster)).collect()
}

/// `None` for an address of no pool, and while objects are unknown.
pub(crate) fn of_address(
    service: &Object<'_>,
    address: IpAddr,
    cluster: &Snapshot,
) -> Option<Finding> {
    let has_address = |tree: &&Value| {
        serde_json::from_str(&format!("{tree}")).is_ok_and(|it: IpPool| it.contains(address))
    };
    let pool = Object::of(IP_POOLS, cluster.list(IP_POOLS, "").find(has_address)?);
    if let Some(original) = pool.metadata().annotation(WITHHELD) {
        let message = format!("no node may announce {address} of {}", pool.reference());
        let cause = server_status::restored_copy(original);
        return Some(Finding::new(Code::AddressNotAnnounced, message).because([cause]));
    }

    let nodes = cluster.listed(NODES, "")?;
    let view = speakers_view(service, &pool, &nodes, cluster)?;
    let announcement = view.pool_of(address)?.announcement;

    let candidates = view.layer2().find(|(other, _)| *other == address);
    let candidates = candidates.map_or(&[][..], |(_, names)| names);
    let exclusions = view.exclusions(address);
    let mut by_role = BTreeMap::<Role, Vec<&str>>::new();
    for node in &nodes {
        let status = status_of(node);
        let is_candidate = candidates.iter().any(|name| name == node.name());
        let role = match (exclusions.get(node.name()), announcement) {
            (Some(Exclusion::NotReady), _) if view.advertises_if_ready(node.name(), address) => {
                Role::UnreadyAdvertiser
            }
            (Some(exclusion), _) => Role::Excluded(*exclusion),
            (None, Announcement::Bgp) => bgp_role(status.as_ref(), node.name(), &view),
            (None, Announcement::Layer2) => layer2_role(status.as_ref(), address, is_candidate),
        };
        by_role.entry(role).or_default().push(node.name());
    }

    let details = by_role.iter().map(|(role, names)| {
        let names = abbreviated_list(names.iter().map(|name| format!("node/{name}")));
        Finding::detail(format!("{names}: {}", describe(*role)))
    });
    let without_session = by_role.get(&Role::WithoutSession).and_then(|names| names.first());
    let example = nodes.iter().find(|node| Some(&node.name()) == without_session);
    let details = details.chain(example.into_iter().flat_map(|it| failed_sessions(it, cluster)));

    let is_on_link = nodes.iter().any(|it| view.is_on_network(it.name(), address) == Some(true));
    Some(headline(address, &pool, &by_role, is_on_link).because(details))
}

/// The objects as the nodes' speakers see them.
fn speakers_view(
    service: &Object<'_>,
    pool: &Object<'_>,
    nodes: &[Object<'_>],
    cluster: &Snapshot,
) -> Option<Cluster> {
    let routers = cluster.listed(BGP_PEERS, "")?;
    let mut slices = cluster.listed(Services::SLICES, service.namespace())?;
    slices.retain(|slice| service_name(slice) == service.name());

    // Nodes come first: once there is an address, each of them would repeat its election.
    let lists = [
        (NODES, nodes),
        (BGP_PEERS, &routers),
        (IP_POOLS, &[*pool]),
        (Services::SLICES, &slices),
        (SERVICES, &[*service]),
    ];
    let mut view = Cluster::new("");
    for (resource, objects) in lists {
        objects.iter().try_for_each(|object| view.apply(resource, &put(object.tree))).ok()?;
    }
    Some(view)
}

fn status_of(node: &Object<'_>) -> Option<SpeakerStatus> {
    serde_json::from_str(node.metadata().annotation(SPEAKER_STATUS)?).ok()
}

/// The BGP sessions that a node reports as down. Its report may outlast a BGPPeer.
pub(crate) fn failed_sessions(node: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let failures = status_of(node).into_iter().flat_map(|status| status.failed_sessions);
    let failures = failures.filter(|(router, _)| cluster.find(BGP_PEERS, "", router).is_some());
    let describe = |(router, cause): (String, String)| {
        let name = node.name();
        let message = format!("node/{name} has no BGP session with bgppeer/{router}: {cause}");
        Finding::new(Code::BgpSessionDown, message)
            .remedy("compare the BGPPeer with the router's settings for this neighbour")
    };
    failures.map(describe).collect()
}

fn bgp_role(status: Option<&SpeakerStatus>, node: &str, view: &Cluster) -> Role {
    let Some(status) = status else { return Role::Advertiser };
    if view.routers_of(node).all(|(router, _)| status.failed_sessions.contains_key(router)) {
        return Role::WithoutSession;
    }

    match status.health {
        Health::Isolated => Role::IsolatedLastResort,
        Health::StaleRules => Role::LastResort,
        Health::Healthy => Role::Advertiser,
    }
}

fn layer2_role(status: Option<&SpeakerStatus>, address: IpAddr, is_candidate: bool) -> Role {
    let is_on_network = |text: &String| text.parse().is_ok_and(|it: Cidr| it.contains(address));
    let has_link = status.is_some_and(|it| it.live_networks.iter().any(is_on_network));
    let is_holder = status.is_some_and(|it| it.addresses.contains(&address));

    match status {
        _ if is_holder && has_link => Role::Holder,
        _ if is_holder => Role::HolderWithoutLink,
        _ if !is_candidate => Role::NoCandidate,
        None | Some(SpeakerStatus { is_truncated: true, .. }) => Role::Unreported,
        Some(_) if !has_link => Role::WithoutLink,
        Some(SpeakerStatus { health: Health::Isolated, .. }) => Role::Isolated,
        Some(SpeakerStatus { health: Health::StaleRules, .. }) => Role::StaleRules,
        Some(SpeakerStatus { health: Health::Healthy, .. }) => Role::Standby,
    }
}

/// `is_on_link` says whether any node has an address in the subnet.
fn headline(
    address: IpAddr,
    pool: &Object<'_>,
    by_role: &BTreeMap<Role, Vec<&str>>,
    is_on_link: bool,
) -> Finding {
    let address = format!("{address} of {}", pool.reference());
    let message = match by_role.first_key_value().map(|(role, names)| (role, &names[..])) {
        None | Some((Role::UnreadyAdvertiser | Role::Excluded(_), _)) => {
            let message = format!("no node may announce {address}");
            return Finding::new(Code::AddressNotAnnounced, message)
                .remedy("remove one of these reasons for a node that clients can reach");
        }
        Some((Role::WithoutSession, _)) => {
            let message = format!("no node has a BGP session to announce {address}");
            return Finding::new(Code::AddressNotAnnounced, message);
        }
        Some((Role::HolderWithoutLink, _)) if is_on_link => {
            let message = format!("no node with a live link to its subnet holds {address}");
            return Finding::new(Code::AddressNotAnnounced, message)
                .remedy("check the links to that subnet, and the reasons of its nodes");
        }
        Some((Role::Holder | Role::HolderWithoutLink, [name])) => {
            format!("{address} is held by node/{name}")
        }
        Some((Role::Holder | Role::HolderWithoutLink, _)) => {
            format!("several nodes report that they hold {address}; one may have failed since")
        }
        Some((Role::Advertiser | Role::LastResort | Role::IsolatedLastResort, _)) => {
            format!("{address} is announced by BGP")
        }
        Some(_) => format!("no node reports that it holds {address}"),
    };
    Finding::new(Code::Announcement, message)
}

fn describe(role: Role) -> String {
    let words = match role {
        Role::Holder => "answers for it",
        Role::HolderWithoutLink => "answers for it, but on another subnet",
        Role::Advertiser => "advertises it while its BGP session is up",
        Role::LastResort => "advertises it as a last resort; its rules or routes are not current",
        Role::IsolatedLastResort => {
            "advertises it as a last resort; reaches neither a neighbour nor an API server"
        }
        Role::WithoutSession => "all its BGP sessions are down",
        Role::UnreadyAdvertiser => "not Ready; still advertises it if it is only cut off",
        Role::Standby => "stands by, without a known fault",
        Role::WithoutLink => "stands by; has no live link to the address's subnet",
        Role::Isolated => "stands by; reaches neither another candidate nor an API server",
        Role::StaleRules => "stands by; its rules or routes are not current",
        Role::Unreported => "is a candidate, and has not reported its state",
        Role::NoCandidate => return format!("not among the {MAX_CANDIDATES} candidates"),
        Role::Excluded(Exclusion::NotReady) => "not Ready",
        Role::Excluded(Exclusion::Deleting) => "being deleted",
        Role::Excluded(Exclusion::Label) => return format!("has the label {EXCLUDED}"),
        Role::Excluded(Exclusion::NodeSelector) => "not selected by the pool's nodeSelector",
        Role::Excluded(Exclusion::NoEndpoints) => {
            "no ready endpoint that externalTrafficPolicy lets it use"
        }
        Role::Excluded(Exclusion::NoRouter) => "selected by no BGPPeer",
    };
    words.into()
}
