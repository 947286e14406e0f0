//! Upstream's feature gates, and knarr's state of each (`data/feature_gates.txt`).

use crate::{Feature, Features, KubernetesVersion};

const TABLE: &str = include_str!("../data/feature_gates.txt");

/// A row of the table, in one Kubernetes version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeatureGate {
    /// Upstream's name.
    pub name: &'static str,
    /// `Alpha`, `Beta`, `GA` or `Deprecated`; a dash if the version does not have it.
    pub stage: &'static str,
    /// Whether upstream enables it by default; `None` if the version does not have it.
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
    /// Every row of the table, also those of gates that only other versions have.
    pub fn all(version: KubernetesVersion) -> impl Iterator<Item = Self> {
        rows().map(move |row| Self::parse(row, version).expect("a test parses every row"))
    }

    /// Whether the feature is in effect in a process with these features.
    pub fn is_enabled(self, features: Features) -> bool {
        self.is_always_on || matches!(self.state, GateState::Switchable(it) if features.has(it))
    }

    fn parse(row: &'static str, version: KubernetesVersion) -> Option<Self> {
        let mut words = row.split(' ');
        let name = words.next()?;
        let (mut stage, mut default) = stage_and_default(&mut words)?;
        let state = words.next()?;

        while let Some(since) = words.next() {
            let changed = stage_and_default(&mut words)?;
            if since.parse::<KubernetesVersion>().ok()? <= version {
                (stage, default) = changed;
            }
        }

        let is_always_on = matches!(state, "present" | "always");
        let state = match state {
            "switchable" => GateState::Switchable(Feature::of_gate(name)?),
            "present" => GateState::Present,
            "missing" => GateState::Missing,
            "always" | "refused" | "unrelated" => GateState::NoEffect,
            "marker" => GateState::Marker,
            _ => return None,
        };

        Some(Self { name, stage, default, state, is_always_on })
    }
}

/// Reads a version's three columns. The lock is unused: the state decides what is accepted.
fn stage_and_default(
    words: &mut impl Iterator<Item = &'static str>,
) -> Option<(&'static str, Option<bool>)> {
    let stage = words.next()?;
    let default = words.next()?.parse().ok();
    words.next().map(|_lock| (stage, default))
}

fn rows() -> impl Iterator<Item = &'static str> {
    TABLE.lines().filter(|line| !line.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;
    use alloc::string::ToString;
    use alloc::vec::Vec;

    use super::*;
    use crate::KubernetesVersion::{V1_36, V1_37};

    fn gate(name: &str, version: KubernetesVersion) -> FeatureGate {
        FeatureGate::all(version).find(|gate| gate.name == name).expect(name)
    }

    #[test]
    fn every_gate_has_one_row_with_a_state() {
        let invalid = Vec::from_iter(rows().filter(|row| FeatureGate::parse(row, V1_36).is_none()));
        assert!(invalid.is_empty(), "set the state in feature_gates.txt: {invalid:#?}");
        let names: BTreeSet<_> = FeatureGate::all(V1_36).map(|gate| gate.name).collect();
        assert_eq!(names.len(), rows().count());
    }

    #[test]
    fn table_is_of_the_implemented_versions() {
        let listed = TABLE.lines().find_map(|line| line.strip_prefix("# Versions: "));
        assert_eq!(listed, Some(&*KubernetesVersion::ALL.map(|it| it.to_string()).join(" ")));
    }

    #[test]
    fn gates_of_features_are_switchable() {
        for (name, feature) in Feature::GATES {
            assert_eq!(gate(name, V1_36).state, GateState::Switchable(*feature));
        }
    }

    #[test]
    fn stage_and_default_are_those_of_the_version() {
        for (name, expected) in [
            ("WatchList", [("Beta", Some(true)), ("Beta", Some(true))]),
            ("ClusterTrustBundle", [("Beta", Some(false)), ("GA", Some(true))]),
            ("HPAGeneration", [("-", None), ("Beta", Some(true))]),
            ("GangScheduling", [("Alpha", Some(false)), ("-", None)]),
        ] {
            let gates = [V1_36, V1_37].map(|version| gate(name, version));
            assert_eq!(gates.map(|gate| (gate.stage, gate.default)), expected, "{name}");
        }
    }
}
