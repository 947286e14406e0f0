//! Leaves each local volume with its current owner.
//!
//! A restore brings back objects, and not data. An older PersistentVolume would name a node that
//! has handed the volume over, or resume a move that has ended.

use knarr_json_core::Value;
use knarr_pod_api_core::storage::LOCAL_VOLUME_UNUSED;
use knarr_pod_api_core::volume_transfers::{MOVE_TO, OWNERSHIP, PROMOTE};
use knarr_store::mvcc::{Keyspace, Op, Revision, Txn};
use knarr_views_core::Object;

use super::kept_volumes::{RECORDS, VOLUMES};

/// Edits the volumes that `plan` writes.
pub(super) fn keep(plan: &mut [Txn], now: &Keyspace) {
    let stored = |prefix: &[u8], name: &[u8]| {
        let found = now.get(&[prefix, name].concat(), Revision(0)).ok().flatten()?;
        serde_json::from_slice::<Value>(&found.value).ok()
    };

    for op in plan.iter_mut().flat_map(|txn| &mut txn.success) {
        if let Op::Put { key, value, .. } = op
            && let Some(name) = key.strip_prefix(VOLUMES).or_else(|| key.strip_prefix(RECORDS))
            && let Some(current) = stored(VOLUMES, name).or_else(|| stored(RECORDS, name))
            && let Some(edited) = with_owner_of(&current, value)
        {
            *value = edited.into();
        }
    }
}

/// Whether a key is that of the KeptVolume of a former owner's data, which is named
/// `pvc-UID-MOVE`. Without it, diverged data would be forgotten.
pub(super) fn is_former_copy(key: &[u8]) -> bool {
    const VOLUME_NAME_LENGTH: usize = 40;
    key.strip_prefix(RECORDS).is_some_and(|name| name.len() > VOLUME_NAME_LENGTH)
}

/// Whether a stored volume keeps its node and path through a restore.
pub(super) fn has_owner_state(stored: &[u8]) -> bool {
    let volume: Value = serde_json::from_slice(stored).unwrap_or_default();
    Object(&volume).metadata().annotation(OWNERSHIP).is_some()
}

fn with_owner_of(current: &Value, restored: &[u8]) -> Option<Vec<u8>> {
    Object(current).metadata().annotation(OWNERSHIP)?;
    let mut volume: Value = serde_json::from_slice(restored).ok()?;
    for field in ["local", "nodeAffinity"] {
        volume["spec"][field] = current["spec"][field].clone();
    }

    let annotations = volume["metadata"]["annotations"].as_object_mut()?;
    for name in [OWNERSHIP, MOVE_TO, PROMOTE, LOCAL_VOLUME_UNUSED] {
        match Object(current).metadata().annotation(name) {
            Some(value) => annotations.insert(name, value.into()),
            None => annotations.remove(name),
        };
    }
    Some(knarr_schema_core::encode(Object(&volume).kind(), Object(&volume).api_version(), &volume))
}
