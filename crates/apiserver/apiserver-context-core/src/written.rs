//! The trees of recently written objects. A Pod is created, bound and started within moments, and
//! each of those writes starts from the previous one's tree instead of decoding the stored bytes.

use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use knarr_api_core::Kind;
use knarr_json_core::Value;
use spin::Mutex;

use crate::convert::is_stored_version;

/// A later object replaces the one in its slot.
const SLOTS: usize = 512;
/// The most memory of a kept object, as bytes and as a tree.
const MAX_BYTES: usize = 64 << 10;

/// A cache from stored bytes to their tree. A tree is used only for equal bytes, so one whose write
/// has failed or was superseded does no harm.
#[derive(Debug)]
pub struct WrittenTrees {
    slots: Vec<Mutex<Option<(Bytes, Value)>>>,
    misses: AtomicU64,
}

impl Default for WrittenTrees {
    fn default() -> Self {
        Self { slots: (0..SLOTS).map(|_| Mutex::default()).collect(), misses: AtomicU64::new(0) }
    }
}

/// Objects without a status are rarely written again soon, and Secrets must not be kept.
fn is_cached(kind: &Kind) -> bool {
    !kind.custom && kind.has_status() && is_stored_version(kind, &kind.api_version())
}

impl WrittenTrees {
    fn slot(&self, key: &[u8]) -> &Mutex<Option<(Bytes, Value)>> {
        let hash =
            key.iter().fold(0_usize, |hash, byte| hash.wrapping_mul(31) ^ usize::from(*byte));
        &self.slots[hash % SLOTS]
    }

    /// Keeps the tree that was encoded as `stored`.
    pub fn put(&self, kind: &Kind, key: &str, stored: &Bytes, mut tree: Value) {
        if is_cached(kind) && stored.len() + tree.heap_bytes() <= MAX_BYTES {
            (tree["apiVersion"], tree["kind"]) = (kind.api_version().into(), (*kind.kind).into());
            let replaced = self.slot(key.as_bytes()).lock().replace((stored.clone(), tree));
            drop(replaced);
        }
    }

    /// Removes and returns the tree of these bytes. Its resourceVersion is outdated.
    pub fn take(&self, kind: &Kind, key: &[u8], stored: &Bytes) -> Option<Value> {
        let found = is_cached(kind).then(|| self.slot(key).lock().take_if(|it| it.0 == stored));
        let found = found.flatten().map(|(_, tree)| tree);
        self.misses.fetch_add(found.is_none().into(), Ordering::Relaxed);
        found
    }

    /// The number of writes that had to decode their stored object.
    pub fn misses(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use knarr_api_core::{Catalog, Features};
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn tree_is_returned_once_for_equal_bytes_unless_it_is_large() {
        let catalog = Catalog::enabled(Features::default());
        let trees = WrittenTrees::default();
        let pod = catalog.kind("v1", "Pod").unwrap();
        let stored = Bytes::from("{}");
        trees.put(pod, "key", &stored, json!({}));
        let found = [Bytes::from("{ }"), stored.clone(), stored.clone()];
        assert_eq!(found.map(|it| trees.take(pod, b"key", &it).is_some()), [false, true, false]);
        let mut tree = json!({});
        tree["spec"] = Value::Array(Vec::with_capacity(MAX_BYTES));
        trees.put(pod, "key", &stored, tree);
        assert_eq!(trees.take(pod, b"key", &stored), None);
    }
}
