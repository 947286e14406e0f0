//! Hostname ownership: a hostname belongs to the first namespace that claims it or a matching
//! wildcard. An administrator can let it share the hostname with others ([`SharedHosts`]).
//!
//! An object's age does not show when it first named a host, and its author can forge its content.
//! The order of claims is therefore recorded in a ConfigMap that all gateways read and write, one
//! `HOSTNAME NAMESPACE` line each. Unrecorded claims rank after recorded ones, in the order in
//! which this gateway saw them.
//!
//! A line whose claim has been released holds the name for its namespace for a day, so that a
//! waiting tenant does not get it while an Ingress is recreated. The line then has its end as a
//! third word. Only the record decides this, so all gateways agree without comparing clocks.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ApiRequest, Method, ObjectKey, PatchType};
use knarr_ingress_annotations_core::RESTRICTED_AUTHOR;
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::Change;

use crate::cluster::Kind;
use crate::host::{candidates, hostname};
use crate::objects::{Metadata, Objects};
use crate::router::Port;
use crate::rule::Origin;
use crate::shards::Shards;
use crate::shared_hosts::{Namespaces, SharedHosts};

/// The namespace and name of the ConfigMap that records the order of claims.
pub const RECORD: (&str, &str) = ("kube-system", "gateway-hostnames");
/// A ConfigMap holds 1 MiB.
const MAX_RECORD: usize = 1_000_000;
/// How long a released name is held.
const HOLD: SignedDuration = SignedDuration::from_hours(24);

/// A hostname and its claimant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claimant {
    /// A hostname, or for rules without one, their port, as in `:80/http`.
    name: Box<str>,
    /// The namespace of the Ingress or the listener, never of a route.
    pub(crate) namespace: Box<str>,
    /// The Gateway of the listener.
    gateway: Option<Key>,
    /// Whether the claiming object has [`RESTRICTED_AUTHOR`].
    is_restricted: bool,
}

impl Claimant {
    /// `port` is the one in the object's spec, which is the same for all gateway instances.
    pub(crate) fn new(host: &str, port: Port, namespace: &str, gateway: Option<Key>) -> Self {
        let name = match host {
            "" => format!(":{}/{:?}", port.0, port.1).to_ascii_lowercase().into(),
            host => host.into(),
        };
        Self { name, namespace: namespace.into(), gateway, is_restricted: false }
    }

    /// The claim as that of an object.
    pub(crate) fn by(self, object: &Metadata) -> Self {
        Self { is_restricted: object.annotations.contains_key(RESTRICTED_AUTHOR), ..self }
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
    /// Whether the owner has released the name.
    pub(crate) is_held: bool,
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
    /// The number of those objects that may have a held name.
    unrestricted: usize,
}

/// A line of the record.
#[derive(Clone, Copy)]
struct Line {
    number: usize,
    held_until: Option<Timestamp>,
}

/// A line for the next record.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NewLine<'a> {
    /// The number of the current line whose place it takes.
    place: usize,
    namespace: &'a str,
    text: String,
}

/// A recorded claim that has been released.
struct Hold<'a> {
    name: &'a str,
    namespace: &'a str,
    line: Line,
}

