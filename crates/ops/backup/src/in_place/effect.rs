//! The summary of changes that the server returns to `knarr restore --in-place`. The client may be
//! of another release, so fields are only added, and each has a default.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::is_kept;
use knarr_store::mvcc::{Keyspace, Op, Revert, Revision};
use knarr_views_core::{PersistentVolume, PersistentVolumePhase};
use serde::{Deserialize, Serialize};

use super::kept_volumes::{RECORDS, VOLUMES};
use crate::format::Volume;

/// The outcome of a restore or of its preview.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Effect {
    /// Always 1. Releases without previews omit it.
    pub version: u32,
    /// Why it failed, wholly or in part.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// Number of keys recreated.
    pub created: usize,
    /// Number of keys overwritten.
    pub changed: usize,
    /// Number of keys deleted.
    pub deleted: usize,
    /// The store's revision afterwards.
    pub revision: u64,
    /// The last revision before the restore, if anything was written.
    pub undo: Option<u64>,
    /// Objects recreated, changed and deleted, by resource.
    resources: BTreeMap<String, [usize; 3]>,
    /// Directories of local volumes whose PersistentVolumes are deleted, as `NODE:PATH`.
    orphans: Vec<String>,
    /// The names of restored PersistentVolumes whose reclaim policy may have deleted their data.
    reclaimed: Vec<String>,
}

impl Effect {
    /// Summarizes the plan that reverts `now` to `then`.
    pub(super) fn of(revert: &Revert, now: &Keyspace, then: &Keyspace) -> Self {
        let Revert { created, changed, deleted, .. } = *revert;
        let mut effect = Self { created, changed, deleted, ..Self::default() };
        let get = |state: &Keyspace, key: &[u8]| state.get(key, Revision(0)).ok().flatten();

        let mut volumes = BTreeSet::new();
        for op in revert.txns.iter().flat_map(|txn| &txn.success) {
            // The columns count created, changed and deleted objects.
            let (key, column) = match op {
                Op::Put { key, .. } if get(now, key).is_none() => (key, CREATED_COLUMN),
                Op::Put { key, .. } => (key, CHANGED_COLUMN),
                Op::Delete { range } if get(then, &range.start).is_none() => {
                    (&range.start, DELETED_COLUMN)
                }
                _ => continue,
            };

            effect.resources.entry(resource(key)).or_default()[column] += 1;
            volumes.extend(key.strip_prefix(VOLUMES).or_else(|| key.strip_prefix(RECORDS)));
        }

        for name in volumes {
            let [current, restored] = [now, then].map(|state| {
                // A KeptVolume outlasts the deletion of its PersistentVolume.
                let mut stored = [RECORDS, VOLUMES].into_iter();
                stored.find_map(|prefix| Some(get(state, &[prefix, name].concat())?.value))
            });
            effect.add_volume(current.as_deref(), restored.as_deref());
        }
        effect
    }

    /// Records that the cluster's Kubernetes version changes.
    pub(super) fn add_kubernetes_version(&mut self) {
        self.changed += 1;
        self.resources.entry("Kubernetes version".to_owned()).or_default()[CHANGED_COLUMN] += 1;
    }

    /// Records what the replacement of a stored PersistentVolume means for its data.
    fn add_volume(&mut self, current: Option<&[u8]>, restored: Option<&[u8]>) {
        let restored_directory = restored.and_then(directory);
        if let Some(path) = current.and_then(directory)
            && Some(&path) != restored_directory.as_ref()
            && !(restored.is_some() && current.is_some_and(super::owners::has_owner_state))
        {
            self.orphans.push(path);
        }

        let parse = |stored: &[u8]| serde_json::from_slice::<Value>(stored).ok();
        let Some(restored) = restored.and_then(parse) else { return };
        let restored = PersistentVolume(&restored);
        let is_reclaimed = match current.and_then(parse).as_ref().map(PersistentVolume) {
            Some(current) if is_kept(current.json()) => false,
            Some(current) => {
                current.has_delete_policy()
                    && current.status().phase() == PersistentVolumePhase::Released
            }
            None => restored.has_delete_policy(),
        };
        if is_reclaimed {
            self.reclaimed.push(restored.metadata().name().to_owned());
        }
    }

    /// Drops the warnings about lost data for the volumes that a backup restores.
    pub fn with_restored(mut self, volumes: &[Volume]) -> Self {
        self.reclaimed.retain(|name| !volumes.iter().any(|volume| volume.name == *name));
        self
    }

    /// A table of the changes, and the warnings about volumes.
    pub fn table(&self) -> String {
        if self.resources.is_empty() {
            return "No changes.".to_owned();
        }
        let mut text = format!("{:<50} RECREATED   CHANGED   DELETED", "RESOURCE");
        for (resource, [created, changed, deleted]) in &self.resources {
            write!(text, "\n{resource:<50} {created:>9} {changed:>9} {deleted:>9}").ok();
        }
        text + &self.volume_warnings()
    }

