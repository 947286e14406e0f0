//! A sharded copy-on-write map: clones share all data, and a change copies only its shard.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_gostd_core::fnv::fnv32a;

const PARTS: usize = 128;

/// A map with string keys.
#[derive(Debug)]
pub struct Shards<V> {
    parts: Vec<Arc<BTreeMap<Box<str>, Arc<V>>>>,
    count: usize,
}

impl<V> Clone for Shards<V> {
    fn clone(&self) -> Self {
        Self { parts: self.parts.clone(), count: self.count }
    }
}

impl<V> Default for Shards<V> {
    fn default() -> Self {
        Self { parts: (0..PARTS).map(|_| Arc::default()).collect(), count: 0 }
    }
}

fn part(key: &str) -> usize {
    fnv32a(key.as_bytes()) as usize % PARTS
}

impl<V> Shards<V> {
    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<&Arc<V>> {
        self.parts[part(key)].get(key)
    }

    /// Puts a value in the place of the old one; `None` removes it.
    pub fn set(&mut self, key: &str, value: Option<V>) {
        let part = Arc::make_mut(&mut self.parts[part(key)]);
        let old = match value {
            Some(value) => part.insert(key.into(), Arc::new(value)),
            None => part.remove(key),
        };
        self.count -= usize::from(old.is_some());
        self.count += usize::from(part.contains_key(key));
    }

    /// The values, in no particular order.
    pub fn values(&self) -> impl Iterator<Item = &Arc<V>> {
        self.parts.iter().flat_map(|part| part.values())
    }

    /// Whether nothing is in it.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}
