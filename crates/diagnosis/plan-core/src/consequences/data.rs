//! Volumes, snapshots and objects that a change deletes or strands.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::text;
use knarr_api_core::{Kind, ObjectKey, Resource};
use knarr_apiserver_core::tree_at;
use knarr_controllers_core::local_transfers::discards_standby_copies;
use knarr_diagnosis_core::Reference;
use knarr_json_core::{Value, from_value};
use knarr_pod_api_core::kept_volumes::{KEPT_SINCE, KEPT_UNTIL, RECORDS, annotated_time, is_kept};
use knarr_pod_api_core::volume_snapshots::{CONTENTS, SNAPSHOTS};
use knarr_pod_api_core::volume_transfers::{HOSTNAME_LABEL, Ownership, host};
use knarr_simulation_core::{State, key_of};
use knarr_views_core::{Node, Object, PersistentVolume, PersistentVolumeClaim};

use super::{Code, Comparison, Consequence, abbreviated};
use crate::workloads::{reference, uid};
use crate::{CLAIMS, CLASSES, NODES, VOLUMES};

const NAMESPACES: Resource = Resource::new("v1", "namespaces");
/// What every namespace has, or what only describes other objects.
const ROUTINE_RESOURCES: [&str; 3] = ["endpoints", "events", "leases"];
const ROUTINE_NAMES: [&str; 2] = ["default", "kube-root-ca.crt"];

pub(super) fn find(comparison: &Comparison<'_>) -> Vec<Consequence> {
    let mut found = volume_consequences(comparison, &comparison.after);
    let anyway = volume_consequences(comparison, &comparison.unchanged);
    found.retain(|it| {
        !anyway.iter().any(|other| (other.code, &other.object) == (it.code, &it.object))
    });

    if comparison.copy.settings.is_none() {
        found.iter_mut().filter(|it| it.code == Code::DataKept).for_each(doubt_keeping);
    }

    found.extend(stranded(comparison));
    found.extend(discarded_copies(comparison));
    found.extend(purged(comparison));
    found.extend(deleted_contents(comparison));
    found.extend(uninstalled(comparison));
    found
}

/// A server's flag can turn the keeping of volumes off.
fn doubt_keeping(consequence: &mut Consequence) {
    consequence.code = Code::DataDeleted;
    consequence.is_certain = false;
    consequence.details =
        ["whether its volume is kept depends on the servers' flags".into()].into();
}

/// Whether an object still exists in a state, and is not being deleted.
fn survives(state: &State, resource: Resource, object: &Value) -> bool {
    let later = state.get(resource, &key_of(object));
    later.is_some_and(|it| uid(&it) == uid(object) && !Object(&it).metadata().is_terminating())
}

fn volume_consequences(comparison: &Comparison<'_>, state: &State) -> Vec<Consequence> {
    let before = &comparison.before;
    let claims = before.list(CLAIMS, "");
    let bound = claims.iter().filter(|claim| PersistentVolumeClaim(claim).is_bound());
    let mut found =
        Vec::from_iter(bound.filter_map(|claim| claim_consequence(before, state, claim)));

    // A retained volume loses its data when it is given the policy Delete.
    for volume in before.list(VOLUMES, "") {
        let view = PersistentVolume(&volume);
        let is_retained = text(&volume, "/status/phase") == "Released" && !view.has_delete_policy();
        let key = key_of(&volume);
        let later = state.get(VOLUMES, &key).or_else(|| state.get(RECORDS, &key));
        if is_retained && later.is_none_or(|it| PersistentVolume(&it).has_delete_policy()) {
            let is_removed = comparison.is_deleted("persistentvolume", &volume);
            let object = reference("persistentvolume", &volume);
            found.extend((!is_removed).then(|| released(state, object, &key, true)));
        }
    }

    for snapshot in before.list(SNAPSHOTS, "").iter().filter(|it| !survives(state, SNAPSHOTS, it)) {
        let content = ObjectKey::new("", text(snapshot, "/status/boundVolumeSnapshotContentName"));
        let content = state.get(CONTENTS, &content);
        if content.as_ref().is_none_or(|it| text(it, "/spec/deletionPolicy") == "Delete") {
            let object = reference("volumesnapshot", snapshot);
            let deleted = Consequence::new(Code::DataDeleted, object, "be deleted with its data");
            // The controller that would keep it does not run in the copy.
            let namespace = ObjectKey::new("", key_of(snapshot).namespace);
            let is_namespace_deleted = state
                .get(NAMESPACES, &namespace)
                .is_none_or(|it| Object(&it).metadata().is_terminating());
            found.push(match is_namespace_deleted {
                true => deleted.detail("its data is kept for a time if its volume's would be"),
                false => deleted.uncertain_if(content.is_none()),
            });
        }
    }
    found
}

