//! A point-in-time iterator over the whole state, read in short steps while writes continue. The
//! keyspace retains the needed history until the last step.

use std::sync::{Arc, RwLock};
use std::vec;

use knarr_mvcc_core::{Item, Keyspace, Meta, Walk};

use crate::store::{read_lock, write_lock};

/// The items of a snapshot, in order. Each batch is read under the store's shared lock, so do not
/// iterate on a thread that must not block.
#[derive(Debug)]
pub struct Items {
    keyspace: Arc<RwLock<Keyspace>>,
    walk: Walk,
    read: vec::IntoIter<Item>,
}

impl Items {
    /// A snapshot with up to `history_bytes` of history.
    pub(crate) fn new(keyspace: Arc<RwLock<Keyspace>>, history_bytes: usize) -> Self {
        let walk = write_lock(&keyspace).begin_walk(history_bytes);
        Self { keyspace, walk, read: vec::IntoIter::default() }
    }

    /// A snapshot with all in-memory history except the history cache.
    pub(crate) fn without_cache(keyspace: Arc<RwLock<Keyspace>>) -> Self {
        let mut state = write_lock(&keyspace);
        let history_bytes = state.history_bytes();
        let walk = state.begin_walk(history_bytes);
        drop(state);
        Self { keyspace, walk, read: vec::IntoIter::default() }
    }

    /// A snapshot of the newest revision only.
    pub(crate) fn without_history(keyspace: Arc<RwLock<Keyspace>>) -> Self {
        let walk = write_lock(&keyspace).begin_walk_without_history();
        Self { keyspace, walk, read: vec::IntoIter::default() }
    }

    /// The snapshot's metadata.
    pub fn meta(&self) -> Meta {
        self.walk.meta()
    }
}

impl Iterator for Items {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        loop {
            if let Some(item) = self.read.next() {
                return Some(item);
            }
            self.read = read_lock(&self.keyspace).next_piece(&mut self.walk)?.into_iter();
        }
    }
}

impl Drop for Items {
    fn drop(&mut self) {
        write_lock(&self.keyspace).end_walk(&self.walk);
    }
}
