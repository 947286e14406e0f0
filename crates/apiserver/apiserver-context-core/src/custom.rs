//! Conversion of custom resources between their stored and served versions.
//!
//! An object is stored in the storage version and schema current when it was written. On read it is
//! pruned and defaulted with the current schema, then converted by webhook or by rewriting its
//! version. Objects written in the requested version since the last schema change are not parsed.
//! The rest of the pipeline sees only the served form.
//!
//! Invariant: a write of a custom resource checks in its transaction that the CRD has not changed.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::{GroupResource, Kind, ObjectKey, Status};
use knarr_json_core::Value;
use knarr_mvcc_core::{Compare, CompareOp, CompareTarget, KeyRange, KeyValue, Revision};
use knarr_schema_core::{Schema, content_fields};

use crate::context::Context;
use crate::conversion_webhook::convert;
use crate::exchange::Exchange;
use crate::object::{text, tree, tree_at};

pub(crate) const DEFINITIONS: GroupResource<'_> =
    GroupResource { group: "apiextensions.k8s.io", resource: "customresourcedefinitions" };

/// A stored object after local conversion.
enum LocalConversion {
    Served(Bytes),
    /// To be converted by a webhook.
    InOtherVersion(Value),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Defaults {
    Add,
    Leave,
}

/// Prunes and defaults an object by the schema of a version.
fn coerce(schema: &Schema, api_version: &str, object: &mut Value, defaults: Defaults) {
    let (group, version) = api_version.split_once('/').unwrap_or_default();
    let id = schema.kind_type(group, version, text(object, "/kind"));
    // An object that no longer decodes is served unchanged.
    let Some((id, decoded)) = id.and_then(|id| Some((id, schema.decode_value(id, object).ok()?)))
    else {
        return;
    };

    let original = core::mem::replace(object, decoded.tree);
    if defaults == Defaults::Add {
        schema.default(id, object);
    }
    schema.normalize(id, object);

    // What earlier releases stored under a bare schema stays readable until the next write.
    if schema.get(id).is_bare {
        for (name, value) in content_fields(&original) {
            object[name.as_str()] = value.clone();
        }
    }
}

fn encode(kind: &Kind, api_version: &str, object: &Value) -> Bytes {
    knarr_schema_core::encode(&kind.kind, api_version, object).into()
}

fn find(schema: &Schema, kind: &Kind, kv: &KeyValue) -> LocalConversion {
    let served_version = kind.api_version();
    let head = format!("{{\"kind\":\"{}\",\"apiVersion\":\"{served_version}\",", kind.kind);
    let is_served_version = kv.value.starts_with(head.as_bytes());
    // An object written in this version since the schema last changed needs no conversion.
    if is_served_version && kv.mod_revision.0 > kind.definition.since {
        return LocalConversion::Served(kv.value.clone());
    }

    let Ok(mut object) = tree(&kv.value) else { return LocalConversion::Served(kv.value.clone()) };
    let stored_version = text(&object, "/apiVersion").to_owned();
    coerce(schema, &stored_version, &mut object, Defaults::Add);

    if !is_served_version {
        if kind.definition.has_webhook {
            return LocalConversion::InOtherVersion(object);
        }
        coerce(schema, &served_version, &mut object, Defaults::Leave);
    }
    LocalConversion::Served(encode(kind, &served_version, &object))
}

/// A stored object in its served version, if that needs no webhook.
pub(crate) fn shown(schema: &Schema, kind: &Kind, kv: &KeyValue) -> Bytes {
    match find(schema, kind, kv) {
        LocalConversion::Served(value) => value,
        LocalConversion::InOtherVersion(object) => encode(kind, &kind.api_version(), &object),
    }
}

/// Converts stored objects to their served version.
pub async fn convert_to_served(
    exchange: &Exchange,
    ctx: &Context,
    kind: &Kind,
    mut objects: Vec<KeyValue>,
) -> Result<Vec<KeyValue>, Status> {
    let mut indexes = Vec::new();
    let mut to_convert = Vec::new();
    for (index, kv) in objects.iter_mut().enumerate() {
        match find(ctx.schema(), kind, kv) {
            LocalConversion::Served(value) => kv.value = value,
            LocalConversion::InOtherVersion(object) => {
                indexes.push(index);
                to_convert.push(object);
            }
        }
    }

    let served_version = kind.api_version();
    let converted = convert(exchange, kind, &served_version, to_convert).await?;
    for (index, mut object) in indexes.into_iter().zip(converted) {
        coerce(ctx.schema(), &served_version, &mut object, Defaults::Leave);
        objects[index].value = encode(kind, &served_version, &object);
    }
    Ok(objects)
}

/// The live object for a write, in the request's version.
pub async fn live(
    exchange: &Exchange,
    kind: &Kind,
    found: Option<&KeyValue>,
) -> Result<Option<KeyValue>, Status> {
    match found.cloned() {
        Some(kv) if kind.custom => {
            Ok(convert_to_served(exchange, &exchange.context(), kind, [kv].into()).await?.pop())
        }
        found => Ok(found),
    }
}

/// Parses stored objects of any kind, in their served version.
pub(crate) async fn trees(
    exchange: &Exchange,
    kind: &Kind,
    mut found: Vec<KeyValue>,
) -> Result<Vec<Value>, Status> {
    if kind.custom {
        found = convert_to_served(exchange, &exchange.context(), kind, found).await?;
    }
    found.iter().map(|kv| tree_at(kind, kv)).collect()
}

/// Converts objects to the version of `kind` with its webhook.
pub async fn converted(
    exchange: &Exchange,
    kind: &Kind,
    objects: Vec<Value>,
) -> Result<Vec<Value>, Status> {
    let wanted = kind.api_version();
    let mut objects = convert(exchange, kind, &wanted, objects).await?;
    let ctx = exchange.context();
    objects.iter_mut().for_each(|o| coerce(ctx.schema(), &wanted, o, Defaults::Leave));
    Ok(objects)
}

/// Converts an object to the storage version, and returns it as it will be read back; `None` if the
/// versions are the same.
pub async fn store(
    exchange: &Exchange,
    kind: &Kind,
    stored: Option<&mut Bytes>,
) -> Result<Option<Bytes>, Status> {
    let storage = &kind.definition.storage_version;
    let needs_conversion = kind.custom && *storage != kind.api_version();
    if !needs_conversion {
        return Ok(None);
    }
    let Some(stored) = stored else { return Ok(None) };

    let mut object = tree(stored)?;
    if kind.definition.has_webhook {
        let converted = convert(exchange, kind, storage, [object].into()).await?;
        object = converted.into_iter().next().unwrap_or_default();
    }

    let ctx = exchange.context();
    coerce(ctx.schema(), storage, &mut object, Defaults::Leave);
    *stored = encode(kind, storage, &object);

    // The highest revision marks the object as written under the current schema.
    let kv =
        KeyValue { value: stored.clone(), mod_revision: Revision(u64::MAX), ..empty_key_value() };
    let read_back = convert_to_served(exchange, &ctx, kind, [kv].into()).await?;
    Ok(read_back.into_iter().next().map(|kv| kv.value))
}

fn empty_key_value() -> KeyValue {
    KeyValue {
        key: Bytes::new(),
        value: Bytes::new(),
        create_revision: Revision(0),
        mod_revision: Revision(0),
        version: 0,
        lease: knarr_mvcc_core::LeaseId(0),
    }
}

/// Stored objects as a watcher of the kind sees them.
///
/// # Errors
/// The kind is no longer served, or its conversion webhook fails.
pub async fn watched(
    exchange: Exchange,
    kind: Arc<Kind>,
    found: Vec<KeyValue>,
) -> Result<Vec<KeyValue>, Status> {
    let ctx = exchange.context();
    // The CRD may have changed since the watch began.
    let Kind { group, version, plural, .. } = &*kind;
    let kind = ctx.catalog().resource(group, version, plural).ok_or_else(Status::no_such_path)?;
    convert_to_served(&exchange, &ctx, kind, found).await
}

/// A compare that fails the write of a custom object if its CRD has changed since the request
/// began.
pub fn by_same_definition(ctx: &Context, kind: &Kind) -> Option<Compare> {
    let name = kind.group_resource().to_string();
    let definition = ctx.views.definitions.get(&name).filter(|_| kind.custom)?;
    let key = ctx.catalog().preferred(DEFINITIONS)?.key(&ObjectKey::new("", name));
    let target = CompareTarget::Mod(definition.revision);
    Some(Compare { range: KeyRange::single(key.into_bytes()), op: CompareOp::Equal, target })
}
