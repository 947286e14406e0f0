//! Hostname ownership: a hostname belongs to the first namespace that claims it or a matching
//! wildcard. An administrator can let it share the hostname with others ([`SharedHosts`]).
//!
//! An object's age does not show when it first named a host, and its author can forge its content.
//! The order of claims is therefore recorded in a ConfigMap that all gateways read and write, one
//! `HOSTNAME NAMESPACE` line each. Unrecorded claims rank after recorded ones, in the order in
//! which this gateway saw them.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{ApiRequest, Method, ObjectKey, PatchType};
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::Change;

use crate::cluster::Kind;
use crate::host::{candidates, hostname};
use crate::objects::Objects;
use crate::router::Port;
use crate::rule::Origin;
use crate::shards::Shards;
use crate::shared_hosts::{Namespaces, SharedHosts};

/// The namespace and name of the ConfigMap that records the order of claims.
pub const RECORD: (&str, &str) = ("kube-system", "gateway-hostnames");
/// A ConfigMap holds 1 MiB.
const MAX_RECORD: usize = 1_000_000;

/// A hostname and its claimant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claimant {
    /// A hostname, or for rules without one, their port, as in `:80/http`.
    name: Box<str>,
    /// The namespace of the Ingress or the listener, never of a route.
    pub(crate) namespace: Box<str>,
    /// The Gateway of the listener.
    gateway: Option<Key>,
}

impl Claimant {
    /// `port` is the one in the object's spec, which is the same for all gateway instances.
    pub(crate) fn new(host: &str, port: Port, namespace: &str, gateway: Option<Key>) -> Self {
        let name = match host {
            "" => format!(":{}/{:?}", port.0, port.1).to_ascii_lowercase().into(),
            host => host.into(),
        };
        Self { name, namespace: namespace.into(), gateway }
    }

    /// Whether it claims exactly this name, and not a wildcard or a port.
    pub(crate) fn is_for(&self, host: &str) -> bool {
        *self.name == *host && !host.starts_with(['.', ':'])
    }

    /// Whether both claims have the same hostname, or both have no hostname.
    pub(crate) fn has_same_name(&self, other: &Self) -> bool {
        let are_ports = self.name.starts_with(':') && other.name.starts_with(':');
        self.name == other.name || are_ports
    }
}

/// The owner of a hostname.
#[derive(Debug, PartialEq)]
pub(crate) struct Owner {
    pub(crate) namespace: Box<str>,
    /// The Gateways through which the owner claims the name. Conflicts within one Gateway and its
    /// ListenerSets follow the Gateway API's rules.
    gateways: BTreeSet<Key>,
    /// The namespaces that share the name, including the owner's. Empty unless it is shared.
    sharers: Namespaces,
}

impl Owner {
    /// Whether a namespace owns or shares the name.
    pub(crate) fn includes(&self, namespace: &str) -> bool {
        *self.namespace == *namespace || self.sharers.contains(namespace)
    }

    /// Whether a claimant may serve the name.
    pub(crate) fn admits(&self, claimant: &Claimant) -> bool {
        self.includes(&claimant.namespace)
            || claimant.gateway.as_ref().is_some_and(|gateway| self.gateways.contains(gateway))
    }
}

/// The age of a claim. The lowest value is the oldest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Seniority {
    /// Its line in the record; the maximum if it is not recorded.
    line: usize,
    /// The round of [`Owners::settle`] in which it was first seen.
    round: u64,
    origin: Arc<Origin>,
}

/// The claims of one namespace to one name.
struct Claims {
    seniority: Seniority,
    /// The number of claiming objects, by Gateway.
    counts: BTreeMap<Option<Key>, usize>,
}

/// Keyed by hostname, then by namespace.
type ByName<T> = BTreeMap<Box<str>, BTreeMap<Box<str>, T>>;

/// The used fields of the ConfigMap that records claims.
#[derive(PartialEq)]
struct Record {
    resource_version: Value,
    text: String,
}

/// All hostname claims, and the ConfigMap that records their order.
#[derive(Default)]
pub(crate) struct Owners {
    claims: ByName<Claims>,
    record: Objects<Record>,
    lines: ByName<usize>,
    shared: SharedHosts,
    round: u64,
    /// The names whose owner may have changed.
    changed: BTreeSet<Box<str>>,
    /// Whether the record may differ from the claims.
    pub(crate) is_unrecorded: bool,
}

