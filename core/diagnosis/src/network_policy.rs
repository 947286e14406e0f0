//! Explains NetworkPolicies that select nothing, or that block DNS or a Service entirely.

use alloc::format;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::{Access, Connection, Direction, Protocol};
use knarr_network_api_core::network_policy::NETWORK_POLICIES;
use knarr_pod_facts_core::DroppedConnection;

use crate::finding::some;
use crate::object::strings;
use crate::policies::{addresses, judge, pair};
use crate::{
    Code, Finding, NAMESPACES, Object, PODS, SERVICES, Snapshot, events, items, labels, pod,
    policy_rules, ports, traffic,
};

pub(crate) fn explain(policy: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let namespace = policy.namespace();
    let mut all = cluster.listed(PODS, namespace)?;
    all.retain(pod::is_active);
    let selector = policy.at("/spec/podSelector");
    if let Some(cause) = labels::unmatched("its podSelector", selector, "Pod", &all) {
        return Some(policy.finding(Code::Misconfigured, "applies to no Pods").because([cause]));
    }
    let pods = labels::selected(selector, &all);
    let mut causes = Vec::new();
    for (rules, field) in [("/spec/ingress", "/from"), ("/spec/egress", "/to")] {
        let peers = policy.list(rules).flat_map(|rule| items(rule, field));
        causes.extend(peers.filter_map(|peer| empty_peer(peer, namespace, cluster)));
    }
    if restricts(policy, "Egress") {
        let first = pods.iter().find(|pod| !addresses(pod).is_empty());
        causes.extend(first.and_then(|pod| blocked_dns(pod, cluster)));
    }
    for service in cluster.objects(SERVICES, namespace).filter(|_| restricts(policy, "Ingress")) {
        let own = traffic::selected(&service, cluster).unwrap_or_default();
        if !labels::selected(selector, &own).is_empty() {
            let blocked = blocked_ports(&service, cluster);
            causes.extend(
                service.finding(Code::ServiceBlocked, "is blocked").because(blocked).if_caused(),
            );
        }
    }
    causes.extend(events::current_warnings(policy, &[], cluster));
    if causes.is_empty() {
        return policy
            .finding(Code::Misconfigured, "may allow more than intended")
            .because(too_broad(policy))
            .if_caused();
    }
    policy.finding(Code::Misconfigured, "may block more than intended").because(causes).if_caused()
}

/// Rules that have no effect, or that probably lack an "and".
fn too_broad(policy: &Object<'_>) -> Option<Finding> {
    [("Ingress", "/spec/ingress", "/from"), ("Egress", "/spec/egress", "/to")].into_iter().find_map(
        |(kind, rules, field)| {
            let has_only = |rule: &Value, one: &str, other: &str| {
                items(rule, field)
                    .any(|peer| peer[one]["matchLabels"].is_object() && peer[other].is_null())
            };
            let is_split = |rule: &Value| {
                has_only(rule, "namespaceSelector", "podSelector")
                    && has_only(rule, "podSelector", "namespaceSelector")
            };
            let (why, remedy) = if policy.list(rules).next().is_some() && !restricts(policy, kind) {
                (
                    format!("policyTypes lacks {kind}, so those rules are ignored"),
                    format!("add {kind} to policyTypes"),
                )
            } else {
                policy.list(rules).find(|rule| is_split(rule))?;
                let why = "namespaceSelector and podSelector are separate items, so a Pod needs to \
                match only one";
                (why.into(), "to require both, put them in one item: remove the second dash".into())
            };
            Some(Finding::new(Code::PolicyTooBroad, why).suspicion().remedy(remedy))
        },
    )
}

pub(crate) fn restricts(policy: &Object<'_>, direction: &str) -> bool {
    strings(policy.tree, "/spec/policyTypes").any(|it| it == direction)
}

/// Why a peer in a policy of `namespace` matches no Pod.
fn empty_peer(peer: &Value, namespace: &str, cluster: &Snapshot) -> Option<Finding> {
    let mut namespaces: Vec<&str> = [namespace].into();
    if let Some(selector) = peer.get("namespaceSelector") {
        let all = cluster.listed(NAMESPACES, "")?;
        if let Some(cause) = labels::unmatched("namespaceSelector", selector, "namespace", &all) {
            return Some(cause.remedy("every namespace has the label kubernetes.io/metadata.name"));
        }
        namespaces = labels::selected(selector, &all).iter().map(Object::name).collect();
    }
    let selector = peer.get("podSelector")?;
    let gateway = gateway_pod();
    let mut pods = match namespaces[..] {
        [only] => cluster.listed(PODS, only)?,
        _ => cluster.listed(PODS, "")?,
    };
    pods.retain(|pod| namespaces.contains(&pod.namespace()));
    // Cluster DNS and the gateway have no Pods, but policies select them as if they had.
    if namespaces.contains(&"kube-system") {
        pods.extend(cluster.find(SERVICES, "kube-system", "kube-dns"));
        pods.push(Object::of(PODS, &gateway));
    }
    let what = format!("Pod in namespace {}", some(namespaces.iter()));
    labels::unmatched("the peer's podSelector", selector, &what, &pods)
}

