//! The set of existing namespaces. As in CoreDNS, Pod records are served only for these.

use alloc::collections::BTreeSet;
use alloc::string::String;

use knarr_api_core::NameMetadata;
use knarr_reconcile_core::Change;
use serde::Deserialize;

#[derive(Deserialize)]
struct Namespace {
    metadata: NameMetadata,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Namespaces {
    names: BTreeSet<String>,
    is_synced: bool,
}

impl Namespaces {
    pub(crate) fn apply(&mut self, change: &Change) -> Result<(), serde_json::Error> {
        let name = |bytes| serde_json::from_slice(bytes).map(|it: Namespace| it.metadata.name);
        match change {
            Change::Put(bytes, _) => drop(self.names.insert(name(bytes)?)),
            Change::Deleted(bytes, _) => drop(self.names.remove(&name(bytes)?)),
            Change::Restarted(_) => *self = Self::default(),
            Change::Synced(_) => self.is_synced = true,
        }
        Ok(())
    }

    /// Whether a namespace exists; `None` if the list of namespaces is pending or forbidden.
    pub(crate) fn exists(&self, name: &str) -> Option<bool> {
        self.is_synced.then(|| self.names.contains(name))
    }
}
