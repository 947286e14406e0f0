//! Traces one hop from a Pod to an address: network policies at both ends, and the route between
//! the nodes.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::{Cidr, Family};
use knarr_api_core::{ObjectKey, encoded};
use knarr_json_core::Value;
use knarr_kube_proxy_core::Target;
use knarr_network_policy_core::{Access, Connection, Direction};
use knarr_pod_routes_core::paths::{Path, PathState, PodRouting};
use knarr_pod_routes_core::{LINKS, RouteKind, TUNNEL_PORT, WIREGUARD_PORT};
use knarr_views_core::Node;

use super::service::endpoint;
use super::{Client, Step, names};
use crate::finding::abbreviated_list;
use crate::listeners::Listeners;
use crate::object::metadata;
use crate::policies::{addresses, evaluate_policies, pair};
use crate::snapshot::Unknown;
use crate::{
    Code, Finding, NODE_SUMMARIES, Object, PODS, items, network_policy, node_paths, pod,
    policy_rules,
};

/// The number of endpoints whose nodes are asked for their sockets.
const MAX_INSPECTED: usize = 20;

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
enum EndpointOwner<'a> {
    /// A Pod with a network of its own.
    Pod(Object<'a>),
    /// A node, or a Pod in its network.
    Node(String),
    /// Outside the cluster.
    Outside,
}

