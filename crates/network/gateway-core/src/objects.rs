//! A watch-fed cache of the decoded objects of one resource.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::{Change, is_placeholder, or_default};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::rule::{Origin, RouteName};

/// The used fields of an object's metadata.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) creation_timestamp: String,
    pub(crate) generation: i64,
    #[serde(deserialize_with = "or_default")]
    pub(crate) annotations: BTreeMap<String, String>,
}

impl Metadata {
    pub(crate) fn key(&self) -> Key {
        Key::new(&self.namespace, &self.name)
    }

    pub(crate) fn route_name(&self, kind: &'static str) -> RouteName {
        let namespace = self.namespace.as_str().into();
        RouteName { kind, namespace, name: self.name.as_str().into(), is_logged: true }
    }

    pub(crate) fn origin(&self) -> Arc<Origin> {
        let created = self.creation_timestamp.as_str().into();
        Arc::new(Origin { created, object: self.key() })
    }
}

#[derive(Deserialize)]
struct Named {
    metadata: Metadata,
}

/// The objects of a resource.
#[derive(Debug)]
pub(crate) struct Objects<T> {
    rows: BTreeMap<Key, T>,
    stale: BTreeSet<Key>,
    pub(crate) is_synced: bool,
}

impl<T> Default for Objects<T> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), stale: BTreeSet::new(), is_synced: false }
    }
}

impl<T: PartialEq> Objects<T> {
    /// Applies a watch event. Returns the keys of the changed objects.
    pub(crate) fn apply<Raw: DeserializeOwned>(
        &mut self,
        change: &Change,
        convert: impl FnOnce(Raw) -> T,
    ) -> Result<Vec<Key>, serde_json::Error> {
        Ok(match change {
            Change::Restarted(_) => {
                self.stale = self.rows.keys().cloned().collect();
                Vec::new()
            }
            // The object exists, so the last readable version stays.
            Change::Put(bytes, _) if is_placeholder(bytes) => {
                self.stale.remove(&serde_json::from_slice::<Named>(bytes)?.metadata.key());
                Vec::new()
            }
            Change::Put(bytes, _) => {
                let key = serde_json::from_slice::<Named>(bytes)?.metadata.key();
                let object = convert(serde_json::from_slice(bytes)?);
                self.stale.remove(&key);
                let is_changed = self.rows.get(&key) != Some(&object);
                self.rows.insert(key.clone(), object);
                if is_changed { [key].into() } else { Vec::new() }
            }
            Change::Deleted(bytes, _) => {
                let key = serde_json::from_slice::<Named>(bytes)?.metadata.key();
                self.stale.remove(&key);
                self.rows.remove(&key).map(|_| key).into_iter().collect()
            }
            Change::Synced(_) => {
                self.is_synced = true;
                let gone = core::mem::take(&mut self.stale).into_iter();
                gone.filter(|key| self.rows.remove(key).is_some()).collect()
            }
        })
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&T> {
        self.rows.get(key)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key, &T)> {
        self.rows.iter()
    }

    pub(crate) fn of_namespace(&self, namespace: &str) -> impl Iterator<Item = &T> {
        self.entries_of(namespace).map(|(_, object)| object)
    }

    pub(crate) fn entries_of(&self, namespace: &str) -> impl Iterator<Item = (&Key, &T)> {
        let objects = self.rows.range(Key::new(namespace, "")..);
        let is_in_namespace = move |(key, _): &(&Key, &T)| key.namespace == namespace;
        objects.take_while(is_in_namespace)
    }
}