/// The policies that keep a Pod from querying cluster DNS.
pub(crate) fn blocked_dns(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mut policies = cluster.objects(NETWORK_POLICIES, pod.namespace());
    let asks = !matches!(pod.text("/spec/dnsPolicy"), "None" | "Default");
    if !asks || pod.is("/spec/hostNetwork") || !policies.any(|it| restricts(&it, "Egress")) {
        return None;
    }
    let dns = cluster.find(SERVICES, "kube-system", "kube-dns")?;
    // Only the built-in DNS is checked here. `knarr trace` handles DNS servers that run as Pods.
    dns.at("/spec/selector").is_null().then_some(())?;
    let servers: Vec<_> =
        strings(dns.tree, "/spec/clusterIPs").filter_map(|it| it.parse().ok()).collect();
    let (from, to) = pair(&addresses(pod), &servers)?;
    let query = Connection { from, to, protocol: Protocol::Udp, port: 53 };
    let (access, why) = judge(pod, Direction::Egress, &query, cluster).ok()?;
    let finding =
        pod.finding(Code::DnsBlocked, "is not allowed to query cluster DNS (UDP port 53)");
    let why =
        why.because(policy_rules::mismatches(pod, Direction::Egress, Some(&dns), &query, cluster));
    let remedy = "allow egress to UDP and TCP port 53";
    (access == Access::Denied)
        .then(|| finding.because([Finding { code: Code::Detail, ..why }]).remedy(remedy))
}

/// The policies that block a Pod from a Service's TCP port, judged by the Service's first Pod.
pub(crate) fn blocked_client(
    client: &Object<'_>,
    service: &Object<'_>,
    port: &Value,
    cluster: &Snapshot,
) -> Vec<Finding> {
    let pods = traffic::selected(service, cluster).unwrap_or_default();
    let ends = pods.iter().find_map(|server| {
        let (from, to) = pair(&addresses(client), &addresses(server))?;
        let number = u16::try_from(ports::number(server, ports::target(port))?).ok()?;
        Some((server, Connection { from, to, protocol: Protocol::Tcp, port: number }))
    });
    let Some((server, connection)) = ends.filter(|_| ports::protocol(port) == "TCP") else {
        return Vec::new();
    };
    if server.is("/spec/hostNetwork") || client.is("/spec/hostNetwork") {
        return Vec::new();
    }
    let ends = [(client, server, Direction::Egress), (server, client, Direction::Ingress)];
    let denials =
        ends.map(|(own, peer, direction)| denial(own, direction, Some(peer), &connection, cluster));
    denials.into_iter().flatten().collect()
}

/// The policies that deny a connection at one end, and why their rules do not match.
pub(crate) fn denial(
    own: &Object<'_>,
    direction: Direction,
    peer: Option<&Object<'_>>,
    connection: &Connection,
    cluster: &Snapshot,
) -> Option<Finding> {
    let (access, why) = judge(own, direction, connection, cluster).ok()?;
    let details = || policy_rules::mismatches(own, direction, peer, connection, cluster);
    (access == Access::Denied).then(|| why.because(details()))
}

