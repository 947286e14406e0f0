//! Follows the addresses that a container connects to: those in its error messages, its node's
//! facts and its configuration.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_network_api_core::network_policy::NETWORK_POLICIES;
use knarr_pod_facts_core::DroppedConnection;

use super::addresses::{self, Address, LOOKUP_FAILURES};
use super::environment::Variable;
use super::{Inspection, commands};
use crate::listeners::Listeners;
use crate::names::{self, Resolution};
use crate::object::{pairs, strings};
use crate::{
    Code, Finding, Object, PODS, SERVICES, Snapshot, facts, items, labels, logs, network_policy,
    pod, policies, ports, target_ports, text, traffic,
};

/// The limit on checked addresses, because each costs API requests.
const MAX_ADDRESSES: usize = 20;
/// The size above which a mounted file is not searched for addresses.
const MAX_FILE: usize = 16 << 10;
/// The endings of the names of variables that hold a host.
const HOST_VARIABLES: [&str; 6] = ["HOST", "HOSTNAME", "ADDR", "ADDRESS", "SERVER", "ENDPOINT"];

/// An address that the container uses.
struct Use {
    address: Address,
    /// Its place in the configuration, such as `env DB_HOST`; empty if it is only in the evidence.
    source: String,
    /// Whether the output or the node names it as failing.
    has_failed: bool,
    /// Whether that failure was of its lookup.
    is_unresolved: bool,
}

impl Use {
    fn is_in_file(&self) -> bool {
        self.source.starts_with("configmap/")
    }

    /// `env DB_HOST refers to db:5432`, or `it connects to db:5432`.
    fn subject(&self) -> String {
        let Address { host, port, .. } = &self.address;
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        match self.source.as_str() {
            "" => format!("it connects to {host}{port}"),
            source => format!("{source} refers to {host}{port}"),
        }
    }
}

pub(super) fn check(it: &Inspection<'_>) -> Vec<Finding> {
    let uses = uses(it);
    let mut found: Vec<Finding> = uses.iter().filter_map(|used| follow(it, used)).collect();
    found.dedup_by(|a, b| a.code == b.code && a.objects == b.objects && a.causes == b.causes);
    if it.has_pod_facts && !found.iter().any(|cause| cause.has(&[Code::PolicyDenies])) {
        let drops = drops(it.pod, it.cluster).into_iter().filter(|drop| drop.outbound);
        // A working program may send telemetry that a policy blocks on purpose.
        let is_harmless = !it.is_failing && it.line_where(addresses::is_failure).is_none();
        // A hidden peer cannot be judged again, and may have been dropped only while it started.
        let drops = drops.filter(|drop| !(is_harmless && drop.peer.is_empty()));
        let causes = drops.filter_map(|drop| network_policy::dropped(it.pod, &drop, it.cluster));
        found.extend(causes.take(2).map(|cause| cause.suspicion_if(is_harmless)));
        found.extend((!is_harmless).then(|| dropped_at_server(it)).flatten());
    }
    found
}

fn drops(pod: &Object<'_>, cluster: &Snapshot) -> Vec<DroppedConnection> {
    facts::of_pod(pod, cluster).dropped.into_iter().flatten().take(MAX_ADDRESSES).collect()
}

/// A connection of the container that a policy dropped at another Pod of its namespace.
fn dropped_at_server(it: &Inspection<'_>) -> Option<Finding> {
    let namespace = it.pod.namespace();
    let own = policies::addresses(it.pod);
    let pods: Vec<_> = it.cluster.objects(PODS, namespace).filter(pod::is_active).collect();
    let policies = it.cluster.objects(NETWORK_POLICIES, namespace);
    let policies = policies.filter(|policy| network_policy::restricts(policy, "Ingress"));
    let isolated: Vec<_> =
        policies.flat_map(|it| labels::selected(it.at("/spec/podSelector"), &pods)).collect();
    pod::sample(&isolated, 1).iter().take(MAX_ADDRESSES).find_map(|server| {
        let is_own = |drop: &DroppedConnection| {
            !drop.outbound && drop.peer.parse().is_ok_and(|it| own.contains(&it))
        };
        let drop = drops(server, it.cluster).into_iter().find(is_own)?;
        let why = format!(
            "a network policy has dropped its connections to port {} of {}",
            drop.port,
            server.id()
        );
        Some(Finding { text: why, ..network_policy::dropped(server, &drop, it.cluster)? })
    })
}

