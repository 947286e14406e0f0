//! Validation of Endpoints, EndpointSlices, NetworkPolicies, ServiceCIDRs and IPAddresses.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::ip::{self, Cidr, Class, Family};
use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::formats;
use crate::part::Part;

const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];
const MAX_ENDPOINTS: usize = 1000;
const MAX_ADDRESSES: usize = 100;
const MAX_PORTS: usize = 20_000;
const MAX_HINTS: usize = 8;
const MAX_NAMESERVERS: usize = 3;
const MAX_SEARCH: usize = 32;
const MAX_SEARCH_CHARS: usize = 2048;
const SEARCH_RULE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric \
characters, '_', '-' or '.', and must start and end with an alphanumeric character (e.g. \
'example.com', regex used for validation is \
'_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')";
const BITS: &str = "must not have bits set beyond the prefix length";

/// Validates that an endpoint address is one that traffic can be sent to.
pub(crate) fn validate_endpoint_address(address: &Part<'_>, out: &mut Vec<Cause>) {
    match ip::parse(address.text()) {
        Err(why) => address.invalid(&why, out),
        Ok(parsed) if parsed.is_unspecified() => {
            address.invalid(&format!("may not be unspecified ({parsed})"), out);
        }
        Ok(parsed) => {
            let why = Class::of(parsed).no_endpoint();
            why.into_iter().for_each(|why| address.invalid(why, out));
        }
    }
}

pub(crate) fn validate_endpoints(tree: &Value, out: &mut Vec<Cause>) {
    for subset in Part::root(tree).get("subsets").items() {
        let ready = subset.get("addresses");
        let not_ready = subset.get("notReadyAddresses");
        if ready.is_empty() && not_ready.is_empty() {
            subset.required("must specify `addresses` or `notReadyAddresses`", out);
        }

        for address in ready.items().chain(not_ready.items()) {
            validate_endpoint_address(&address.get("ip"), out);
            if ip::parse(address.get("ip").text()).is_err() {
                address.get("ip").invalid("must be a valid IP address", out);
            }
            address.get("hostname").validate_unless_empty(names::dns1123_label, out);
            address.get("nodeName").validate_if_set(names::dns1123_subdomain, out);
        }

        let ports = subset.get("ports");
        let has_several = ports.items().count() > 1;
        for port in ports.items() {
            let name = port.get("name");
            if has_several || !name.is_empty() {
                name.require_valid(names::dns1123_label, out);
            }
            port.get("port").within(1, 65_535, out);
            port.get("protocol").one_of(&PROTOCOLS, out);
            port.get("appProtocol").validate_if_set(names::qualified_name, out);
        }
    }
}

/// Limits a list to `max` items. Returns whether it is within the limit.
fn validate_max_items(list: &Part<'_>, max: usize, out: &mut Vec<Cause>) -> bool {
    let count = list.items().count();
    if count > max {
        list.too_many(count, max, out);
    }
    count <= max
}

pub(crate) fn validate_endpoint_slice(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let kind = root.get("addressType");
    kind.one_of(&["FQDN", "IPv4", "IPv6"], out);
    if let Some(live) = live {
        kind.immutable(&live["addressType"], out);
    }
    validate_slice_ports(&root.get("ports"), out);
    let endpoints = root.get("endpoints");
    let unchanged = live.is_some_and(|live| live["endpoints"] == *endpoints.value);
    if !unchanged && validate_max_items(&endpoints, MAX_ENDPOINTS, out) {
        endpoints.items().for_each(|endpoint| validate_slice_endpoint(&endpoint, kind.text(), out));
    }
}

fn validate_slice_ports(ports: &Part<'_>, out: &mut Vec<Cause>) {
    if !validate_max_items(ports, MAX_PORTS, out) {
        return;
    }

    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        name.validate_unless_empty(names::dns1123_label, out);
        if !seen.insert(name.text()) {
            name.duplicate(name.value, out);
        }
        port.get("protocol").one_of(&PROTOCOLS, out);
        port.get("appProtocol").validate_if_set(names::qualified_name, out);
    }
}

fn validate_slice_endpoint(endpoint: &Part<'_>, kind: &str, out: &mut Vec<Cause>) {
    let addresses = endpoint.get("addresses");
    if addresses.is_empty() {
        addresses.required("must contain at least 1 address", out);
    }
    validate_max_items(&addresses, MAX_ADDRESSES, out);

    for address in addresses.items() {
        match Family::parse(kind) {
            Some(family) => {
                let parsed = ip::parse(address.text());
                if parsed.is_ok_and(|parsed| Family::of(parsed) != family) {
                    let address = address.shown_at(addresses.path());
                    address.invalid(&format!("must be an {kind} address"), out);
                }
                validate_endpoint_address(&address, out);
            }
            None if kind == "FQDN" => address.validate_with(names::dns1123_subdomain, out),
            None => {}
        }
    }

    endpoint.get("nodeName").validate_if_set(names::dns1123_subdomain, out);
    endpoint.get("hostname").validate_if_set(names::dns1123_label, out);
    let hints = endpoint.get("hints");
    validate_hint_names(&hints.get("forZones"), names::label_value, out);
    validate_hint_names(&hints.get("forNodes"), names::dns1123_subdomain, out);
}