impl Client<'_> {
    /// Traces connections to endpoints. `named_pod` is the destination Pod, if the user named one.
    /// Endpoints with the same outcome share their steps.
    pub(super) fn trace_endpoints(
        &self,
        endpoints: &[(IpAddr, u16)],
        named_pod: Option<Object<'_>>,
        steps: &mut Vec<Step>,
    ) -> Result<(), Unknown> {
        let targets = self.targets();

        // Errors are deferred, so that the objects of all endpoints are requested in one round.
        let mut hops = Vec::new();
        for (index, &(address, port)) in endpoints.iter().enumerate() {
            let owner = match named_pod {
                Some(pod) if !in_host_network(&pod) => Ok(EndpointOwner::Pod(pod)),
                _ => self.find_owner(address, targets.get(&address).copied()),
            };
            let is_inspected = index < MAX_INSPECTED;
            hops.push(owner.and_then(|it| self.trace_endpoint(&it, address, port, is_inspected)));
        }

        let mut by_outcome: BTreeMap<_, (Vec<String>, Vec<Step>)> = BTreeMap::new();
        for traced in hops {
            let (name, kind, hop) = traced?;
            let failing_layer = hop.iter().find(|step| step.ends).map(|step| step.layer);
            let (names, _) =
                by_outcome.entry((failing_layer, kind)).or_insert_with(|| (Vec::new(), hop));
            names.push(name);
        }

        for (names, hop) in by_outcome.into_values() {
            steps.push(Step::passed(
                "endpoint",
                Finding::new(Code::Passed, abbreviated_list(names.into_iter())),
            ));
            steps.extend(hop);
        }
        Ok(())
    }

    /// Returns the endpoint's display name, the kind of route to it, and the steps.
    fn trace_endpoint(
        &self,
        owner: &EndpointOwner<'_>,
        address: IpAddr,
        port: u16,
        is_inspected: bool,
    ) -> Result<(String, Kind, Vec<Step>), Unknown> {
        let (kind, mut steps) = self.trace_hop(owner, address, port)?;
        let has_arrived = !steps.iter().any(|step| step.ends);
        if has_arrived && let EndpointOwner::Pod(pod) = owner {
            steps.push(self.destination_state(pod, port, is_inspected));
        }

        let socket = endpoint(address, port);
        let name = match owner {
            EndpointOwner::Pod(pod) => format!("pod/{} at {socket}", pod.name()),
            EndpointOwner::Node(node) => format!("{socket} on node/{node} itself"),
            EndpointOwner::Outside => format!("{socket} outside the cluster"),
        };
        Ok((name, kind, steps))
    }

    /// The objects that EndpointSlices name for their addresses.
    fn targets(&self) -> BTreeMap<IpAddr, &Target> {
        let services = self.zone.services();
        let slices = services.iter().flat_map(|(key, _)| services.slices(key));
        let endpoints = slices.flat_map(|(_, slice)| &slice.endpoints);
        endpoints.filter_map(|it| Some((it.address, it.target.as_ref()?))).collect()
    }

    /// Finds the owner of an address. If that is `target`, all Nodes and Pods need not be searched.
    fn find_owner(
        &self,
        address: IpAddr,
        target: Option<&Target>,
    ) -> Result<EndpointOwner<'_>, Unknown> {
        if names::servers(&self.zone).contains(&address) {
            return Ok(EndpointOwner::Node(node_of(&self.pod).to_string()));
        }

        let is_pod = |it: &&Target| it.kind == "Pod" && !it.name.is_empty();
        if let Some(Target { namespace, name, .. }) = target.filter(is_pod) {
            // Waits for the Pod to be read, before falling back to the searches below.
            self.cluster.get(PODS, &ObjectKey::new(namespace, name)).ok_or(Unknown::NotRead)?;
            let pod = self.cluster.find(PODS, namespace, name);
            match pod.filter(|pod| addresses(pod).contains(&address)) {
                Some(pod) if in_host_network(&pod) => {
                    return Ok(EndpointOwner::Node(node_of(&pod).into()));
                }
                Some(pod) => return Ok(EndpointOwner::Pod(pod)),
                None => {}
            }
        }

        self.search_owner(address)
    }

    /// Searches the Nodes and then the Pods for an address.
    fn search_owner(&self, address: IpAddr) -> Result<EndpointOwner<'_>, Unknown> {
        let nodes = match &self.few_nodes {
            Some((list, _)) => list,
            None => self.cluster.try_read(NODE_SUMMARIES)?,
        };
        let has_address = |node: &&Value| {
            Node(node).status().addresses().any(|it| it.address().parse() == Ok(address))
        };
        if let Some(node) = items(nodes, "/items").find(has_address) {
            return Ok(EndpointOwner::Node(metadata(node).name().to_string()));
        }

        let selector = encoded(&format!("status.podIP={address}"));
        let path = format!("{}?fieldSelector={selector}", PODS.path(""));
        let list = self.cluster.try_read(&path)?;
        let mut pods = items(list, "/items").map(|tree| Object::new("pod", tree));
        let pod = pods.find(|pod| !addresses(pod).is_empty());
        Ok(pod.map_or(EndpointOwner::Outside, EndpointOwner::Pod))
    }

    /// Traces the steps to one address until the connection fails or arrives. Also returns the kind
    /// of route between the nodes.
    fn trace_hop(
        &self,
        owner: &EndpointOwner<'_>,
        to: IpAddr,
        port: u16,
    ) -> Result<(Kind, Vec<Step>), Unknown> {
        let from = pair(&self.addresses, &[to]).map_or(to, |(source, _)| source);
        let connection = Connection { from, to, protocol: self.protocol, port };

        let mut steps = Vec::new();
        if !self.is_host() {
            let egress = self.policy_step("egress", &self.pod, owner, &connection)?;
            if egress.ends {
                return Ok((Kind::Nowhere, [egress].into()));
            }
            steps.push(egress);
        }

        let (kind, route) = self.route(owner, to)?;
        if kind == Kind::Nowhere {
            let remedy = "start all nodes with --wireguard, or none";
            steps.push(Step::end("route", Finding::new(Code::NoRoute, route).remedy(remedy)));
            return Ok((kind, steps));
        }

        if let EndpointOwner::Pod(pod) = owner
            && let Some(blocked) =
                node_paths::between_pods([&self.pod, pod], Family::of(to), self.cluster)
        {
            steps.push(Step::end("route", blocked));
            return Ok((kind, steps));
        }
        steps.push(Step::passed("route", Finding::new(Code::Passed, route)));

        let EndpointOwner::Pod(pod) = owner else { return Ok((kind, steps)) };
        let is_local = in_host_network(&self.pod) && node_of(pod) == node_of(&self.pod);
        if is_local && !self.is_gateway.get() && !self.is_forwarded.get() {
            let finding = Finding::new(Code::Passed, "a node always reaches its own Pods");
            steps.push(Step::passed("ingress", finding));
        } else {
            steps.push(self.policy_step("ingress", pod, owner, &connection)?);
        }
        Ok((kind, steps))
    }

    fn policy_step(
        &self,
        layer: &'static str,
        subject: &Object<'_>,
        place: &EndpointOwner<'_>,
        connection: &Connection,
    ) -> Result<Step, Unknown> {
        let gateway = network_policy::gateway_pod();
        let (direction, peer) = match (layer, place) {
            ("egress", EndpointOwner::Pod(pod)) => (Direction::Egress, Some(*pod)),
            ("egress", _) => (Direction::Egress, None),
            _ if self.is_gateway.get() => (Direction::Ingress, Some(Object::of(PODS, &gateway))),
            _ => (Direction::Ingress, Some(self.pod).filter(|pod| !in_host_network(pod))),
        };

        let (access, finding) = evaluate_policies(subject, direction, connection, self.cluster)?;
        let ends = access == Access::Denied;
        let hints = ends.then(|| {
            policy_rules::mismatches(subject, direction, peer.as_ref(), connection, self.cluster)
        });
        Ok(Step { layer, finding: finding.because(hints.into_iter().flatten()), ends })
    }

    /// The route to a node.
    fn route(&self, place: &EndpointOwner<'_>, to: IpAddr) -> Result<(Kind, String), Unknown> {
        let source = node_of(&self.pod);
        let node = match place {
            EndpointOwner::Outside if self.is_host() => {
                return Ok((Kind::Own, "leaves the cluster".into()));
            }
            EndpointOwner::Outside => {
                return Ok((
                    Kind::Own,
                    format!("leaves the cluster, masqueraded as node/{source}"),
                ));
            }
            EndpointOwner::Pod(pod) => node_of(pod),
            EndpointOwner::Node(node) => node,
        };

        if node == source {
            return Ok((Kind::Own, format!("within node/{source}")));
        }
        let ends = format!("from node/{source} to node/{node}");
        if let EndpointOwner::Node(_) = place {
            return Ok((Kind::Own, format!("{ends}, over the host network")));
        }

        self.pod_route(source, node, to, &ends)
    }

    /// The route from the node `source` to a Pod on another `node`. `ends` names both.
    fn pod_route(
        &self,
        source: &str,
        node: &str,
        to: IpAddr,
        ends: &str,
    ) -> Result<(Kind, String), Unknown> {
        let nodes = self.nodes([source, node])?;
        let encrypts = |node| nodes.wireguard_key(node).flatten().is_some();
        if encrypts(source) != encrypts(node) {
            let (with, without) = if encrypts(source) { (source, node) } else { (node, source) };
            let problem = format!("node/{with} requires WireGuard between nodes");
            return Ok((Kind::Nowhere, format!("{ends}: {problem}, and node/{without} does not")));
        }

        let links = self.links(source)?;
        let plan = nodes.routes(source, links.as_deref().unwrap_or_default());
        if let Some(path) = plan.paths.iter().find(|path| path.pods.contains(to)) {
            let state = PathState::between([self.node(source)?, self.node(node)?], Family::of(to));
            let (kind, description) = describe_path(path, state);
            return Ok((kind, format!("{ends}, {description}")));
        }

        let route = plan.routes.iter().find(|route| route.pods.contains(to));
        let routers = nodes.pod_routers(source).unwrap_or_default();
        Ok(match route.map(|route| route.way) {
            Some(RouteKind::Gateway(next_hop)) if routers.contains(&next_hop) => {
                (Kind::Router, format!("{ends}, via the BGP router {next_hop}"))
            }
            Some(RouteKind::Gateway(next_hop)) => {
                (Kind::Gateway, format!("{ends}, directly via {next_hop}"))
            }
            Some(RouteKind::Tunnel(next_hop)) if links.is_some() => {
                let description = format!("tunnelled to UDP port {TUNNEL_PORT} of {next_hop}");
                (Kind::Tunnel, format!("{ends}, on another subnet: {description}"))
            }
            Some(RouteKind::Tunnel(next_hop)) => {
                let caveat = format!("node/{source} has not reported its local subnets");
                (Kind::Tunnel, format!("{ends} at {next_hop}; {caveat}"))
            }
            Some(RouteKind::WireGuard) => (
                Kind::Tunnel,
                format!("{ends}, encrypted by WireGuard, to UDP port {WIREGUARD_PORT}"),
            ),
            // The node is unreachable under WireGuard, or has no address yet.
            Some(RouteKind::Unreachable) => {
                (Kind::Nowhere, format!("{ends}, which is not reachable yet"))
            }
            None => (Kind::Own, format!("{ends}, over a network that knarr does not manage")),
        })
    }

    /// A node's local subnets, if it has reported them.
    fn links(&self, node: &str) -> Result<Option<Vec<Cidr>>, Unknown> {
        let links = metadata(self.node(node)?).annotation(LINKS);
        Ok(links.map(|links| links.split(',').filter_map(|link| link.parse().ok()).collect()))
    }

    /// The state of the destination Pod. Its node is asked only if `is_inspected`.
    fn destination_state(&self, to: &Object<'_>, port: u16, is_inspected: bool) -> Step {
        let mut statuses = to.as_pod().status().container_statuses();
        let is_running = statuses.any(|status| status.state().running().is_set());
        let is_explained = is_inspected && !pod::looks_healthy(to, self.cluster);
        let unready = is_explained.then(|| pod::explain(to, self.cluster)).flatten();
        if !is_running {
            let cause = unready
                .unwrap_or_else(|| to.finding(Code::PodNotReady, "has no running container"));
            return Step::end("pod", cause);
        }

        let Some(listeners) = is_inspected.then(|| Listeners::of(to, self.cluster)).flatten()
        else {
            let text = format!("is running; whether a process listens on port {port} is unknown");
            let finding = to.finding(Code::Passed, &text).because(other_ports(to, port));
            return Step::passed("pod", finding.because(unready));
        };

        match listeners.problem(port.into(), &self.protocol.name().to_uppercase()) {
            Some(problem) => Step::end("pod", problem.because(unready)),
            None => Step::passed(
                "pod",
                to.finding(Code::Passed, &format!("listens on port {port}")).because(unready),
            ),
        }
    }

    /// A connection to a loopback address, which stays in the Pod's network namespace.
    pub(super) fn loopback(&self, host: &str, port: u16) -> Step {
        let client = if in_host_network(&self.pod) {
            format!("node/{}", node_of(&self.pod))
        } else {
            self.pod.id()
        };
        let loopback_finding = |code, rest: String| {
            Finding::new(code, format!("{host} is {client} itself; {rest}"))
                .about(self.pod.reference())
        };

        let to = host.parse().ok().filter(|it: &IpAddr| it.is_loopback());
        match Listeners::of(&self.pod, self.cluster) {
            Some(listeners) if listeners.accepts_locally(port.into(), to) => Step::passed(
                "loopback",
                loopback_finding(Code::Passed, format!("it listens on port {port}")),
            ),
            Some(listeners) if !in_host_network(&self.pod) => {
                let finding = loopback_finding(
                    Code::ConnectsToLoopback,
                    format!("no process listens there on port {port}: {}", listeners.summary()),
                );
                Step::end(
                    "loopback",
                    finding.remedy("to reach another Pod, use the name of its Service"),
                )
            }
            _ => {
                let finding = loopback_finding(
                    Code::Passed,
                    format!("whether a process listens there on port {port} is unknown"),
                );
                Step::passed("loopback", finding.because(other_ports(&self.pod, port)))
            }
        }
    }
}

