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
    Access, Connection, Direction, LINKS, TUNNEL_PORT, Target, WIREGUARD_PORT, Way,
};
use serde_json::Value;

use super::service::endpoint;
use super::{Client, Step, names};
use crate::finding::some;
use crate::policies::{addresses, judge, pair};
use crate::snapshot::Unknown;
use crate::{Finding, NODE_SUMMARIES, Object, PODS, items, pod, text};

/// The kind of route to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// There is no route.
    Nowhere,
    /// No route that knarr manages is involved.
    Own,
    /// The other node is on the same link (host-gw).
    Gateway,
    /// Through a BGP router.
    Router,
    /// Encapsulated.
    Tunnel,
}

/// The owner of an address.
enum Place<'a> {
    /// A Pod with a network of its own.
    Pod(Object<'a>),
    /// A node, or a Pod in its network.
    Node(String),
    /// Outside the cluster.
    Outside,
}

impl Client<'_> {
    /// Traces connections to endpoints. `known` is the destination Pod, if the user named one.
    /// Endpoints with the same outcome share their steps.
    pub(super) fn trace_endpoints(
        &self,
        endpoints: &[(IpAddr, u16)],
        known: Option<Object<'_>>,
        steps: &mut Vec<Step>,
    ) -> Result<(), Unknown> {
        let mut alike: BTreeMap<_, (Vec<String>, Vec<Step>)> = BTreeMap::new();
        let targets = self.targets();
        let follow = |&(address, port)| {
            let place = match known.filter(|pod| !in_host_network(pod)) {
                Some(pod) => Place::Pod(pod),
                None => self.place(address, targets.get(&address).copied())?,
            };
            self.hop(&place, address, port).map(|hop| (place, hop))
        };
        // Collected first, so that the objects of all endpoints are requested in one round.
        let hops: Vec<Result<_, Unknown>> = endpoints.iter().map(follow).collect();
        for ((address, port), hop) in endpoints.iter().zip(hops) {
            let (place, (way, hop)) = hop?;
            let at = endpoint(*address, *port);
            let name = match &place {
                Place::Pod(pod) => format!("pod/{} at {at}", pod.name()),
                Place::Node(node) => format!("{at} on node/{node} itself"),
                Place::Outside => format!("{at} outside the cluster"),
            };
            let end = hop.iter().find(|step| step.ends).map(|step| step.layer);
            alike.entry((end, way)).or_insert_with(|| (Vec::new(), hop)).0.push(name);
        }
        for (names, hop) in alike.into_values() {
            steps.push(Step::passed("endpoint", Finding::new(some(names.into_iter()))));
            steps.extend(hop);
        }
        Ok(())
    }

    /// The objects that EndpointSlices name for their addresses.
    fn targets(&self) -> BTreeMap<IpAddr, &Target> {
        let services = self.zone.services();
        let slices = services.iter().flat_map(|(key, _)| services.slices(key));
        let endpoints = slices.flat_map(|(_, slice)| &slice.endpoints);
        endpoints.filter_map(|it| Some((it.address, it.target.as_ref()?))).collect()
    }

    /// Finds the owner of an address. If that is `target`, all Nodes and Pods need not be searched.
    fn place(&self, address: IpAddr, target: Option<&Target>) -> Result<Place<'_>, Unknown> {
        if names::servers(&self.zone).contains(&address) {
            return Ok(Place::Node(node_of(&self.pod).to_string()));
        }
        let is_pod = |it: &&Target| it.kind == "Pod" && !it.name.is_empty();
        if let Some(Target { namespace, name, .. }) = target.filter(is_pod) {
            self.cluster.get(PODS, &ObjectKey::new(namespace, name)).ok_or(Unknown::NotRead)?;
            let pod = self.cluster.find(PODS, namespace, name);
            match pod.filter(|pod| addresses(pod).contains(&address)) {
                Some(pod) if in_host_network(&pod) => return Ok(Place::Node(node_of(&pod).into())),
                Some(pod) => return Ok(Place::Pod(pod)),
                None => {}
            }
        }
        let nodes = match &self.few_nodes {
            Some((list, _)) => list,
            None => self.cluster.known(NODE_SUMMARIES)?,
        };
        let has = |node: &&Value| {
            let mut all = items(node, "/status/addresses").map(|it| text(it, "/address"));
            all.any(|it| it.parse() == Ok(address))
        };
        if let Some(node) = items(nodes, "/items").find(has) {
            return Ok(Place::Node(text(node, "/metadata/name").to_string()));
        }
        let wanted = encoded(&format!("status.podIP={address}"));
        let path = format!("{}?fieldSelector={wanted}", PODS.path(""));
        let pods = items(self.cluster.known(&path)?, "/items").map(|tree| Object::new("pod", tree));
        let mut pods = pods.filter(|pod| !addresses(pod).is_empty());
        Ok(pods.next().map_or(Place::Outside, Place::Pod))
    }

    /// Traces the steps to one address until the connection fails or arrives. Also returns the kind
    /// of route between the nodes.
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
        steps.extend((!ends).then(|| self.destination_state(pod, port)));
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

    /// The route to a node.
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
        let nodes = self.nodes([own, node])?;
        let encrypts = |node| nodes.wireguard_key(node).flatten().is_some();
        if encrypts(own) != encrypts(node) {
            let (with, without) = if encrypts(own) { (own, node) } else { (node, own) };
            let why = format!("node/{with} requires WireGuard between nodes");
            return Ok((Kind::Nowhere, format!("{ends}: {why}, and node/{without} does not")));
        }
        let links = self.links(own)?;
        let plan = nodes.routes(own, links.as_deref().unwrap_or_default());
        let route = plan.routes.iter().find(|route| route.pods.contains(to));
        let routers = nodes.pod_routers(own).unwrap_or_default();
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
            // The node is unreachable under WireGuard, or has no address yet.
            Some(Way::Unreachable) => {
                (Kind::Nowhere, format!("{ends}, which is not reachable yet"))
            }
            None => (Kind::Own, format!("{ends}, over a network that knarr does not manage")),
        })
    }

    /// A node's local subnets, if it has reported them.
    fn links(&self, node: &str) -> Result<Option<Vec<Cidr>>, Unknown> {
        let links = self.node(node)?["metadata"]["annotations"][LINKS].as_str();
        Ok(links.map(|links| links.split(',').filter_map(|link| link.parse().ok()).collect()))
    }

    /// The state of the destination Pod.
    fn destination_state(&self, to: &Object<'_>, port: u16) -> Step {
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