/// A hold that keeps a name from its first claim.
struct Succession<'a> {
    hold: Hold<'a>,
    /// The namespace of a later claim that may have the name.
    heir: Option<&'a str>,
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
    lines: ByName<Line>,
    /// The earliest end of a hold in the record.
    pub(crate) next_hold_end: Option<Timestamp>,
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
        self.mark_held_names();
        self.lines = parse(self.record().map_or("", |record| &record.text));
        self.mark_held_names();
        let lines = self.lines.values().flat_map(BTreeMap::values);
        self.next_hold_end = lines.filter_map(|line| line.held_until).min();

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

    /// Marks the held names that a claim may be waiting for as changed.
    fn mark_held_names(&mut self) {
        for (name, lines) in &self.lines {
            let is_held = lines.keys().any(|namespace| !self.is_claimed(name, namespace));
            if is_held && (is_domain(name) || self.claims.contains_key(name)) {
                self.changed.insert(name.clone());
            }
        }
    }

    /// Counts an object's claim.
    pub(crate) fn claim(&mut self, claimant: &Claimant, origin: &Arc<Origin>) {
        let Claimant { name, namespace, gateway, is_restricted } = claimant.clone();
        let line = line(&self.lines, &name, &namespace);
        let seniority = Seniority { line, round: self.round, origin: origin.clone() };
        self.changed.insert(name.clone());
        let new =
            || Claims { seniority: seniority.clone(), counts: BTreeMap::new(), unrestricted: 0 };
        let claims = self.claims.entry(name).or_default().entry(namespace).or_insert_with(new);
        claims.seniority = seniority.min(claims.seniority.clone());
        *claims.counts.entry(gateway).or_default() += 1;
        claims.unrestricted += usize::from(!is_restricted);
    }

    /// Releases an object's claim. The namespace keeps its seniority until [`Owners::settle`].
    pub(crate) fn release(&mut self, claimant: &Claimant) {
        let Claimant { name, namespace, gateway, is_restricted } = claimant;
        let claims = self.claims.get_mut(name).and_then(|it| it.get_mut(namespace));
        let Some(claims) = claims else { return };
        claims.counts.entry(gateway.clone()).and_modify(|count| *count -= 1);
        claims.counts.retain(|_, count| *count > 0);
        claims.unrestricted -= usize::from(!is_restricted);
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
        let (first, _) = self.first_claimant(name)?;
        let (namespace, is_held) = match self.succession(name) {
            None => (first, false),
            Some(Succession { heir: Some(heir), .. }) => (heir, false),
            Some(Succession { hold, heir: None }) => (hold.namespace, true),
        };

        let owner_claims = self.claimants(name).filter(|(other, _)| *other == namespace);
        let gateways =
            owner_claims.flat_map(|(_, claims)| claims.counts.keys().flatten().cloned()).collect();
        let sharers = self.shared.namespaces(name, namespace);
        Some(Owner { namespace: namespace.into(), gateways, sharers, is_held })
    }

    /// The claims to a name and to the wildcards that reserve it, with their namespaces.
    fn claimants(&self, name: &str) -> impl Iterator<Item = (&str, &Claims)> {
        let claims = reserving(name).filter_map(|name| self.claims.get(name)).flatten();
        claims.map(|(namespace, claims)| (&**namespace, claims))
    }

    fn first_claimant(&self, name: &str) -> Option<(&str, &Claims)> {
        self.claimants(name).min_by_key(|(_, claims)| &claims.seniority)
    }

    /// Whether a namespace has a claim to exactly this name.
    fn is_claimed(&self, name: &str, namespace: &str) -> bool {
        self.claims.get(name).is_some_and(|claims| claims.contains_key(namespace))
    }

    /// The first of the record's lines for a name that no object claims any more, unless a claim
    /// comes before it.
    fn hold(&self, name: &str) -> Option<Hold<'_>> {
        let recorded = reserving(name).filter_map(|name| self.lines.get_key_value(name));
        let lines = recorded.flat_map(|(name, lines)| {
            lines.iter().map(move |(namespace, line)| Hold { name, namespace, line: *line })
        });
        let released = lines.filter(|it| !self.is_claimed(it.name, it.namespace));
        let hold = released.min_by_key(|it| it.line.number)?;

        let first_claim = self.first_claimant(name).map(|(_, claims)| claims.seniority.line);
        first_claim.is_none_or(|line| hold.line.number < line).then_some(hold)
    }

    /// The hold on a name, unless its first claim may have the name anyway.
    fn succession(&self, name: &str) -> Option<Succession<'_>> {
        let hold = self.hold(name)?;
        let may_inherit = |(namespace, claims): &(&str, &Claims)| {
            // The holder's Gateway has let a ListenerSet of another namespace serve the name.
            let mut gateways = claims.counts.keys().flatten();
            claims.unrestricted > 0
                || *namespace == hold.namespace
                || gateways.any(|gateway| gateway.namespace == hold.namespace)
        };
        if self.first_claimant(name).as_ref().is_some_and(may_inherit) {
            return None;
        }

        // A wildcard in the holder's place would also pass the claims to other names.
        let claims = self.claims.get(name).into_iter().flatten();
        let heirs = claims.map(|(namespace, claims)| (&**namespace, claims)).filter(may_inherit);
        let heir = heirs.min_by_key(|(_, claims)| &claims.seniority).map(|(heir, _)| heir);
        Some(Succession { hold, heir })
    }

    /// The request that writes the record; `None` if it is up to date.
    pub(crate) fn request(&mut self, now: Timestamp) -> Option<ApiRequest> {
        let text = self.serialize_record(now, MAX_RECORD);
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

    /// Serializes the record in at most `max_bytes`. Holds get the room that the claims leave.
    fn serialize_record(&self, now: Timestamp, max_bytes: usize) -> String {
        let mut lines = fit(self.claim_lines(), max_bytes);
        let room = max_bytes - lines.iter().map(|line| line.text.len()).sum::<usize>();
        lines.extend(fit(self.hold_lines(now), room));

        // The sort is stable, so an heir stays before the hold whose place it takes.
        lines.sort_by_key(|line| line.place);
        lines.into_iter().map(|line| line.text).collect()
    }

    fn claim_lines(&self) -> Vec<NewLine<'_>> {
        let mut lines = Vec::new();
        for (name, by_namespace) in &self.claims {
            let succession = self.succession(name);
            for (namespace, claims) in by_namespace {
                // An heir must stay the owner when the hold ends.
                let inherited = succession.as_ref().filter(|it| it.heir == Some(&**namespace));
                let place = inherited.map_or(claims.seniority.line, |it| it.hold.line.number);
                let text = format!("{} {namespace}\n", written(name));
                lines.push((&claims.seniority, NewLine { place, namespace, text }));
            }
        }

        lines.sort_unstable();
        lines.into_iter().map(|(_, line)| line).collect()
    }

    /// The holds that have neither ended nor been passed on.
    fn hold_lines(&self, now: Timestamp) -> Vec<NewLine<'_>> {
        let new_end = now.checked_add(HOLD).unwrap_or(Timestamp::MAX);
        let lines = self.lines.keys().filter_map(|name| {
            let Succession { hold, heir } = self.succession(name)?;
            let end = hold.line.held_until.unwrap_or(new_end);
            let text = format!("{} {} {end:.0}\n", written(name), hold.namespace);
            let line = NewLine { place: hold.line.number, namespace: hold.namespace, text };
            (*hold.name == **name && heir.is_none() && now < end).then_some(line)
        });

        let mut lines: Vec<_> = lines.collect();
        lines.sort_unstable();
        lines
    }
}

