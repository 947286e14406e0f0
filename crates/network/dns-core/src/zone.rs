//! The cluster zone: records for Services, their endpoints and Pods.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use knarr_api_core::Resource;
use knarr_api_core::ip::Cidr;
use knarr_corefile_core::reverse_address;
use knarr_kube_proxy_core::{Endpoint, Key, Service, ServiceType, Services};
use knarr_reconcile_core::Change;

use crate::lookup::{LookupResult, Record};
use crate::namespaces::Namespaces;
use crate::wire::{Code, Query, Reply};

/// The TTL of all records, in seconds.
const TTL: u32 = 30;
const SCHEMA: &str = "1.1.0";
/// The limit on SRV records per lookup. A reply over TCP has room for about 2,000, so it affects
/// only replies that are truncated anyway.
const MAX_SRV_RECORDS: usize = 10_000;

/// The zone of one cluster.
#[derive(Clone, Debug)]
pub struct Zone {
    domain: String,
    /// The ranges whose reverse names this zone is authoritative for, even if unassigned.
    ranges: Vec<Cidr>,
    services: Services,
    /// The reverse index: each cluster IP or endpoint address, with its Service.
    reverse: BTreeSet<(IpAddr, Arc<Key>)>,
    /// Each Service's addresses in `reverse`, for removing them.
    listed: BTreeMap<Key, Vec<IpAddr>>,
    /// The number of Services in each namespace.
    namespaces: BTreeMap<String, usize>,
    all_namespaces: Namespaces,
}

impl Zone {
    /// Watched beside Services and EndpointSlices. Until it is listed, Pod records are answered for
    /// any namespace.
    pub const NAMESPACES: Resource = Resource::new("v1", "namespaces");

    /// An empty zone for a domain (`cluster.local`); addresses in `ranges` are this cluster's.
    pub fn new(domain: &str, ranges: Vec<Cidr>) -> Self {
        Self {
            domain: domain.trim_matches('.').to_ascii_lowercase(),
            ranges,
            services: Services::default(),
            reverse: BTreeSet::new(),
            listed: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            all_namespaces: Namespaces::default(),
        }
    }

    /// The domain.
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// The Services that it names.
    pub fn services(&self) -> &Services {
        &self.services
    }

    /// Whether the initial lists have been received.
    pub fn is_synced(&self) -> bool {
        self.services.is_synced()
    }

    /// Applies a watch event.
    ///
    /// # Errors
    /// If the object does not decode as its resource.
    pub fn apply(&mut self, resource: Resource, change: &Change) -> Result<(), serde_json::Error> {
        if resource == Self::NAMESPACES {
            return self.all_namespaces.apply(change);
        }
        for key in self.services.apply(resource, change)? {
            self.relist(key);
        }
        Ok(())
    }

    /// Updates a Service's reverse names.
    fn relist(&mut self, key: Key) {
        let addresses = self.addresses(&key);
        let exists = self.services.get(&key).is_some();
        let old_addresses = if exists {
            self.listed.insert(key.clone(), addresses.clone())
        } else {
            self.listed.remove(&key)
        };

        // Count the Services of each namespace.
        let is_added = exists && old_addresses.is_none();
        let is_removed = !exists && old_addresses.is_some();
        if is_added {
            *self.namespaces.entry(key.namespace.clone()).or_default() += 1;
        } else if is_removed && let Some(count) = self.namespaces.get_mut(&key.namespace) {
            *count -= 1;
            if *count == 0 {
                self.namespaces.remove(&key.namespace);
            }
        }

        let key = Arc::new(key);
        for address in old_addresses.into_iter().flatten() {
            self.reverse.remove(&(address, key.clone()));
        }
        self.reverse.extend(addresses.into_iter().map(|address| (address, key.clone())));
    }

    fn addresses(&self, key: &Key) -> Vec<IpAddr> {
        let Some(service) = self.services.get(key) else { return Vec::new() };
        let endpoints = self.endpoints(key).map(|endpoint| endpoint.address);
        service.cluster_ips.iter().copied().chain(endpoints).collect()
    }

    /// As CoreDNS: the Service with this cluster IP, or else all endpoints with this address,
    /// whether or not they have a hostname.
    fn reverse_names(&self, address: IpAddr) -> BTreeSet<String> {
        let entries = self.reverse.range((address, Arc::default())..);
        let mut names = BTreeSet::new();
        for (_, key) in entries.take_while(|(other, _)| *other == address) {
            if self.services.get(key).is_some_and(|it| it.cluster_ips.contains(&address)) {
                return [self.name_of(key)].into();
            }

            let matching = self.endpoints(key).filter(|endpoint| endpoint.address == address);
            names.extend(matching.map(|endpoint| self.host_name(key, &host_of(endpoint))));
        }
        names
    }

    fn name_of(&self, key: &Key) -> String {
        format!("{}.{}.svc.{}", key.name, key.namespace, self.domain)
    }

