//! Reads the current objects of a stopped k3s server, from SQLite or from its embedded etcd.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use knarr_api_core::Catalog;
use knarr_apiserver_core::{Takeover, canonical, everything, note_of_a_server};
use knarr_encryption_core::{Configuration, MARK, Provider, StorageKeys};
use knarr_k3s_core::kine;
use knarr_k3s_core::objects::Objects;
use knarr_schema_core::Schema;
use knarr_store::mvcc::{Item, KeyValue, LeaseId, Meta, Revision};
use knarr_store::{HashCheck, read_etcd_snapshot};
use serde_json::Value;

use crate::base::fatal::Fatal;
use crate::commands::store::new_store::{read_file, state};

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
        let (etcd, sqlite) = (server.join("db/etcd/member/snap/db"), server.join("db/state.db"));
        [&etcd, &sqlite].into_iter().try_for_each(|file| refuse_open(file))?;
        let (revision, all) = match snapshot {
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
        let mut this = Self { objects, stored, revision, unreadable };
        let (catalog, schema) = (Catalog::storable(), Schema::builtin());
        for kv in all {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            if !key.starts_with("/registry/") || note_of_a_server(&key).is_some() {
                continue;
            }
            let object = match canonical(&catalog, &schema, &key, &kv.value) {
                Ok(stored) => serde_json::from_slice(&stored.value).map_err(|it| it.to_string()),
                Err(_) if kv.value.starts_with(MARK) => Ok(Value::Null),
                Err(why) => Err(why.to_string()),
            };
            match object {
                Ok(object) => drop(this.objects.insert(key.clone(), object)),
                Err(why) => this.unreadable.push(format!("{key}: {why}")),
            }
            this.stored.insert(key, kv);
        }
        Ok(this)
    }

    /// Encrypted values are imported unchanged, so their key has to come along.
    pub(super) fn check_keys(&mut self, encryption: Option<&Configuration>) {
        let resources = StorageKeys::default();
        self.objects.retain(|key, object| {
            let value = &self.stored[key].value;
            let opens = |provider: &&Provider| {
                let has = |name: &str| value.starts_with((provider.prefix() + name).as_bytes());
                matches!(provider, Provider::Kms(_)) && has("")
                    || provider.keys().iter().any(|key| has(&format!("{}:", key.name)))
            };
            let has_key = |(config, (group, plural)): (&Configuration, _)| {
                config.providers(group, plural).iter().any(opens)
            };
            let is_readable =
                !object.is_null() || encryption.zip(resources.resource(key)).is_some_and(has_key);
            if !is_readable {
                self.unreadable.push(format!("{key}: its encryption key is missing"));
            }
            is_readable
        });
    }

    /// The items of the new store.
    pub(super) fn into_items(self) -> Result<Vec<Item>, Fatal> {
        let mut takeover = Takeover::new(Schema::builtin(), "/registry");
        for (key, object) in &self.objects {
            let stored = self.stored[key].clone();
            let value = if object.is_null() { stored.value } else { object.to_string().into() };
            takeover.take(&KeyValue { value, lease: LeaseId(0), ..stored });
        }
        let revision = self.revision;
        let meta = Meta { index: 1, revision, compacted: revision, floor: revision };
        Ok(takeover.items(&state(vec![Item::Meta(meta)])?))
    }
}

/// Fails if a process has a file open.
fn refuse_open(file: &Path) -> Result<(), Fatal> {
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

fn read_etcd(file: &Path, check: HashCheck) -> Result<(Revision, Vec<KeyValue>), Fatal> {
    let items = read_etcd_snapshot(&read_file(file)?, check);
    let state = state(items.map_err(|error| Fatal(format!("{}: {error}", file.display())))?)?;
    Ok((state.revision(), everything(&state).collect()))
}

fn read_sqlite(file: &Path) -> Result<(Revision, Vec<KeyValue>), Fatal> {
    let failed = |why: String| Fatal(format!("failed to read {}: {why}", file.display()));
    let wal = match fs::read(file.with_extension("db-wal")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        wal => wal.map_err(|error| failed(format!("its write-ahead log: {error}")))?,
    };
    let state = kine::read(&read_file(file)?, &wal).map_err(|error| failed(error.to_string()))?;
    let revision = |number: i64| Revision(number.max(1).unsigned_abs());
    let all = state.entries.into_iter().map(|(key, entry)| KeyValue {
        key: key.into(),
        value: entry.value.into(),
        create_revision: revision(entry.create_revision),
        mod_revision: revision(entry.mod_revision),
        version: 1,
        lease: LeaseId(0),
    });
    Ok((revision(state.revision), all.collect()))
}
