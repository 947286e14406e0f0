//! Reads API objects from the keyspace.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use knarr_api_core::{Kind, ObjectKey, Status, json};
use knarr_encryption_core::MARK;
use knarr_json_core::Value;
use knarr_mvcc_core::{Compacted, Event, KeyRange, KeyValue, Keyspace, ReadError, Revision};
use knarr_schema_core::Schema;

use crate::convert::{served, served_builtin};

pub use knarr_api_core::json::text;

/// Read access to the live keyspace. Each call sees one consistent state, and blocks writers only
/// while it runs.
pub trait Storage: Send + Sync {
    /// At most `limit` key-values of a range at revision `at` (0: all), in key order.
    ///
    /// # Errors
    /// [`ReadError`] when `at` is not held.
    fn range(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<Vec<KeyValue>, ReadError>;

    /// How many keys a range has at revision `at`, counting to at most `limit` (0: all).
    ///
    /// # Errors
    /// [`ReadError`] when `at` is not held.
    fn count(&self, range: &KeyRange, at: Revision, limit: usize) -> Result<usize, ReadError>;

    /// The changes in a range with `after < revision <= upto`.
    ///
    /// # Errors
    /// [`Compacted`] when that is no longer known.
    fn events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<Vec<Event>, Compacted>;

    /// The oldest revision that can be read.
    fn oldest_readable(&self) -> Revision;

    /// Whether a value must be rewritten even if unchanged, as after an encryption key rotation.
    fn is_stale(&self, _key: &[u8]) -> bool {
        false
    }
}

impl Storage for Keyspace {
    fn range(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<Vec<KeyValue>, ReadError> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        Ok(self.iter(range, at)?.take(limit).collect())
    }

    fn count(&self, range: &KeyRange, at: Revision, limit: usize) -> Result<usize, ReadError> {
        match limit {
            0 => self.count(range, at),
            limit => Ok(self.iter(range, at)?.take(limit).count()),
        }
    }

    fn events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<Vec<Event>, Compacted> {
        // Even an unlimited budget returns a bounded batch, so loop until done.
        let mut events = Vec::new();
        let mut cursor = after;
        loop {
            let batch = self.events(range, cursor, upto, usize::MAX)?;
            events.extend(batch.events);
            if batch.next >= upto || batch.next == cursor {
                return Ok(events);
            }
            cursor = batch.next;
        }
    }

    fn oldest_readable(&self) -> Revision {
        self.oldest_readable()
    }
}

/// Key-values read per batch, so that writers are not blocked for long.
const PIECE: usize = 500;

/// The objects as of one durable revision.
#[derive(Clone)]
pub struct Snapshot {
    storage: Arc<dyn Storage>,
    revision: Revision,
    /// Set when a read value could not be decrypted. Each request has its own.
    pub unreadable: Arc<AtomicBool>,
}

impl Snapshot {
    /// The objects at `revision`, which must be durable.
    pub fn new(storage: Arc<dyn Storage>, revision: Revision) -> Self {
        Self { storage, revision, unreadable: Arc::default() }
    }

    /// The revision it shows.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The oldest revision that can be read.
    pub fn oldest_readable(&self) -> Revision {
        self.storage.oldest_readable()
    }

    /// One object.
    pub fn get(&self, kind: &Kind, object: &ObjectKey) -> Option<KeyValue> {
        self.key(&kind.key(object))
    }

    /// Whether a value must be rewritten even if unchanged.
    pub fn is_stale(&self, key: &[u8]) -> bool {
        self.storage.is_stale(key)
    }

    /// Reads one key.
    pub fn key(&self, key: &str) -> Option<KeyValue> {
        self.all(&KeyRange::single(Bytes::copy_from_slice(key.as_bytes()))).pop()
    }

    /// The first key of a range.
    pub fn first(&self, range: &KeyRange) -> Option<KeyValue> {
        self.storage.range(range, self.revision, 1).ok()?.pop()
    }

