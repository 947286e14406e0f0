//! Finds the backups and local volumes that `knarr reset` keeps.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use knarr_api_core::json::text;
use knarr_config::instance::InstanceFlags;
use knarr_json_core::Value;
use knarr_local_cluster::instance::nodes;
use knarr_process::fatal::Fatal;
use knarr_store::mvcc::KeyRange;

/// The prefix of the file beside a retained volume. A later cluster in the same directory does not
/// know that volume's policy.
const MARKER: &str = ".retained-";

/// The key prefix, the policy's field and the name's field of each kind that can retain data.
const KINDS: [(&str, &str, &str); 2] = [
    ("/registry/persistentvolumes/", "/spec/persistentVolumeReclaimPolicy", "/metadata/name"),
    (
        "/registry/snapshot.storage.k8s.io/volumesnapshotcontents/",
        "/spec/deletionPolicy",
        "/status/snapshotHandle",
    ),
];

/// The files that stay. The directories above each path are canonical.
#[derive(Debug, Default)]
pub(super) struct Retained {
    backups: Vec<PathBuf>,
    /// Entries of the nodes' volume directories.
    volumes: Vec<PathBuf>,
    /// The hidden files that describe those.
    records: Vec<PathBuf>,
    /// Why all volumes stay, if they do.
    reason: Option<String>,
}

impl Retained {
    pub(super) fn find(place: &InstanceFlags, backup_dir: Option<&Path>) -> Result<Self, Fatal> {
        let mut retained = Self::default();
        let default_dir = place.data_dir.join("backups");
        for dir in [&*default_dir].into_iter().chain(backup_dir) {
            if !list(dir)?.is_empty() {
                retained.backups.push(fs::canonicalize(dir)?);
            }
        }
        retained.backups.dedup();

        let names = retained_names(&place.data_dir);
        for (_, node) in nodes(place) {
            retained.add_volumes(&node.state.join("volumes"), names.as_ref().ok())?;
        }
        retained.reason = names.err().map(|Fatal(reason)| reason);
        Ok(retained)
    }

    /// Without `names`, it adds all volumes.
    fn add_volumes(&mut self, dir: &Path, names: Option<&BTreeSet<String>>) -> Result<(), Fatal> {
        let (hidden, volumes): (Vec<_>, Vec<_>) =
            list(dir)?.into_iter().partition(|name| name.starts_with('.'));
        let is_retained = |name: &String| {
            names.is_none_or(|it| it.contains(name)) || hidden.contains(&format!("{MARKER}{name}"))
        };

        for name in volumes.into_iter().filter(is_retained) {
            let dir = fs::canonicalize(dir)?;
            let records = hidden.iter().filter(|record| record.ends_with(&name));
            self.records.extend(records.map(|record| dir.join(record)));
            self.volumes.push(dir.join(name));
        }
        Ok(())
    }

    pub(super) fn has_volumes(&self) -> bool {
        !self.volumes.is_empty()
    }

    pub(super) fn contains_volume(&self, entry: &Path) -> bool {
        self.volumes.iter().any(|volume| volume.file_name() == entry.file_name())
    }

    /// Marks the volumes as retained, and returns all paths that stay.
    pub(super) fn mark(&self) -> Result<Vec<PathBuf>, Fatal> {
        let mut paths = [&*self.backups, &self.volumes, &self.records].concat();
        for volume in &self.volumes {
            let name = volume.file_name().unwrap_or_default().display();
            let marker = volume.with_file_name(format!("{MARKER}{name}"));
            File::create(&marker).map_err(|error| {
                Fatal(format!("nothing was removed: failed to create {marker:?}: {error}"))
            })?;
            paths.push(marker);
        }
        Ok(paths)
    }

    /// A line for each backup directory and volume, each after a line break.
    pub(super) fn describe(&self, verb: &str) -> String {
        let mut text = String::new();
        for dir in &self.backups {
            text += &format!("\n{verb} the backups in {}", dir.display());
        }

        let why = self.reason.as_deref().unwrap_or("its policy is Retain");
        for volume in &self.volumes {
            let path = fs::read_link(volume).unwrap_or_else(|_| volume.clone());
            text += &format!("\n{verb} the volume {}: {why}", path.display());
        }
        text
    }
}

/// The names in a directory, which may be absent.
fn list(dir: &Path) -> Result<Vec<String>, Fatal> {
    match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(entries) => Ok(entries.iter().map(|it| it.file_name().display().to_string()).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => {
            Err(Fatal(format!("failed to list {}, so nothing was removed: {error}", dir.display())))
        }
    }
}

/// The volumes and snapshots with the policy `Retain`. The error says why no other one is known to
/// be disposable.
fn retained_names(data: &Path) -> Result<BTreeSet<String>, Fatal> {
    if !super::is_only_server(data) {
        return Err(Fatal("its cluster is not known to end with this machine".to_owned()));
    }

    let unknown = |error: &dyn std::fmt::Display| Fatal(format!("its policy is unknown: {error}"));
    let past = knarr_backup::history::past(data).map_err(|error| unknown(&error))?;
    let mut names = BTreeSet::new();
    for (prefix, policy, name) in KINDS {
        let stored = past.state(&KeyRange::prefix(prefix), past.newest());
        for kv in stored.map_err(|error| unknown(&error))?.kvs {
            let object: Value = serde_json::from_slice(&kv.value)
                .map_err(|_| unknown(&"the stored objects are encrypted or damaged"))?;
            if text(&object, policy) == "Retain" {
                // A snapshot's handle is `NODE/NAME`.
                names.extend(text(&object, name).rsplit('/').next().map(str::to_owned));
            }
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retained_volume_stays_when_a_later_cluster_is_reset() {
        let dir = tempfile::tempdir().expect("a directory");
        for name in ["pvc-a", "pvc-b", ".origin-pvc-a", ".origin-pvc-b"] {
            fs::create_dir(dir.path().join(name)).expect("a directory");
        }
        let reset = |names: &[&str]| {
            let names = names.iter().map(ToString::to_string).collect();
            let mut retained = Retained::default();
            retained.add_volumes(dir.path(), Some(&names)).expect("listed");
            let paths = retained.mark().expect("marked");
            BTreeSet::from_iter(paths.iter().flat_map(|it| it.file_name()).map(ToOwned::to_owned))
        };

        let expected =
            BTreeSet::from(["pvc-a", ".origin-pvc-a", ".retained-pvc-a"].map(Into::into));
        assert_eq!(reset(&["pvc-a"]), expected);
        assert_eq!(reset(&[]), expected);
    }
}
