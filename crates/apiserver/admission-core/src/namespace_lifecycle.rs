//! The NamespaceLifecycle admission plugin: rejects creation in missing or terminating namespaces,
//! and protects system namespaces from deletion.

use alloc::format;

use knarr_api_core::{GroupResource, ObjectKey, Status};
use knarr_apiserver_context_core::lookup::{core, find_field};
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::{Value, json};
use knarr_mvcc_core::KeyRange;

/// Namespaces that may not be deleted.
const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];

/// The key of a namespace, to guard creations inside it.
pub fn namespace_key(ctx: &Context, namespace: &str) -> Option<KeyRange> {
    let key = core(ctx, "namespaces")?.key(&ObjectKey::new("", namespace));
    Some(KeyRange::single(key.into_bytes()))
}

/// The error for a write into a namespace that does not exist.
pub fn namespace_missing(namespace: &str) -> Status {
    Status::not_found(GroupResource { group: "", resource: "namespaces" }, namespace)
}

pub(crate) fn admit(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &mut Value,
) -> Result<(), Status> {
    let (group, resource, _) = attributes.target();
    let namespace = attributes.namespace;
    match (attributes.operation, group, resource) {
        (Operation::Delete, "", "namespaces") if IMMORTAL.contains(&attributes.name) => {
            let message = "this namespace may not be deleted";
            return Err(Status::forbidden(attributes.resource, attributes.name, message));
        }
        (_, "", "namespaces") | (Operation::Delete | Operation::Connect, ..) => return Ok(()),
        // Do not reveal whether a namespace exists to a user who may only review access.
        (_, "authorization.k8s.io", "localsubjectaccessreviews") => return Ok(()),
        _ if namespace.is_empty() => return Ok(()),
        _ => {}
    }

    let phase = find_field(ctx, "namespaces", namespace, &["status", "phase"]);
    let phase = phase.ok_or_else(|| namespace_missing(namespace))?;
    if attributes.operation != Operation::Create || phase != "Terminating" {
        return Ok(());
    }

    let message = format!(
        "unable to create new content in namespace {namespace} because it is being terminated"
    );
    let mut status = attributes.forbidden(object, &message);
    if let Some(details) = &mut status.details {
        details["causes"] = json!([{"reason": "NamespaceTerminating", "field": "metadata.namespace",
            "message": format!("namespace {namespace} is being terminated")}]);
    }
    Err(status)
}
