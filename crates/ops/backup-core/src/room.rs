//! Decides whether a backup fits its destination, before any Pod is paused for it.

/// The share of its disk that a node keeps free by default, by evicting Pods.
const EVICTION_PERCENT: u64 = 15;
/// The most bytes that this share comes to.
const MAX_EVICTION_RESERVE: u64 = 15 << 30;

/// The file system of a backup's destination. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    /// Its size.
    pub total: u64,
    /// Its free space.
    pub available: u64,
    /// Whether the backup must leave a node's eviction threshold free.
    pub has_node: bool,
}

/// Why a backup does not fit. Sizes are in MiB.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    /// It would fill the disk.
    #[error(
        "it needs about {needed} MiB before compression, and its disk has {available} MiB free"
    )]
    Space {
        /// The backup's size.
        needed: u64,
        /// The free space.
        available: u64,
    },
    /// It would make the node evict Pods.
    #[error(
        "it needs about {needed} MiB before compression, and the node evicts Pods once \
         {available} MiB more of this disk are in use"
    )]
    Eviction {
        /// The backup's size.
        needed: u64,
        /// The free space above the threshold.
        available: u64,
    },
}

impl Disk {
    /// Checks that `bytes` fit. A disk that is past the eviction threshold already only has to hold
    /// them: its node has other thresholds, or the backup is needed most.
    pub fn check(self, bytes: u64) -> Result<(), Shortage> {
        let needed = bytes.div_ceil(1 << 20);
        if bytes > self.available {
            return Err(Shortage::Space { needed, available: self.available >> 20 });
        }

        let reserve = (self.total / 100 * EVICTION_PERCENT).min(MAX_EVICTION_RESERVE);
        match self.available.checked_sub(reserve) {
            Some(spare) if self.has_node && bytes > spare => {
                Err(Shortage::Eviction { needed, available: spare >> 20 })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_fills_no_disk_and_causes_no_eviction() {
        let check = |available: u64, has_node, needed: u64| {
            Disk { total: 1000 << 20, available: available << 20, has_node }.check(needed << 20)
        };

        assert_eq!(check(400, false, 400), Ok(()));
        assert_eq!(check(400, false, 401), Err(Shortage::Space { needed: 401, available: 400 }));
        assert_eq!(check(400, true, 250), Ok(()));
        assert_eq!(check(400, true, 251), Err(Shortage::Eviction { needed: 251, available: 250 }));
        assert_eq!(check(100, true, 50), Ok(()));

        let large = Disk { total: 1000 << 30, available: 200 << 30, has_node: true };
        assert!(large.check(185 << 30).is_ok() && large.check(186 << 30).is_err());
    }
}
