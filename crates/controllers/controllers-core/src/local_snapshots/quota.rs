//! Counts local snapshots towards the storage quotas of their namespace, each with its volume's
//! size.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::GroupResource;
use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::{ResourceList, add, resource_list};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::PersistentVolume;
use knarr_pod_api_core::volume_snapshots::CONTENTS;
use knarr_quota_core::Evaluator;
use knarr_reconcile_core::{Delta, InformerCache};
use knarr_views_core as api;

use super::{CLAIMS, Content, RESOURCE_QUOTAS, snapshot_namespace};

/// A content's annotation: the capacity of its volume, in bytes.
const VOLUME_SIZE: &str = "local-path.knarr.io/volume-size";
/// A content's annotation: the StorageClass of its volume.
const STORAGE_CLASS: &str = "local-path.knarr.io/storage-class";
const STORAGE: &str = "requests.storage";

/// The annotations by which a content is counted after its volume is gone.
pub(super) fn annotations(volume: &PersistentVolume) -> Value {
    json!({VOLUME_SIZE: volume.terms.size.to_string(), STORAGE_CLASS: volume.class})
}

pub(super) fn volume_size(content: &Content<'_>) -> i64 {
    content.annotation(VOLUME_SIZE).and_then(|size| size.parse().ok()).unwrap_or(0)
}

fn usage(class: &str, bytes: i64) -> ResourceList {
    let names = [STORAGE.to_owned(), format!("{class}.storageclass.storage.k8s.io/{STORAGE}")];
    names.into_iter().map(|name| (name, Quantity::from_bytes(bytes))).collect()
}

/// The usage of a namespace's snapshots. Like a retained volume, a retained or kept content counts
/// only while it is bound.
fn usage_of_snapshots(cache: &InformerCache, namespace: &str) -> ResourceList {
    let mut total = ResourceList::new();
    for content in Content::in_namespace(cache, namespace) {
        let reference = &content.fields.spec.volume_snapshot_ref;
        let snapshot = cache.get(super::SNAPSHOTS, &reference.key());
        let is_bound = snapshot.is_some_and(|snapshot| snapshot.meta.uid == reference.uid);
        let is_being_removed = content.fields.has_delete_policy() && !content.is_kept();
        if content.has_failed() || !(is_bound || is_being_removed) {
            continue;
        }

        let class = content.annotation(STORAGE_CLASS).unwrap_or_default();
        let bytes = content.fields.status.restore_size.unwrap_or_else(|| volume_size(&content));
        add(&mut total, &usage(&class, bytes));
    }
    total
}

fn has_scopes(quota: api::ResourceQuota<'_>) -> bool {
    let spec = quota.spec();
    spec.scopes().next().is_some() || spec.scope_selector().is_set()
}

/// The namespace whose quotas a change of a content affects.
pub(crate) fn quota_namespace(delta: &Delta<'_>) -> Option<String> {
    (delta.resource == CONTENTS).then(|| snapshot_namespace(delta.latest()))?
}

/// Whether a quota limits storage while the snapshots have not been listed.
pub(crate) fn is_usage_unknown(cache: &InformerCache, quota: api::ResourceQuota<'_>) -> bool {
    let limits_storage =
        || resource_list(quota.spec().hard()).keys().any(|name| name.ends_with("requests.storage"));
    cache.watches(CONTENTS) && !cache.synced(CONTENTS) && limits_storage()
}

/// Adds the namespace's snapshots to `used`, the recounted usage of a quota.
pub(crate) fn add_usage(cache: &InformerCache, quota: api::ResourceQuota<'_>, used: &mut Value) {
    if has_scopes(quota) {
        return;
    }

    let mut snapshots = usage_of_snapshots(cache, quota.metadata().namespace());
    let mut total = resource_list(used);
    snapshots.retain(|name, _| total.contains_key(name));
    add(&mut total, &snapshots);
    for name in snapshots.keys() {
        used[name] = total[name].to_string().into();
    }
}

/// What a namespace's quotas leave for new snapshots.
pub(super) struct Budget {
    /// Each quota's name and limits.
    quotas: Vec<(String, ResourceList)>,
    used: ResourceList,
}

impl Budget {
    /// Counts the cached objects, because a quota's status lags behind new contents.
    pub(super) fn of(cache: &InformerCache, namespace: &str) -> Self {
        let quotas = cache.in_namespace(RESOURCE_QUOTAS, namespace).filter_map(|cached| {
            let tree = cached.tree();
            let quota = api::ResourceQuota(&tree);
            (!has_scopes(quota))
                .then(|| (cached.key.name.clone(), resource_list(quota.spec().hard())))
        });
        let mut budget = Self { quotas: quotas.collect(), used: ResourceList::new() };
        if budget.quotas.is_empty() {
            return budget;
        }

        budget.used = usage_of_snapshots(cache, namespace);
        let evaluator = Evaluator::of(GroupResource { group: "", resource: CLAIMS.plural });
        for claim in cache.in_namespace(CLAIMS, namespace) {
            add(&mut budget.used, &evaluator.usage(&claim.tree(), Timestamp::UNIX_EPOCH));
        }
        budget
    }

    /// Reserves room for a snapshot of a volume.
    pub(super) fn charge(&mut self, volume: &PersistentVolume) -> Result<(), String> {
        let requested = usage(&volume.class, volume.terms.size);
        let mut total = self.used.clone();
        add(&mut total, &requested);

        for (quota, hard) in &self.quotas {
            for (name, amount) in &requested {
                if let Some(limit) = hard.get(name).filter(|limit| total[name] > **limit) {
                    return Err(format!(
                        "exceeded quota: {quota}, requested: {name}={amount}, limited: \
                         {name}={limit}; delete a snapshot, or raise the quota"
                    ));
                }
            }
        }
        self.used = total;
        Ok(())
    }
}
