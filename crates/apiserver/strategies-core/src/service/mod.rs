//! Preparation and validation of Services, and validation of Leases.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::ip::{self, Cidr, Family};
use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::object::text;
use knarr_json_core::Value;
use knarr_network_api_core::source_ranges;

use crate::formats;
use crate::part::Part;

mod allocation;
mod families;
mod host_listeners;
mod intent;

pub(crate) use allocation::{allocate, port_claims, release, release_ports_of};

const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];
const BALANCER_ONLY: &str = "may only be used when `type` is 'LoadBalancer'";

/// Normalizes fields that depend on each other.
pub(crate) fn prepare(tree: &mut Value, live: Option<&Value>) {
    match live {
        Some(live) => intent::update(tree, live),
        None => intent::create(tree),
    }
    let is_valid = matches!(text(tree, "/spec/internalTrafficPolicy"), "Cluster" | "Local");
    if !intent::needs_cluster_ip(tree) && is_valid {
        knarr_apiserver_context_core::object::remove(tree, &["spec", "internalTrafficPolicy"]);
    }
}

pub(crate) fn validate_service(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let kind = spec.get("type");
    let ports = spec.get("ports");
    if let Some(live) = live {
        validate_immutable_fields(tree, live, out);
    }

    let is_headless = intent::is_headless(tree);
    if ports.is_empty() && !is_headless && kind.text() != "ExternalName" {
        ports.required("", out);
    }
    validate_by_type(&spec, is_headless, out);

    let has_several = ports.items().count() > 1;
    let mut seen_names = BTreeSet::new();
    ports.items().for_each(|port| validate_service_port(&port, has_several, &mut seen_names, out));

    spec.get("selector").labels(out);
    validate_affinity(&spec, out);
    out.extend(cluster_ip_errors(tree));
    spec.get("externalIPs")
        .items()
        .for_each(|address| super::networking::validate_endpoint_address(&address, out));

    kind.one_of(&["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"], out);
    validate_node_ports(kind.text(), &ports, out);
    validate_load_balancer(&spec, out);
    validate_source_ranges_annotation(tree, live, out);
    validate_traffic_policies(tree, &spec, out);
}

/// Validates the rules of each Service type.
fn validate_by_type(spec: &Part<'_>, is_headless: bool, out: &mut Vec<Cause>) {
    match spec.get("type").text() {
        service_type @ ("LoadBalancer" | "NodePort") if is_headless => {
            let detail = format!("may not be set to 'None' for {service_type} services");
            if let Some(first) = spec.get("clusterIPs").items().next() {
                first.invalid(&detail, out);
            }
        }
        "ExternalName" => {
            for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
                let field = spec.get(field);
                if field.is_set() {
                    field.forbidden("may not be set for ExternalName services", out);
                }
            }

            let name = spec.get("externalName");
            match name.text().trim_end_matches('.') {
                "" => name.required("", out),
                bare => {
                    if let Err(detail) = names::dns1123_subdomain(bare) {
                        name.invalid(&detail, out);
                    }
                }
            }
        }
        _ => {}
    }
}

fn validate_affinity(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let config = spec.get("sessionAffinityConfig");
    spec.get("sessionAffinity").one_of(&["ClientIP", "None"], out);

    match spec.get("sessionAffinity").text() {
        "None" if config.is_set() => {
            config.forbidden("must not be set when session affinity is None", out);
        }
        "ClientIP" => {
            let timeout = config.get("clientIP").get("timeoutSeconds");
            let seconds = timeout.int().unwrap_or_default();
            if !(1..=86_400).contains(&seconds) {
                timeout.invalid("must be greater than 0 and less than 86400", out);
            }
        }
        _ => {}
    }
}

/// Validates cluster IPs, IP families and their policy.
fn cluster_ip_errors(tree: &Value) -> Vec<Cause> {
    let spec = Part::root(tree).get("spec");
    let mut causes = Vec::new();
    let out = &mut causes;
    if spec.get("type").text() == "ExternalName" {
        return causes;
    }

    let single = spec.get("clusterIP");
    let list = spec.get("clusterIPs");
    let first = list.items().next().map(|first| first.text()).unwrap_or_default();
    match (single.text(), first) {
        ("", "") => {}
        ("", _) => list.invalid("must be empty when `clusterIP` is not specified", out),
        (_, "") => list.required("", out),
        (single, first) if single != first => {
            list.invalid("first value must match `clusterIP`", out);
        }
        _ => {}
    }

    let mut seen = BTreeSet::new();
    for family in spec.get("ipFamilies").items() {
        if Family::parse(family.text()).is_none() {
            family.not_supported(&["IPv4", "IPv6"], out);
        }
        if !seen.insert(family.text()) {
            family.duplicate(family.value, out);
        }
    }

    let policy = spec.get("ipFamilyPolicy");
    let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    if policy.is_set() && !policies.contains(&policy.text()) {
        policy.not_supported(&policies, out);
    }

    validate_cluster_ips(&spec, out);
    causes
}

