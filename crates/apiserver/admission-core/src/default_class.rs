//! The DefaultStorageClass and DefaultIngressClass admission plugins: assign the default class to
//! claims and Ingresses without one. Of several defaults, the newest wins.

use alloc::string::String;
use core::cmp::Reverse;

use knarr_api_core::{GroupResource, Status};
use knarr_apiserver_context_core::object::{set, tree};
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::Value;
use knarr_views_core::{Ingress, Object, PersistentVolumeClaim};

const NETWORKING: &str = "networking.k8s.io";

pub(crate) fn storage(
    ctx: &Context,
    attributes: &Attributes<'_>,
    claim: &mut Value,
) -> Result<(), Status> {
    let is_new = (attributes.operation, attributes.target())
        == (Operation::Create, ("", "persistentvolumeclaims", ""));
    let given = PersistentVolumeClaim(claim);

    if is_new && given.annotated_class().is_none() && given.spec().storage_class_name().is_none() {
        let classes = GroupResource { group: "storage.k8s.io", resource: "storageclasses" };
        let marks = [
            "storageclass.kubernetes.io/is-default-class",
            "storageclass.beta.kubernetes.io/is-default-class",
        ];
        if let Some(name) = default(ctx, classes, &marks) {
            set(claim, &["spec", "storageClassName"], name.into());
        }
    }
    Ok(())
}

pub(crate) fn ingress(
    ctx: &Context,
    attributes: &Attributes<'_>,
    ingress: &mut Value,
) -> Result<(), Status> {
    let is_new = (attributes.operation, attributes.target())
        == (Operation::Create, (NETWORKING, "ingresses", ""));
    let class_annotation = Ingress(ingress).metadata().annotation("kubernetes.io/ingress.class");

    if is_new
        && class_annotation.is_none()
        && Ingress(ingress).spec().ingress_class_name().is_none()
        && let Some(name) = default_ingress_class(ctx)
    {
        set(ingress, &["spec", "ingressClassName"], name.into());
    }
    Ok(())
}

pub(crate) fn default_ingress_class(ctx: &Context) -> Option<String> {
    let classes = GroupResource { group: NETWORKING, resource: "ingressclasses" };
    default(ctx, classes, &["ingressclass.kubernetes.io/is-default-class"])
}

/// The name of the newest class that has one of the default-class annotations in `marks`.
fn default(ctx: &Context, classes: GroupResource<'_>, marks: &[&str]) -> Option<String> {
    let kind = ctx.catalog().preferred(classes)?;
    let stored = ctx.snapshot.prefix(&kind.prefix());
    let is_default = |class: &Value| {
        marks.iter().any(|mark| Object(class).metadata().annotation(mark) == Some("true"))
    };
    let defaults = stored.iter().filter_map(|kv| tree(&kv.value).ok()).filter(is_default);

    let ranks = defaults.map(|class| {
        let metadata = Object(&class).metadata();
        (Reverse(metadata.creation_timestamp()), String::from(metadata.name()))
    });
    ranks.min().map(|(_, name)| name)
}