/// The connections to a Pod that a network policy dropped. That may be its purpose.
pub(crate) fn dropped_clients(pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mut drops = drops(pod, cluster).into_iter().filter(|drop| !drop.outbound);
    drops.find_map(|drop| network_policy::dropped(pod, &drop, cluster)).map(Finding::suspicion)
}

fn of_variable(it: &Inspection<'_>, variable: &Variable<'_>) -> Vec<Address> {
    let name = variable.name.to_uppercase();
    let is_listener = ["LISTEN", "BIND", "IMAGE", "NO_PROXY"].iter().any(|it| name.contains(it));
    let Some(value) = variable.public().filter(|_| !is_listener) else { return Vec::new() };
    let value = it.environment.expand(value);
    let prefix = HOST_VARIABLES.iter().find_map(|ending| name.strip_suffix(ending));
    // `HOST` is usually the server's own name, and `VHOST` is none.
    let prefix = prefix.filter(|prefix| prefix.ends_with('_') || *prefix == "PG");
    let Some((prefix, address)) =
        prefix.zip(Address::parse(&value, true)).filter(|_| !value.contains('/'))
    else {
        return addresses::of_text(&value);
    };
    let port =
        it.environment.get(&format!("{prefix}PORT")).and_then(|it| it.public()?.parse().ok());
    [Address { port: address.port.or(port), ..address }].into()
}

fn configured(it: &Inspection<'_>) -> Vec<(Address, String)> {
    let mut found = Vec::new();
    let mut add = |all: Vec<Address>, source: String| {
        found.extend(all.into_iter().take(MAX_ADDRESSES).map(|address| (address, source.clone())));
    };
    it.environment.variables.iter().for_each(|own| add(of_variable(it, own), own.title()));
    let command = it.environment.expand(&commands::words(it.container.spec).join(" "));
    add(addresses::of_text(&command), "its command".into());
    for map in
        it.environment.mounts.iter().filter_map(|it| it.source).filter(|it| it.kind != "secret")
    {
        for (_, file) in pairs(map.at("/data")).filter(|(_, file)| file.len() <= MAX_FILE) {
            let lines = file.lines().filter(|line| !line.trim_start().starts_with('#'));
            add(lines.flat_map(addresses::of_text).collect(), map.id());
        }
    }
    found
}

/// The addresses to follow, the failed ones first.
fn uses(it: &Inspection<'_>) -> Vec<Use> {
    // A working container may have failed only while its servers started.
    let is_current = |line: &&str| {
        let own = addresses::of_failure(line);
        it.is_failing
            || it
                .line_where(|it| addresses::is_failure(it) && addresses::of_failure(it) == own)
                .is_some()
    };
    let failures =
        it.output.lines().rev().filter(|it| addresses::is_failure(it)).take(MAX_ADDRESSES);
    let failures: Vec<&str> = failures.filter(is_current).collect();
    let logged = failures.iter().flat_map(|line| {
        let is_lookup = logs::mentions(line, &LOOKUP_FAILURES);
        addresses::of_failure(line).into_iter().map(move |address| (address, is_lookup))
    });
    let lookups = facts::of_pod(it.pod, it.cluster).unresolved.into_iter().flatten();
    let lookups =
        lookups.filter_map(|lookup| Address::parse(lookup.name.trim_end_matches('.'), true));
    let failed = logged.chain(lookups.filter(|_| it.has_pod_facts).map(|address| (address, true)));
    let mut uses: Vec<Use> = Vec::new();
    for (address, source) in configured(it) {
        let is_known =
            |old: &Use| old.address.host == address.host && old.address.port == address.port;
        if !uses.iter().any(is_known) && uses.len() < 10 * MAX_ADDRESSES {
            uses.push(Use { address, source, has_failed: false, is_unresolved: false });
        }
    }
    for (address, is_lookup) in failed.take(10 * MAX_ADDRESSES) {
        let is_same = |old: &Use| {
            let own = &old.address;
            let ports = [old.address.port, address.port];
            (own.host == address.host || own.is_loopback() && address.is_loopback())
                && (is_lookup || ports[0] == ports[1] || ports.contains(&None))
        };
        let at = uses.iter().position(is_same).unwrap_or_else(|| {
            uses.push(Use {
                address: address.clone(),
                source: String::new(),
                has_failed: true,
                is_unresolved: false,
            });
            uses.len() - 1
        });
        let used = &mut uses[at];
        used.address.port = used.address.port.or(address.port);
        used.is_unresolved |= is_lookup && (address.is_explicit || !used.source.is_empty());
        used.has_failed = true;
    }
    uses.sort_by_key(|used| (!used.has_failed, used.is_in_file()));
    uses.truncate(MAX_ADDRESSES);
    uses
}

