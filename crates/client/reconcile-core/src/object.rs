//! A cached object: its bytes, metadata and decoded fields. Each is decoded once per version and
//! shared by all controllers.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::any::Any;

use bytes::Bytes;
use jiff::Timestamp;
use knarr_api_core::{ObjectKey, json};
use knarr_json_core::Value;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use spin::Once;

/// An owner reference.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Owner {
    /// `apps/v1`.
    pub api_version: Box<str>,
    /// `ReplicaSet`.
    pub kind: Box<str>,
    /// Name.
    pub name: Box<str>,
    /// Uid.
    pub uid: Box<str>,
    /// Whether it is the controller.
    #[serde(deserialize_with = "or_default")]
    pub controller: bool,
    /// Whether the owner's foreground deletion waits for this object.
    #[serde(deserialize_with = "or_default")]
    pub block_owner_deletion: bool,
}

/// Labels, as an object or a selector has them.
pub type Labels = BTreeMap<String, String>;

/// Object metadata. Objects with equal labels or owners share them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObjectMeta {
    /// Uid.
    pub uid: Box<str>,
    /// Labels.
    pub labels: Arc<Labels>,
    /// Owners.
    pub owner_references: Arc<Vec<Owner>>,
    /// Finalizers.
    pub finalizers: Vec<String>,
    /// `metadata.creationTimestamp`
    pub creation_timestamp: Option<Timestamp>,
    /// The deletion timestamp, if the object is terminating.
    pub deletion_timestamp: Option<Timestamp>,
}

impl ObjectMeta {
    /// The owner that manages this object.
    pub fn controller(&self) -> Option<&Owner> {
        self.owner_references.iter().find(|owner| owner.controller)
    }

    /// Whether it is being deleted.
    pub fn deleting(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    /// Whether it has this finalizer.
    pub fn has_finalizer(&self, name: &str) -> bool {
        self.finalizers.iter().any(|finalizer| finalizer == name)
    }
}

/// The fields that controllers decode from a resource's objects, other than metadata. The type
/// needs serde's `default`, because undecodable data counts as absent.
pub trait Facts: DeserializeOwned + Default + Any + Send + Sync {}

impl<T: DeserializeOwned + Default + Any + Send + Sync> Facts for T {}

/// One version of an object.
#[derive(Debug)]
pub struct CachedObject {
    /// The object's namespace and name.
    pub key: Arc<ObjectKey>,
    /// Its JSON; the resourceVersion may be missing from it.
    pub bytes: Bytes,
    /// The revision it is from.
    pub revision: u64,
    /// Its metadata.
    pub meta: ObjectMeta,
    facts: Once<Box<dyn Any + Send + Sync>>,
}

impl CachedObject {
    /// The object's decoded fields, decoded on first use.
    ///
    /// # Panics
    /// When two controllers read the same resource as different types.
    pub fn facts<T: Facts>(&self) -> &T {
        let read = || -> Box<dyn Any + Send + Sync> {
            Box::new(json::parse::<T>(&self.bytes).unwrap_or_default())
        };
        let facts: &(dyn Any + Send + Sync) = &**self.facts.call_once(read);
        facts.downcast_ref().expect("objects of a resource have facts of one type")
    }

    /// The object as a JSON value, for an update; null if it does not parse.
    pub fn tree(&self) -> Value {
        json::parse(&self.bytes).unwrap_or_default()
    }

    /// One field as a tree; null if it is absent.
    pub fn field(&self, path: &[&str]) -> Value {
        json::raw(&self.bytes, path).and_then(|raw| json::parse(raw).ok()).unwrap_or_default()
    }
}

/// Deserializes an API timestamp in a [`Facts`] type. An invalid one becomes `None`.
///
/// # Errors
/// If the value is not a string.
pub fn timestamp<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Timestamp>, D::Error> {
    let text = Option::<Cow<'de, str>>::deserialize(from)?;
    Ok(text.and_then(|text| text.parse().ok()))
}

/// Deserializes `null` as the default, for a [`Facts`] type.
///
/// # Errors
/// If the value is neither a `T` nor `null`.
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(from).map(Option::unwrap_or_default)
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    namespace: String,
    name: String,
    uid: Box<str>,
    #[serde(deserialize_with = "or_default")]
    labels: Labels,
    #[serde(deserialize_with = "or_default")]
    owner_references: Vec<Owner>,
    #[serde(deserialize_with = "or_default")]
    finalizers: Vec<String>,
    #[serde(deserialize_with = "timestamp")]
    creation_timestamp: Option<Timestamp>,
    #[serde(deserialize_with = "timestamp")]
    deletion_timestamp: Option<Timestamp>,
}

fn metadata(object: &[u8]) -> Option<Metadata> {
    json::parse(json::raw(object, &["metadata"])?).ok()
}

/// An object's key; `None` if the bytes are not an object.
pub(crate) fn key_of(bytes: &[u8]) -> Option<ObjectKey> {
    let metadata = metadata(bytes)?;
    Some(ObjectKey { namespace: metadata.namespace, name: metadata.name })
}

/// Interns values that many objects share.
#[derive(Clone, Debug)]
struct Shared<T> {
    known: BTreeSet<Arc<T>>,
    /// The size at which unused values are dropped.
    limit: usize,
}

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self { known: BTreeSet::new(), limit: 0 }
    }
}

impl<T: Ord> Shared<T> {
    fn get(&mut self, value: T) -> Arc<T> {
        if let Some(known) = self.known.get(&value) {
            return known.clone();
        }
        if self.known.len() >= self.limit {
            self.known.retain(|known| Arc::strong_count(known) > 1);
            self.limit = 64 + 2 * self.known.len();
        }
        let new = Arc::new(value);
        self.known.insert(new.clone());
        new
    }
}

/// Parses objects for the cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reader {
    labels: Shared<Labels>,
    owners: Shared<Vec<Owner>>,
}

impl Reader {
    /// Parses an object; `None` if it is invalid. `known` returns the cached key of that name, for
    /// sharing.
    pub(crate) fn read(
        &mut self,
        bytes: &Bytes,
        revision: u64,
        known: impl Fn(&ObjectKey) -> Option<Arc<ObjectKey>>,
    ) -> Option<CachedObject> {
        let metadata = metadata(bytes)?;
        let key = ObjectKey { namespace: metadata.namespace, name: metadata.name };
        let meta = ObjectMeta {
            uid: metadata.uid,
            labels: self.labels.get(metadata.labels),
            owner_references: self.owners.get(metadata.owner_references),
            finalizers: metadata.finalizers,
            creation_timestamp: metadata.creation_timestamp,
            deletion_timestamp: metadata.deletion_timestamp,
        };

        let key = known(&key).unwrap_or_else(|| Arc::new(key));
        Some(CachedObject { key, bytes: bytes.clone(), revision, meta, facts: Once::new() })
    }
}
