//! Checks the addresses in the environment and arguments of a Pod.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use serde_json::Value;

use crate::object::{containers, strings};
use crate::references::missing;
use crate::{Finding, Object, SERVICES, Snapshot, items, network_policy, ports, text};

/// The limit on checked addresses, because each costs API requests.
const MAX_ADDRESSES: usize = 20;
/// The schemes whose authority is a bucket or the like, not a host.
const NOT_HOSTS: [&str; 8] = ["s3", "s3a", "gs", "az", "azblob", "file", "unix", "vault"];
const LOOPBACK: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];
/// Flags whose value is the address that a server binds.
const BIND_FLAGS: [&str; 5] = ["--host", "--bind", "--bind-address", "--listen", "--address"];

/// Addresses in the environment and arguments of a Pod that name a missing Service or port, or
/// one that network policies block.
///
/// Any text may look like a host name, so a missing Service is reported only if the name ends in
/// `.svc`, or is close to that of an existing Service.
pub(crate) fn unreachable(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let mut addresses = BTreeSet::new();
    for container in containers(pod.at("/spec")) {
        for variable in items(container, "/env") {
            let (name, value) = (text(variable, "/name"), text(variable, "/value"));
            let is_host =
                ["HOST", "HOSTNAME", "ADDR", "ADDRESS"].iter().any(|it| name.ends_with(it));
            addresses.extend(authorities(value).chain(is_host.then_some(value)));
        }
        let words = strings(container, "/command").chain(strings(container, "/args"));
        addresses.extend(words.flat_map(authorities));
    }
    addresses
        .into_iter()
        .take(MAX_ADDRESSES)
        .filter_map(|address| check(address, pod, cluster))
        .collect()
}

/// The `HOST[:PORT]` of each URL in a text.
fn authorities(text: &str) -> impl Iterator<Item = &str> {
    text.split("://").zip(text.split("://").skip(1)).filter_map(|(before, rest)| {
        let scheme = before.rsplit(|c: char| !c.is_ascii_alphanumeric()).next()?;
        (!NOT_HOSTS.contains(&scheme)).then_some(())?;
        let url = rest.split(char::is_whitespace).next()?;
        let host = url.rsplit('@').next()?;
        host.split(['/', '?', ';', ',', '"', '\'', ')']).next()
    })
}

fn check(address: &str, pod: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let (host, port) = address.split_once(':').unwrap_or((address, ""));
    let labels: Vec<&str> = host.split('.').collect();
    let (name, namespace, is_certain) = match labels[..] {
        [name] if name != "localhost" && name != pod.name() => (name, pod.namespace(), false),
        [name, namespace, "svc", ..] => (name, namespace, true),
        _ => return None,
    };
    [name, namespace].iter().try_for_each(|it| knarr_api_core::names::dns1123_label(it)).ok()?;
    let mut aliases = pod.list("/spec/hostAliases").flat_map(|it| strings(it, "/hostnames"));
    if aliases.any(|alias| alias == host) {
        return None;
    }
    if let Some(absent) = missing(SERVICES, namespace, name, cluster) {
        let text = format!(
            "it refers to the host {host}, but namespace {namespace} has no service/{name}"
        );
        let remedy = "correct the name; a Service in another namespace is NAME.NAMESPACE";
        let is_likely = is_certain || !absent.causes.is_empty();
        return is_likely.then(|| Finding { text, ..absent }.remedy(remedy));
    }
    let service = cluster.find(SERVICES, namespace, name)?;
    let known: Vec<&Value> = service.list("/spec/ports").collect();
    let number = port.parse::<u16>().ok();
    let used = match known[..] {
        [only] if port.is_empty() => Some(only),
        _ => known.iter().copied().find(|it| number.is_some_and(|number| it["port"] == number)),
    };
    if let Some(used) = used {
        let causes = network_policy::blocked_client(pod, &service, used, cluster);
        let why = format!("it refers to {address}, but network policies deny the connection");
        return Finding::new(why).because(causes).if_caused();
    }
    let is_proxied = !matches!(service.text("/spec/clusterIP"), "" | "None");
    (is_proxied && number.is_some()).then(|| {
        let (id, known) = (service.id(), ports::summary(&known));
        Finding::new(format!("it refers to {host}:{port}, but {id} has no port {port}: {known}"))
    })
}

/// A Service port whose target container binds only a loopback address.
pub(crate) fn loopback_target(port: &Value, pod: &Object<'_>) -> Option<Finding> {
    let target = ports::target(port);
    let number = ports::number(pod, target)?;
    // If this port were probed, a loopback-only listener would already fail the probe.
    if ports::probed(pod).into_iter().any(|it| ports::number(pod, it) == Some(number)) {
        return None;
    }
    let declares = |it: &&Value| items(it, "/ports").any(|own| ports::is(own, target));
    let container = containers(pod.at("/spec")).find(declares)?;
    let words = strings(container, "/command").chain(strings(container, "/args"));
    let words: Vec<&str> = words.flat_map(|it| it.split([' ', '\n', '=', ';'])).collect();
    if words.iter().any(|word| word.contains("0.0.0.0") || word.contains("[::]")) {
        return None;
    }
    let has_one_port = items(container, "/ports").count() == 1;
    let host = LOOPBACK.into_iter().find(|host| {
        let is_bound = |pair: &[&str]| BIND_FLAGS.contains(&pair[0]) && pair[1] == *host;
        words.contains(&format!("{host}:{number}").as_str())
            || has_one_port && words.windows(2).any(is_bound)
    })?;
    let why = format!("has a command that binds port {number} to {host}, a loopback address");
    Some(pod.finding(&why).remedy("listen on 0.0.0.0: Services connect to the Pod's address"))
}
