//! Converts values from kube-apiserver's storage format to knarr's.
//!
//! Upstream stores built-in kinds as enveloped protobuf (or JSON, if configured) and custom
//! resources as JSON or CBOR; knarr stores canonical JSON. Keys are identical except for the
//! servers' internal records. Both apply current defaults to what an older server wrote.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::{Catalog, Kind, ObjectKey, Status};
use knarr_json_core::Value;
use knarr_mvcc_core::KeyValue;
use knarr_schema_core::{Envelope, Schema, from_cbor};

use crate::convert::{self, storage_version};
use crate::object::{text, tree};

/// Parsers stop at 128 levels, and a stored object must be readable inside a list too.
const MAX_DEPTH: usize = 120;

/// Keys under these prefixes are internal to upstream's servers, and are not imported.
const NOTES: [(&str, &str); 4] = [
    ("/registry/masterleases/", "API server leases"),
    ("/registry/peerserverleases/", "API server leases"),
    ("/registry/ranges/", "IP and port allocation maps; rebuilt from the Services"),
    ("/registry/health", "health check key"),
];

const ENCRYPTED: &[u8] = b"k8s:enc:";
const PROTOBUF: &[u8] = b"k8s\0";
/// The prefix of CBOR, which upstream can use to store custom resources.
const CBOR: &[u8] = b"\xd9\xd9\xf7";

/// Refuses a value that cannot be decrypted, is not JSON, or is in an unknown version of a built-in
/// kind.
pub fn readable(kind: &Kind, kv: &KeyValue) -> Result<(), Status> {
    let key = || String::from_utf8_lossy(&kv.key);
    if kv.value.starts_with(ENCRYPTED) {
        let why = format!("unable to transform key {:?}: no matching prefix found", key());
        return Err(Status::internal(why));
    }
    let is_known = match kind.custom {
        true => kv.value.trim_ascii_start().starts_with(b"{"),
        false => has_known_version(kind, &kv.value),
    };
    if is_known {
        return Ok(());
    }
    let why = DecodedValue::of(&kv.value).map_or_else(|why| why, |read| read.unknown());
    Err(Status::internal(format!("failed to decode key {:?}: {why}", key())))
}

/// Whether a value is JSON in the storage version of a built-in kind, or in one that reads convert.
pub(crate) fn has_known_version(kind: &Kind, value: &[u8]) -> bool {
    storage_version::type_of(value).is_some_and(|(api_version, name)| {
        let current = storage_version::successor(api_version, name).unwrap_or(api_version);
        convert::is_stored_version(kind, current)
    })
}

/// Whether a value that another API server wrote has to pass [`canonical`] before it is read:
/// protobuf, CBOR, or JSON of a built-in kind in another version or field order.
pub fn needs_conversion(catalog: &Catalog, value: &[u8]) -> bool {
    let Some((api_version, name)) = storage_version::type_of(value) else {
        return value.starts_with(PROTOBUF) || value.starts_with(CBOR);
    };
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let kind = catalog.kinds().find(|kind| kind.kind == name && kind.group == group);
    kind.is_some_and(|kind| {
        !convert::is_stored_version(kind, api_version)
            || knarr_schema_core::resource_version_offset(value).is_none()
    })
}

/// An object as it is stored here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The storage key.
    pub key: String,
    /// Canonical JSON.
    pub value: Bytes,
    /// The kind: `Pod`, `Deployment.apps`.
    pub kind: String,
    /// Allocation keys to store with it: a Service's node ports.
    pub claims: Vec<(String, Bytes)>,
}

/// Why a value cannot become an object here.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    /// Encrypted by this provider.
    #[error("encrypted ({0})")]
    Encrypted(String),
    /// Not an object in protobuf, JSON or CBOR.
    #[error("no object")]
    NoObject,
    /// A built-in kind in a version that is not served here: apiVersion and kind.
    #[error("{1} in version {0} is not served here")]
    Kind(String, String),
    /// It does not match its kind's schema.
    #[error("{0}")]
    Malformed(String),
}

/// Why a key is not imported, if it is internal to upstream's API servers.
pub fn note_of_a_server(key: &str) -> Option<&'static str> {
    let note = NOTES.iter().find(|(prefix, _)| key.starts_with(prefix));
    note.map(|(_, what)| *what)
}

