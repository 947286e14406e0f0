//! The size of the conntrack table, by the rules of upstream's kube-proxy.
//!
//! The kernel derives its default from the memory: about 8,000 entries with 1 GiB. A full table
//! drops new connections.

/// The most entries that the number of CPUs can ask for.
const MAX_SCALED: u64 = 1 << 20;
/// The most entries per hash bucket of a full table.
const ENTRIES_PER_BUCKET: u64 = 4;

/// The settings `--conntrack-max-per-core` and `--conntrack-min`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConntrackSizing {
    /// Entries per CPU; 0 leaves the table as it is.
    pub max_per_core: u32,
    /// The fewest entries.
    pub min: u32,
}

/// The kernel's `nf_conntrack_max` and `nf_conntrack_buckets`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConntrackSize {
    /// The limit; 0 for none.
    pub entries: u64,
    /// The size of the hash table.
    pub buckets: u64,
}

impl ConntrackSizing {
    /// Upstream's defaults.
    pub const DEFAULT: Self = Self { max_per_core: 32_768, min: 131_072 };

    /// Whether a table with this limit deserves a warning, if it cannot be raised.
    pub fn is_too_small(self, entries: u64) -> bool {
        (1..u64::from(self.min)).contains(&entries)
    }

    /// The size for a machine. Unlike upstream's, it is never below the current one.
    pub fn raise(self, current: ConntrackSize, cpus: u64) -> ConntrackSize {
        if self.max_per_core == 0 || current.entries == 0 {
            return current;
        }

        let scaled = u64::from(self.max_per_core).saturating_mul(cpus).min(MAX_SCALED);
        let wanted = scaled.max(self.min.into());
        ConntrackSize {
            entries: current.entries.max(wanted),
            buckets: current.buckets.max(wanted / ENTRIES_PER_BUCKET),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_grows_to_the_size_of_upstream_and_never_shrinks() {
        let size = |(entries, buckets)| ConntrackSize { entries, buckets };
        for (cpus, current, expected) in [
            (1, (7680, 7680), (131_072, 32_768)),
            (8, (65_536, 131_072), (262_144, 131_072)),
            (96, (262_144, 65_536), (1_048_576, 262_144)),
            (2, (262_144, 262_144), (262_144, 262_144)),
            (2, (0, 7680), (0, 7680)),
        ] {
            assert_eq!(ConntrackSizing::DEFAULT.raise(size(current), cpus), size(expected));
        }

        let off = ConntrackSizing { max_per_core: 0, ..ConntrackSizing::DEFAULT };
        assert_eq!(off.raise(size((7680, 7680)), 2), size((7680, 7680)));
    }
}