fn claim_consequence(before: &State, state: &State, claim: &Value) -> Option<Consequence> {
    let object = reference("persistentvolumeclaim", claim);
    let volume_key = ObjectKey::new("", PersistentVolumeClaim(claim).spec().volume_name());
    let original = before.get(VOLUMES, &volume_key);
    let volume = state.get(VOLUMES, &volume_key).or_else(|| original.clone());
    let has_delete_policy = volume.as_ref().map(|it| PersistentVolume(it).has_delete_policy());

    if survives(state, CLAIMS, claim) {
        let volume = original.filter(|volume| !survives(state, VOLUMES, volume))?;
        let pending = Consequence::new(Code::DataDeletedLater, object, "have a terminating volume");
        let name = key_of(&volume).name;
        return Some(pending.detail(format!("volume {name} is deleted once the claim is")));
    }
    if state.get(CLAIMS, &key_of(claim)).is_some_and(|later| uid(&later) == uid(claim)) {
        let text = "be deleted as soon as no Pod uses it";
        return Some(Consequence::new(Code::DataDeletedLater, object, text));
    }

    let Some(has_delete_policy) = has_delete_policy else {
        let deleted = Consequence::new(Code::DataDeleted, object, "be deleted with its data");
        return Some(
            deleted.detail("you may not read its volume's reclaim policy").uncertain_if(true),
        );
    };
    Some(released(state, object, &volume_key, has_delete_policy))
}

/// The fate of a volume without a claim.
fn released(state: &State, object: Reference, volume: &ObjectKey, deletes: bool) -> Consequence {
    if let Some(record) = state.get(RECORDS, volume).filter(is_kept) {
        let [since, until] = [KEPT_SINCE, KEPT_UNTIL].map(|name| annotated_time(&record, name));
        let retention = since.zip(until).map(|(since, until)| until.duration_since(since));
        let time = retention.map_or("a time".into(), |it| format!("{it:#}"));
        return Consequence::new(Code::DataKept, object, "be deleted with its data")
            .detail(format!("knarr undo brings it back within {time}"));
    }

    match deletes {
        true => Consequence::new(Code::DataDeleted, object, "be deleted with its data")
            .detail(format!("volume {volume} is not kept, so its data is deleted for good")),
        false => Consequence::new(Code::VolumeReleased, object, "be deleted")
            .detail(format!("its data stays in the retained volume {volume}")),
    }
}

/// The local volumes whose node is lost or deleted.
fn stranded(comparison: &Comparison<'_>) -> Vec<Consequence> {
    let Comparison { before, after, script, .. } = comparison;
    let mut nodes = before.list(NODES, "");
    nodes.retain(|node| script.lost.contains(&key_of(node).name) || !survives(after, NODES, node));
    let hosts: BTreeSet<&str> =
        nodes.iter().filter_map(|node| Node(node).metadata().label(HOSTNAME_LABEL)).collect();

    let mut volumes = if hosts.is_empty() { Vec::new() } else { before.list(VOLUMES, "") };
    volumes
        .retain(|volume| hosts.contains(host(volume)) && text(volume, "/status/phase") == "Bound");
    let consequence = |volume: &Value| {
        let copy = Ownership::of(volume).unwrap_or_default().complete_copy();
        let detail = match copy.filter(|it| !script.lost.contains(&it.node)) {
            Some(copy) => format!("node {} has a standby copy: knarr volumes promote", copy.node),
            None => "no other node has a copy".into(),
        };
        let text = format!("lose its volume with node {}", host(volume));
        // A node that was only deleted may register again.
        Consequence::new(Code::DataStranded, claim_of(volume), text)
            .detail(detail)
            .uncertain_if(script.lost.is_empty())
    };
    volumes.iter().map(consequence).collect()
}

fn claim_of(volume: &Value) -> Reference {
    let [namespace, name] =
        ["/spec/claimRef/namespace", "/spec/claimRef/name"].map(|it| text(volume, it).into());
    Reference { kind: "persistentvolumeclaim".into(), namespace, name }
}

