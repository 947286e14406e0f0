//! Topology aware hints (`service.kubernetes.io/topology-mode: Auto`, KEP-2433): assigns a
//! Service's endpoints to zones in proportion to their allocatable CPU.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use knarr_reconcile_core::{CachedObject, Delta, Index, InformerCache, Key};

use crate::facts::{Node, Service};
use crate::fields::{NODES, SERVICES, text};

pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";
const CONTROL_PLANE: [&str; 2] =
    ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// The overload threshold: an endpoint's most traffic, in percent of an even share.
const MAX_LOAD: i128 = 120;
const AUTO: &str = "Auto";

// Upstream's messages for disabled hints.
const NO_NODE_INFO: &str =
    "Insufficient Node information: allocatable CPU or zone not specified on one or more nodes";
const NO_ZONE: &str = "One or more endpoints do not have a zone specified";
const TOO_FEW: &str = "Insufficient number of endpoints";
const OVERLOAD: &str = "Unable to allocate minimum required endpoints to each zone without \
                        exceeding overload threshold";

/// Finds the Services that want hints.
pub(crate) const BY_TOPOLOGY_MODE: Index = Index {
    name: "topology-mode",
    values: |row| Service::of(row).wants_hints.then(|| AUTO.to_string()).into_iter().collect(),
};

/// Finds nodes by zone and CPU, so that identical nodes can be counted without visiting each.
pub(crate) const BY_CAPACITY: Index =
    Index { name: "capacity", values: |row| capacity(row).map(index_value).into_iter().collect() };

/// The zone and allocatable millicores of an eligible node.
fn capacity(row: &CachedObject) -> Option<(&str, i64)> {
    let (node, labels) = (Node::of(row), &row.meta.labels);
    let counts = node.ready && !CONTROL_PLANE.iter().any(|label| labels.contains_key(*label));
    counts.then(|| (labels.get(ZONE).map_or("", String::as_str), node.allocatable_millicores))
}

fn index_value((zone, cpu): (&str, i64)) -> String {
    format!("{zone}/{cpu}")
}

/// The keys of the Services whose hints a node's change affects.
pub(crate) fn concerned(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if !delta.differs(capacity) {
        return Vec::new();
    }
    let services = view.by_index(SERVICES, &BY_TOPOLOGY_MODE, AUTO);
    services.map(|row| Key::new(SERVICES, row.key.clone())).collect()
}

/// `None` unless there are several zones and every node reports its zone and CPU.
fn cpu_by_zone(view: &InformerCache) -> Option<BTreeMap<&str, i128>> {
    let (mut zones, mut from) = (BTreeMap::new(), String::new());
    // `~` sorts after every character of a label value.
    while let Some(row) = view.by_index_range(NODES, &BY_CAPACITY, &*from..="~").next() {
        let (zone, cpu) = capacity(row).filter(|(zone, cpu)| !zone.is_empty() && *cpu > 0)?;
        let value = index_value((zone, cpu));
        let count = view.count(NODES, &BY_CAPACITY, &value);
        *zones.entry(zone).or_default() += i128::from(cpu) * count as i128;
        from = value + "\0";
    }
    (zones.len() > 1).then_some(zones)
}

/// How many endpoints each zone has beyond its share, in fixed-point units.
struct Surplus<'a> {
    zones: BTreeMap<&'a str, i128>,
    /// The value of one endpoint in fixed-point units.
    one: i128,
}

impl<'a> Surplus<'a> {
    fn of(mut zones: BTreeMap<&'a str, i128>, ready: &[&mut Value]) -> Result<Self, String> {
        let (count, one) = (ready.len() as i128, zones.values().sum::<i128>());
        let minimum = |cpu: i128| (cpu * count * 100 + one * MAX_LOAD - 1) / (one * MAX_LOAD);
        let refuse = |why| Err(format!("{why} ({count} endpoints, {} zones)", zones.len()));
        if zones.len() > ready.len() {
            return refuse(TOO_FEW);
        }
        if zones.values().copied().map(minimum).sum::<i128>() > count {
            return refuse(OVERLOAD);
        }
        for (zone, cpu) in &mut zones {
            let own = ready.iter().filter(|endpoint| endpoint["zone"] == *zone).count();
            *cpu = own as i128 * one - (*cpu * count).max(minimum(*cpu) * one);
        }
        Ok(Self { zones, one })
    }

    /// Picks the zones to move an endpoint between: from the largest excess to the largest deficit.
    /// One must be off by at least a whole endpoint, and the other by half of one.
    fn next_move(&mut self) -> Option<(&'a str, &'a str)> {
        let (&from, &spare) = self.zones.iter().max_by_key(|(_, surplus)| **surplus)?;
        let (&to, &least) = self.zones.iter().min_by_key(|(_, surplus)| **surplus)?;
        if spare.max(-least) < self.one || 2 * spare.min(-least) < self.one {
            return None;
        }
        self.zones.extend([(from, spare - self.one), (to, least + self.one)]);
        Some((from, to))
    }
}

/// Adds hints to all ready endpoints of one family, or returns why it adds none.
pub(crate) fn add(view: &InformerCache, ready: Vec<&mut Value>) -> Result<(), String> {
    let mut surplus = Surplus::of(cpu_by_zone(view).ok_or(NO_NODE_INFO)?, &ready)?;
    if ready.iter().any(|endpoint| endpoint["zone"].is_null()) {
        return Err(NO_ZONE.into());
    }
    let mut moves = BTreeMap::<&str, Vec<&str>>::new();
    while let Some((from, to)) = surplus.next_move() {
        moves.entry(from).or_default().push(to);
    }
    for endpoint in ready {
        let own = text(endpoint, "/zone");
        let zone = moves.get_mut(own).and_then(Vec::pop).unwrap_or(own);
        endpoint["hints"] = json!({"forZones": [{"name": zone}]});
    }
    Ok(())
}
