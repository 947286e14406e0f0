//! Finds the backups and local volumes that `knarr reset` keeps.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use knarr_api_core::json::text;
use knarr_components::backup_schedule;
use knarr_config::instance::InstanceFlags;
use knarr_json_core::Value;
use knarr_local_cluster::instance::nodes;
use knarr_process::fatal::Fatal;
use knarr_store::mvcc::KeyRange;

/// The prefix of the node's record of a deleted claim's volume.
const KEPT_RECORD: &str = ".kept-";

/// The key prefix and the policy's field of each kind that records a volume. The claim of a
/// KeptVolume was deleted under the policy `Delete`.
const KINDS: [(&str, &str); 3] = [
    ("/registry/persistentvolumes/", "/spec/persistentVolumeReclaimPolicy"),
    ("/registry/snapshot.storage.k8s.io/volumesnapshotcontents/", "/spec/deletionPolicy"),
    ("/registry/storage.knarr.io/keptvolumes/", "/spec/persistentVolumeReclaimPolicy"),
];
/// The fields whose last path component may name the directory.
const NAME_FIELDS: [&str; 4] =
    ["/metadata/name", "/spec/local/path", "/spec/hostPath/path", "/status/snapshotHandle"];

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
    pub(super) fn find(place: &InstanceFlags) -> Result<Self, Fatal> {
        let mut retained = Self::default();
        retained.add_backups(place)?;

        let names = disposable_names(&place.data_dir);
        for (_, node) in nodes(place) {
            retained.add_volumes(&node.state.join("volumes"), names.as_ref().ok())?;
        }
        retained.reason = names.err().map(|Fatal(reason)| reason);
        Ok(retained)
    }

    fn add_backups(&mut self, place: &InstanceFlags) -> Result<(), Fatal> {
        let newest = backup_schedule::newest(&place.data_dir).map(PathBuf::from);
        let scheduled = newest.as_deref().and_then(Path::parent).map(Path::to_owned);

        for dir in [place.data_dir.join("backups")].into_iter().chain(scheduled) {
            let names = list(&dir)?;
            if names.is_empty() {
                continue;
            }

            // A state directory itself is emptied, so only the backups in it stay.
            let dir = fs::canonicalize(dir)?;
            if dir.join("format").exists() {
                let files = names.iter().filter(|name| name.contains(".knarr"));
                self.backups.extend(files.map(|name| dir.join(name)));
            } else if !self.backups.contains(&dir) {
                self.backups.push(dir);
            }
        }
        Ok(())
    }

    /// Adds the volumes that are not known to be `disposable`. One without an object may be left
    /// from a deleted PersistentVolume with the policy `Retain`.
    fn add_volumes(
        &mut self,
        dir: &Path,
        disposable: Option<&BTreeSet<String>>,
    ) -> Result<(), Fatal> {
        let (hidden, volumes): (Vec<_>, Vec<_>) =
            list(dir)?.into_iter().partition(|name| name.starts_with('.'));
        let is_retained = |name: &String| {
            let is_of_deleted_claim = hidden.contains(&format!("{KEPT_RECORD}{name}"));
            disposable.is_none_or(|it| !it.contains(name) && !is_of_deleted_claim)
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

    /// All paths that stay.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        [&*self.backups, &self.volumes, &self.records].concat()
    }

    /// A line for each backup directory and volume, each after a line break.
    pub(super) fn describe(&self, verb: &str) -> String {
        let mut text = String::new();
        for dir in &self.backups {
            text += &format!("\n{verb} the backups in {}", dir.display());
        }

        let why = self.reason.as_deref().unwrap_or("its policy is Retain, or no object records it");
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

/// The volumes and snapshots whose objects all have the policy `Delete`. The error says why none is
/// known to be disposable.
fn disposable_names(data: &Path) -> Result<BTreeSet<String>, Fatal> {
    if !super::is_only_server(data) {
        return Err(Fatal("its cluster is not known to end with this machine".to_owned()));
    }

    let unknown = |error: &dyn std::fmt::Display| Fatal(format!("its policy is unknown: {error}"));
    let past = knarr_backup::history::past(data).map_err(|error| unknown(&error))?;
    let mut disposable = BTreeSet::new();
    let mut retained = BTreeSet::new();
    for (prefix, policy) in KINDS {
        let stored = past.state(&KeyRange::prefix(prefix), past.newest());
        for kv in stored.map_err(|error| unknown(&error))?.kvs {
            let object: Value = serde_json::from_slice(&kv.value)
                .map_err(|_| unknown(&"the stored objects are encrypted or damaged"))?;

            let names =
                NAME_FIELDS.iter().filter_map(|it| Path::new(text(&object, it)).file_name());
            let set =
                if text(&object, policy) == "Retain" { &mut retained } else { &mut disposable };
            set.extend(names.map(|name| name.display().to_string()));
        }
    }
    Ok(&disposable - &retained)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_without_an_object_stays_with_its_records() {
        let dir = tempfile::tempdir().expect("a directory");
        for name in ["pvc-a", "pvc-b", ".origin-pvc-a", ".origin-pvc-b"] {
            fs::create_dir(dir.path().join(name)).expect("a directory");
        }

        let mut retained = Retained::default();
        retained.add_volumes(dir.path(), Some(&["pvc-b".to_owned()].into())).expect("listed");

        let dir = fs::canonicalize(&dir).expect("it exists");
        assert_eq!(retained.paths(), [dir.join("pvc-a"), dir.join(".origin-pvc-a")]);
    }
}