fn validate_hint_names(list: &Part<'_>, rule: fn(&str) -> names::Verdict, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    if validate_max_items(list, MAX_HINTS, out) {
        for name in list.items().map(|item| item.get("name")) {
            if !seen.insert(name.text()) {
                name.duplicate(name.value, out);
            }
            name.validate_with(rule, out);
        }
    }
}

/// Validates a NetworkPolicy's peers, ports and IP blocks.
pub(crate) fn validate_network_policy(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    spec.get("podSelector").label_selector(out);
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            rule.get("ports").items().for_each(|port| validate_policy_port(&port, out));
            rule.get(peers).items().for_each(|peer| validate_policy_peer(&peer, out));
        }
    }

    let kinds = spec.get("policyTypes");
    if kinds.items().count() > 2 {
        return kinds.invalid("may not specify more than two policyTypes", out);
    }
    for kind in kinds.items().filter(|kind| !["Ingress", "Egress"].contains(&kind.text())) {
        kind.not_supported(&["Ingress", "Egress"], out);
    }
}

fn validate_policy_port(port: &Part<'_>, out: &mut Vec<Cause>) {
    let protocol = port.get("protocol");
    let number = port.get("port");
    let end = port.get("endPort");
    if protocol.is_set() && !PROTOCOLS.contains(&protocol.text()) {
        protocol.not_supported(&["TCP", "UDP", "SCTP"], out);
    }

    match number.int() {
        Some(first) => {
            formats::validate_port(&number, out);
            if end.int().is_some_and(|last| last < first) {
                end.invalid_as(number.value, "must be greater than or equal to `port`", out);
            }
            if end.is_set() {
                end.within(1, 65_535, out);
            }
        }
        None if number.is_set() => {
            if end.is_set() {
                end.invalid("may not be specified when `port` is non-numeric", out);
            }
            formats::validate_port(&number, out);
        }
        None if end.is_set() => {
            end.invalid("may not be specified when `port` is not specified", out);
        }
        None => {}
    }
}

fn validate_policy_peer(peer: &Part<'_>, out: &mut Vec<Cause>) {
    let selectors = [peer.get("podSelector"), peer.get("namespaceSelector")];
    let block = peer.get("ipBlock");
    let chosen = selectors.iter().filter(|selector| selector.is_set()).count();
    selectors.iter().for_each(|selector| selector.label_selector(out));
    match (chosen, block.is_set()) {
        (0, false) => peer.required("must specify a peer", out),
        (1.., true) => peer.forbidden("may not specify both ipBlock and another peer", out),
        _ => {}
    }
    if block.is_set() {
        validate_ip_block(&block, out);
    }
}

fn validate_ip_block(block: &Part<'_>, out: &mut Vec<Cause>) {
    let cidr = block.get("cidr");
    if !cidr.require(out) {
        return;
    }
    let Some(whole) = validate_network(&cidr, out) else { return };
    for except in block.get("except").items() {
        let Some(part) = validate_network(&except, out) else { continue };
        if !whole.contains(part.network()) || whole.prefix() >= part.prefix() {
            except.invalid("must be a strict subset of `cidr`", out);
        }
    }
}

/// Validates a CIDR, which must have no host bits set.
pub(crate) fn validate_network(part: &Part<'_>, out: &mut Vec<Cause>) -> Option<Cidr> {
    let text = part.text();
    let range = text.parse::<Cidr>().map_err(|why| part.invalid(&format!("{why}"), out)).ok()?;
    if text.split('/').next().and_then(|address| ip::parse(address).ok()) != Some(range.network()) {
        part.invalid(BITS, out);
    }
    Some(range)
}

/// Validates a Pod's host aliases and DNS settings.
pub(crate) fn validate_host_aliases_and_dns(spec: &Part<'_>, out: &mut Vec<Cause>) {
    for alias in spec.get("hostAliases").items() {
        validate_address(&alias.get("ip"), out);
        let names = alias.get("hostnames");
        names.items().for_each(|name| name.validate_with(names::dns1123_subdomain, out));
    }

    let config = spec.get("dnsConfig");
    let servers = config.get("nameservers");
    if spec.get("dnsPolicy").text() == "None" {
        if !config.is_set() {
            return config.required("must provide `dnsConfig` when `dnsPolicy` is None", out);
        }
        if servers.is_empty() {
            let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
            return servers.required(detail, out);
        }
    }

    if servers.items().count() > MAX_NAMESERVERS {
        servers.invalid(&format!("must not have more than {MAX_NAMESERVERS} nameservers"), out);
    }
    servers.items().for_each(|server| validate_address(&server, out));

    let search = config.get("searches");
    if search.items().count() > MAX_SEARCH {
        search.invalid(&format!("must not have more than {MAX_SEARCH} search paths"), out);
    }
    if search.texts().join(" ").len() > MAX_SEARCH_CHARS {
        let detail = format!(
            "must not have more than {MAX_SEARCH_CHARS} characters (including spaces) in the \
             search list"
        );
        search.invalid(&detail, out);
    }
    search.items().for_each(|path| path.validate_with(search_path, out));

    for option in config.get("options").items().filter(|option| option.get("name").is_empty()) {
        option.required("must not be empty", out);
    }
}