/// The lines that fit. The namespaces with the most lines lose their last ones.
fn fit(mut lines: Vec<NewLine<'_>>, max_bytes: usize) -> Vec<NewLine<'_>> {
    let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
    for line in &lines {
        *sizes.entry(line.namespace).or_default() += line.text.len();
    }
    let share = fair_share(sizes.into_values().collect(), max_bytes);

    let mut used_bytes: BTreeMap<&str, usize> = BTreeMap::new();
    lines.retain(|line| {
        let used = used_bytes.entry(line.namespace).or_default();
        *used += line.text.len();
        *used <= share
    });
    lines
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

/// The names whose claims reserve a name. A port is reserved by none.
fn reserving(name: &str) -> impl Iterator<Item = &str> {
    candidates(name).filter(|name| !name.starts_with(['.', ':']) || is_domain(name))
}

/// A name as the record has it.
fn written(name: &str) -> String {
    let star = if name.starts_with(['.', ':']) { "*" } else { "" };
    format!("{star}{name}")
}

fn parse(text: &str) -> ByName<Line> {
    let mut lines = ByName::new();
    for (number, (name, rest)) in text.lines().filter_map(|it| it.split_once(' ')).enumerate() {
        let (namespace, end) = rest.split_once(' ').unwrap_or((rest, ""));
        let line = Line { number, held_until: end.parse().ok() };
        lines.entry(hostname(name)).or_default().entry(namespace.into()).or_insert(line);
    }
    lines
}

fn line(lines: &ByName<Line>, name: &str, namespace: &str) -> usize {
    lines.get(name).and_then(|it| it.get(namespace)).map_or(usize::MAX, |line| line.number)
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
        assert_eq!(owners.serialize_record(Timestamp::UNIX_EPOCH, 12), "a x\nb x\nd y\n");
    }
}
