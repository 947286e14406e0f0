//! Explains NetworkPolicies that select nothing, or that block DNS or a Service entirely.

use alloc::format;
use alloc::vec::Vec;

use knarr_kube_proxy_core::{Access, Connection, Direction, Protocol};
use knarr_network_api_core::network_policy::NETWORK_POLICIES;
use serde_json::Value;

use crate::finding::some;
use crate::object::strings;
use crate::policies::{addresses, judge, pair};
use crate::{
    Finding, NAMESPACES, Object, PODS, SERVICES, Snapshot, events, items, labels, pod, ports,
    traffic,
};

pub(crate) fn explain(policy: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let namespace = policy.namespace();
    let mut all = cluster.listed(PODS, namespace)?;
    all.retain(pod::is_active);
    let selector = policy.at("/spec/podSelector");
    if let Some(cause) = labels::unmatched("its podSelector", selector, "Pod", &all) {
        return Some(policy.finding("applies to no Pods").because([cause]));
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
            causes.extend(service.finding("is blocked").because(blocked).if_caused());
        }
    }
    causes.extend(events::current_warnings(policy, &[], cluster));
    policy.finding("may block more than intended").because(causes).if_caused()
}

fn restricts(policy: &Object<'_>, direction: &str) -> bool {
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
    let mut pods = match namespaces[..] {
        [only] => cluster.listed(PODS, only)?,
        _ => cluster.listed(PODS, "")?,
    };
    pods.retain(|pod| namespaces.contains(&pod.namespace()));
    // Cluster DNS has no Pods, so its Service stands in for those that such a peer expects.
    if namespaces.contains(&"kube-system") {
        pods.extend(cluster.find(SERVICES, "kube-system", "kube-dns"));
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
    let finding = pod.finding("is not allowed to query cluster DNS (UDP port 53)");
    (access == Access::Denied).then(|| finding.because([why]))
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
    let ends = [(client, Direction::Egress), (server, Direction::Ingress)];
    let verdicts = ends.into_iter().filter_map(|(pod, direction)| {
        let is_exempt = server.is("/spec/hostNetwork") || client.is("/spec/hostNetwork");
        judge(pod, direction, &connection, cluster).ok().filter(|_| !is_exempt)
    });
    verdicts.filter(|(access, _)| *access == Access::Denied).map(|(_, why)| why).collect()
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
        let open = rules.iter().filter(|rule| opens(rule, pod, number, ports::protocol(port)));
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
            causes.push(Finding::new(format!("the rules allow only port {allowed}")));
        }
        let names = some(policies.iter().map(Object::id));
        let why = format!("{names} denies all ingress to port {number} of {}", pod.id());
        let remedy = format!("allow the clients to reach port {number}, the Service's targetPort");
        Some(Finding::new(why).because(causes).remedy(remedy))
    };
    service.list("/spec/ports").filter_map(check).collect()
}

/// Whether an ingress rule covers a port of a Pod.
fn opens(rule: &Value, pod: &Object<'_>, number: u64, protocol: &str) -> bool {
    let covers = |entry: &Value| {
        let first = ports::number(pod, &entry["port"]);
        let last = entry["endPort"].as_u64().or(first);
        let is_inside =
            first.zip(last).is_some_and(|(first, last)| (first..=last).contains(&number));
        ports::protocol(entry) == protocol && (entry["port"].is_null() || is_inside)
    };
    items(rule, "/ports").next().is_none() || items(rule, "/ports").any(covers)
}
