//! Decides which local volumes a reset may remove, by the reclaim policies of their objects.

use alloc::collections::BTreeMap;
use alloc::string::String;

use knarr_api_core::json::text;
use knarr_json_core::Value;

/// The key prefix and the policy's field of each kind that records a volume. The claim of a
/// KeptVolume was deleted under the policy `Delete`.
pub const KINDS: [(&str, &str); 3] = [
    ("/registry/persistentvolumes/", "/spec/persistentVolumeReclaimPolicy"),
    ("/registry/snapshot.storage.k8s.io/volumesnapshotcontents/", "/spec/deletionPolicy"),
    ("/registry/storage.knarr.io/keptvolumes/", "/spec/persistentVolumeReclaimPolicy"),
];
/// The fields whose last path component may name the directory.
const NAME_FIELDS: [&str; 4] =
    ["/metadata/name", "/spec/local/path", "/spec/hostPath/path", "/status/snapshotHandle"];
/// The prefix of the node's record of a deleted claim's volume.
const KEPT_RECORD: &str = ".kept-";

/// The policies of a cluster's volumes and snapshots.
#[derive(Debug, Default)]
pub struct Policies {
    /// By the name of a directory: whether any of its objects has the policy `Retain`.
    is_retained: BTreeMap<String, bool>,
}

impl Policies {
    /// Adds an object of one of the [`KINDS`], with that kind's `policy` field.
    pub fn add(&mut self, object: &Value, policy: &str) {
        let is_retained = text(object, policy) == "Retain";
        for field in NAME_FIELDS {
            if let Some(name) = text(object, field).rsplit('/').find(|part| !part.is_empty()) {
                *self.is_retained.entry(name.into()).or_default() |= is_retained;
            }
        }
    }

    /// Whether a directory stays. `records` are the hidden files beside it. One without an object
    /// may be left from a deleted PersistentVolume with the policy `Retain`.
    pub fn retains(&self, name: &str, records: &[String]) -> bool {
        let is_of_deleted_claim =
            records.iter().any(|record| record.strip_prefix(KEPT_RECORD) == Some(name));
        !is_of_deleted_claim && self.is_retained.get(name).copied().unwrap_or(true)
    }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn volume_goes_only_if_it_is_known_to_be_disposable() {
        let mut policies = Policies::default();
        for (name, path, policy) in
            [("static", "/v/a/", "Retain"), ("a", "/v/a", "Delete"), ("b", "/v/b", "Delete")]
        {
            let spec = json!({"local": {"path": path}, "persistentVolumeReclaimPolicy": policy});
            policies.add(&json!({"metadata": {"name": name}, "spec": spec}), KINDS[0].1);
        }

        let records = [String::from(".kept-deleted")];
        let stays = ["a", "b", "unknown", "deleted"].map(|it| policies.retains(it, &records));
        assert_eq!(stays, [true, false, true, false]);
    }
}
