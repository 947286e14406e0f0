//! `kubectl rollout` for Deployments, DaemonSets and StatefulSets.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::PatchType;
use knarr_api_core::json::{items, text};
use knarr_json_core::{Map, Value, json};

use super::CHANGE_CAUSE;
use crate::patch::{LAST_APPLIED, Patch};
use crate::tree::{group_kind, map_at, name, qualified};
use crate::{Error, Result};

const REVISION: &str = "deployment.kubernetes.io/revision";
/// A rollback leaves these annotations of a Deployment as they are.
const KEPT_ANNOTATIONS: [&str; 6] = [
    LAST_APPLIED,
    REVISION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    Deployment,
    DaemonSet,
    StatefulSet,
}

impl Workload {
    fn of(object: &Value) -> Option<Self> {
        match group_kind(object) {
            ("apps", "Deployment") => Some(Self::Deployment),
            ("apps", "DaemonSet") => Some(Self::DaemonSet),
            ("apps", "StatefulSet") => Some(Self::StatefulSet),
            _ => None,
        }
    }
}

fn kind_name(object: &Value) -> String {
    qualified(group_kind(object).1, group_kind(object).0)
}

fn is_paused(object: &Value) -> bool {
    object["spec"]["paused"] == true
}

pub(super) fn pause(object: &mut Value) -> Result<&'static str> {
    Error::when(Workload::of(object) != Some(Workload::Deployment), "pausing is not supported")?;
    Error::when(is_paused(object), "is already paused")?;
    map_at(object, "/spec").insert("paused".to_string(), true.into());
    Ok("paused")
}

pub(super) fn resume(object: &mut Value) -> Result<&'static str> {
    Error::when(Workload::of(object) != Some(Workload::Deployment), "resuming is not supported")?;
    Error::when(!is_paused(object), "is not paused")?;
    map_at(object, "/spec").remove("paused");
    Ok("resumed")
}

pub(super) fn restart(object: &mut Value, now: Timestamp) -> Result<&'static str> {
    Error::when(Workload::of(object).is_none(), "restarting is not supported")?;
    Error::when(is_paused(object), "can't restart paused deployment (run rollout resume first)")?;
    let key = "kubectl.kubernetes.io/restartedAt";
    let time = Value::from(format!("{now:.0}"));
    map_at(object, "/spec/template/metadata/annotations").insert(key.to_string(), time);
    Ok("restarted")
}

/// The state of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It continues; the line says what is awaited.
    Waiting(String),
    /// It is complete, with this last line.
    Complete(String),
}

/// The line of `rollout status`. A positive `revision` must be a Deployment's current one.
pub fn status(object: &Value, revision: i64) -> Result<Progress> {
    let unknown = || format!("no status viewer has been implemented for {}", kind_name(object));
    let workload = Workload::of(object).ok_or_else(unknown)?;
    let is_rolling = object["spec"]["updateStrategy"]["type"] == "RollingUpdate";
    let problem = "rollout status is only available for RollingUpdate strategy type";
    Error::when(workload != Workload::Deployment && !is_rolling, problem)?;

    let running = revision_of(object);
    if workload == Workload::Deployment && revision > 0 && revision != running {
        let problem = "is different from the running revision";
        return Err(format!("desired revision ({revision}) {problem} ({running})").into());
    }

    let observed = count(object, "observedGeneration");
    let is_stale = object["metadata"]["generation"].as_i64().unwrap_or_default() > observed;
    let waiting =
        |kind: &str| Progress::Waiting(format!("Waiting for {kind} spec update to be observed..."));
    Ok(match workload {
        Workload::Deployment if is_stale => waiting("deployment"),
        Workload::Deployment => deployment_status(object)?,
        Workload::DaemonSet if is_stale => waiting("daemon set"),
        Workload::DaemonSet => daemon_set_status(object),
        Workload::StatefulSet if is_stale || observed == 0 => waiting("statefulset"),
        Workload::StatefulSet => stateful_set_status(object),
    })
}

fn count(object: &Value, field: &str) -> i64 {
    object["status"][field].as_i64().unwrap_or_default()
}

fn deployment_status(object: &Value) -> Result<Progress> {
    let name = name(object);
    let is_late =
        |it: &Value| it["type"] == "Progressing" && it["reason"] == "ProgressDeadlineExceeded";
    let problem = format!("deployment {name:?} exceeded its progress deadline");
    Error::when(items(object, "/status/conditions").any(is_late), &problem)?;

    let wanted = object["spec"]["replicas"].as_i64().unwrap_or_default();
    let total = count(object, "replicas");
    let updated = count(object, "updatedReplicas");
    let available = count(object, "availableReplicas");

    let progress = if updated < wanted {
        format!("{updated} out of {wanted} new replicas have been updated")
    } else if total > updated {
        format!("{} old replicas are pending termination", total - updated)
    } else if available < updated {
        format!("{available} of {updated} updated replicas are available")
    } else {
        return Ok(Progress::Complete(format!("deployment {name:?} successfully rolled out")));
    };
    Ok(Progress::Waiting(format!(
        "Waiting for deployment {name:?} rollout to finish: {progress}..."
    )))
}

fn daemon_set_status(object: &Value) -> Progress {
    let name = name(object);
    let fields = ["desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable"];
    let [wanted, updated, available] = fields.map(|field| count(object, field));
    let what = if updated < wanted {
        format!("{updated} out of {wanted} new pods have been updated")
    } else if available < wanted {
        format!("{available} of {wanted} updated pods are available")
    } else {
        return Progress::Complete(format!("daemon set {name:?} successfully rolled out"));
    };
    Progress::Waiting(format!("Waiting for daemon set {name:?} rollout to finish: {what}..."))
}

