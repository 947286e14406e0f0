//! Lets only its controller change a local volume's owner, and only with a higher epoch.

use alloc::format;

use knarr_apiserver_context_core::Attributes;
use knarr_apiserver_context_core::object::{remove, set};
use knarr_json_core::Value;
use knarr_pod_api_core::local_volumes::is_local_path;
use knarr_pod_api_core::volume_transfers::{CONTROLLER_USERS, OWNERSHIP, Ownership};
use knarr_views_core::PersistentVolume;

const ANNOTATION: [&str; 3] = ["metadata", "annotations", OWNERSHIP];

fn is_controller(attributes: &Attributes<'_>) -> bool {
    CONTROLLER_USERS.contains(&&*attributes.user.name)
}

/// Keeps the state through the updates of others, such as an undo or the apply of an old manifest.
pub(crate) fn protect(attributes: &Attributes<'_>, tree: &mut Value) {
    let Some(old) = attributes.old.filter(|_| !is_controller(attributes)) else { return };
    let state = PersistentVolume(old).metadata().annotation(OWNERSHIP);
    if PersistentVolume(tree).metadata().annotation(OWNERSHIP) == state {
        return;
    }

    attributes.warn(format!(
        "the annotation {OWNERSHIP} is unchanged: only knarr's controller writes it"
    ));
    match state {
        Some(state) => set(tree, &ANNOTATION, state.into()),
        None => drop(remove(tree, &ANNOTATION)),
    }
}

/// The old object with the new one's node and path, if this update may change them.
pub(crate) fn old_with_new_owner(attributes: &Attributes<'_>, tree: &Value) -> Option<Value> {
    let old = attributes
        .old
        .filter(|old| is_controller(attributes) && is_local_path(PersistentVolume(old)))?;
    (Ownership::of(tree).ok()?.epoch > Ownership::of(old).ok()?.epoch).then(|| {
        let mut old = old.clone();
        for field in ["local", "nodeAffinity"] {
            old["spec"][field] = tree["spec"][field].clone();
        }
        old
    })
}
