//! The StorageObjectInUseProtection admission plugin: adds a finalizer to new volumes, claims and
//! VolumeAttributesClasses. Controllers remove it once the object is unused.

use knarr_api_core::Status;
use knarr_apiserver_context_core::object::{set, strings};
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::Value;

pub(crate) fn admit(
    _: &Context,
    attributes: &Attributes<'_>,
    object: &mut Value,
) -> Result<(), Status> {
    let finalizer = match attributes.target() {
        ("", "persistentvolumes", "") => "kubernetes.io/pv-protection",
        ("", "persistentvolumeclaims", "") => "kubernetes.io/pvc-protection",
        ("storage.k8s.io", "volumeattributesclasses", "") => "kubernetes.io/vac-protection",
        _ => return Ok(()),
    };

    let mut finalizers = strings(object, "/metadata/finalizers");
    if attributes.operation == Operation::Create && !finalizers.iter().any(|it| it == finalizer) {
        finalizers.push(finalizer.into());
        set(object, &["metadata", "finalizers"], finalizers.into());
    }
    Ok(())
}