fn follow(it: &Inspection<'_>, used: &Use) -> Option<Finding> {
    if used.address.is_loopback() {
        return loopback(it, used);
    }
    if used.address.ip().is_some() {
        return by_ip(it, used);
    }
    let host = &used.address.host;
    let is_marked = used.address.is_explicit && !used.is_in_file();
    match names::resolve(it.pod, host, used.is_unresolved, it.cluster) {
        Resolution::Elsewhere if used.is_unresolved && it.pod.text("/spec/dnsPolicy") == "None" => {
            let why = format!(
                "it cannot resolve {host}: with dnsPolicy: None it asks only the servers of its \
                 dnsConfig"
            );
            Some(Finding::new(Code::ClusterDnsNotUsed, why).remedy("set dnsPolicy: ClusterFirst"))
        }
        Resolution::Elsewhere => None,
        Resolution::Service(service) => {
            to_service(it, used, &service).or_else(|| proxied(it, used))
        }
        Resolution::Fails(cause) if used.is_unresolved => {
            let is_stray =
                used.source.is_empty() && !it.is_failing && it.line_with(&[host]).is_none();
            let source = Some(&used.source).filter(|source| !source.is_empty());
            let source = source.map(|source| format!(" from {source}")).unwrap_or_default();
            let text = format!("it cannot resolve {host}{source}: {}", cause.text);
            Some(Finding { text, ..cause }.suspicion_if(is_stray))
        }
        // Any text may look like a host name, so a missing Service needs a similar one.
        Resolution::Fails(cause) => {
            let is_variable = used.source.ends_with("SERVER") && !it.is_failing;
            let is_likely = host.contains(".svc")
                || !cause.causes.is_empty() && !is_variable
                || cause.code != Code::HostNotFound;
            let is_passing = cause.code == Code::PodRecordMissing && !it.is_failing;
            let text = format!("{}, but {}", used.subject(), cause.text);
            let is_seen = is_marked || it.is_failing && it.output.contains(host);
            let is_certain =
                it.is_failing || host.contains(".svc") || it.line_with(&LOOKUP_FAILURES).is_some();
            (is_likely && is_seen && !is_passing)
                .then(|| Finding { text, ..cause }.suspicion_if(!is_certain))
        }
    }
}

/// Whether the container reports failed connections, without naming another address.
fn may_have_failed(it: &Inspection<'_>, used: &Use) -> bool {
    let is_unnamed = |line: &str| {
        addresses::is_failure(line)
            && addresses::of_failure(line).iter().all(|it| it.ip().is_some())
    };
    used.has_failed || it.line_where(is_unnamed).is_some()
}