/// Converts a value to knarr's storage format. A canonical value is unchanged. `allocations`
/// yields [`Stored::claims`].
///
/// # Errors
/// [`Unreadable`].
pub fn canonical(
    catalog: &Catalog,
    schema: &Schema,
    key: &str,
    value: &[u8],
    allocations: fn(&Kind, &Value) -> Vec<(String, Bytes)>,
) -> Result<Stored, Unreadable> {
    let decoded = DecodedValue::of(value)?.upgraded()?;
    let Some(kind) = catalog.kind(&decoded.api_version, &decoded.kind) else {
        return decoded.custom(catalog, key);
    };

    let id = schema.kind_type(&kind.group, &kind.version, &kind.kind);
    let id = id.ok_or_else(|| decoded.unknown())?;
    let tree = match &decoded.body {
        Body::Protobuf(raw) => schema.decode_protobuf(id, raw).map_err(malformed),
        Body::Json(object) => {
            schema.decode_value(id, object).map(|decoded| decoded.tree).map_err(malformed)
        }
    };
    let mut tree = tree?;
    schema.default(id, &mut tree);
    schema.normalize(id, &mut tree);

    let object = ObjectKey::new(
        if kind.namespaced() { text(&tree, "/metadata/namespace") } else { "" },
        text(&tree, "/metadata/name"),
    );
    if object.name.is_empty() || (kind.namespaced() && object.namespace.is_empty()) {
        return Err(malformed("it has no name"));
    }

    let claims = allocations(kind, &tree);
    let value = encode(kind, &mut tree);
    Ok(Stored { key: kind.key(&object), value, kind: kind.group_kind(), claims })
}

/// A normalised object as bytes; the one form in which objects are stored.
pub fn encode(kind: &Kind, tree: &mut Value) -> Bytes {
    convert::to_stored(kind, tree);
    knarr_schema_core::encode(&kind.kind, &convert::stored_version(kind), tree).into()
}

/// A stored value with its declared type.
struct DecodedValue<'a> {
    api_version: String,
    kind: String,
    body: Body<'a>,
}

enum Body<'a> {
    Protobuf(&'a [u8]),
    Json(Value),
}

impl<'a> DecodedValue<'a> {
    fn of(value: &'a [u8]) -> Result<Self, Unreadable> {
        if let Some(rest) = value.strip_prefix(ENCRYPTED) {
            let provider = rest.split(|byte| *byte == b':').next().unwrap_or_default();
            return Err(Unreadable::Encrypted(String::from_utf8_lossy(provider).into_owned()));
        }

        let object = match value {
            [b'{', ..] => Some(tree(value).map_err(|status| malformed(status.message))?),
            _ if value.starts_with(CBOR) => Some(from_cbor(value).map_err(malformed)?),
            _ => None,
        };
        let decoded = if let Some(object) = object {
            let text_at = |pointer| text(&object, pointer).to_owned();
            Self {
                api_version: text_at("/apiVersion"),
                kind: text_at("/kind"),
                body: Body::Json(object),
            }
        } else {
            let envelope = Envelope::unwrap(value).map_err(|_| Unreadable::NoObject)?;
            let api_version = envelope.api_version.to_owned();
            Self { api_version, kind: envelope.kind.to_owned(), body: Body::Protobuf(envelope.raw) }
        };

        if decoded.kind.is_empty() || decoded.api_version.is_empty() {
            return Err(Unreadable::NoObject);
        }
        Ok(decoded)
    }

    /// Converts an earlier storage version to the served one.
    fn upgraded(mut self) -> Result<Self, Unreadable> {
        let Some(served) = storage_version::successor(&self.api_version, &self.kind) else {
            return Ok(self);
        };
        match &mut self.body {
            Body::Json(object) => storage_version::upgrade(&self.kind, object),
            Body::Protobuf(_) if storage_version::shares_protobuf(&self.kind) => {}
            Body::Protobuf(_) => return Err(self.unknown()),
        }
        Ok(Self { api_version: served.to_owned(), ..self })
    }

    /// Reads a custom resource, if the storage key belongs to its group and not to a built-in kind.
    fn custom(self, catalog: &Catalog, key: &str) -> Result<Stored, Unreadable> {
        let group = self.api_version.split_once('/').map_or("", |(group, _)| group);
        let is_builtin = |kind: &Kind| kind.group == group && key.starts_with(&kind.prefix());
        let is_custom = !group.is_empty()
            && key.starts_with(&format!("/registry/{group}/"))
            && !catalog.kinds().any(|kind| is_builtin(kind));

        match self.body {
            Body::Json(object) if is_custom => Ok(Stored {
                key: key.to_owned(),
                value: knarr_schema_core::encode(&self.kind, &self.api_version, &object).into(),
                kind: format!("{}.{group}", self.kind),
                claims: Vec::new(),
            }),
            _ => Err(self.unknown()),
        }
    }

    fn unknown(&self) -> Unreadable {
        Unreadable::Kind(self.api_version.clone(), self.kind.clone())
    }
}

fn malformed(why: impl ToString) -> Unreadable {
    Unreadable::Malformed(why.to_string())
}

/// Refuses an object that is nested too deeply to be read back.
pub fn check_depth(tree: &Value) -> Result<(), Status> {
    let why = || format!("an object may nest {MAX_DEPTH} levels deep at most");
    nests_at_most(tree, MAX_DEPTH).then_some(()).ok_or_else(|| Status::bad_request(why()))
}

fn nests_at_most(tree: &Value, levels: usize) -> bool {
    let within = |inner: &Value| levels > 0 && nests_at_most(inner, levels - 1);
    match tree {
        Value::Array(items) => items.iter().all(within),
        Value::Object(fields) => fields.values().all(within),
        _ => true,
    }
}
