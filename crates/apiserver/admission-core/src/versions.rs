//! Converts a request's object to the API versions that webhooks and policies expect (upstream's
//! `admission.VersionedAttributes`).

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Kind, Status};
use knarr_apiserver_context_core::convert::convert;
use knarr_apiserver_context_core::object::{remove, set};
use knarr_apiserver_context_core::{Attributes, Context, Exchange, custom};
use knarr_json_core::Value;
use knarr_schema_core::{Decoded, TypeId};

/// The object and the old object in one version; `Null` if absent.
pub(crate) type Trees = Arc<[Value; 2]>;

/// Caches conversions, so that each version is converted once.
pub(crate) struct Versions<'a> {
    exchange: &'a Exchange,
    attributes: &'a Attributes<'a>,
    object: &'a Value,
    /// By `apiVersion`.
    converted: BTreeMap<String, Trees>,
}

impl<'a> Versions<'a> {
    pub(crate) fn new(
        exchange: &'a Exchange,
        attributes: &'a Attributes<'a>,
        object: &'a Value,
    ) -> Self {
        Self { exchange, attributes, object, converted: BTreeMap::new() }
    }

    /// The object and the old object in the version of a kind.
    ///
    /// # Errors
    /// The conversion webhook fails.
    pub(crate) async fn get(&mut self, kind: &Arc<Kind>) -> Result<Trees, Status> {
        let version = kind.api_version();
        if let Some(trees) = self.converted.get(&version) {
            return Ok(trees.clone());
        }

        let old = self.attributes.old.cloned().unwrap_or_default();
        let request_kind = self.attributes.kind;
        let trees = [self.object.clone(), old];
        let trees = in_version(self.exchange, self.attributes, (request_kind, kind), trees).await?;
        let trees = Trees::new(trees);
        self.converted.insert(version, trees.clone());
        Ok(trees)
    }
}

/// Converts objects to another API version and sets their `apiVersion`. The body of a subresource
/// other than `status` is the same in all versions.
///
/// # Errors
/// The conversion webhook fails.
pub(crate) async fn in_version<const N: usize>(
    exchange: &Exchange,
    attributes: &Attributes<'_>,
    (from, to): (&Kind, &Kind),
    mut trees: [Value; N],
) -> Result<[Value; N], Status> {
    let is_whole = ["", "status"].contains(&attributes.subresource);
    let by_webhook = is_whole && from.definition.has_webhook && from != to;
    // A conversion webhook gets the objects with their current version.
    let (api_version, kind) = attributes.shown_as(if by_webhook { from } else { to });

    let mut objects: Vec<&mut Value> = trees.iter_mut().filter(|tree| tree.is_object()).collect();
    for tree in &mut objects {
        if is_whole && !by_webhook {
            convert(from, to, tree);
        }
        tree["apiVersion"] = api_version.as_str().into();
        tree["kind"] = kind.as_str().into();
    }

    if by_webhook {
        let sent = objects.iter_mut().map(|tree| tree.take()).collect();
        let converted = custom::converted(exchange, to, sent).await?;
        objects.into_iter().zip(converted).for_each(|(tree, converted)| *tree = converted);
    }
    Ok(trees)
}

/// The schema type of the request body in the version of `kind`.
///
/// # Errors
/// The schema has no such type.
pub(crate) fn type_of(
    ctx: &Context,
    attributes: &Attributes<'_>,
    kind: &Kind,
) -> Result<TypeId, String> {
    let (api_version, name) = attributes.shown_as(kind);
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let id = ctx.schema().kind_type(group, version, &name);
    id.ok_or_else(|| format!("{name} has no type"))
}

/// Decodes a patched object and applies defaults.
///
/// # Errors
/// The object does not match its type.
pub(crate) fn read(ctx: &Context, id: TypeId, patched: &Value) -> Result<Decoded, String> {
    let decoded = ctx.schema().decode_value(id, patched);
    let mut decoded = decoded.map_err(|error| format!("{error}"))?;
    ctx.schema().default(id, &mut decoded.tree);
    Ok(decoded)
}

/// Restores managed fields that a webhook made invalid, with a warning.
pub(crate) fn restore_if_invalid(attributes: &Attributes<'_>, before: &Value, after: &mut Value) {
    const PATH: [&str; 2] = ["metadata", "managedFields"];
    let old = &before["metadata"]["managedFields"];
    let new = &after["metadata"]["managedFields"];
    if old == new {
        return;
    }

    let Err(error) = knarr_fieldmanager_core::validate(new) else { return };
    attributes.warn(format!(
        ".metadata.managedFields was in an invalid state after admission; this could be caused by \
         an outdated mutating admission controller; please fix your requests: {error}"
    ));
    match old {
        Value::Null => drop(remove(after, &PATH)),
        old => set(after, &PATH, old.clone()),
    }
}