fn to_service(it: &Inspection<'_>, used: &Use, service: &Object<'_>) -> Option<Finding> {
    let known: Vec<&Value> = service.list("/spec/ports").collect();
    let port = match (used.address.port, &known[..]) {
        (None, [only]) => Some(*only),
        (number, _) => {
            known.iter().copied().find(|it| it["port"].as_u64() == number.map(u64::from))
        }
    };
    let has_failed = may_have_failed(it, used);
    let is_guess = !used.has_failed && (used.is_in_file() || !used.address.is_explicit);
    let finding = |code, why: &str| {
        let text = format!("{}, but {why}", used.subject());
        Finding::new(code, text).about(service.reference()).suspicion_if(is_guess)
    };
    let is_proxied = !matches!(service.text("/spec/clusterIP"), "" | "None");
    if let (None, Some(number), true) = (port, used.address.port, is_proxied) {
        let why = format!("{} has no port {number}: {}", service.id(), ports::summary(&known));
        let remedy = traffic::port_remedy(&known, &number.into());
        return Some(finding(Code::ServicePortNotFound, &why).remedy(remedy));
    }
    let denials =
        port.map(|port| network_policy::blocked_client(it.pod, service, port, it.cluster));
    if let Some(denials) = denials.filter(|denials| !denials.is_empty()) {
        return Some(
            finding(Code::PolicyDenies, "network policies deny the connection").because(denials),
        );
    }
    (has_failed || it.is_failing && !traffic::selects(service, it.pod)).then_some(())?;
    let port = port.unwrap_or(&Value::Null);
    let Some(cause) = it.cluster.nested(|| traffic::for_client(service, port, it.pod, it.cluster))
    else {
        return late_server(it, service).filter(|_| has_failed);
    };
    let finding = finding(Code::DependencyUnavailable, "that Service does not work");
    Some(finding.suspicion_if(!(used.has_failed || has_failed && it.is_failing)).because([cause]))
}

fn by_ip(it: &Inspection<'_>, used: &Use) -> Option<Finding> {
    let ip = used.address.ip().filter(|ip| !ip.is_unspecified() && may_have_failed(it, used))?;
    let has = |service: &Object<'_>| {
        strings(service.tree, "/spec/clusterIPs").any(|own| own.parse() == Ok(ip))
    };
    let own = it.cluster.listed(SERVICES, it.pod.namespace())?;
    if let Some(service) = own.into_iter().find(has) {
        return to_service(it, used, &service);
    }
    let mut pods = it.cluster.listed(PODS, it.pod.namespace())?.into_iter();
    if let Some(server) = pods.find(|pod| policies::addresses(pod).contains(&ip)) {
        return to_pod(it, used, &server);
    }
    // Only an address in the same /16 as a Service or as the Pod counts as one of the cluster.
    let network = |address: &str| address.rsplitn(3, '.').nth(2).map(ToString::to_string);
    let own = network(&used.address.host)?;
    let api = it
        .cluster
        .find(SERVICES, "default", "kubernetes")
        .map_or("", |it| it.text("/spec/clusterIP"));
    if network(api).as_ref() == Some(&own) {
        if let Some(service) = it.cluster.listed(SERVICES, "")?.into_iter().find(has) {
            return to_service(it, used, &service);
        }
    } else {
        let selector = knarr_api_core::encoded(&format!("status.podIP={ip}"));
        let is_inside =
            network(it.pod.text("/status/podIP")) == Some(own) && !it.pod.is("/spec/hostNetwork");
        let list = is_inside
            .then(|| it.cluster.known(&format!("{}?fieldSelector={selector}", PODS.path(""))))?;
        list.ok().filter(|list| list["items"][0].is_null())?;
    }
    let why = format!("{}, but no Service or Pod has that address now", used.subject());
    let remedy = "use a Service's name: addresses change when Pods and Services are recreated, \
        and some programs resolve a name only at their start";
    Some(
        Finding::new(Code::AddressNotAssigned, why)
            .suspicion_if(!it.is_failing && used.source.is_empty())
            .remedy(remedy),
    )
}

