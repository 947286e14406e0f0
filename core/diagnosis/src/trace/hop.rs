//! Traces one hop from a Pod to an address: network policies at both ends, and the route between
//! the nodes.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Cidr;
use knarr_api_core::{ObjectKey, encoded};
use knarr_kube_proxy_core::{
    Access, Connection, Direction, LINKS, NodeTable, TUNNEL_PORT, WIREGUARD_PORT, Way,
};
use serde_json::Value;

use super::service::endpoint;
use super::{Client, Step, names};
use crate::finding::some;
use crate::policies::{judge, pair};
use crate::snapshot::Unknown;
use crate::{Finding, Object, PODS, items, pod, text};

/// How a connection gets to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// It does not get there.
    Nowhere,
    /// Not by a route of ours.
    Own,
    /// The other node is a neighbour.
    Gateway,
    /// Routers know the way to its Pods.
    Router,
    /// Wrapped.
    Tunnel,
}

/// Whose an address is.
enum Place<'a> {
    /// A Pod with a network of its own.
    Pod(Object<'a>),
    /// A node, or a Pod in its network.
    Node(String),
    /// Nobody's in the cluster.
    Outside,
}

impl Client<'_> {
    /// Follows connections to endpoints, of which `known` is the Pod if there is only one. Of those
    /// that go alike, one is told.
    pub(super) fn go(
        &self,
        endpoints: &[(IpAddr, u16)],
        known: Option<Object<'_>>,
        steps: &mut Vec<Step>,
    ) -> Result<(), Unknown> {
        let mut alike: BTreeMap<_, (Vec<String>, Vec<Step>)> = BTreeMap::new();
        let mut known = known;
        for (address, port) in endpoints {
            let place = match known.take().filter(|pod| !in_host_network(pod)) {
                Some(pod) => Place::Pod(pod),
                None => self.place(*address)?,
            };
            let at = endpoint(*address, *port);
            let name = match &place {
                Place::Pod(pod) => format!("pod/{} at {at}", pod.name()),
                Place::Node(node) => format!("{at} on node/{node} itself"),
                Place::Outside => format!("{at} outside the cluster"),
            };
            let (way, hop) = self.hop(&place, *address, *port)?;
            let end = hop.iter().find(|step| step.ends).map(|step| step.layer);
            alike.entry((end, way)).or_insert_with(|| (Vec::new(), hop)).0.push(name);
        }
        for (names, hop) in alike.into_values() {
            steps.push(Step::passed("endpoint", Finding::new(some(names.into_iter()))));
            steps.extend(hop);
        }
        Ok(())
    }

    fn place(&self, address: IpAddr) -> Result<Place<'_>, Unknown> {
        if names::servers(&self.zone).contains(&address) {
            return Ok(Place::Node(node_of(&self.pod).to_string()));
        }
        let nodes = self.cluster.all(NodeTable::NODES, "")?;
        let has = |node: &&&Value| {
            let mut all = items(node, "/status/addresses").map(|it| text(it, "/address"));
            all.any(|it| it.parse() == Ok(address))
        };
        if let Some(node) = nodes.iter().find(has) {
            return Ok(Place::Node(text(node, "/metadata/name").to_string()));
        }
        let wanted = encoded(&format!("status.podIP={address}"));
        let path = format!("{}?fieldSelector={wanted}", PODS.path(""));
        let pods = items(self.cluster.known(&path)?, "/items").map(|tree| Object::new("pod", tree));
        let mut pods = pods.filter(|pod| !crate::policies::addresses(pod).is_empty());
        Ok(pods.next().map_or(Place::Outside, Place::Pod))
    }

    /// The steps to an address, up to where it ends, and the kind of way between the nodes.
    fn hop(&self, place: &Place<'_>, to: IpAddr, port: u16) -> Result<(Kind, Vec<Step>), Unknown> {
        let from = pair(&self.addresses, &[to]).map_or(to, |(own, _)| own);
        let connection = Connection { from, to, protocol: self.protocol, port };
        let egress = self.judge("egress", &self.pod, &connection)?;
        if egress.ends {
            return Ok((Kind::Nowhere, [egress].into()));
        }
        let (kind, route) = self.route(place, to)?;
        if kind == Kind::Nowhere {
            let remedy = "start all nodes with --wireguard, or none";
            let end = Step::end("route", Finding::new(route).remedy(remedy));
            return Ok((kind, [egress, end].into()));
        }
        let mut steps: Vec<Step> = [egress, Step::passed("route", Finding::new(route))].into();
        let Place::Pod(pod) = place else { return Ok((kind, steps)) };
        let by_node = in_host_network(&self.pod) && node_of(pod) == node_of(&self.pod);
        let step = match by_node {
            true => Step::passed("ingress", Finding::new("a node always reaches its own Pods")),
            false => self.judge("ingress", pod, &connection)?,
        };
        let ends = step.ends;
        steps.push(step);
        steps.extend((!ends).then(|| self.arrive(pod, port)));
        Ok((kind, steps))
    }

    fn judge(
        &self,
        layer: &'static str,
        own: &Object<'_>,
        connection: &Connection,
    ) -> Result<Step, Unknown> {
        let direction = if layer == "egress" { Direction::Egress } else { Direction::Ingress };
        let (access, finding) = judge(own, direction, connection, self.cluster)?;
        Ok(Step { layer, finding, ends: access == Access::Denied })
    }

    /// The way to a node.
    fn route(&self, place: &Place<'_>, to: IpAddr) -> Result<(Kind, String), Unknown> {
        let own = node_of(&self.pod);
        let node = match place {
            Place::Outside => {
                return Ok((Kind::Own, format!("leaves the cluster, masqueraded as node/{own}")));
            }
            Place::Pod(pod) => node_of(pod),
            Place::Node(node) => node,
        };
        if node == own {
            return Ok((Kind::Own, format!("within node/{own}")));
        }
        let ends = format!("from node/{own} to node/{node}");
        if let Place::Node(_) = place {
            return Ok((Kind::Own, format!("{ends}, over the host network")));
        }
        let encrypts = |node| self.nodes.wireguard_key(node).flatten().is_some();
        if encrypts(own) != encrypts(node) {
            let (with, without) = if encrypts(own) { (own, node) } else { (node, own) };
            let why = format!("node/{with} requires WireGuard between nodes");
            return Ok((Kind::Nowhere, format!("{ends}: {why}, and node/{without} does not")));
        }
        let links = self.links(own)?;
        let plan = self.nodes.routes(own, links.as_deref().unwrap_or_default());
        let route = plan.routes.iter().find(|route| route.pods.contains(to));
        let routers = self.nodes.pod_routers(own).unwrap_or_default();
        Ok(match route.map(|route| route.way) {
            Some(Way::Gateway(at)) if routers.contains(&at) => {
                (Kind::Router, format!("{ends}, via the BGP router {at}"))
            }
            Some(Way::Gateway(at)) => (Kind::Gateway, format!("{ends}, directly via {at}")),
            Some(Way::Tunnel(at)) if links.is_some() => {
                let how = format!("tunnelled to UDP port {TUNNEL_PORT} of {at}");
                (Kind::Tunnel, format!("{ends}, on another subnet: {how}"))
            }
            Some(Way::Tunnel(at)) => {
                let unsaid = format!("node/{own} has not reported its local subnets");
                (Kind::Tunnel, format!("{ends} at {at}; {unsaid}"))
            }
            Some(Way::WireGuard) => (
                Kind::Tunnel,
                format!("{ends}, encrypted by WireGuard, to UDP port {WIREGUARD_PORT}"),
            ),
            // As below, or it has no address yet.
            Some(Way::Unreachable) => {
                (Kind::Nowhere, format!("{ends}, which is not reachable yet"))
            }
            None => (Kind::Own, format!("{ends}, over a network that knarr does not manage")),
        })
    }

    /// The ranges that a node's links lead to, if it says so.
    fn links(&self, node: &str) -> Result<Option<Vec<Cidr>>, Unknown> {
        let node = NodeTable::NODES.object_path(&ObjectKey::new("", node), "");
        let links = self.cluster.known(&node)?["metadata"]["annotations"][LINKS].as_str();
        Ok(links.map(|links| links.split(',').filter_map(|link| link.parse().ok()).collect()))
    }

    /// What is known of the Pod that is connected to.
    fn arrive(&self, to: &Object<'_>, port: u16) -> Step {
        let mut statuses = to.list("/status/containerStatuses");
        let runs = statuses.any(|status| status["state"]["running"].is_object());
        let unready = pod::explain(to, self.cluster);
        if !runs {
            let why = unready.unwrap_or_else(|| to.finding("has no running container"));
            return Step::end("pod", why);
        }
        let ports = to.list("/spec/containers").flat_map(|container| items(container, "/ports"));
        let ports: Vec<String> = ports.map(|it| it["containerPort"].to_string()).collect();
        let other = !ports.is_empty() && !ports.contains(&port.to_string());
        let hint = other.then(|| {
            Finding::new(format!("its containers declare other ports: {}", some(ports.into_iter())))
        });
        let text = format!("is running; whether a process listens on port {port} is unknown");
        Step::passed("pod", to.finding(&text).because(hint).because(unready))
    }
}

fn in_host_network(pod: &Object<'_>) -> bool {
    pod.tree["spec"]["hostNetwork"] == true
}

fn node_of<'a>(pod: &Object<'a>) -> &'a str {
    pod.text("/spec/nodeName")
}