    /// Lines, each after a line break, that name the volumes whose data and objects part.
    pub fn volume_warnings(&self) -> String {
        let orphans = "These volume directories keep their data but lose their PersistentVolume";
        let reclaimed = "WARNING: these PersistentVolumes come back, but their data may be deleted";

        let mut text = String::new();
        for (heading, names) in [(orphans, &self.orphans), (reclaimed, &self.reclaimed)] {
            if !names.is_empty() {
                write!(text, "\n{heading}:\n  {}", names.join("\n  ")).ok();
            }
        }
        text
    }
}

const CREATED_COLUMN: usize = 0;
const CHANGED_COLUMN: usize = 1;
const DELETED_COLUMN: usize = 2;

/// The resource of a key: `pods` for `/registry/pods/default/a`. Custom resources have their group
/// in the key.
pub fn resource(key: &[u8]) -> String {
    let key = String::from_utf8_lossy(key);
    let Some(rest) = key.strip_prefix("/registry/") else { return "other keys".to_owned() };
    match rest.split('/').collect::<Vec<_>>()[..] {
        [group, plural, ..] if group.contains('.') => format!("{plural}.{group}"),
        ["services", "endpoints", ..] => "endpoints".to_owned(),
        ref parts => parts[0].to_owned(),
    }
}

/// `NODE:PATH` of a local PersistentVolume.
pub fn directory(volume: &[u8]) -> Option<String> {
    let volume: Value = serde_json::from_slice(volume).ok()?;
    let local = PersistentVolume(&volume).spec().local();
    local.is_set().then(|| format!("{}:{}", node_of(&volume).unwrap_or("?"), local.path()))
}

/// The node of a local PersistentVolume.
pub fn node_of(volume: &Value) -> Option<&str> {
    let required = PersistentVolume(volume).spec().node_affinity().required();
    required.node_selector_terms().next()?.match_expressions().next()?.values().next()
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;
    use knarr_store::mvcc::{Command, LeaseId, Txn};

    use super::*;
    use crate::in_place::Objects;

    fn state(objects: &[(&str, Value)]) -> Keyspace {
        let put = |(key, value): &(&str, Value)| Op::Put {
            key: format!("/registry/{key}").into(),
            value: value.to_string().into(),
            lease: LeaseId(0),
        };
        let txn = Txn { success: objects.iter().map(put).collect(), ..Txn::default() };
        let mut state = Keyspace::new();
        state.apply(1, &Command::Txn(txn)).unwrap();
        state
    }

    #[test]
    fn changes_are_counted_by_resource_and_orphaned_directories_are_named() {
        let object = |uid: &str| json!({"metadata": {"uid": uid}});
        let volume = |path: &str| json!({"spec": {"local": {"path": path}}});
        let then = state(&[
            ("pods/a/replaced", object("1")),
            ("example.com/widgets/a/back", object("2")),
            ("persistentvolumes/kept", volume("/kept")),
        ]);
        let now = state(&[
            ("pods/a/replaced", object("3")),
            ("minions/stays", object("4")),
            ("persistentvolumes/kept", volume("/kept")),
            ("persistentvolumes/new", volume("/new")),
        ]);

        let effect = Effect::of(&now.revert(&then, &Objects, 1 << 20), &now, &then);
        let expected = json!({"pods": [0, 1, 0], "widgets.example.com": [1, 0, 0],
            "persistentvolumes": [0, 0, 1]});
        assert_eq!(json!(effect.resources), expected);
        assert_eq!(effect.orphans, ["?:/new"]);
    }

    #[test]
    fn volumes_that_were_reclaimed_since_are_named() {
        let volume = |name: &str, policy: &str, phase: &str| {
            json!({"metadata": {"name": name}, "status": {"phase": phase},
                "spec": {"persistentVolumeReclaimPolicy": policy}})
        };
        let mut kept = volume("kept", "Delete", "Released");
        kept["spec"]["claimRef"] = json!({"uid": "1"});
        kept["metadata"] = json!({"name": "kept", "finalizers": ["local-path.knarr.io/kept"],
            "annotations": {"pv.kubernetes.io/provisioned-by": "knarr.io/local-path"}});

        let then = state(&[
            ("persistentvolumes/deleted", volume("deleted", "Delete", "Bound")),
            ("persistentvolumes/kept", volume("kept", "Delete", "Bound")),
            ("persistentvolumes/recorded", volume("recorded", "Delete", "Bound")),
            ("persistentvolumes/released", volume("released", "Delete", "Bound")),
            ("persistentvolumes/retained", volume("retained", "Delete", "Bound")),
            ("persistentvolumes/static", volume("static", "Retain", "Bound")),
        ]);
        let now = state(&[
            ("storage.knarr.io/keptvolumes/recorded", kept.clone()),
            ("persistentvolumes/kept", kept),
            ("persistentvolumes/released", volume("released", "Delete", "Released")),
            ("persistentvolumes/retained", volume("retained", "Retain", "Released")),
        ]);

        let effect = Effect::of(&now.revert(&then, &Objects, 1 << 20), &now, &then);
        assert!(effect.table().ends_with("may be deleted:\n  deleted\n  released"), "{effect:?}");

        let restored = Volume {
            name: "deleted".into(),
            further_node: None,
            other_node: None,
            max_bytes: None,
            path: "/v".into(),
        };
        assert!(effect.with_restored(&[restored]).table().ends_with("may be deleted:\n  released"));
    }
}