/// A connection straight to a Pod, as through a headless Service.
fn to_pod(it: &Inspection<'_>, used: &Use, server: &Object<'_>) -> Option<Finding> {
    let port = used.address.port.filter(|_| used.has_failed)?;
    let cause = Listeners::of(server, it.cluster)?.problem(port.into(), "TCP")?;
    let mut services = it.cluster.objects(SERVICES, it.pod.namespace());
    let unmapped = services.find_map(|it| {
        traffic::selects(&it, server).then(|| target_ports::unmapped(&it, server))?
    });
    let why = format!("{}, which is {}", used.subject(), server.id());
    Some(Finding::new(Code::DependencyUnavailable, why).because([cause]).because(unmapped))
}

/// A connection to another container of the Pod that did not listen yet.
fn start_order(
    it: &Inspection<'_>,
    used: &Use,
    port: u64,
    listeners: Option<&Listeners<'_>>,
) -> Option<Finding> {
    let mut others = it
        .pod
        .list("/spec/containers")
        .filter(|other| *other != it.container.spec && it.is_failing);
    let serves = |other: &&Value| {
        items(other, "/ports").any(|own| own["containerPort"] == port)
            || commands::words(other)
                .iter()
                .any(|word| word.contains(&port.to_string()) && !word.contains("://"))
            || listeners.is_some_and(|all| all.accepts_locally(port, None))
    };
    let name = text(others.find(serves)?, "/name");
    let why = match it.container.is_init {
        true => "starts only after all init containers have ended",
        false => "may not have been listening yet: the containers of a Pod start together",
    };
    let finding =
        Finding::new(Code::StartOrder, format!("{}, but container {name} {why}", used.subject()));
    let remedy = format!(
        "make {name} a sidecar: the first of initContainers, with restartPolicy: Always and a \
         startupProbe"
    );
    Some(finding.suspicion_if(!it.container.is_init).remedy(remedy))
}

/// A URL on loopback, such as a sidecar's upstream, that no container of a Ready Pod serves.
fn unserved_upstream(
    it: &Inspection<'_>,
    used: &Use,
    listeners: &Listeners<'_>,
) -> Option<Finding> {
    let port = used.address.port.filter(|_| used.address.is_explicit && pod::is_ready(it.pod))?;
    let mut others = it.pod.list("/spec/containers").filter(|other| *other != it.container.spec);
    let serves = others.any(|other| other["ports"].is_array());
    (serves && !it.pod.is("/spec/hostNetwork") && !listeners.accepts_locally(port.into(), None))
        .then(|| {
            let why = format!(
                "{}, where no container of the Pod listens: {}",
                used.subject(),
                listeners.summary()
            );
            Finding::new(Code::ConnectsToLoopback, why).suspicion().remedy("correct the port")
        })
}

/// A Service whose first Pod became Ready only after the container had failed.
fn late_server(it: &Inspection<'_>, service: &Object<'_>) -> Option<Finding> {
    let ended = it.container.last_exit()["finishedAt"].as_str().filter(|_| it.is_failing)?;
    let pods = traffic::selected(service, it.cluster)?.into_iter().filter(pod::is_ready);
    let ready =
        pods.filter_map(|pod| pod.condition("Ready")?["lastTransitionTime"].as_str()).min()?;
    (ready >= ended).then(|| {
        let why = format!(
            "works now, but has had a Ready Pod only since {ready}, after this container had failed"
        );
        let remedy = "make the program or an init container wait for it, or allow more retries";
        service.finding(Code::StartOrder, &why).remedy(remedy)
    })
}

