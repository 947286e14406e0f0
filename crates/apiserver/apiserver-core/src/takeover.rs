//! Migration from kube-apiserver: imports the latest version of every object at its original
//! revision. Older versions are dropped, so every watcher relists.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::{Catalog, KubernetesVersion};
use knarr_apiserver_context_core::object::field;
use knarr_apiserver_context_core::stored::{self, Stored, Unreadable, note_of_a_server};
use knarr_mvcc_core::{Item, KeyRange, KeyValue, Keyspace, LeaseId, Meta, Revision, Version};
use knarr_schema_core::Schema;
use knarr_strategies_core::Strategy;

use crate::cluster_version::{self, RECORD, Record, UNRECORDED};

/// knarr's key prefix.
const REGISTRY: &str = "/registry/";

/// An import of a kube-apiserver's data.
pub struct Takeover {
    catalog: Catalog,
    schema: Schema,
    /// The source's key prefix.
    prefix: String,
    kept: BTreeMap<Bytes, KeyValue>,
    claims: BTreeMap<String, Bytes>,
    /// The version that is nearest to the newest kubelet's. No node is newer than its API server,
    /// whose own version is not stored.
    version: KubernetesVersion,
    report: Report,
}

/// The summary of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Objects by kind.
    pub kinds: BTreeMap<String, Tally>,
    /// The number of skipped keys, by category.
    pub left_out: BTreeMap<&'static str, usize>,
    /// Keys whose values cannot be read here, and why.
    pub unreadable: Vec<(String, String)>,
    /// The objects whose key changed: the old and the new key.
    pub moved: Vec<(String, String)>,
}

/// How many objects of a kind there were.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The objects that were converted to knarr's storage format.
    pub converted: usize,
    /// The objects that were already in that format.
    pub passed: usize,
}

impl Takeover {
    /// Starts an import; `prefix` is upstream's `--etcd-prefix`.
    pub fn new(schema: Schema, prefix: &str) -> Self {
        Self {
            catalog: Catalog::storable(),
            schema,
            prefix: prefix.trim_end_matches('/').to_string() + "/",
            kept: BTreeMap::new(),
            claims: BTreeMap::new(),
            version: UNRECORDED,
            report: Report::default(),
        }
    }

    /// Imports one key.
    pub fn import_key(&mut self, kv: &KeyValue) {
        let name = String::from_utf8_lossy(&kv.key);
        let Some(rest) = name.strip_prefix(&self.prefix) else {
            return self.count_skipped("keys outside of the prefix");
        };
        let key = REGISTRY.to_string() + rest;
        if let Some(category) = note_of_a_server(&key) {
            return self.count_skipped(category);
        }

        // The source may be an external etcd of knarr's servers.
        if key == RECORD {
            self.kept.insert(RECORD.into(), KeyValue { key: RECORD.into(), ..kv.clone() });
            return;
        }
        if key.starts_with(cluster_version::PREFIX) {
            return self.count_skipped("API server leases");
        }

        match canonical(&self.catalog, &self.schema, &key, &kv.value) {
            Ok(stored) => self.accept(kv, &key, stored),
            Err(error) => {
                let unchanged = KeyValue { key: key.into(), ..kv.clone() };
                self.report.unreadable.push((name.into_owned(), error.to_string()));
                self.kept.insert(unchanged.key.clone(), unchanged);
            }
        }
    }

    fn count_skipped(&mut self, what: &'static str) {
        *self.report.left_out.entry(what).or_default() += 1;
    }

    fn accept(&mut self, kv: &KeyValue, key: &str, stored: Stored) {
        if stored.kind == "Node" {
            let kubelet = field(&stored.value, &["status", "nodeInfo", "kubeletVersion"]);
            let minor = kubelet.as_str().and_then(cluster_version::minor_of);
            self.version = self.version.max(minor.map_or(UNRECORDED, cluster_version::nearest));
        }

        let tally = self.report.kinds.entry(stored.kind).or_default();
        match stored.value == kv.value {
            true => tally.passed += 1,
            false => tally.converted += 1,
        }
        if stored.key != key {
            self.report.moved.push((key.to_string(), stored.key.clone()));
        }
        self.claims.extend(stored.claims);
        let key = Bytes::from(stored.key);
        self.kept.insert(key.clone(), KeyValue { key, value: stored.value, ..kv.clone() });
    }

    /// The summary so far.
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// The items of the new state; `from` is the old one.
    pub fn items(mut self, from: &Keyspace) -> Vec<Item> {
        if self.version != UNRECORDED && !self.kept.contains_key(RECORD.as_bytes()) {
            self.claims.insert(RECORD.to_string(), Record::encode(self.version, UNRECORDED));
        }

        let mut revision = from.revision();
        let mut base = self.kept;
        for (key, value) in self.claims {
            revision.0 += 1;
            let key = Bytes::from(key);
            base.insert(key.clone(), claim(key, value, revision));
        }

        let meta = Meta { index: 1, revision, compacted: revision, floor: revision };
        let used: BTreeSet<LeaseId> = base.values().map(|kv| kv.lease).collect();
        let leases = from.leases().filter(|lease| used.contains(&lease.id));
        let leases = leases.map(|l| Item::Lease { id: l.id, ttl_secs: l.ttl_secs });
        let base = base.values().map(|kv| Item::Base(Version::of(kv)));

        core::iter::once(Item::Meta(meta)).chain(leases).chain(base).collect()
    }
}

/// Every key of a state as it is now.
pub fn everything(state: &Keyspace) -> impl Iterator<Item = KeyValue> + use<'_> {
    let all_keys = KeyRange::prefix(Bytes::new());
    state.iter(&all_keys, Revision(0)).into_iter().flatten()
}

fn claim(key: Bytes, value: Bytes, revision: Revision) -> KeyValue {
    KeyValue {
        key,
        value,
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: LeaseId(0),
    }
}

/// Converts a value to knarr's storage format. A canonical value is unchanged.
///
/// # Errors
/// [`Unreadable`].
pub fn canonical(
    catalog: &Catalog,
    schema: &Schema,
    key: &str,
    value: &[u8],
) -> Result<Stored, Unreadable> {
    stored::canonical(catalog, schema, key, value, |kind, tree| Strategy::of(kind).held(tree))
}
