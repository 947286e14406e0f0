//! Reads the current objects of a k3s server, from SQLite or from its embedded etcd.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use knarr_api_core::Catalog;
use knarr_apiserver_core::{Takeover, canonical, everything, note_of_a_server};
use knarr_encryption_core::{Configuration, MARK, Provider, StorageKeys};
use knarr_json_core::Value;
use knarr_k3s_core::kine;
use knarr_k3s_core::objects::Objects;
use knarr_process::fatal::Fatal;
use knarr_schema_core::Schema;
use knarr_store::mvcc::{Item, KeyValue, LeaseId, Meta, Revision};
use knarr_store::{HashCheck, read_etcd_snapshot};

use crate::new_store::{read_file, state};

/// The maximum attempts at a consistent read of the files of a running k3s.
const READ_ATTEMPTS: usize = 100;
/// The start of etcd's file that holds its two meta pages, whatever the page size.
const BOLT_META_BYTES: u64 = 128 << 10;
/// The header of SQLite's log, which changes when the log starts over.
const WAL_HEADER_BYTES: u64 = 32;

/// The objects of a cluster.
pub(super) struct Datastore {
    pub(super) objects: Objects,
    /// The stored form of each object.
    stored: BTreeMap<String, KeyValue>,
    revision: Revision,
    /// A line for each value that is not among `objects`.
    pub(super) unreadable: Vec<String>,
}

impl Datastore {
    /// `server` is k3s's `server` directory. As for k3s, etcd takes precedence over SQLite.
    pub(super) fn read(server: &Path, snapshot: Option<&Path>) -> Result<Self, Fatal> {
        let [etcd, sqlite] = files(server);
        let (revision, entries) = match snapshot {
            Some(file) => read_etcd(file, HashCheck::Required)?,
            None if etcd.exists() => read_etcd(&etcd, HashCheck::Skipped)?,
            None if sqlite.exists() => read_sqlite(&sqlite)?,
            None => {
                return Err(Fatal(format!(
                    "{} has no datastore: for an external etcd use --snapshot; MySQL and \
                     PostgreSQL cannot be imported",
                    server.display()
                )));
            }
        };

        let (objects, stored, unreadable) = Default::default();
        let mut datastore = Self { objects, stored, revision, unreadable };
        let catalog = Catalog::storable();
        let schema = Schema::builtin();

        for kv in entries {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            if !key.starts_with("/registry/") || note_of_a_server(&key).is_some() {
                continue;
            }

            // An encrypted value is represented by null.
            let object = match canonical(&catalog, &schema, &key, &kv.value) {
                Ok(stored) => serde_json::from_slice(&stored.value).map_err(|it| it.to_string()),
                Err(_) if kv.value.starts_with(MARK) => Ok(Value::Null),
                Err(error) => Err(error.to_string()),
            };
            match object {
                Ok(object) => drop(datastore.objects.insert(key.clone(), object)),
                Err(error) => datastore.unreadable.push(format!("{key}: {error}")),
            }
            datastore.stored.insert(key, kv);
        }
        Ok(datastore)
    }

    /// Encrypted values are imported unchanged, so their key has to come along.
    pub(super) fn check_keys(&mut self, encryption: Option<&Configuration>) {
        let resources = StorageKeys::default();
        self.objects.retain(|key, object| {
            let Some(KeyValue { value, .. }) = self.stored.get(key) else { return true };

            let is_encrypted = object.is_null();
            if !is_encrypted {
                return true;
            }

            let is_readable = match (encryption, resources.resource(key)) {
                (Some(config), Some((group, plural))) => config
                    .providers(group, plural)
                    .iter()
                    .any(|provider| can_decrypt(provider, value)),
                _ => false,
            };
            if !is_readable {
                self.unreadable.push(format!("{key}: its encryption key is missing"));
            }
            is_readable
        });
    }

    /// The items of a new store, without the keys that have one of the `omitted` prefixes.
    pub(super) fn items(&self, omitted: &[&str]) -> Result<Vec<Item>, Fatal> {
        let mut takeover = Takeover::new(Schema::builtin(), "/registry");
        let is_omitted = |key: &str| omitted.iter().any(|prefix| key.starts_with(prefix));
        for (key, object) in self.objects.iter().filter(|(key, _)| !is_omitted(key)) {
            let added = || key_value(key.clone().into(), Vec::new(), [self.revision; 2]);
            let stored = self.stored.get(key).cloned().unwrap_or_else(added);
            let value = if object.is_null() { stored.value } else { object.to_string().into() };
            takeover.import_key(&KeyValue { value, lease: LeaseId(0), ..stored });
        }
        let revision = self.revision;
        let meta = Meta { index: 1, revision, compacted: revision, floor: revision };
        Ok(takeover.items(&state(vec![Item::Meta(meta)])?))
    }
}