/// The ports that a Pod declares, if it does not declare this one.
fn other_ports(pod: &Object<'_>, port: u16) -> Option<Finding> {
    let ports = pod.as_pod().spec().containers().flat_map(|container| container.ports());
    let ports: Vec<String> = ports.map(|it| it.container_port().to_string()).collect();
    (!ports.is_empty() && !ports.contains(&port.to_string())).then(|| {
        Finding::detail(format!(
            "its containers declare other ports: {}",
            abbreviated_list(ports.into_iter())
        ))
    })
}

fn in_host_network(pod: &Object<'_>) -> bool {
    pod.as_pod().spec().host_network()
}

fn node_of<'a>(pod: &Object<'a>) -> &'a str {
    pod.as_pod().spec().node_name()
}

/// The route of a probed path, given the state that its ends report.
fn describe_path(path: &Path, state: Option<PathState>) -> (Kind, String) {
    let at = path.next_hop;
    let (kind, direct) = match path.router {
        Some(router) => (Kind::Router, format!("via the BGP router {router}")),
        None => (Kind::Gateway, format!("directly via {at}")),
    };
    let forced = (path.routing == PodRouting::Vxlan).then_some(PathState::Tunnel);

    match state.or(forced) {
        Some(state @ (PathState::Tunnel | PathState::TunnelFallback)) => {
            let cause = state.cause();
            (Kind::Tunnel, format!("tunnelled to UDP port {TUNNEL_PORT} of {at}: {cause}"))
        }
        Some(state) => (kind, format!("{direct}: {}", state.cause())),
        None => (kind, direct),
    }
}
