//! Names the change after which an object stopped working. The caller searches the history of
//! [`suspects`] for edits, and diagnoses the object before each.

use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use crate::object::singular;
use crate::workloads::REPLICA_SETS;
use crate::{
    Change, Code, Finding, Object, PODS, Reference, Revision, Snapshot, Target, dependencies, text,
};

const MAX_SUSPECTS: usize = 10;
const MAX_LINES: usize = 20;

/// The objects whose edits may have caused a finding: those that it names, with a Pod's workload,
/// ConfigMaps and Secrets in place of the Pod.
pub fn suspects(finding: &Finding, cluster: &Snapshot) -> Vec<Target> {
    let named = finding.flattened().into_iter().flat_map(|it| &it.objects);
    let objects = named.flat_map(|object| match &*object.kind {
        "pod" => cluster
            .find(PODS, &object.namespace, &object.name)
            .map(|it| of_pod(&it, cluster))
            .unwrap_or_default(),
        "replicaset" | "job" if finding.objects.first() != Some(object) => Vec::new(),
        _ => [object.clone()].into(),
    });

    let mut targets = Vec::new();
    for target in objects.filter_map(|it| Target::find(&it.kind, &it.namespace, &it.name, cluster))
    {
        if !targets.contains(&target) && targets.len() < MAX_SUSPECTS {
            targets.push(target);
        }
    }
    targets
}

fn of_pod(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Reference> {
    let namespace = pod.namespace();
    let name =
        Some(pod.controller()).filter(|it| it["kind"] == "ReplicaSet").map(|it| text(it, "/name"));
    let set = name.and_then(|name| cluster.find(REPLICA_SETS, namespace, name));
    let owners = [set.as_ref().map_or(&Value::Null, Object::controller), pod.controller()];
    let owner = owners.into_iter().find(|owner| owner.is_object()).map_or(pod.reference(), |it| {
        Reference::new(&text(it, "/kind").to_lowercase(), namespace, text(it, "/name"))
    });
    let sources = dependencies::source_names(pod.at("/spec")).into_iter();
    let sources =
        sources.map(|(resource, name)| Reference::new(singular(resource), namespace, name));
    [owner].into_iter().filter(|it| it.kind != "job").chain(sources).collect()
}

/// Whether an object exists and works. A Job or CronJob must have succeeded: one that has just
/// started shows no problem yet.
pub fn works(target: &Target, cluster: &Snapshot) -> bool {
    let status = cluster.try_read(&target.path).map_or(&Value::Null, |tree| &tree["status"]);
    let is_proven = match &*target.resource {
        "jobs.batch" => status["succeeded"].is_u64(),
        "cronjobs.batch" => status["lastSuccessfulTime"].is_string(),
        _ => true,
    };
    is_proven && crate::problem(target, cluster).is_ok_and(|it| it.is_none_or(|it| it.is_suspicion))
}

/// An object without the fields that controllers write; null for null.
pub fn configuration(object: &Value) -> Value {
    let mut object = object.clone();
    let Some(fields) = object.as_object_mut() else { return object };
    fields.remove("status");

    // A restart only shows the effect of an earlier edit.
    if let Some(metadata) =
        object.pointer_mut("/spec/template/metadata").and_then(Value::as_object_mut)
    {
        if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
            annotations.remove("kubectl.kubernetes.io/restartedAt");
        }
        metadata.retain(|_, it| *it != json!({}));
    }

    let mut annotations = object["metadata"]["annotations"].take();
    if let Some(entries) = annotations.as_object_mut() {
        entries.retain(|key, _| {
            !key.starts_with("deployment.kubernetes.io/") && !key.starts_with("pv.kubernetes.io/")
        });
    }

    let metadata = &object["metadata"];
    let mut retained = json!({"name": metadata["name"], "namespace": metadata["namespace"],
        "labels": metadata["labels"], "annotations": annotations});
    if let Some(fields) = retained.as_object_mut() {
        fields.retain(|_, value| !value.is_null() && *value != json!({}));
    }
    object["metadata"] = retained;
    object
}

/// A change of an object's [`configuration`].
#[derive(Clone, Debug)]
pub struct Edit {
    /// The revision and its time, without changes.
    pub revision: Revision,
    /// The object before it; null if it was created.
    pub old: Value,
    /// The object after it; null if it was deleted.
    pub new: Value,
}

impl Edit {
    /// The difference, without the fields that controllers write.
    pub fn change(&self) -> Change {
        let object = if self.new.is_null() { &self.old } else { &self.new };
        let kind = text(object, "/kind");
        let lines = Change::new(kind, &configuration(&self.old), &configuration(&self.new)).lines;
        Change { lines, ..Change::new(kind, &self.old, &self.new) }
    }

    /// Adds it to a finding. `is_proven` says that the problem began with it.
    pub fn add_to(&self, finding: &mut Finding, target: &Target, is_proven: bool) {
        let change = self.change();
        let revision = self.revision.title();
        let start = match is_proven {
            true => "it had no known problem until",
            false => "the last change to these objects was",
        };

        let lines = change.lines.iter().take(MAX_LINES).map(ToString::to_string);
        let ellipsis = (change.lines.len() > MAX_LINES).then(|| "  …".to_string());
        let diff = Finding::detail(lines.chain(ellipsis).collect::<Vec<_>>().join("\n"));

        let is_deletion = self.new.is_null();
        let colon = if is_deletion { "" } else { ":" };
        let message = format!("{start} {revision}, when {}{colon}", change.summary());
        let cause = Finding::new(Code::LastChange, message).about(target.reference());
        let cause = cause.because((!is_deletion).then_some(diff));
        finding.causes.push(cause.suspicion_if(!is_proven));
    }
}