/// Whether the prefix of an encrypted value names the provider and, except for KMS, a key of it.
fn can_decrypt(provider: &Provider, value: &[u8]) -> bool {
    let has_prefix = |rest: &str| value.starts_with((provider.prefix() + rest).as_bytes());
    matches!(provider, Provider::Kms(_)) && has_prefix("")
        || provider.keys().iter().any(|key| has_prefix(&format!("{}:", key.name)))
}

/// The files of embedded etcd and of SQLite.
pub(super) fn files(server: &Path) -> [PathBuf; 2] {
    ["db/etcd/member/snap/db", "db/state.db"].map(|name| server.join(name))
}

/// Fails if a process has a file open.
pub(super) fn refuse_open(file: &Path) -> Result<(), Fatal> {
    let Ok(file) = fs::canonicalize(file) else { return Ok(()) };
    for process in fs::read_dir("/proc")?.flatten() {
        let mut open = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        if open.any(|fd| fs::read_link(fd.path()).is_ok_and(|path| path == file)) {
            return Err(Fatal(format!(
                "process {} has {} open: stop k3s first, with `systemctl stop k3s`",
                process.file_name().display(),
                file.display()
            )));
        }
    }
    Ok(())
}

/// Repeats `read` until `version` is the same before and after it: a running k3s overwrites pages.
fn read_consistently<T, V: PartialEq>(
    file: &Path,
    version: impl Fn() -> V,
    read: impl Fn() -> Result<T, Fatal>,
) -> Result<T, Fatal> {
    for _ in 0..READ_ATTEMPTS {
        let before = version();
        let contents = read()?;
        let after = version();
        if before == after {
            return Ok(contents);
        }
    }

    let remedy = "stop k3s, or pass a snapshot with --snapshot";
    Err(Fatal(format!("{} changes faster than it can be read: {remedy}", file.display())))
}

fn head(file: &Path, length: u64) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(file).ok()?.take(length).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

fn read_etcd(file: &Path, check: HashCheck) -> Result<(Revision, Vec<KeyValue>), Fatal> {
    let bytes = read_consistently(file, || head(file, BOLT_META_BYTES), || read_file(file))?;
    let items = read_etcd_snapshot(&bytes, check);
    let state = state(items.map_err(|error| Fatal(format!("{}: {error}", file.display())))?)?;
    Ok((state.revision(), everything(&state).collect()))
}

fn read_sqlite(file: &Path) -> Result<(Revision, Vec<KeyValue>), Fatal> {
    let failed = |cause: String| Fatal(format!("failed to read {}: {cause}", file.display()));
    let log = file.with_extension("db-wal");
    let read_log = || match fs::read(&log) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        wal => wal.map_err(|error| failed(format!("its write-ahead log: {error}"))),
    };

    // The log is read last, so it has every page that a checkpoint has copied meanwhile.
    let version =
        || (head(&log, WAL_HEADER_BYTES), file.metadata().and_then(|it| it.modified()).ok());
    let (database, wal) = read_consistently(file, version, || Ok((read_file(file)?, read_log()?)))?;
    let state = kine::read(&database, &wal).map_err(|error| failed(error.to_string()))?;

    let revision = |number: i64| Revision(number.max(1).unsigned_abs());
    let entries = state.entries.into_iter().map(|(key, entry)| {
        key_value(key, entry.value, [entry.create_revision, entry.mod_revision].map(revision))
    });
    Ok((revision(state.revision), entries.collect()))
}

fn key_value(key: Vec<u8>, value: Vec<u8>, revisions: [Revision; 2]) -> KeyValue {
    let [create_revision, mod_revision] = revisions;
    KeyValue {
        key: key.into(),
        value: value.into(),
        create_revision,
        mod_revision,
        version: 1,
        lease: LeaseId(0),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn read_is_repeated_while_the_file_changes() {
        let read = |writes: usize| {
            let reads = Cell::new(0);
            let read = || Ok(reads.replace(reads.get() + 1));
            read_consistently(Path::new("db"), || reads.get().min(writes), read).ok()
        };
        assert_eq!([0, 3, READ_ATTEMPTS].map(read), [Some(0), Some(3), None]);
    }
}
