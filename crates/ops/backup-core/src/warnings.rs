//! The warnings in the manifest of a backup: missing or torn files, and missing encryption keys.

use alloc::borrow::ToOwned as _;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::keys::MissingKeys;

/// How many paths are recorded for each volume and reason. The others are only counted.
const MAX_RECORDED: usize = 100;
/// How many of them are printed.
const MAX_PRINTED: usize = 10;

/// Why a file is not in a backup as it is on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Reason {
    /// It was written to or replaced during the backup.
    Changed,
    /// It was deleted or renamed during the backup.
    Vanished,
    /// It was created after its directory had been listed.
    New,
    /// It is a mount point, has too long a path, or is unreadable.
    Skipped,
    /// It is a socket, a FIFO or a device, and so holds no data.
    Special,
    /// It is the directory of a bound volume of this machine, and does not exist.
    Absent,
    /// Its volume is not of one instant with the rest of its Pod's data. The path is the cause.
    Torn,
    /// Its volume could not be read, or its node did not send it. The path is the cause.
    Unreachable,
    /// It is an object whose encryption key the backup lacks. The paths are the keys' names.
    Undecryptable,
    /// A reason of a later release.
    #[serde(other)]
    Unknown,
}

impl Reason {
    /// The reasons that this release records, with their values in the label of a metric.
    pub const LABELS: [(Self, &str); 9] = [
        (Self::Changed, "changed"),
        (Self::Vanished, "vanished"),
        (Self::New, "new"),
        (Self::Skipped, "skipped"),
        (Self::Special, "special"),
        (Self::Absent, "absent"),
        (Self::Torn, "torn"),
        (Self::Unreachable, "unreachable"),
        (Self::Undecryptable, "undecryptable"),
    ];

    /// The reason with this label.
    pub fn parse(label: &str) -> Self {
        let known = Self::LABELS.into_iter().find(|(_, known)| *known == label);
        known.map_or(Self::Unknown, |(reason, _)| reason)
    }

    fn description(self) -> &'static str {
        match self {
            Self::Changed => "files changed during the backup, and may be inconsistent",
            Self::Vanished => "files vanished during the backup, and may be missing from it",
            Self::New => "files were created during the backup, and are missing from it",
            Self::Skipped => {
                "mount points, overlong paths or unreadable files are missing from the backup"
            }
            Self::Special => "sockets, FIFOs or devices are missing from the backup",
            Self::Absent => {
                "it is not on this machine, and missing from the backup; mount its disk"
            }
            Self::Torn => "it was in use during the backup, and may be torn",
            Self::Unreachable => "it could not be read, and is missing from the backup",
            Self::Undecryptable => "objects are encrypted with keys that the backup lacks",
            Self::Unknown => "files may be missing from the backup or inconsistent",
        }
    }
}

/// The files of one volume, or of the control plane, that have the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Group {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    volume: Option<String>,
    reason: Reason,
    count: u64,
    paths: Vec<String>,
}

/// The warnings of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(transparent)]
pub struct Warnings(Vec<Group>);

impl Warnings {
    /// Records a file. `volume` is `None` for a file of the control plane.
    pub fn add(&mut self, volume: Option<&str>, reason: Reason, path: &str) {
        let is_match = |group: &Group| group.volume.as_deref() == volume && group.reason == reason;
        let index = self.0.iter().rposition(is_match).unwrap_or_else(|| {
            let volume = volume.map(str::to_owned);
            self.0.push(Group { volume, reason, count: 0, paths: Vec::new() });
            self.0.len() - 1
        });

        let group = &mut self.0[index];
        group.count += 1;
        if group.paths.len() < MAX_RECORDED {
            group.paths.push(path.to_owned());
        }
    }

    /// Records the objects whose keys the backup's encryption configuration lacks.
    pub fn add_missing_keys(&mut self, missing: &MissingKeys) {
        let count: u64 = missing.values().map(|it| it.count).sum();
        let paths = missing.keys().take(MAX_RECORDED).cloned().collect();
        if count > 0 {
            self.0.push(Group { volume: None, reason: Reason::Undecryptable, count, paths });
        }
    }

    /// The number of files with a reason.
    pub fn count(&self, reason: Reason) -> u64 {
        self.count_where(|it| it == reason)
    }

    /// The reasons for which a volume's data is in doubt.
    pub fn doubts(&self, volume: &str) -> impl Iterator<Item = Reason> {
        let groups = self.0.iter().filter(move |group| group.volume.as_deref() == Some(volume));
        groups.map(|group| group.reason).filter(|reason| *reason != Reason::Special)
    }

    /// The volumes that exist, but are not in the backup.
    pub fn missing_volumes(&self) -> impl Iterator<Item = &str> {
        let is_missing =
            |group: &&Group| matches!(group.reason, Reason::Absent | Reason::Unreachable);
        self.0.iter().filter(is_missing).filter_map(|group| group.volume.as_deref())
    }