impl Owners {
    pub(crate) fn is_synced(&self) -> bool {
        self.record.is_synced
    }

    pub(crate) fn shared(&self) -> &SharedHosts {
        &self.shared
    }

    pub(crate) fn set_shared(&mut self, shared: SharedHosts) {
        self.shared = shared;
        self.changed.extend(self.claims.keys().cloned());
    }

    fn record(&self) -> Option<&Record> {
        self.record.get(&Key::new(RECORD.0, RECORD.1))
    }

    /// Applies a watch event of the record.
    pub(crate) fn apply(&mut self, change: &Change) -> Result<(), serde_json::Error> {
        self.record.apply(change, |map: Value| Record {
            resource_version: map["metadata"]["resourceVersion"].clone(),
            text: map["data"]["claims"].as_str().unwrap_or_default().into(),
        })?;
        self.lines = parse(self.record().map_or("", |record| &record.text));

        for (name, by_namespace) in &mut self.claims {
            for (namespace, claims) in by_namespace.iter_mut() {
                claims.seniority.line = line(&self.lines, name, namespace);
            }
            // The order matters only for contested names and for wildcard domains.
            if by_namespace.len() > 1 || is_domain(name) {
                self.changed.insert(name.clone());
            }
        }
        self.is_unrecorded = true;
        Ok(())
    }

    /// Counts an object's claim.
    pub(crate) fn claim(&mut self, claimant: &Claimant, origin: &Arc<Origin>) {
        let Claimant { name, namespace, gateway } = claimant.clone();
        let line = line(&self.lines, &name, &namespace);
        let seniority = Seniority { line, round: self.round, origin: origin.clone() };
        self.changed.insert(name.clone());
        let new = || Claims { seniority: seniority.clone(), counts: BTreeMap::new() };
        let claims = self.claims.entry(name).or_default().entry(namespace).or_insert_with(new);
        claims.seniority = seniority.min(claims.seniority.clone());
        *claims.counts.entry(gateway).or_default() += 1;
    }

    /// Releases an object's claim. The namespace keeps its seniority until [`Owners::settle`].
    pub(crate) fn release(&mut self, Claimant { name, namespace, gateway }: &Claimant) {
        let claims = self.claims.get_mut(name).and_then(|it| it.get_mut(namespace));
        let Some(claims) = claims else { return };
        claims.counts.entry(gateway.clone()).and_modify(|count| *count -= 1);
        claims.counts.retain(|_, count| *count > 0);
        self.changed.insert(name.clone());
    }

    /// Whether the record has a namespace's claim to a name.
    pub(crate) fn is_recorded(&self, name: &str, namespace: &str) -> bool {
        line(&self.lines, name, namespace) != usize::MAX
    }

    pub(crate) fn seniority(&self, claimant: &Claimant) -> Option<&Seniority> {
        Some(&self.claims.get(&claimant.name)?.get(&claimant.namespace)?.seniority)
    }

    /// Updates `owners`. Returns the hostnames whose tables must be rebuilt.
    pub(crate) fn settle(&mut self, owners: &mut Shards<Owner>) -> BTreeSet<Box<str>> {
        self.round += 1;
        let changed = core::mem::take(&mut self.changed);
        self.is_unrecorded |= !changed.is_empty();
        changed.iter().for_each(|name| self.forget_released(name));

        // A change of a wildcard domain also affects the names below it.
        let is_below_changed = |name: &str| candidates(name).any(|above| changed.contains(above));
        let has_domain = changed.iter().any(|name| is_domain(name));
        let subdomains =
            has_domain.then(|| self.claims.keys().filter(|name| is_below_changed(name)));

        let mut hosts = BTreeSet::new();
        for name in changed.iter().chain(subdomains.into_iter().flatten()) {
            // A claim on a whole port affects the table without a hostname.
            if name.starts_with(':') {
                hosts.insert(Box::default());
                continue;
            }

            let owner = self.owner(name);
            if owners.get(name).map(|old| &**old) != owner.as_ref() {
                owners.set(name, owner);
                hosts.insert(name.clone());
            } else if changed.contains(name) {
                hosts.insert(name.clone());
            }
        }
        hosts
    }

    fn forget_released(&mut self, name: &str) {
        let Some(by_namespace) = self.claims.get_mut(name) else { return };
        by_namespace.retain(|_, claims| !claims.counts.is_empty());
        if by_namespace.is_empty() {
            self.claims.remove(name);
        }
    }