    /// Every object below a key prefix.
    pub fn prefix(&self, prefix: &str) -> Vec<KeyValue> {
        self.all(&KeyRange::prefix(Bytes::copy_from_slice(prefix.as_bytes())))
    }

    /// Reads a whole range.
    pub fn all(&self, range: &KeyRange) -> Vec<KeyValue> {
        let mut revision = self.revision;
        loop {
            match self.storage.range(range, revision, 0) {
                Ok(kvs) => {
                    if kvs.iter().any(|kv| kv.value.starts_with(MARK)) {
                        self.unreadable.store(true, Ordering::Relaxed);
                    }
                    return kvs;
                }
                // Compacted since the request began: read the oldest revision, as if the request
                // had come later.
                Err(ReadError::Compacted(oldest)) => revision = oldest,
                Err(ReadError::FutureRevision(_)) => return Vec::new(),
            }
        }
    }

    /// The key-values of a range at revision `at`, in key order, in batches.
    pub fn pieces(&self, range: &KeyRange, at: Revision) -> Pieces<'_> {
        Pieces { snapshot: self, rest: Some(range.clone()), only: None, at }
    }

    /// See [`Storage::count`].
    pub fn count(&self, range: &KeyRange, at: Revision, limit: usize) -> Result<usize, ReadError> {
        self.storage.count(range, at, limit)
    }

    /// The changes in a range after a revision; `None` if it is compacted.
    pub fn changes(&self, range: &KeyRange, after: Revision) -> Option<Vec<Event>> {
        self.storage.events(range, after, self.revision).ok()
    }

    /// One object as a tree.
    pub fn tree(&self, kind: &Kind, object: &ObjectKey) -> Option<Value> {
        tree(&self.get(kind, object)?.value).ok()
    }
}

/// See [`Snapshot::pieces`].
pub struct Pieces<'a> {
    snapshot: &'a Snapshot,
    rest: Option<KeyRange>,
    only: Option<Vec<Bytes>>,
    at: Revision,
}

impl Pieces<'_> {
    /// Reads only these sorted keys of the range, if there is such a list.
    pub fn only(self, keys: Option<Vec<Bytes>>) -> Self {
        Self { only: keys, ..self }
    }

    /// Whether there may be another batch.
    pub fn has_more(&self) -> bool {
        self.rest.is_some()
    }
}

impl Iterator for Pieces<'_> {
    /// An error if the revision is compacted or in the future.
    type Item = Result<Vec<KeyValue>, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let range = self.rest.take()?;
        if let Some(keys) = self.only.take() {
            let keys = keys.into_iter().filter(|key| range.contains(key));
            let read = |key| self.snapshot.storage.range(&KeyRange::single(key), self.at, 1);
            let batches: Result<Vec<_>, _> = keys.map(read).collect();
            return Some(batches.map(|batches| batches.concat()));
        }

        let piece = self.snapshot.storage.range(&range, self.at, PIECE);
        // A full piece may not be the last: continue just after its last key.
        if let Ok(kvs) = &piece
            && kvs.len() == PIECE
        {
            let last = kvs.last().map_or(&[][..], |kv| &kv.key);
            self.rest = Some(KeyRange { start: [last, b"\0"].concat().into(), ..range });
        }
        Some(piece)
    }
}

/// Reads stored bytes as a tree.
pub fn tree(bytes: &[u8]) -> Result<Value, Status> {
    json::parse(bytes).map_err(Status::internal)
}

/// One field of stored bytes as a tree; null if it is absent.
pub fn field(bytes: &[u8], path: &[&str]) -> Value {
    json::raw(bytes, path).and_then(|raw| json::parse(raw).ok()).unwrap_or_default()
}

/// Whether the text occurs anywhere in the bytes. This rules out a member or a value several times
/// faster than a lookup does.
pub(crate) fn mentions(bytes: &[u8], text: &str) -> bool {
    memchr::memmem::find(bytes, text.as_bytes()).is_some()
}

