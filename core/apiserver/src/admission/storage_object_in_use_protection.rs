//! The StorageObjectInUseProtection admission plugin: adds a finalizer to new volumes, claims and
//! VolumeAttributesClasses. Controllers remove it once the object is unused.

use knarr_api_core::Status;
use serde_json::Value;

use super::{Attributes, Operation};
use crate::call::World;
use crate::object::{set, strings};

pub(super) fn admit(
    _: &World,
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
    if attributes.operation == Operation::Create && !finalizers.iter().any(|own| own == finalizer) {
        finalizers.push(finalizer.into());
        set(object, &["metadata", "finalizers"], finalizers.into());
    }
    Ok(())
}