    /// `None` for an unclaimed name, and for a wildcard that reserves nothing.
    fn owner(&self, name: &str) -> Option<Owner> {
        self.claims.get(name)?;
        let names = candidates(name).filter(|name| !name.starts_with('.') || is_domain(name));
        let claimants: Vec<_> = names.filter_map(|name| self.claims.get(name)).flatten().collect();
        let (namespace, _) = *claimants.iter().min_by_key(|(_, claims)| &claims.seniority)?;

        let owner_claims = claimants.iter().filter(|(other, _)| *other == namespace);
        let gateways =
            owner_claims.flat_map(|(_, claims)| claims.counts.keys().flatten().cloned()).collect();
        let sharers = self.shared.namespaces(name, namespace);
        Some(Owner { namespace: namespace.clone(), gateways, sharers })
    }

    /// The request that writes the record; `None` if it is up to date.
    pub(crate) fn request(&mut self) -> Option<ApiRequest> {
        let text = self.serialize_record(MAX_RECORD);
        self.is_unrecorded = text != self.record().map_or("", |record| &record.text);
        if !self.is_unrecorded {
            return None;
        }

        let (namespace, name) = RECORD;
        let maps = Kind::ConfigMap.resource();
        let key = ObjectKey::new(namespace, name);
        let mut map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "data": {"claims": text},
            "metadata": {"namespace": namespace, "name": name},
        });

        let Some(record) = self.record() else {
            return Some(ApiRequest::new(Method::Post, maps.path(namespace), Some(map)));
        };
        map["metadata"]["resourceVersion"] = record.resource_version.clone();
        Some(ApiRequest::patch(maps, &key, "", PatchType::Merge, map))
    }

    /// Serializes the record in at most `max_bytes`. If it does not fit, the namespaces with the
    /// most claims lose their last ones.
    fn serialize_record(&self, max_bytes: usize) -> String {
        let mut lines = Vec::new();
        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        for (name, by_namespace) in &self.claims {
            let star = if name.starts_with(['.', ':']) { "*" } else { "" };
            for (namespace, claims) in by_namespace {
                let line = format!("{star}{name} {namespace}\n");
                *sizes.entry(namespace).or_default() += line.len();
                lines.push((&claims.seniority, &**namespace, line));
            }
        }

        lines.sort_unstable();
        let share = fair_share(sizes.into_values().collect(), max_bytes);
        let mut used_bytes: BTreeMap<&str, usize> = BTreeMap::new();
        let mut record = String::new();
        for (_, namespace, line) in lines {
            let used = used_bytes.entry(namespace).or_default();
            *used += line.len();
            if *used <= share {
                record.push_str(&line);
            }
        }
        record
    }
}

/// The largest per-namespace limit under which everything fits (max-min fairness).
fn fair_share(mut sizes: Vec<usize>, mut room: usize) -> usize {
    sizes.sort_unstable();
    for (at, size) in sizes.iter().enumerate() {
        let share = room / (sizes.len() - at);
        if *size > share {
            return share;
        }
        room -= size;
    }
    usize::MAX
}

/// Whether it is a wildcard that reserves the names below it: `*.example.com`, but not `*.com`.
fn is_domain(name: &str) -> bool {
    name.strip_prefix('.').is_some_and(|rest| rest.contains('.'))
}

fn parse(text: &str) -> ByName<usize> {
    let mut lines = ByName::new();
    for (at, (name, namespace)) in text.lines().filter_map(|it| it.split_once(' ')).enumerate() {
        lines.entry(hostname(name)).or_default().entry(namespace.into()).or_insert(at);
    }
    lines
}

fn line(lines: &ByName<usize>, name: &str, namespace: &str) -> usize {
    lines.get(name).and_then(|it| it.get(namespace)).copied().unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Protocol;

    #[test]
    fn one_namespace_cannot_fill_the_hostname_owner_record() {
        let mut owners = Owners::default();
        for (host, namespace) in [("a", "x"), ("b", "x"), ("c", "x"), ("d", "y")] {
            let claimant = Claimant::new(host, (80, Protocol::Http), namespace, None);
            owners.claim(&claimant, &Arc::default());
        }
        assert_eq!(owners.serialize_record(12), "a x\nb x\nd y\n");
    }
}