/// A stored object as a tree that carries its resourceVersion, as clients see it.
pub fn served_tree(schema: &Schema, kind: &Kind, kv: &KeyValue) -> Result<Value, Status> {
    let mut tree = tree(&served(schema, kind, kv))?;
    set_revision(&mut tree, kv.mod_revision);
    Ok(tree)
}

/// Like [`served_tree`]; a custom object must already be in its served form.
pub fn tree_at(kind: &Kind, kv: &KeyValue) -> Result<Value, Status> {
    crate::stored::readable(kind, kv)?;
    let mut tree = tree(&served_builtin(kind, &kv.value))?;
    set_revision(&mut tree, kv.mod_revision);
    Ok(tree)
}

/// Like [`tree_at`], with defaults applied as upstream does on decoding. Custom objects already
/// have them.
pub fn defaulted_tree(schema: &Schema, kind: &Kind, kv: &KeyValue) -> Result<Value, Status> {
    let mut tree = tree_at(kind, kv)?;
    if let Some(id) = schema.kind_type(&kind.group, &kind.version, &kind.kind)
        && !kind.custom
    {
        schema.complete(id, &mut tree);
    }
    Ok(tree)
}

/// Sets `metadata.resourceVersion`.
pub fn set_revision(tree: &mut Value, revision: Revision) {
    if let Some(metadata) = tree.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.insert("resourceVersion", Value::from(revision.0.to_string()));
    }
}

/// Stored bytes as they are sent: head, resourceVersion, tail; the bytes are shared, not copied.
pub fn pieces(value: &Bytes, revision: Revision, out: &mut Vec<Bytes>) {
    let Some(at) = knarr_schema_core::resource_version_offset(value) else {
        out.push(value.clone());
        return;
    };
    let comma = if value.get(at) == Some(&b'}') { "" } else { "," };
    out.push(value.slice(..at));
    out.push(format!("\"resourceVersion\":\"{revision}\"{comma}", revision = revision.0).into());
    out.push(value.slice(at..));
}

/// The object behind a storage key: what follows the kind's prefix.
pub fn key_of(kind: &Kind, key: &[u8]) -> ObjectKey {
    let key = core::str::from_utf8(key).unwrap_or_default();
    let rest = key.strip_prefix(&kind.prefix()).unwrap_or(key);
    match rest.split_once('/') {
        Some((namespace, name)) if kind.namespaced() => ObjectKey::new(namespace, name),
        _ => ObjectKey::new("", rest),
    }
}

/// Copies `from[key]` to `to[key]`, or removes it if absent.
pub fn copy(from: &Value, to: &mut Value, key: &str) {
    match from.get(key) {
        Some(value) => to[key] = value.clone(),
        None => drop(to.as_object_mut().and_then(|object| object.remove(key))),
    }
}

/// Sets a value at a path of keys, creating intermediate objects.
pub fn set(tree: &mut Value, path: &[&str], value: Value) {
    let [path @ .., last] = path else { return };
    let mut at = tree;
    for step in path {
        if !at.get(*step).is_some_and(Value::is_object) {
            at[*step] = Value::Object(knarr_json_core::Map::new());
        }
        at = &mut at[*step];
    }
    at[*last] = value;
}

/// Removes the value at a path of keys.
pub fn remove(tree: &mut Value, path: &[&str]) -> Option<Value> {
    let [path @ .., last] = path else { return None };
    let parent = path.iter().try_fold(tree, |at, step| at.get_mut(*step))?;
    parent.as_object_mut()?.remove(last)
}

/// The strings of the list at a JSON pointer.
pub fn strings(tree: &Value, pointer: &str) -> Vec<String> {
    json::items(tree, pointer).filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The `spec.nodeName` of a stored object.
pub fn node_name(object: &[u8]) -> Option<String> {
    field(object, &["spec", "nodeName"]).as_str().filter(|node| !node.is_empty()).map(str::to_owned)
}
