//! Looks up objects of the core group by resource and name.

use knarr_api_core::{GroupResource, Kind, ObjectKey};
use knarr_json_core::Value;
use knarr_network_api_core::reserved_ports::{NAME, NAMESPACE, ReservedPorts};

use crate::context::Context;

/// The kind of a resource in the core group.
pub fn core<'a>(ctx: &'a Context, resource: &str) -> Option<&'a Kind> {
    ctx.catalog().preferred(GroupResource { group: "", resource }).map(|kind| &**kind)
}

/// A Namespace as it is stored, with its revisions.
pub fn stored_namespace(ctx: &Context, name: &str) -> Option<knarr_mvcc_core::KeyValue> {
    ctx.snapshot.get(core(ctx, "namespaces")?, &ObjectKey::new("", name))
}

/// An object; `None` if it is missing or cannot be parsed.
pub fn find(ctx: &Context, resource: &str, namespace: &str, name: &str) -> Option<Value> {
    ctx.snapshot.tree(core(ctx, resource)?, &ObjectKey::new(namespace, name))
}

/// One field of a cluster-scoped object, null if it is absent. `None` if the object is missing or
/// cannot be decrypted.
pub fn find_field(ctx: &Context, resource: &str, name: &str, path: &[&str]) -> Option<Value> {
    let kind = core(ctx, resource)?;
    let stored = ctx.snapshot.get(kind, &ObjectKey::new("", name))?;
    crate::stored::readable(kind, &stored).ok().map(|()| crate::object::field(&stored.value, path))
}

/// The labels of a cluster-scoped object; null if there are none.
pub fn find_labels(ctx: &Context, resource: &str, name: &str) -> Value {
    find_field(ctx, resource, name, &["metadata", "labels"]).unwrap_or_default()
}

/// The ports that the cluster itself needs, apart from those that only Nodes report.
pub fn reserved_ports(ctx: &Context) -> ReservedPorts {
    ReservedPorts::of_service(&find(ctx, "services", NAMESPACE, NAME).unwrap_or_default())
}
