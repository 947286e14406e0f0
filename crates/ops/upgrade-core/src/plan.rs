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
    /// Whether the previous binary's check has failed. Another version may then be installed.
    #[serde(default)]
    pub is_rollback_refused: bool,
    /// The units that were running.
    pub services: Vec<String>,
    /// The data directory of their cluster.
    pub data_dir: String,
    /// The root directory of their node.
    pub root_dir: String,
    /// The backups that were made.
    pub backups: Vec<String>,
    /// The paths of the new release's files.
    pub files: Vec<String>,
}

impl Record {
    /// Whether it is pending, and no other version has been installed by other means. `installed`
    /// is `None` for a binary that does not run.
    pub fn is_pending_for(&self, installed: Option<&Version>) -> bool {
        self.is_pending && installed.is_none_or(|version| self.check_installed(version).is_ok())
    }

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

    /// Says how to go back after the upgrade to `installed`.
    pub fn rollback_advice(&self, installed: &Build) -> String {
        let old = &self.from.version;
        if !installed.converts_state_of(&self.from) {
            return format!("To go back to {old}: knarr upgrade --rollback");
        }

        let mut advice = format!(
            "Once {} has converted the state, at its start, going back to {old} needs a backup \
             from before the upgrade.",
            self.to
        );
        for file in &self.backups {
            advice.push_str("\nThe backup is ");
            advice.push_str(file);
        }
        advice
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

/// Whether `to` has to be installed. An interrupted upgrade can only be repeated, unless its
/// rollback was refused.
pub fn is_needed(
    from: &Version,
    to: &Version,
    pending: Option<&Record>,
    downgrade: Downgrade,
) -> Result<bool, Error> {
    match pending {
        Some(record) if record.to == *to => Ok(true),
        Some(record)
            if record.is_rollback_refused && (*to > record.to || downgrade == Downgrade::Allow) =>
        {
            Ok(true)
        }

        Some(record) if record.is_rollback_refused => Err(Error(format!(
            "the upgrade from {} to {} was interrupted, and its rollback was refused: repeat the \
             upgrade, or install a newer version",
            record.from.version, record.to
        ))),
        Some(record) => Err(Error(format!(
            "the upgrade from {} to {} was interrupted: repeat it, or run `knarr upgrade \
             --rollback`",
            record.from.version, record.to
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
        "dataDir": "/var/lib/knarr", "rootDir": "/", "backups": [],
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
    fn upgrade_whose_rollback_was_refused_is_repeated_or_superseded() {
        let mut record: Record = serde_json::from_str(RECORD).unwrap();
        record.is_rollback_refused = true;
        let check = |to| is_needed(&version(2), &version(to), Some(&record), Downgrade::Refuse);
        assert_eq!([1, 2, 3].map(check).map(Result::ok), [None, Some(true), Some(true)]);
        assert!(!check(1).unwrap_err().0.contains("--rollback"));
    }

    #[test]
    fn rollback_is_advised_only_if_the_state_is_not_converted() {
        let mut record: Record = serde_json::from_str(RECORD).unwrap();
        record.backups.push("/before.knarr".into());
        let same_format = Build { version: version(2), ..record.from.clone() };
        assert!(record.rollback_advice(&same_format).ends_with("knarr upgrade --rollback"));

        let new_format = Build { state_format: "5".into(), ..same_format };
        let advice = record.rollback_advice(&new_format);
        assert!(!advice.contains("--rollback") && advice.ends_with("/before.knarr"), "{advice}");
    }

    #[test]
    fn record_is_not_pending_over_a_third_version() {
        let record: Record = serde_json::from_str(RECORD).unwrap();
        let check = |installed| record.is_pending_for(Some(&version(installed)));
        assert_eq!([1, 2, 3].map(check), [true, true, false]);
        assert!(record.is_pending_for(None));
    }

    #[test]
    fn rollback_is_refused_over_a_third_version() {
        let record: Record = serde_json::from_str(RECORD).unwrap();
        let check = |installed| record.check_installed(&version(installed)).is_ok();
        assert_eq!([1, 2, 3].map(check), [true, true, false]);
    }
}
