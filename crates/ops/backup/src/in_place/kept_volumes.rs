//! Restarts the retention of the kept volumes that a restore brings back.
//!
//! Such a volume may have been handed back and written to since. With its former expiry it could be
//! purged at once, and undoing the restore would not return the data.

use jiff::Timestamp;
use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::{KEPT_SINCE, KEPT_UNTIL, annotated_time, is_kept};
use knarr_store::mvcc::{Op, Txn};
use knarr_views_core::Object;

pub(super) const VOLUMES: &[u8] = b"/registry/persistentvolumes/";
pub(super) const RECORDS: &[u8] = b"/registry/storage.knarr.io/keptvolumes/";

/// Edits the kept volumes that `plan` writes, as if they were released at `now`.
pub(super) fn renew(plan: &mut [Txn], now: Timestamp) {
    for op in plan.iter_mut().flat_map(|txn| &mut txn.success) {
        if let Op::Put { key, value, .. } = op
            && (key.starts_with(VOLUMES) || key.starts_with(RECORDS))
            && let Some(renewed) = renewed(value, now)
        {
            *value = renewed.into();
        }
    }
}

/// The times have whole seconds, so that the value does not outgrow its transaction.
fn renewed(stored: &[u8], now: Timestamp) -> Option<Vec<u8>> {
    let mut volume: Value = serde_json::from_slice(stored).ok().filter(is_kept)?;
    let since = annotated_time(&volume, KEPT_SINCE)?;
    let retention = since.duration_until(annotated_time(&volume, KEPT_UNTIL)?);
    let until = now.checked_add(retention).ok()?;

    volume["metadata"]["annotations"][KEPT_SINCE] = format!("{now:.0}").into();
    volume["metadata"]["annotations"][KEPT_UNTIL] = format!("{until:.0}").into();
    Some(knarr_schema_core::encode(Object(&volume).kind(), Object(&volume).api_version(), &volume))
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;
    use knarr_pod_api_core::kept_volumes::FINALIZER;
    use knarr_pod_api_core::storage::{LOCAL_PATH_PROVISIONER, PROVISIONED_BY};
    use knarr_store::mvcc::LeaseId;

    use super::*;

    #[test]
    fn restored_kept_volume_gets_its_whole_retention_again() {
        let volume = json!({
            "apiVersion": "storage.knarr.io/v1", "kind": "KeptVolume",
            "metadata": {"finalizers": [FINALIZER], "annotations": {
                PROVISIONED_BY: LOCAL_PATH_PROVISIONER,
                KEPT_SINCE: "2026-01-01T00:00:00Z",
                KEPT_UNTIL: "2026-01-02T00:00:00Z"}},
            "spec": {"persistentVolumeReclaimPolicy": "Delete", "claimRef": {"uid": "1"}},
            "status": {"phase": "Released"},
        });
        let put = Op::Put {
            key: "/registry/storage.knarr.io/keptvolumes/a".to_owned().into(),
            value: volume.to_string().into(),
            lease: LeaseId(0),
        };
        let mut plan = [Txn { success: vec![put], ..Txn::default() }];

        renew(&mut plan, "2026-03-01T12:00:00Z".parse().unwrap());

        let Op::Put { value, .. } = &plan[0].success[0] else { unreachable!() };
        let restored: Value = serde_json::from_slice(value).unwrap();
        assert!(is_kept(&restored));
        assert_eq!(restored["metadata"]["annotations"][KEPT_UNTIL], "2026-03-02T12:00:00Z");
    }
}