/// The standby copies that their class no longer asks for.
fn discarded_copies(comparison: &Comparison<'_>) -> Vec<Consequence> {
    let discards = |state: &State, volume: &Value| {
        let class = ObjectKey::new("", PersistentVolume(volume).spec().storage_class_name());
        let class = state.get(CLASSES, &class).and_then(|class| from_value(class).ok());
        class.is_some_and(|class| discards_standby_copies(&class))
    };

    let consequence = |volume: &Value| {
        let state = Ownership::of(volume).ok()?;
        let standby = state.complete_copy().or(state.standby).filter(|it| !it.node.is_empty())?;
        let text = format!("lose its standby copy on node {}", standby.node);
        (discards(&comparison.after, volume) && !discards(&comparison.unchanged, volume))
            .then(|| Consequence::new(Code::DataDeleted, claim_of(volume), text))
    };
    comparison.after.list(VOLUMES, "").iter().filter_map(consequence).collect()
}

/// The kept volumes and snapshot contents that the client deletes, or no longer retains.
fn purged(comparison: &Comparison<'_>) -> Vec<Consequence> {
    let is_retained = |object: &Value| text(object, "/spec/deletionPolicy") == "Retain";
    let has_snapshot = |content: &Value| {
        let [namespace, name] = ["namespace", "name"]
            .map(|field| text(content, &format!("/spec/volumeSnapshotRef/{field}")).into());
        comparison.after.get(SNAPSHOTS, &ObjectKey { namespace, name }).is_some()
    };

    let mut found = Vec::new();
    for (kind, resource) in [("keptvolume", RECORDS), ("volumesnapshotcontent", CONTENTS)] {
        for object in comparison.before.list(resource, "") {
            let deleted = Consequence::new(
                Code::DataDeleted,
                reference(kind, &object),
                "be deleted with its data",
            );
            let later = comparison.after.get(resource, &key_of(&object));
            if comparison.is_deleted(kind, &object) && !is_retained(&object) {
                found.push(deleted);
            } else if is_retained(&object)
                && later.is_some_and(|it| !is_retained(&it) && !has_snapshot(&it))
            {
                found.push(deleted.uncertain_if(true));
            }
        }
    }
    found
}

/// The Helm controller does not run, so what a release takes with it is unknown.
fn uninstalled(comparison: &Comparison<'_>) -> Vec<Consequence> {
    let charts = comparison.outcome.writes.deleted.iter().filter(|it| it.kind == "helmchart");
    let text = "be uninstalled with its objects and their data";
    charts
        .map(|it| Consequence::new(Code::ObjectsDeleted, it.clone(), text).uncertain_if(true))
        .collect()
}

/// The objects that go with a deleted namespace or CRD.
fn deleted_contents(comparison: &Comparison<'_>) -> Vec<Consequence> {
    let original = &comparison.copy.cluster;
    let catalog = &original.views().catalog;
    let count = |kind: &Kind, namespace: &str| {
        let stored = original.snapshot().prefix(&kind.namespace_prefix(namespace));
        let is_users = |object: &Value| {
            let metadata = Object(object).metadata();
            metadata.controller().is_none()
                && (kind.custom || !ROUTINE_NAMES.contains(&metadata.name()))
        };
        let count = stored.iter().flat_map(|entry| tree_at(kind, entry)).filter(is_users).count();
        (count > 0)
            .then(|| format!("{count} {}", if count == 1 { &kind.singular } else { &kind.plural }))
    };

    let mut seen = BTreeSet::new();
    let mut kinds = Vec::from_iter(catalog.kinds().filter(|it| it.serves("watch")));
    kinds.retain(|it| !ROUTINE_RESOURCES.contains(&&*it.plural) && seen.insert(it.prefix()));

    let consequence = |object: &Reference| {
        let contents = kinds.iter().filter_map(|kind| match object.kind.as_str() {
            "namespace" if kind.namespaced() => count(kind, &object.name),
            "customresourcedefinition" if format!("{}", kind.group_resource()) == object.name => {
                count(kind, "")
            }
            _ => None,
        });
        let contents: Vec<String> = contents.collect();
        let deleted =
            Consequence::new(Code::ObjectsDeleted, object.clone(), "be deleted with its objects");
        (!contents.is_empty()).then(|| deleted.detail(abbreviated(contents)))
    };
    comparison.outcome.writes.deleted.iter().filter_map(consequence).collect()
}

impl Comparison<'_> {
    /// Whether the client deleted an object.
    fn is_deleted(&self, kind: &str, object: &Value) -> bool {
        self.outcome.writes.deleted.contains(&reference(kind, object))
    }
}
