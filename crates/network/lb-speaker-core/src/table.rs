//! A watch-fed cache of one resource's objects, by name.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

use knarr_api_core::NameMetadata;
use knarr_reconcile_core::Change;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The parsed objects of a cluster-scoped kind.
#[derive(Clone, Debug)]
pub(crate) struct Table<T> {
    objects: BTreeMap<String, T>,
    stale: BTreeSet<String>,
    synced: bool,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), stale: BTreeSet::new(), synced: false }
    }
}

#[derive(Deserialize)]
struct Object {
    metadata: NameMetadata,
}

impl<T: DeserializeOwned + PartialEq> Table<T> {
    /// Applies a watch event, and returns whether anything relevant changed.
    pub(crate) fn apply(&mut self, change: &Change) -> Result<bool, serde_json::Error> {
        let name = |bytes: &[u8]| Ok(serde_json::from_slice::<Object>(bytes)?.metadata.name);

        Ok(match change {
            Change::Restarted(_) => {
                self.stale = self.objects.keys().cloned().collect();
                false
            }
            Change::Put(bytes, _) => {
                let name: String = name(bytes)?;
                let new: T = serde_json::from_slice(bytes)?;
                self.stale.remove(&name);
                let differs = self.objects.get(&name) != Some(&new);
                self.objects.insert(name, new);
                differs
            }
            Change::Deleted(bytes, _) => self.objects.remove(&name(bytes)?).is_some(),
            Change::Synced(_) => {
                let is_first_sync = !core::mem::replace(&mut self.synced, true);
                let count_before = self.objects.len();
                for stale_name in core::mem::take(&mut self.stale) {
                    self.objects.remove(&stale_name);
                }
                is_first_sync || self.objects.len() < count_before
            }
        })
    }
}

impl<T> Table<T> {
    pub(crate) fn is_synced(&self) -> bool {
        self.synced
    }

    pub(crate) fn get(&self, name: &str) -> Option<&T> {
        self.objects.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.objects.iter().map(|(name, object)| (name.as_str(), object))
    }
}