/// Explains connections that a Pod's node has dropped, unless the policies allow them now.
pub(crate) fn dropped(
    pod: &Object<'_>,
    drop: &DroppedConnection,
    cluster: &Snapshot,
) -> Option<Finding> {
    let port = drop.port;
    let protocol = Protocol::parse(&drop.protocol)?;
    if drop.outbound && port == 53 && blocked_dns(pod, cluster).is_some() {
        return None;
    }
    // The node had no rules for a new Service yet, so the policy saw the Service's address.
    let mut services = cluster.objects(SERVICES, pod.namespace());
    if services.any(|it| strings(it.tree, "/spec/clusterIPs").any(|own| own == drop.peer)) {
        return None;
    }
    if !drop.outbound && drop.peer.is_empty() && admits_other_namespace(pod, drop, cluster) {
        return None;
    }
    let address = drop.peer.parse().ok();
    let has_address =
        |it: &Object<'_>| address.is_some_and(|address| addresses(it).contains(&address));
    let peer = cluster
        .objects(PODS, pod.namespace())
        .find(|it| has_address(it) && !it.is("/spec/hostNetwork"));
    let own = *addresses(pod)
        .iter()
        .find(|own| address.is_none_or(|it| it.is_ipv4() == own.is_ipv4()))?;
    // An address that no Pod has stands for the hidden one.
    let other = address.unwrap_or(if own.is_ipv4() { [0; 4].into() } else { [0_u8; 16].into() });
    let (direction, from, to, words) = match drop.outbound {
        true => (Direction::Egress, own, other, "its connections to"),
        false => (Direction::Ingress, other, own, "connections to it from"),
    };
    let cause =
        denial(pod, direction, peer.as_ref(), &Connection { from, to, protocol, port }, cluster)?;
    let whom = match (peer, address) {
        (Some(peer), _) => peer.id(),
        (None, Some(address)) => format!("{address}"),
        (None, None) => "another namespace".into(),
    };
    let why =
        format!("a network policy has dropped {words} {whom} on {} port {port}", drop.protocol);
    Some(Finding::new(Code::PolicyDenies, why).because([Finding { code: Code::Detail, ..cause }]))
}

/// Whether some Pods of another namespace may connect to a port. A new one among them is dropped
/// until the node has its address.
fn admits_other_namespace(pod: &Object<'_>, drop: &DroppedConnection, cluster: &Snapshot) -> bool {
    let policies = cluster.objects(NETWORK_POLICIES, pod.namespace());
    let own =
        policies.filter(|it| !labels::selected(it.at("/spec/podSelector"), &[*pod]).is_empty());
    let rules = own.flat_map(|policy| policy.list("/spec/ingress"));
    let open =
        rules.filter(|rule| policy_rules::opens(rule, pod, drop.port.into(), &drop.protocol));
    let mut peers = open.flat_map(|rule| items(rule, "/from"));
    peers.any(|it| {
        it["namespaceSelector"].is_object() && empty_peer(it, pod.namespace(), cluster).is_none()
    })
}

/// The gateway as policies see it.
pub(crate) fn gateway_pod() -> Value {
    json!({"metadata": {"name": "gateway", "namespace": "kube-system",
        "labels": {"k8s-app": "knarr-gateway"}}})
}

/// The Service ports that NetworkPolicies close to all clients, judged by the first Pod.
pub(crate) fn blocked_ports(service: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let pods = traffic::selected(service, cluster).unwrap_or_default();
    let Some(pod) = pods.first().filter(|pod| !pod.is("/spec/hostNetwork")) else {
        return Vec::new();
    };
    let policies = cluster.objects(NETWORK_POLICIES, service.namespace()).filter(|policy| {
        restricts(policy, "Ingress")
            && !labels::selected(policy.at("/spec/podSelector"), &[*pod]).is_empty()
    });
    let policies: Vec<Object<'_>> = policies.collect();
    let rules: Vec<&Value> = policies.iter().flat_map(|it| it.list("/spec/ingress")).collect();
    let check = |port: &Value| {
        let number = ports::number(pod, ports::target(port)).filter(|_| !policies.is_empty())?;
        let open = rules
            .iter()
            .filter(|rule| policy_rules::opens(rule, pod, number, ports::protocol(port)));
        let mut causes = Vec::new();
        for rule in open {
            // A rule without peers admits all sources.
            items(rule, "/from").next()?;
            for peer in items(rule, "/from") {
                causes.push(empty_peer(peer, service.namespace(), cluster)?);
            }
        }
        let allowed = rules.iter().flat_map(|rule| items(rule, "/ports"));
        let allowed = some(
            allowed.map(|it| format!("{}/{}", ports::shown(&it["port"]), ports::protocol(it))),
        );
        if causes.is_empty() && !allowed.is_empty() {
            causes.push(Finding::detail(format!("the rules allow only port {allowed}")));
        }
        let names = some(policies.iter().map(Object::id));
        let why = format!("{names} denies all ingress to port {number} of {}", pod.id());
        let remedy = format!("allow the clients to reach port {number}, the Service's targetPort");
        Some(Finding::new(Code::PolicyDenies, why).because(causes).remedy(remedy)).map(|finding| {
            policies.iter().fold(finding, |finding, policy| finding.about(policy.reference()))
        })
    };
    service.list("/spec/ports").filter_map(check).collect()
}