/// A proxy variable that also applies to a Service.
fn proxied(it: &Inspection<'_>, used: &Use) -> Option<Finding> {
    let value = |names: &[&str]| {
        names
            .iter()
            .find_map(|name| it.environment.get(name).filter(|it| it.value.as_deref() != Some("")))
    };
    let proxy = value(&["http_proxy", "HTTP_PROXY", "https_proxy", "HTTPS_PROXY"])?;
    let host = &used.address.host;
    let has_errors = it.is_failing || it.line_where(logs::is_error).is_some();
    (has_errors && !used.source.to_lowercase().contains("_proxy") && !used.source.is_empty())
        .then_some(())?;
    let exceptions = value(&["no_proxy", "NO_PROXY"]).map_or(Some(""), |it| it.value.as_deref())?;
    let mut exceptions = exceptions.split(',').map(|it| it.trim().trim_start_matches(['*', '.']));
    (!exceptions.any(|it| it == host || !it.is_empty() && host.ends_with(&format!(".{it}")))).then(
        || {
            let why = format!(
                "{}, but {} sends HTTP requests for it to a proxy: NO_PROXY does not list it",
                used.subject(),
                proxy.name
            );
            Finding::new(Code::ProxyUsedInCluster, why)
                .suspicion()
                .remedy(format!("add {host}, .svc and .cluster.local to NO_PROXY and no_proxy"))
        },
    )
}

/// A connection to the Pod itself, on a port that none of its containers serves.
fn loopback(it: &Inspection<'_>, used: &Use) -> Option<Finding> {
    let is_variable = used.source.starts_with("env ") && used.address.is_explicit;
    // A probe's command connects to its own container.
    let lines = it.output.lines().skip_while(|line| !line.contains(" probe failed"));
    if used.source.is_empty() && lines.into_iter().any(addresses::is_failure) {
        return None;
    }
    let port = used.address.port.map(u64::from);
    let listeners = Listeners::of(it.pod, it.cluster);
    if !(used.has_failed || is_variable && may_have_failed(it, used)) {
        return unserved_upstream(it, used, &listeners?);
    }
    if let Some(cause) = port.and_then(|port| start_order(it, used, port, listeners.as_ref())) {
        return Some(cause);
    }
    let declares =
        |port: u64| items(it.container.spec, "/ports").any(|own| own["containerPort"] == port);
    match (port, &listeners) {
        (Some(port), Some(all)) if all.accepts_locally(port, used.address.ip()) => return None,
        (Some(port), Some(all)) if all.accepts_locally(port, None) => {
            let why = format!(
                "{}, but the server uses the other IP family: {}",
                used.subject(),
                all.summary()
            );
            return Some(
                Finding::new(Code::IpFamilyMismatch, why)
                    .remedy("connect to the server's own loopback address"),
            );
        }
        (Some(port), _) if declares(port) && it.is_failing => return None,
        (_, None) if !it.is_failing => return None,
        (None, Some(all)) if !all.is_empty() && !it.is_failing => return None,
        _ => {}
    }
    let services = it
        .cluster
        .objects(SERVICES, it.pod.namespace())
        .filter(|own| !traffic::selects(own, it.pod));
    let offers = |service: &Object<'_>| {
        service.list("/spec/ports").any(|own| port.is_none_or(|it| own["port"] == it))
    };
    let services: BTreeMap<_, _> = services.filter(offers).map(|it| (it.name(), it)).collect();
    let mut variables = it.environment.variables.iter().filter(|_| used.source.is_empty());
    let unused = variables.find_map(|variable| {
        let service = of_variable(it, variable)
            .into_iter()
            .find_map(|it| services.get(it.host.split('.').next()?))?;
        let why = format!(
            "is in {}, which the program does not use: it may read a variable of another name",
            variable.title()
        );
        Some(service.finding(Code::Hint, &why))
    });
    let any =
        || Some(services.values().next()?.finding(Code::Hint, "may be the server that is meant"));
    let hint = unused.or_else(any);
    let state = listeners.map_or("no container there serves it".into(), |all| all.summary());
    let why = format!("{}, which is the Pod itself, and {state}", used.subject());
    let remedy =
        "use the name of the server's Service; for a sidecar, correct the port or start it first";
    let finding = Finding::new(Code::ConnectsToLoopback, why).because(hint).remedy(remedy);
    (!it.pod.is("/spec/hostNetwork")).then(|| finding.suspicion_if(!used.has_failed))
}
