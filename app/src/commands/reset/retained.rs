//! Finds the backups and local volumes that `knarr reset` keeps.

use std::path::{Path, PathBuf};
use std::{fs, io};

use knarr_backup::reclaim::{KINDS, Policies};
use knarr_components::backup_schedule;
use knarr_config::instance::InstanceFlags;
use knarr_json_core::Value;
use knarr_local_cluster::instance::nodes;
use knarr_process::fatal::Fatal;
use knarr_store::mvcc::KeyRange;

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

        let policies = policies(&place.data_dir);
        for (_, node) in nodes(place) {
            retained.add_volumes(&node.state.join("volumes"), policies.as_ref().ok())?;
        }
        retained.reason = policies.err().map(|Fatal(reason)| reason);
        Ok(retained)
    }

    fn add_backups(&mut self, place: &InstanceFlags) -> Result<(), Fatal> {
        let newest = backup_schedule::newest(&place.data_dir).map_err(|error| {
            Fatal(format!(
                "nothing was removed, because the place of the backups is unknown: {error}; move \
                 them out of the data directory and delete that file, or add --purge"
            ))
        })?;
        let scheduled = newest.and_then(|file| Some(Path::new(&file).parent()?.to_owned()));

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

    /// Adds the volumes that the `policies` retain, or all if those are unknown.
    fn add_volumes(&mut self, dir: &Path, policies: Option<&Policies>) -> Result<(), Fatal> {
        let (hidden, volumes): (Vec<_>, Vec<_>) =
            list(dir)?.into_iter().partition(|name| name.starts_with('.'));
        let is_retained = |name: &String| policies.is_none_or(|it| it.retains(name, &hidden));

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

/// The policies in the store. The error says why no volume is known to be disposable.
fn policies(data: &Path) -> Result<Policies, Fatal> {
    if !super::is_only_server(data) {
        return Err(Fatal("its cluster is not known to end with this machine".to_owned()));
    }

    let unknown = |error: &dyn std::fmt::Display| Fatal(format!("its policy is unknown: {error}"));
    let past = knarr_backup::history::past(data).map_err(|error| unknown(&error))?;
    let mut policies = Policies::default();
    for (prefix, policy) in KINDS {
        let stored = past.state(&KeyRange::prefix(prefix), past.newest());
        for kv in stored.map_err(|error| unknown(&error))?.kvs {
            let object: Value = serde_json::from_slice(&kv.value)
                .map_err(|_| unknown(&"the stored objects are encrypted or damaged"))?;
            policies.add(&object, policy);
        }
    }
    Ok(policies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_record_of_the_last_backup_stops_a_reset() {
        let dir = tempfile::tempdir().expect("a directory");
        let data_dir = dir.path().to_owned();
        let place = InstanceFlags { name: None, root_dir: data_dir.join("root"), data_dir };
        assert!(Retained::find(&place).is_ok());

        fs::write(dir.path().join("last-backup.json"), "{").expect("written");
        assert!(Retained::find(&place).is_err_and(|error| error.0.contains("last-backup.json")));
    }

    #[test]
    fn volume_without_an_object_stays_with_its_records() {
        let dir = tempfile::tempdir().expect("a directory");
        for name in ["pvc-a", "pvc-b", ".origin-pvc-a", ".origin-pvc-b"] {
            fs::create_dir(dir.path().join(name)).expect("a directory");
        }

        let mut policies = Policies::default();
        policies.add(&knarr_json_core::json!({"metadata": {"name": "pvc-b"}}), KINDS[0].1);
        let mut retained = Retained::default();
        retained.add_volumes(dir.path(), Some(&policies)).expect("listed");

        let dir = fs::canonicalize(&dir).expect("it exists");
        assert_eq!(retained.paths(), [dir.join("pvc-a"), dir.join(".origin-pvc-a")]);
    }
}