/// Validates a DNS search path: `.`, or a domain whose labels may have underscores, as in SRV
/// records.
fn search_path(path: &str) -> names::Verdict {
    let name = path.strip_suffix('.').unwrap_or(path);
    let labels = name.split('.').map(|label| label.strip_prefix('_').unwrap_or(label));
    let plain = labels.collect::<Vec<_>>().join(".").replace('_', "-");
    match path == "." || names::dns1123_subdomain(&plain).is_ok() {
        true => Ok(()),
        false => Err(SEARCH_RULE.into()),
    }
}

/// Rejects a host name that can be read as an IP address, even with leading zeros.
pub(crate) fn validate_no_address(name: &Part<'_>, out: &mut Vec<Cause>) {
    let is_octet = |part: &str| !part.starts_with('+') && part.parse::<u8>().is_ok();
    let parts = name.text().split('.');
    if parts.clone().count() == 4 && parts.clone().all(is_octet) || ip::parse(name.text()).is_ok() {
        name.invalid("must be a DNS name, not an IP address", out);
    }
}

/// Validates the syntax of an IP address of any class.
pub(crate) fn validate_address(address: &Part<'_>, out: &mut Vec<Cause>) {
    if let Err(why) = ip::parse(address.text()) {
        address.invalid(&why, out);
    }
}

/// Validates a node's Pod CIDRs: at most one per family, and each usable for Pods.
pub(crate) fn validate_pod_cidrs(spec: &Part<'_>, live: Option<&Value>, out: &mut Vec<Cause>) {
    let list = spec.get("podCIDRs");
    let before =
        live.map(|live| knarr_apiserver_context_core::object::strings(live, "/spec/podCIDRs"));
    if before.is_some_and(|before| !before.is_empty() && before != list.texts()) {
        let detail = "node updates may not change podCIDR except from \"\" to valid";
        return list.forbidden(detail, out);
    }

    let mut families = BTreeSet::new();
    for item in list.items() {
        let Some(range) = validate_network(&item, out) else { continue };
        range.unusable().into_iter().for_each(|detail| item.invalid(&detail, out));
        if !families.insert(range.family()) {
            list.invalid("may specify no more than one CIDR for each IP family", out);
        }
    }
}

pub(crate) fn validate_service_cidr(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let list = Part::root(tree).get("spec").get("cidrs");
    let cidrs = list.texts();
    if let Some(live) = live {
        validate_cidr_update(&list, live, out);
    }

    match cidrs.len() {
        0 => return list.required("at least one CIDR required", out),
        1 | 2 => {}
        _ => {
            let shown = format!("{{\"CIDRs\":{}}}", list.value);
            return list.invalid_struct(&shown, "may only hold up to 2 values", out);
        }
    }

    let mut families = BTreeSet::new();
    for item in list.items() {
        match item.text().parse::<Cidr>() {
            Err(detail) => item.invalid(&format!("{detail}"), out),
            Ok(range) => {
                families.insert(range.family());
                if let Some(detail) = range.unusable() {
                    item.invalid(&detail, out);
                }
                let has_host_bits = !item.text().starts_with(&format!("{}/", range.network()));
                if has_host_bits {
                    item.invalid(BITS, out);
                }
            }
        }
    }

    if cidrs.len() == 2 && families.len() == 1 {
        let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and \
                      2001:db8::/64";
        list.invalid(detail, out);
    }
}

/// The only change allowed is to add a second range.
fn validate_cidr_update(list: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let old_cidrs = knarr_apiserver_context_core::object::strings(live, "/spec/cidrs");
    let count = list.texts().len();
    let adds_family = old_cidrs.len() == 1 && count == 2;
    if old_cidrs.len() != count && !adds_family {
        return list.invalid("field is immutable", out);
    }

    for (item, old) in list.items().zip(&old_cidrs) {
        if item.text() != old {
            item.invalid("field is immutable", out);
        }
    }
}

pub(crate) fn validate_ip_address(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let parent = Part::root(tree).get("spec").get("parentRef");
    if let Some(live) = live {
        parent.immutable(&live["spec"]["parentRef"], out);
    }
    if !parent.is_set() {
        return parent.required("", out);
    }
    parent.get("group").validate_unless_empty(names::dns1123_subdomain, out);
    for field in ["resource", "name"] {
        parent.get(field).require_valid(names::path_segment, out);
    }
    parent.get("namespace").validate_unless_empty(names::path_segment, out);
}
