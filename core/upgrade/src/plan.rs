//! Decides whether a version is installed, and defines the record that outlives an interruption.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::release::Build;
use crate::{Error, Version};

/// The last upgrade. It is stored with the previous release's files, before any is replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The previous release.
    pub from: Build,
    /// The new version.
    pub to: Version,
    /// Whether the upgrade, or its rollback, has not ended.
    pub is_pending: bool,
    /// The units that were running.
    pub services: Vec<String>,
    /// The data directory of their cluster.
    pub data_dir: String,
    /// The root directory of their node.
    pub root_dir: String,
    /// The group version before the upgrade, for a member of a group.
    pub group_version: Option<u64>,
    /// The backups that were made.
    pub backups: Vec<String>,
    /// The paths of the new release's files.
    pub files: Vec<String>,
}

impl Record {
    /// Refuses a rollback over a version that was installed by other means.
    pub fn check_installed(&self, installed: &Version) -> Result<(), Error> {
        match *installed == self.to || *installed == self.from.version {
            true => Ok(()),
            false => Err(Error(format!(
                "the last upgrade was to {}, but knarr {installed} is installed now: use --to or \
                 --file with --allow-downgrade",
                self.to
            ))),
        }
    }
}

/// Whether an older version may be installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Downgrade {
    /// If it can use the state.
    Allow,
    /// Never.
    Refuse,
}

/// Whether `to` has to be installed. An interrupted upgrade can only be repeated.
pub fn is_needed(
    from: &Version,
    to: &Version,
    pending: Option<&Record>,
    downgrade: Downgrade,
) -> Result<bool, Error> {
    match pending {
        Some(record) if record.to == *to => Ok(true),
        Some(record) => Err(Error(format!(
            "the upgrade from {from} to {} was interrupted: repeat it, or run `knarr upgrade \
             --rollback`",
            record.to
        ))),
        None if to < from && downgrade == Downgrade::Refuse => Err(Error(format!(
            "{to} is older than the installed knarr {from}: add --allow-downgrade to install it"
        ))),
        None => Ok(to != from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As release 0.3.0 writes it. Later releases must read it.
    const RECORD: &str = r#"{"to": "2.0.0", "isPending": true, "services": ["knarr.service"],
        "from": {"knarrVersion": "1.0.0", "kubernetesVersion": "v1.36.2", "stateFormat": "4"},
        "dataDir": "/var/lib/knarr", "rootDir": "/", "groupVersion": null, "backups": [],
        "files": ["/usr/local/bin/knarr"]}"#;

    fn version(major: u64) -> Version {
        Version::new(major, 0, 0)
    }

    #[test]
    fn same_version_is_skipped_and_a_downgrade_needs_permission() {
        let check = |to, downgrade| is_needed(&version(2), &version(to), None, downgrade).ok();
        assert_eq!(check(3, Downgrade::Refuse), Some(true));
        assert_eq!(check(2, Downgrade::Refuse), Some(false));
        assert_eq!(check(1, Downgrade::Refuse), None);
        assert_eq!(check(1, Downgrade::Allow), Some(true));
    }

    #[test]
    fn interrupted_upgrade_can_only_be_repeated() {
        let record: Record = serde_json::from_str(RECORD).unwrap();
        let check = |to| is_needed(&version(1), &version(to), Some(&record), Downgrade::Allow).ok();
        assert_eq!([1, 2, 3].map(check), [None, Some(true), None]);
    }

    #[test]
    fn rollback_is_refused_over_a_third_version() {
        let record: Record = serde_json::from_str(RECORD).unwrap();
        let check = |installed| record.check_installed(&version(installed)).is_ok();
        assert_eq!([1, 2, 3].map(check), [true, true, false]);
    }
}
