//! The resources that are served only while they and their feature gate are enabled
//! (`data/optional_kinds.txt`).

use alloc::format;
use alloc::vec::Vec;

use spin::Once;

use crate::{Feature, Resource, VersionedRow};

pub(crate) const TABLE: &str = include_str!("../data/optional_kinds.txt");

/// One API version of an optional resource. [`Features`](crate::Features) says if it is served.
#[derive(Debug, PartialEq, Eq)]
pub struct OptionalResource {
    /// Its API version and plural name.
    pub resource: Resource,
    /// The gate that it needs.
    pub gate: Feature,
    /// Whether the API version is stable, and so enabled by default.
    pub is_stable: bool,
    pub(crate) row: VersionedRow,
    /// Its position in [`Self::all`].
    pub(crate) index: usize,
}

impl OptionalResource {
    /// Those of every Kubernetes version. A resource's preferred API version comes first.
    pub fn all() -> &'static [Self] {
        static ALL: Once<Vec<OptionalResource>> = Once::new();
        ALL.call_once(|| {
            let kinds = VersionedRow::all(TABLE).filter(|row| !row.text.starts_with(' '));
            kinds.enumerate().map(|(index, row)| Self::parse(index, row)).collect()
        })
    }

    fn parse(index: usize, row: VersionedRow) -> Self {
        let words: Vec<&str> = row.text.split(' ').collect();
        let [plural, group, version, .., gate] = words[..] else {
            panic!("a row of optional_kinds.txt ends in its gate: {}", row.text)
        };

        Self {
            resource: Resource::new(format!("{group}/{version}").leak(), plural),
            gate: Feature::of_gate(gate).expect("optional kinds have switchable gates"),
            is_stable: !version.contains("alpha") && !version.contains("beta"),
            row,
            index,
        }
    }
}