fn validate_cluster_ips(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let list = spec.get("clusterIPs");
    let causes_before = out.len();
    let count = list.items().count();
    let families = spec.get("ipFamilies").texts();

    let mut parsed_addresses = Vec::new();
    for (index, address) in list.items().enumerate() {
        match (index, address.text()) {
            (0, "None") if count > 1 => {
                list.invalid("'None' must be the first and only value", out);
            }
            (0, "None") => return,
            (_, text) => match ip::parse(text) {
                Ok(parsed) => parsed_addresses.push((address, Family::of(parsed))),
                Err(detail) => address.invalid(&detail, out),
            },
        }
    }
    if count > 2 {
        list.invalid("may only hold up to 2 values", out);
    }
    if out.len() > causes_before {
        return;
    }

    if let [(_, a), (_, b)] = &parsed_addresses[..]
        && a == b
    {
        list.invalid("may specify no more than one IP for each IP family", out);
    }
    for (index, ((address, family), wanted)) in parsed_addresses.iter().zip(&families).enumerate() {
        if Family::parse(wanted).is_some_and(|wanted| wanted != *family) {
            let detail =
                format!("expected an {wanted} value as indicated by `ipFamilies[{index}]`");
            address.invalid(&detail, out);
        }
    }
}

/// Validates the fields that only a LoadBalancer may have.
fn validate_load_balancer(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let is_load_balancer = spec.get("type").text() == "LoadBalancer";
    let path = "spec.LoadBalancerSourceRanges".into();
    let ranges = spec.get("loadBalancerSourceRanges").shown_at(path);
    if !ranges.is_empty() && !is_load_balancer {
        ranges.forbidden(BALANCER_ONLY, out);
    }

    for range in ranges.items() {
        let trimmed = range.text().trim().into();
        super::networking::validate_network(&Part::root(&trimmed).shown_at(range.path()), out);
    }

    for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
        let field = spec.get(field);
        if field.is_set() && !is_load_balancer {
            field.forbidden(BALANCER_ONLY, out);
        }
    }
    if is_load_balancer {
        spec.get("loadBalancerClass").validate_if_set(names::qualified_name, out);
    }
}

/// Validates the source ranges annotation. Earlier releases stored any value on any Service type,
/// and such a Service must stay writable.
fn validate_source_ranges_annotation(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    fn inputs(service: &Value) -> [&Value; 3] {
        let annotation = &service["metadata"]["annotations"][source_ranges::ANNOTATION];
        [annotation, &service["spec"]["type"], &service["spec"]["loadBalancerSourceRanges"]]
    }

    let root = Part::root(tree);
    let annotation = root.get("metadata").get("annotations").key(source_ranges::ANNOTATION);
    let applies =
        annotation.is_set() && root.get("spec").get("loadBalancerSourceRanges").is_empty();
    if !applies || live.is_some_and(|live| inputs(live) == inputs(tree)) {
        return;
    }

    if tree["spec"]["type"] != "LoadBalancer" {
        annotation.forbidden(BALANCER_ONLY, out);
    }
    for entry in source_ranges::entries(annotation.text()) {
        if let Err(error) = entry.parse::<Cidr>() {
            annotation.invalid_as(&entry.into(), &format!("{error}"), out);
        }
    }
}

fn validate_traffic_policies(tree: &Value, spec: &Part<'_>, out: &mut Vec<Cause>) {
    let external = spec.get("externalTrafficPolicy");
    let internal = spec.get("internalTrafficPolicy");
    if intent::is_external(tree) {
        external.one_of(&["Cluster", "Local"], out);
    } else if !external.is_empty() {
        external.invalid("may only be set for externally-accessible services", out);
    }

    let health = spec.get("healthCheckNodePort");
    let port = health.int().unwrap_or_default();
    if intent::needs_health_port(tree) {
        match port {
            0 => health.required("", out),
            _ => health.within(1, 65_535, out),
        }
    } else if port != 0 {
        let detail = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is \
                      'Local'";
        health.invalid(detail, out);
    }

    let has_cluster_traffic =
        ["ClusterIP", "LoadBalancer", "NodePort"].contains(&spec.get("type").text());
    if has_cluster_traffic && !internal.is_set() {
        internal.required("", out);
    }
    internal.if_given_one_of(&["Cluster", "Local"], out);

    let distribution = spec.get("trafficDistribution");
    let distributions = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    if distribution.is_set() && !distributions.contains(&distribution.text()) {
        distribution.not_supported(&distributions, out);
    }
}

