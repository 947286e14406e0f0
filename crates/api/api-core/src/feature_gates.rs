//! Upstream's feature gates, and knarr's state of each (`data/feature_gates.txt`).

use crate::features::{Feature, Features};

const TABLE: &str = include_str!("../data/feature_gates.txt");

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeatureGate {
    /// Upstream's name.
    pub name: &'static str,
    /// `Alpha`, `Beta`, `GA` or `Deprecated`; a dash if upstream's list does not have it.
    pub stage: &'static str,
    /// Whether upstream enables it by default; `None` if upstream's list does not have it.
    pub default: Option<bool>,
    /// What knarr implements.
    pub state: GateState,
    /// Whether the feature is implemented and cannot be disabled.
    is_always_on: bool,
}

/// What knarr implements of a gate. The table's header describes each state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateState {
    /// Can be enabled and disabled.
    Switchable(Feature),
    /// Implemented, and cannot be disabled.
    Present,
    /// Not implemented, and cannot be enabled.
    Missing,
    /// Both values are accepted, and neither changes anything.
    NoEffect,
    /// Not a gate, but a name that upstream's types use as one.
    Marker,
}

impl FeatureGate {
    /// Every row of the table.
    pub fn all() -> impl Iterator<Item = Self> {
        rows().map(|row| Self::parse(row).expect("a test parses every row"))
    }

    /// Whether the feature is not implemented and upstream disables it by default, so that its API
    /// fields are dropped.
    pub fn is_off(self) -> bool {
        self.state == GateState::Missing && self.default != Some(true)
    }

    /// Whether the feature is in effect in a process with these features.
    pub fn is_enabled(self, features: Features) -> bool {
        self.is_always_on || matches!(self.state, GateState::Switchable(it) if features.has(it))
    }

    fn parse(row: &'static str) -> Option<Self> {
        let mut words = row.split(' ');
        let name = words.next()?;
        let stage = words.next()?;
        let default = words.next()?;
        let state = words.nth(1)?;

        let is_always_on = matches!(state, "present" | "always");
        let state = match state {
            "switchable" => GateState::Switchable(Feature::of_gate(name)?),
            "present" => GateState::Present,
            "missing" => GateState::Missing,
            "always" | "refused" | "unrelated" => GateState::NoEffect,
            "marker" => GateState::Marker,
            _ => return None,
        };

        Some(Self { name, stage, default: default.parse().ok(), state, is_always_on })
    }
}

fn rows() -> impl Iterator<Item = &'static str> {
    TABLE.lines().filter(|line| !line.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;
    use alloc::vec::Vec;

    use super::*;
    use crate::{Features, kubernetes_version};

    #[test]
    fn every_gate_has_one_row_with_a_state() {
        let invalid: Vec<_> = rows().filter(|row| FeatureGate::parse(row).is_none()).collect();
        assert!(invalid.is_empty(), "set the state in feature_gates.txt: {invalid:#?}");
        let names: BTreeSet<_> = FeatureGate::all().map(|gate| gate.name).collect();
        assert_eq!(names.len(), rows().count());
    }

    #[test]
    fn table_is_of_the_implemented_version() {
        let wanted = concat!("Kubernetes v", kubernetes_version!(short), ".");
        assert!(TABLE.lines().next().unwrap().contains(wanted));
    }

    #[test]
    fn switchable_gates_have_upstream_defaults() {
        for (name, feature) in Feature::GATES {
            let default = Some(Features::default().has(feature));
            let gate = FeatureGate::all().find(|gate| gate.name == name).unwrap();
            assert_eq!((gate.default, gate.state), (default, GateState::Switchable(feature)));
        }
    }
}
