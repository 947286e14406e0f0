//! The annotations of a Namespace that allow its users single values, such as a wildcard host, and
//! the values that an object requests.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::GroupResource;
use knarr_api_core::json::{items, text};
use knarr_apiserver_context_core::config::Config;
use knarr_apiserver_context_core::{Attributes, Context};
use knarr_ingress_annotations_core::Review;
use knarr_json_core::Value;
use knarr_network_api_core::ip_pool::AddressRange;
use knarr_views_core::{Ingress, Namespace, Service};

use super::{Violation, gateway_ports, namespace};
use crate::external_ip_ranger::list;

pub(super) const GATEWAY_API: &str = "gateway.networking.k8s.io";

type Values = BTreeSet<String>;

/// An annotation with a comma-separated list of what it allows.
#[derive(Clone, Copy)]
pub(super) struct Grant {
    pub(super) annotation: &'static str,
    noun: &'static str,
    /// Whether an entry of the list allows a value.
    covers: fn(&str, &str) -> bool,
}

const EXTERNAL_IPS: Grant = Grant {
    annotation: "network.knarr.io/allowed-external-ips",
    noun: "external IP",
    covers: |entry, ip| match (entry.parse::<AddressRange>(), ip.parse()) {
        (Ok(range), Ok(ip)) => range.contains(ip),
        _ => entry == ip,
    },
};
const WILDCARD_HOSTS: Grant = Grant {
    annotation: "network.knarr.io/allowed-wildcard-hosts",
    noun: "wildcard host",
    covers: |entry, host| entry.starts_with("*.") && host.ends_with(&entry[1..]),
};
pub(super) const GATEWAY_PORTS: Grant = Grant {
    annotation: "network.knarr.io/allowed-gateway-ports",
    noun: "the gateway's port on the nodes",
    covers: |entry, port| entry == port,
};
pub(super) const PRIORITY_CLASSES: Grant = Grant {
    annotation: "scheduling.knarr.io/allowed-priority-classes",
    noun: "priority class",
    covers: |entry, class| entry == class,
};
pub(super) const GRANTS: &[Grant] =
    &[EXTERNAL_IPS, WILDCARD_HOSTS, GATEWAY_PORTS, PRIORITY_CLASSES];

impl Grant {
    /// The entries of a Namespace's list. One with other characters than names and addresses have
    /// allows nothing, and so never appears in a suggested command.
    pub(super) fn entries(self, namespace: &Value) -> BTreeSet<&str> {
        let list = Namespace(namespace).metadata().annotation(self.annotation).unwrap_or_default();
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "*-./:".contains(it);
        list.split(',')
            .map(str::trim)
            .filter(|it| !it.is_empty() && it.chars().all(is_plain))
            .collect()
    }

    /// The values that a Namespace does not allow.
    pub(super) fn missing(self, namespace: &Value, mut values: Values) -> Values {
        let entries = self.entries(namespace);
        values.retain(|value| !entries.iter().any(|entry| (self.covers)(entry, value)));
        values
    }

    /// A Namespace's list with further values.
    pub(super) fn extended(self, namespace: &Value, values: &Values) -> String {
        let mut entries = self.entries(namespace);
        entries.extend(values.iter().map(String::as_str));
        Vec::from_iter(entries).join(",")
    }

    pub(super) fn violation(self, namespace: &Value, values: Values) -> Option<Violation> {
        let missing = self.missing(namespace, values);
        if missing.is_empty() {
            return None;
        }

        let name = Namespace(namespace).metadata().name();
        let setting = format!("{}='{}'", self.annotation, self.extended(namespace, &missing));
        Some(Violation {
            detail: format!("{} ({})", self.noun, Vec::from_iter(missing).join(", ")),
            command: Some(format!("kubectl annotate --overwrite namespace {name} {setting}")),
        })
    }
}

/// The violations of the values that a write adds. An object keeps those that it has.
pub(super) fn of_write(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Vec<Violation> {
    if !attributes.subresource.is_empty() {
        return Vec::new();
    }

    let has_pool = |service: &Value| {
        let namespace = namespace(ctx, attributes.namespace);
        let mut pools = list(ctx, "network.knarr.io", "ippools");
        pools.any(|pool| gateway_ports::is_assigned_by(&pool, service, &namespace))
    };
    let of = |object: &Value| requested(&ctx.config, attributes.resource, object, &has_pool);

    let mut violations = Vec::new();
    for (grant, mut values) in of(object) {
        let old = attributes.old.map(of).unwrap_or_default();
        for (_, kept) in old.iter().filter(|(it, _)| it.annotation == grant.annotation) {
            values.retain(|value| !kept.contains(value));
        }
        violations.extend(grant.violation(&namespace(ctx, attributes.namespace), values));
    }
    violations
}

/// The values of a Service or a route that need a grant. `has_pool` is whether a Service gets its
/// address from an IPPool.
pub(super) fn requested(
    config: &Config,
    resource: GroupResource<'_>,
    object: &Value,
    has_pool: &dyn Fn(&Value) -> bool,
) -> Vec<(Grant, Values)> {
    let mut requested = match (resource.group, resource.resource) {
        ("", "services") => {
            let mut ports = gateway_ports::of_service(config, object);
            ports.retain(|_| !has_pool(object));
            Vec::from([(EXTERNAL_IPS, external_ips(config, object)), (GATEWAY_PORTS, ports)])
        }
        ("networking.k8s.io", "ingresses") => Vec::from([(WILDCARD_HOSTS, of_ingress(object))]),
        (GATEWAY_API, _) => Vec::from([(WILDCARD_HOSTS, of_gateway_api(object))]),
        _ => Vec::new(),
    };
    requested.retain(|(_, values)| !values.is_empty());
    requested
}

/// The external IPs outside `--service-external-ip-range`.
fn external_ips(config: &Config, service: &Value) -> Values {
    let is_allowed = |ip: IpAddr| config.external_ips.allowed.iter().any(|it| it.contains(ip));
    let ips = Service(service).spec().external_ips();
    ips.filter(|ip| !ip.parse().is_ok_and(is_allowed)).map(Into::into).collect()
}

/// The hosts in `spec.tls` only select certificates.
fn of_ingress(ingress: &Value) -> Values {
    let aliases = Review::of(ingress).settings.server_alias.unwrap_or_default();
    let hosts = Ingress(ingress).spec().rules().map(|rule| rule.host());
    wildcards(hosts.chain(aliases.iter().map(|alias| &**alias)))
}

/// The wildcards of a Gateway, a ListenerSet or a route.
fn of_gateway_api(object: &Value) -> Values {
    let of_listeners = items(object, "/spec/listeners").map(|it| text(it, "/hostname"));
    wildcards(of_listeners.chain(items(object, "/spec/hostnames").filter_map(Value::as_str)))
}

fn wildcards<'a>(hosts: impl Iterator<Item = &'a str>) -> Values {
    hosts.filter(|host| host.starts_with("*.")).map(str::to_ascii_lowercase).collect()
}
