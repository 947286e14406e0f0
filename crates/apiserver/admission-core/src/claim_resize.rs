//! The PersistentVolumeClaimResize admission plugin: a claim may grow only if its StorageClass
//! allows volume expansion.

use alloc::string::String;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::{GroupResource, ObjectKey, Status};
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::Value;

pub(crate) fn validate(
    ctx: &Context,
    attributes: &Attributes<'_>,
    claim: &Value,
) -> Result<(), Status> {
    let is_update = (attributes.operation, attributes.target())
        == (Operation::Update, ("", "persistentvolumeclaims", ""));
    if !is_update {
        return Ok(());
    }
    let Some(old) = attributes.old else { return Ok(()) };

    let size = |claim: &Value| -> Quantity {
        text(claim, "/spec/resources/requests/storage").parse().unwrap_or_default()
    };
    if size(claim) <= size(old) {
        return Ok(());
    }

    if text(old, "/status/phase") != "Bound" {
        let message = "Only bound persistent volume claims can be expanded";
        return Err(attributes.forbidden(claim, message));
    }
    if class(claim) == class(old) && can_grow(ctx, &class(claim)) {
        return Ok(());
    }

    let message = "only dynamically provisioned pvc can be resized and the storageclass that \
                   provisions the pvc must support resize";
    Err(attributes.forbidden(claim, message))
}

fn class(claim: &Value) -> String {
    let old = &claim["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"];
    old.as_str().unwrap_or(text(claim, "/spec/storageClassName")).into()
}

fn can_grow(ctx: &Context, class: &str) -> bool {
    let classes = GroupResource { group: "storage.k8s.io", resource: "storageclasses" };
    let kind = ctx.catalog().preferred(classes);
    let class = kind.and_then(|kind| ctx.snapshot.tree(kind, &ObjectKey::new("", class)));
    class.is_some_and(|class| class["allowVolumeExpansion"] == true)
}