fn stateful_set_status(object: &Value) -> Progress {
    let wanted = object["spec"]["replicas"].as_i64().unwrap_or_default();
    let ready = count(object, "readyReplicas");
    let updated = count(object, "updatedReplicas");
    let current = count(object, "currentReplicas");

    let rolling = &object["spec"]["updateStrategy"]["rollingUpdate"];
    let to_update = rolling["partition"].as_i64().map_or(0, |partition| wanted - partition);
    let old = text(object, "/status/currentRevision");
    let new = text(object, "/status/updateRevision");

    if ready < wanted {
        Progress::Waiting(format!("Waiting for {} pods to be ready...", wanted - ready))
    } else if updated < to_update {
        Progress::Waiting(format!(
            "Waiting for partitioned roll out to finish: {updated} out of {to_update} new pods \
             have been updated..."
        ))
    } else if rolling.is_object() {
        let done = "partitioned roll out complete";
        Progress::Complete(format!("{done}: {updated} new pods have been updated..."))
    } else if old != new {
        let waiting = "waiting for statefulset rolling update to complete";
        Progress::Waiting(format!("{waiting} {updated} pods at revision {new}..."))
    } else {
        let done = "statefulset rolling update complete";
        Progress::Complete(format!("{done} {current} pods at revision {old}..."))
    }
}

/// One revision of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision<'a> {
    /// Its number.
    pub number: i64,
    /// The change cause; may be empty.
    pub cause: &'a str,
    /// The Pod template.
    pub template: Value,
    /// The ReplicaSet or ControllerRevision.
    pub record: &'a Value,
}

fn revision_of(object: &Value) -> i64 {
    let annotated = || object["metadata"]["annotations"][REVISION].as_str()?.parse().ok();
    object["revision"].as_i64().or_else(annotated).unwrap_or_default()
}

/// The revisions of a workload, oldest first. `records` are the ReplicaSets of a Deployment's
/// namespace, or else its ControllerRevisions; those of other owners are skipped.
pub fn history<'a>(workload: &Value, records: &'a [Value]) -> Vec<Revision<'a>> {
    let is_owner =
        |it: &Value| it["controller"] == true && it["uid"] == workload["metadata"]["uid"];
    let owned = records.iter().filter(|it| items(it, "/metadata/ownerReferences").any(is_owner));
    let revision = |record: &'a Value| {
        let mut template = record.get("data").unwrap_or(record)["spec"]["template"].clone();
        map_at(&mut template, "").remove("$patch");
        let cause = record["metadata"]["annotations"][CHANGE_CAUSE].as_str().unwrap_or_default();
        Revision { number: revision_of(record), cause, template, record }
    };
    let mut revisions: Vec<_> = owned.map(revision).collect();
    revisions.sort_by_key(|revision| revision.number);
    revisions
}

/// The plan of `rollout undo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undo {
    /// The Pod template of the revision, which `--dry-run=client` describes.
    pub template: Value,
    /// `None` if the workload has this template already.
    pub patch: Option<Patch>,
    /// The text after the workload's name.
    pub outcome: String,
}

/// Returns a workload to a revision, or with 0 to the one before the latest.
pub fn undo(workload: &Value, records: &[Value], to_revision: i64) -> Result<Undo> {
    let unknown = || format!("no rollbacker has been implemented for {:?}", kind_name(workload));
    let is_deployment = Workload::of(workload).ok_or_else(unknown)? == Workload::Deployment;

    let revisions = history(workload, records);
    let revision = match to_revision {
        0 => revisions.iter().nth_back(1),
        _ => revisions.iter().find(|it| it.number == to_revision),
    };
    let revision = revision.ok_or_else(|| match to_revision {
        0 if is_deployment => {
            format!("no rollout history found for deployment {:?}", name(workload))
        }
        0 => "no last revision to roll back to".to_string(),
        _ => format!("unable to find specified revision {to_revision} in history"),
    })?;
    Error::when(
        is_paused(workload),
        "you cannot rollback a paused deployment; resume it first with 'kubectl rollout resume' \
         and try again",
    )?;

    let template = revision.template.clone();
    let wanted = comparable(&revision.template);
    if wanted == comparable(&workload["spec"]["template"]) {
        let outcome =
            format!("skipped rollback (current template already matches revision {to_revision})");
        return Ok(Undo { template, patch: None, outcome });
    }

    let patch = if is_deployment {
        deployment_patch(workload, revision.record, wanted)
    } else {
        Patch { kind: PatchType::Strategic, body: revision.record["data"].clone() }
    };
    Ok(Undo { template, patch: Some(patch), outcome: "rolled back".to_string() })
}

/// A template without `pod-template-hash`, and without the null that older servers wrote.
fn comparable(template: &Value) -> Value {
    let mut template = template.clone();
    map_at(&mut template, "/metadata").remove("creationTimestamp");
    map_at(&mut template, "/metadata/labels").remove("pod-template-hash");
    template
}

fn deployment_patch(deployment: &Value, replica_set: &Value, template: Value) -> Patch {
    let mut annotations = Map::new();
    for (object, is_kept) in [(deployment, true), (replica_set, false)] {
        let entries = object["metadata"]["annotations"].as_object().into_iter().flatten();
        let chosen = entries.filter(|(key, _)| KEPT_ANNOTATIONS.contains(&key.as_str()) == is_kept);
        annotations.extend(chosen.map(|(key, value)| (key.clone(), value.clone())));
    }

    let body = json!([
        {"op": "replace", "path": "/spec/template", "value": template},
        {"op": "replace", "path": "/metadata/annotations", "value": annotations},
    ]);
    Patch { kind: PatchType::Json, body }
}
