//! CPU manager policy options (`cpuManagerPolicyOptions`).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;

use crate::resource_managers::topology_manager::switch;

/// An option of the static policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PolicyOption {
    /// Containers get whole cores, or are refused.
    FullPcpusOnly,
    /// A request that exceeds one NUMA node is spread evenly over several.
    DistributeAcrossNuma,
    /// Alignment is by socket instead of NUMA node.
    AlignBySocket,
    /// CPUs are spread over as many cores as possible.
    DistributeAcrossCores,
    /// No container runs on the reserved CPUs.
    StrictReservation,
    /// Prefers CPUs that share an uncore cache.
    AlignByUncoreCache,
}

use PolicyOption::{
    AlignBySocket, AlignByUncoreCache, DistributeAcrossCores, DistributeAcrossNuma, FullPcpusOnly,
    StrictReservation,
};

/// Upstream's names. Two of them need a feature gate there.
const NAMES: [(&str, PolicyOption); 6] = [
    ("full-pcpus-only", FullPcpusOnly),
    ("distribute-cpus-across-numa", DistributeAcrossNuma),
    ("align-by-socket", AlignBySocket),
    ("distribute-cpus-across-cores", DistributeAcrossCores),
    ("strict-cpu-reservation", StrictReservation),
    ("prefer-align-cpus-by-uncorecache", AlignByUncoreCache),
];
/// Options that exclude each other.
const CONTRADICTIONS: [[PolicyOption; 2]; 4] = [
    [FullPcpusOnly, DistributeAcrossCores],
    [DistributeAcrossNuma, DistributeAcrossCores],
    [AlignByUncoreCache, DistributeAcrossCores],
    [AlignByUncoreCache, DistributeAcrossNuma],
];

impl PolicyOption {
    fn name(self) -> &'static str {
        NAMES.iter().find(|(_, option)| *option == self).map_or("", |(name, _)| name)
    }
}

/// The enabled options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PolicyOptions(BTreeSet<PolicyOption>);

impl PolicyOptions {
    pub(super) fn has(&self, option: PolicyOption) -> bool {
        self.0.contains(&option)
    }

    /// Parses the options.
    ///
    /// # Errors
    /// An option is unknown or conflicts with another, with upstream's message.
    pub(super) fn read(options: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut enabled = BTreeSet::new();
        for (name, value) in options {
            let known =
                NAMES.iter().find(|(candidate, _)| candidate == name).map(|(_, option)| *option);
            let option =
                known.ok_or_else(|| format!("unknown CPU Manager Policy option: {name:?}"))?;
            if switch(name, value)? {
                enabled.insert(option);
            }
        }

        let conflict =
            CONTRADICTIONS.iter().find(|pair| pair.iter().all(|option| enabled.contains(option)));
        match conflict {
            None => Ok(Self(enabled)),
            Some([one, other]) => Err(format!(
                "static policy options {} and {} can not be used at the same time",
                one.name(),
                other.name()
            )),
        }
    }
}

#[cfg(test)]
impl<const N: usize> From<[PolicyOption; N]> for PolicyOptions {
    fn from(options: [PolicyOption; N]) -> Self {
        Self(options.into())
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn cpu_policy_options_are_parsed_like_upstream() {
        let read = |text: &str| {
            let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
            let pairs = pairs.map(|(name, value)| (name.to_string(), value.to_string()));
            PolicyOptions::read(&pairs.collect())
        };

        let on = read("full-pcpus-only=true strict-cpu-reservation=1 align-by-socket=false");
        assert_eq!(on, Ok([FullPcpusOnly, StrictReservation].into()));

        for (wrong, message) in [
            ("full-cores=true", "unknown CPU Manager Policy option"),
            ("full-pcpus-only=yes", "bad value for option"),
            (
                "full-pcpus-only=true distribute-cpus-across-cores=true",
                "static policy options full-pcpus-only and distribute-cpus-across-cores can not",
            ),
        ] {
            assert!(read(wrong).is_err_and(|error| error.starts_with(message)), "{wrong}");
        }
    }
}