    fn host_name(&self, key: &Key, host: &str) -> String {
        format!("{host}.{}", self.name_of(key))
    }

    /// The endpoints that get DNS names: the ready ones.
    fn endpoints<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = &'a Endpoint> {
        let endpoints = self.services.slices(key).flat_map(|(_, slice)| &slice.endpoints);
        endpoints.filter(|endpoint| endpoint.ready)
    }

    /// Looks up a name, given in lower case without the trailing dot.
    pub fn find(&self, name: &str) -> LookupResult {
        if let Some(address) = reverse_address(name) {
            return self.pointer(address);
        }

        let relative = match name.strip_suffix(self.domain.as_str()) {
            Some("") => return LookupResult::of(self.apex()),
            Some(relative) => relative.strip_suffix('.'),
            None => None,
        };
        let Some(relative) = relative else { return LookupResult::Elsewhere };

        let labels: Vec<&str> = relative.split('.').collect();
        match labels[..] {
            ["dns-version"] => LookupResult::of([Record::Text(SCHEMA.into())].into()),
            ["svc" | "pod"] => LookupResult::place(),
            [namespace, "svc" | "pod"] => {
                let has_services = self.namespaces.contains_key(namespace);
                match has_services || self.all_namespaces.exists(namespace) == Some(true) {
                    true => LookupResult::place(),
                    false => LookupResult::Nothing,
                }
            }
            [_, namespace, "pod"] if self.all_namespaces.exists(namespace) == Some(false) => {
                LookupResult::Nothing
            }
            [dashed, _, "pod"] => match undashed(dashed) {
                Some(address) => LookupResult::of([Record::Address(address)].into()),
                None => LookupResult::Nothing,
            },
            [ref rest @ .., name, namespace, "svc"] => {
                self.service(&Key::new(namespace, name), rest)
            }
            _ => LookupResult::Nothing,
        }
    }

    fn apex(&self) -> Vec<Record> {
        [self.authority(), Record::NameServer(format!("ns.dns.{}", self.domain))].into()
    }

    fn authority(&self) -> Record {
        Record::Authority { domain: self.domain.clone(), serial: 1, least: TTL }
    }

    fn pointer(&self, address: IpAddr) -> LookupResult {
        let names = self.reverse_names(address);
        match names.is_empty() {
            false => LookupResult::of(names.into_iter().map(Record::Pointer).collect()),
            true if self.ranges.iter().any(|range| range.contains(address)) => {
                LookupResult::Nothing
            }
            true => LookupResult::Elsewhere,
        }
    }

    /// Looks up a Service's name, or a name below it.
    fn service(&self, key: &Key, below: &[&str]) -> LookupResult {
        let Some(service) = self.services.get(key) else { return LookupResult::Nothing };
        if service.kind == ServiceType::ExternalName {
            let alias = service.external_name.trim_end_matches('.').to_ascii_lowercase();
            // As in CoreDNS, an `externalName` that is an IP address gets no record.
            let is_address = service.external_name.parse::<IpAddr>().is_ok();
            return match below {
                [] if !is_address => LookupResult::of([Record::Alias(alias)].into()),
                _ => LookupResult::Nothing,
            };
        }

        match below {
            [] if service.headless => self.headless(key, service),
            [] => {
                let addresses = service.cluster_ips.iter().copied().map(Record::Address);
                let (srv_records, _) = self.srv_records(key, service, |_, _| true);
                LookupResult::of(addresses.chain(srv_records).collect())
            }
            [port, protocol] => self.named_port(key, service, port, protocol),
            ["_tcp" | "_udp" | "_sctp"] => LookupResult::place(),
            [host] => self.host(key, host),
            _ => LookupResult::Nothing,
        }
    }

    fn headless(&self, key: &Key, service: &Service) -> LookupResult {
        let addresses: BTreeSet<IpAddr> =
            self.endpoints(key).map(|endpoint| endpoint.address).collect();
        if addresses.is_empty() {
            return LookupResult::Nothing;
        }
        let (ports, hosts) = self.srv_records(key, service, |_, _| true);
        let records = addresses.into_iter().map(Record::Address).chain(ports).collect();
        LookupResult::Name { records, hosts }
    }

    fn host(&self, key: &Key, host: &str) -> LookupResult {
        let of_host = self.endpoints(key).filter(|endpoint| host_of(endpoint) == host);
        let addresses: BTreeSet<IpAddr> = of_host.map(|endpoint| endpoint.address).collect();
        match addresses.is_empty() {
            true => LookupResult::Nothing,
            false => LookupResult::of(addresses.into_iter().map(Record::Address).collect()),
        }
    }

    fn named_port(&self, key: &Key, service: &Service, port: &str, protocol: &str) -> LookupResult {
        let (Some(port), Some(protocol)) = (port.strip_prefix('_'), protocol.strip_prefix('_'))
        else {
            return LookupResult::Nothing;
        };
        let (records, hosts) =
            self.srv_records(key, service, |name, of| name == port && of == protocol);
        match records.is_empty() {
            true => LookupResult::Nothing,
            false => LookupResult::Name { records, hosts },
        }
    }

    /// The SRV records of the ports that `wanted` selects by name and protocol, and their targets'
    /// addresses.
    fn srv_records(
        &self,
        key: &Key,
        service: &Service,
        wanted: impl Fn(&str, &str) -> bool,
    ) -> (Vec<Record>, Vec<(String, IpAddr)>) {
        let is_selected = |name: &str, protocol: &str| !name.is_empty() && wanted(name, protocol);
        if service.headless {
            return self.headless_srv_records(key, is_selected);
        }

        let mut ports =
            service.ports.iter().filter(|p| is_selected(&p.name, p.protocol.name())).peekable();
        if ports.peek().is_none() {
            return Default::default();
        }

        let name = self.name_of(key);
        let record = |port| Record::Service { weight: 100, port, target: name.clone() };
        let records: Vec<Record> = ports.map(|port| record(port.port)).collect();
        let hosts = service.cluster_ips.iter().map(|ip| (name.clone(), *ip));
        (records, hosts.collect())
    }

    /// A headless Service has one target for each ready endpoint and selected port.
    fn headless_srv_records(
        &self,
        key: &Key,
        is_selected: impl Fn(&str, &str) -> bool,
    ) -> (Vec<Record>, Vec<(String, IpAddr)>) {
        let mut targets = BTreeSet::new();
        let mut hosts = BTreeSet::new();
        let mut remaining = MAX_SRV_RECORDS;

        for (_, slice) in self.services.slices(key) {
            let ready = Vec::from_iter(slice.endpoints.iter().filter(|endpoint| endpoint.ready));
            for port in slice.ports.iter().filter(|p| is_selected(&p.name, p.protocol.name())) {
                for endpoint in ready.iter().take(remaining) {
                    let target = self.host_name(key, &host_of(endpoint));
                    hosts.insert((target.clone(), endpoint.address));
                    targets.insert((target, port.port));
                }
                remaining = remaining.saturating_sub(ready.len());
            }
            if remaining == 0 {
                break;
            }
        }

        // The targets share a weight of 100 equally.
        let weight = u16::try_from(100 / targets.len().max(1)).unwrap_or(1).max(1);
        let records = targets.into_iter();
        let records = records.map(|(target, port)| Record::Service { weight, port, target });
        (records.collect(), hosts.into_iter().collect())
    }

    /// Encodes the response to a query in at most `limit` bytes. Addresses are rotated by `turn`,
    /// to balance clients that use the first.
    pub fn reply(&self, query: &Query, found: &LookupResult, limit: usize, turn: usize) -> Vec<u8> {
        let LookupResult::Name { records, hosts } = found else {
            return self.negative(query, Code::NxDomain, limit);
        };

        let mut wanted: Vec<&Record> =
            records.iter().filter(|record| record.is_wanted(query.kind)).collect();
        if wanted.is_empty() {
            return self.negative(query, Code::NoError, limit);
        }
        let count = wanted.len();
        wanted.rotate_left(turn % count);

        let mut reply = Reply::new(query, Code::NoError, limit);
        for record in &wanted {
            reply.answer(None, record, TTL);
        }

        let targets = BTreeSet::from_iter(wanted.iter().filter_map(|record| match record {
            Record::Service { target, .. } => Some(target),
            _ => None,
        }));
        for (host, address) in hosts.iter().filter(|(host, _)| targets.contains(host)) {
            reply.additional(host, &Record::Address(*address), TTL);
        }
        reply.finish()
    }

    /// Answers with a CNAME to `target` and its addresses.
    pub fn alias(
        &self,
        query: &Query,
        target: &str,
        addresses: &[IpAddr],
        limit: usize,
    ) -> Vec<u8> {
        let mut reply = Reply::new(query, Code::NoError, limit);
        reply.answer(None, &Record::Alias(target.to_string()), TTL);
        for address in addresses {
            reply.answer(Some(target), &Record::Address(*address), TTL);
        }
        reply.finish()
    }

    fn negative(&self, query: &Query, code: Code, limit: usize) -> Vec<u8> {
        let mut reply = Reply::new(query, code, limit);
        reply.authority(&self.domain, &self.authority(), TTL);
        reply.finish()
    }
}

/// An endpoint's label: its hostname, or its address with dashes.
fn host_of(endpoint: &Endpoint) -> String {
    match endpoint.hostname.as_str() {
        "" => endpoint.address.to_string().replace(['.', ':'], "-"),
        name => name.to_string(),
    }
}

/// Parses an address written with dashes, such as `10-0-0-1`.
fn undashed(label: &str) -> Option<IpAddr> {
    let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6)).ok()
}