    /// Names the volumes that are missing or may be torn, and the missing encryption keys; `None`
    /// if the backup is complete.
    pub fn incompleteness(&self) -> Option<String> {
        join([self.incomplete_volumes(), self.missing_keys()])
    }

    fn missing_keys(&self) -> Option<String> {
        let is_match = |it: &&Group| it.volume.is_none() && it.reason == Reason::Undecryptable;
        let Group { count, paths, .. } = self.0.iter().find(is_match)?;
        Some(format!(
            "it lacks the encryption key {}, so objects cannot be decrypted ({count}); give the \
             server that key, from another server or an earlier backup, or delete the objects \
             that `knarr encryption status` names",
            paths.join(", ").escape_debug()
        ))
    }

    fn incomplete_volumes(&self) -> Option<String> {
        let groups = self.0.iter().filter(|group| group.reason != Reason::Special);
        let volumes = BTreeSet::from_iter(groups.filter_map(|group| group.volume.as_deref()));

        let count = volumes.len();
        let named = Vec::from_iter(volumes.into_iter().take(MAX_PRINTED)).join(", ");
        (count > 0).then(|| {
            format!("volumes are missing or may be torn ({count}): {}", named.escape_debug())
        })
    }

    /// Only the warnings of the volumes that are wanted.
    #[must_use]
    pub fn of_volumes(mut self, is_wanted: impl Fn(&str) -> bool) -> Self {
        self.0.retain(|group| group.volume.as_deref().is_some_and(&is_wanted));
        self
    }

    fn count_where(&self, is_counted: impl Fn(Reason) -> bool) -> u64 {
        let groups = self.0.iter().filter(|group| is_counted(group.reason));
        groups.fold(0, |sum, group| sum.saturating_add(group.count))
    }

    /// A clause for the summary of a backup; `None` if no data is in doubt.
    pub fn summary(&self) -> Option<String> {
        let files = self.count_where(|it| !matches!(it, Reason::Special | Reason::Undecryptable));
        let objects = self.count(Reason::Undecryptable);
        let clause =
            |what: &str, count: u64| (count > 0).then(|| format!("WARNING: {what}: {count}"));
        join([
            clause("files that may be missing or inconsistent", files),
            clause("objects that cannot be decrypted", objects),
        ])
    }

    /// A paragraph for each volume and reason, with the first paths.
    pub fn paragraphs(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|Group { volume, reason, count, paths }| {
            // Containers choose these names, so they must not reach a terminal unescaped.
            let paths = paths.iter().take(MAX_PRINTED).map(|path| format!("\n  {path:?}"));
            let volume = volume.as_ref().map(|name| format!("volume {}: ", name.escape_debug()));
            let heading = volume.unwrap_or_default() + reason.description();
            format!("{heading} ({count}):{}", paths.collect::<String>())
        })
    }
}

fn join(clauses: [Option<String>; 2]) -> Option<String> {
    clauses.into_iter().flatten().reduce(|first, second| format!("{first}; {second}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_volume_does_not_hide_another_and_its_record_is_bounded() {
        let mut warnings = Warnings::default();
        (0..1000).for_each(|_| warnings.add(Some("a"), Reason::Changed, "/a/log"));
        warnings.add(Some("b"), Reason::Changed, "/b/\u{1b}");

        assert_eq!(warnings.count(Reason::Changed), 1001);
        assert_eq!(warnings.0[0].paths.len(), MAX_RECORDED);
        let paragraphs: Vec<_> = warnings.paragraphs().collect();
        assert_eq!(paragraphs[0].lines().count(), 1 + MAX_PRINTED);
        assert!(paragraphs[1].starts_with("volume b: ") && paragraphs[1].ends_with(r#"\u{1b}""#));
    }

    #[test]
    fn any_doubt_about_a_volumes_data_makes_a_backup_incomplete() {
        let mut warnings = Warnings::default();
        warnings.add(Some("a"), Reason::Special, "/a/mysql.sock");
        warnings.add(None, Reason::Vanished, "/etc/knarr/config.yaml.d/a.yaml");
        assert_eq!(warnings.incompleteness(), None);

        warnings.add(Some("b"), Reason::Torn, "no space");
        warnings.add(Some("b"), Reason::Changed, "/b/log");
        warnings.add(Some("c"), Reason::Unknown, "");
        assert_eq!(
            warnings.incompleteness().unwrap(),
            "volumes are missing or may be torn (2): b, c"
        );
    }

    #[test]
    fn socket_puts_no_data_in_doubt() {
        let mut warnings = Warnings::default();
        warnings.add(Some("a"), Reason::Special, "/a/mysql.sock");
        assert_eq!(warnings.summary(), None);

        warnings.add(None, Reason::Skipped, "/etc/keys");
        assert!(warnings.summary().unwrap().ends_with(": 1"));
    }
}