/// Validates immutable fields.
fn validate_immutable_fields(tree: &Value, live: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let is_external_name = |service: &Value| service["spec"]["type"] == "ExternalName";
    if !is_external_name(tree) && !is_external_name(live) {
        let is_headless = intent::is_headless(tree);
        let was_headless = intent::is_headless(live);
        if !(is_headless && was_headless) {
            let unset_detail = "primary clusterIP can not be unset";
            validate_dual_stack_update(&spec, live, "clusterIPs", unset_detail, out);
        }
        if !is_headless && !was_headless {
            let unset_detail = "primary ipFamily can not be unset";
            validate_dual_stack_update(&spec, live, "ipFamilies", unset_detail, out);
        }
    }

    let is_load_balancer = |service: &Value| service["spec"]["type"] == "LoadBalancer";
    let class = spec.get("loadBalancerClass");
    if is_load_balancer(tree)
        && is_load_balancer(live)
        && *class.value != live["spec"]["loadBalancerClass"]
    {
        class.invalid("may not change once set", out);
    }

    let health = spec.get("healthCheckNodePort");
    if intent::needs_health_port(tree)
        && intent::needs_health_port(live)
        && *health.value != live["spec"]["healthCheckNodePort"]
    {
        health.forbidden("field is immutable", out);
    }
}

/// Validates an update of a dual-stack list: the second entry may be added or removed, but existing
/// entries are immutable.
fn validate_dual_stack_update(
    spec: &Part<'_>,
    live: &Value,
    field: &str,
    unset_detail: &str,
    out: &mut Vec<Cause>,
) {
    let list = spec.get(field);
    let old = knarr_apiserver_context_core::object::strings(live, &format!("/spec/{field}"));
    let new = list.texts();
    if new.is_empty() && !old.is_empty() {
        let list_path = Part::root(spec.value).get("spec").get(field).path();
        out.push(Cause::invalid(format!("{list_path}[0]"), list.value, unset_detail));
    }

    for (item, old) in list.items().zip(&old) {
        if item.text() != old {
            item.invalid_as(list.value, "may not change once set", out);
        }
    }

    if new.len() == 1 && old.len() == 2 && spec.get("ipFamilyPolicy").text() != "SingleStack" {
        let what = if field == "clusterIPs" { "clusterIP" } else { "ipFamily" };
        let detail = format!("must be set to 'SingleStack' when releasing the secondary {what}");
        spec.get("ipFamilyPolicy").invalid(&detail, out);
    }
}

fn validate_service_port<'v>(
    port: &Part<'v>,
    has_several: bool,
    seen_names: &mut BTreeSet<&'v str>,
    out: &mut Vec<Cause>,
) {
    let name = port.get("name");
    if has_several || !name.is_empty() {
        name.require_valid(names::dns1123_label, out);
        if !name.is_empty() && !seen_names.insert(name.text()) {
            name.duplicate(name.value, out);
        }
    }

    port.get("port").within(1, 65_535, out);
    port.get("protocol").one_of(&PROTOCOLS, out);
    formats::validate_port(&port.get("targetPort"), out);
    port.get("appProtocol").validate_if_set(names::qualified_name, out);
}

/// Only NodePort and LoadBalancer Services have node ports, without duplicates.
fn validate_node_ports(kind: &str, ports: &Part<'_>, out: &mut Vec<Cause>) {
    let mut seen_node_ports = BTreeSet::new();
    let mut seen_ports = BTreeSet::new();
    for port in ports.items() {
        let node_port = port.get("nodePort");
        let protocol = port.get("protocol").text();
        let number = node_port.int().unwrap_or_default();
        if number != 0 && kind == "ClusterIP" {
            node_port.forbidden("may not be used when `type` is 'ClusterIP'", out);
        } else if number != 0 && !seen_node_ports.insert((protocol, number)) {
            node_port.invalid("provided port is already allocated", out);
        }

        if !seen_ports.insert((protocol, port.get("port").int())) {
            let number = port.get("port").int().unwrap_or_default();
            let key = format!(
                "{{\"Name\":\"\",\"Protocol\":{protocol:?},\"AppProtocol\":null,\"Port\":{number},\
                 \"TargetPort\":0,\"NodePort\":0}}"
            );
            port.duplicate_struct(&key, out);
        }
    }
}

pub(crate) fn validate_lease(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let duration = spec.get("leaseDurationSeconds");
    let transitions = spec.get("leaseTransitions");
    if duration.int().is_some_and(|seconds| seconds <= 0) {
        duration.invalid("must be greater than 0", out);
    }
    transitions.nonnegative(out);
    if !spec.get("preferredHolder").is_empty() && spec.get("strategy").is_empty() {
        let why = "may only be specified if `strategy` is defined";
        spec.get("preferredHolder").forbidden(why, out);
    }
}
