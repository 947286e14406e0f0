//! Deployment revisions: each rolled-out template has a number and a ReplicaSet named by its hash.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{EventKind, InformerCache, Plan, Write};

use super::model::{DESIRED, HASH, MAX, REVISION, ReplicaSet, Rollout};
use crate::conditions;
use crate::fields::{DEPLOYMENTS, REPLICA_SETS, fnv, safe_encode};

const HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// The maximum length of the revision history annotation, in characters.
const MAX_HISTORY: usize = 2000;
/// Annotations of a Deployment that are not copied to its ReplicaSets.
const NOT_COPIED: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    HISTORY,
    DESIRED,
    MAX,
    "deprecated.deployment.rollback.to",
];

impl Rollout<'_> {
    fn next_revision(&self) -> i64 {
        self.old.iter().map(ReplicaSet::revision).max().unwrap_or(0) + 1
    }

    /// The annotations that are copied to its ReplicaSets.
    fn copied_annotations(&self) -> Vec<(String, String)> {
        let annotations = self.deployment.view().metadata().annotations().as_object();
        let copied =
            annotations.into_iter().flatten().filter(|(key, _)| !NOT_COPIED.contains(&&***key));
        copied
            .filter_map(|(key, value)| Some((key.to_string(), value.as_str()?.to_owned())))
            .collect()
    }

    /// Updates the new ReplicaSet's annotations and the Deployment's revision.
    pub(super) fn record_revision(&mut self) -> Option<Plan> {
        let next = self.next_revision();
        let copied = self.copied_annotations();
        let set = self.new.as_mut()?;
        for (key, value) in &copied {
            set.annotate(key, value);
        }
        renumber(set, next);

        let min_ready = self.deployment.min_ready;
        if set.view().spec().min_ready_seconds().unwrap_or(0) != min_ready {
            set.tree["spec"]["minReadySeconds"] = min_ready.into();
            set.changed = true;
        }

        let revision = set.annotation(REVISION).unwrap_or_default().to_owned();
        let message = format!("Found new replica set \"{}\"", set.name());
        self.changes()
            .or_else(|| self.annotate_revision(&revision))
            .or_else(|| self.add_progressing(&message))
    }

    fn annotate_revision(&self, revision: &str) -> Option<Plan> {
        if self.deployment.view().metadata().annotations()[REVISION] == revision {
            return None;
        }

        let mut tree = self.deployment.tree.clone();
        tree["metadata"]["annotations"][REVISION] = revision.into();
        // Through the status subresource, an annotation does not raise the generation.
        let write = Write::put_exact(DEPLOYMENTS, self.deployment.object, "status", tree);
        Some(Plan::writes([write].into()))
    }

    /// Adds the Progressing condition, if a Deployment with a deadline lacks it.
    fn add_progressing(&self, message: &str) -> Option<Plan> {
        let mut conditions = self.conditions();
        if self.deployment.deadline.is_none()
            || conditions::find(&conditions, "Progressing").is_some()
        {
            return None;
        }

        let ctx = self.deployment.ctx;
        conditions.push(conditions::new(ctx, "Progressing", "True", "FoundNewReplicaSet", message));
        self.write_conditions(conditions)
    }

    pub(super) fn conditions(&self) -> Vec<Value> {
        self.deployment.view().status().conditions().to_vec()
    }

    pub(super) fn write_conditions(&self, conditions: Vec<Value>) -> Option<Plan> {
        let status = json!({"conditions": conditions});
        let write = Write::status(DEPLOYMENTS, self.deployment.object, &status);
        write.map(|write| Plan::writes([write].into()))
    }

    /// Creates the ReplicaSet for a new template.
    pub(super) fn create(&self, cache: &InformerCache) -> Plan {
        let deployment = &self.deployment;
        let template = deployment.view().spec().template().json();
        let collisions = deployment.view().status().collision_count();
        let hash = hash(template, collisions);
        // A name has at most 253 characters, including the dash and the hash.
        let longest = 253 - 1 - hash.len();
        let base = deployment.name();
        let name = format!("{}-{hash}", &base[..base.len().min(longest)]);

        let namespace = &deployment.object.key.namespace;
        if cache.get(REPLICA_SETS, &ObjectKey::new(namespace, &*name)).is_some() {
            // A hash collision. Raising `collisionCount` changes the next hash.
            let status = json!({"collisionCount": collisions.unwrap_or(0) + 1});
            let write = Write::status(DEPLOYMENTS, deployment.object, &status);
            return Plan::writes(write.into_iter().collect());
        }

        self.create_named(&name, &hash)
    }

    /// Creates a ReplicaSet, and reports the result in an Event and the Progressing condition.
    fn create_named(&self, name: &str, hash: &str) -> Plan {
        let deployment = &self.deployment;
        let replicas = self.new_size(0);
        let set = self.new_set(name, hash, replicas);
        let create = Write::create(REPLICA_SETS, &deployment.object.key.namespace, set);

        let message = format!("Scaled up replica set {name} from 0 to {replicas}");
        let event = deployment.event(EventKind::Normal, "ScalingReplicaSet", message);
        let scale_event = (replicas > 0).then(|| create.reported_by(event));

        let failure = format!("Failed to create new replica set \"{name}\": ");
        let mut plan = if let Some(why) = deployment.ctx.refused {
            // A rejected write ends the plan, so on a retry the condition goes first.
            let message = format!("{failure}{why}");
            let condition = self.write_progressing("False", "ReplicaSetCreateError", &message);
            Plan::writes(condition).then([create].into())
        } else {
            let message = format!("Created new replica set \"{name}\"");
            let condition = self.write_progressing("True", "NewReplicaSetCreated", &message);
            Plan::writes([create].into()).then(condition)
        };

        plan.on_refusal =
            Some(deployment.event(EventKind::Warning, "ReplicaSetCreateError", failure));
        plan.write_events.extend(scale_event);
        plan
    }

    fn write_progressing(&self, status: &str, reason: &str, message: &str) -> Vec<Write> {
        if self.deployment.deadline.is_none() {
            return Vec::new();
        }
        let mut conditions = self.conditions();
        let condition =
            conditions::new(self.deployment.ctx, "Progressing", status, reason, message);
        conditions::set(&mut conditions, condition);
        let status = json!({"conditions": conditions});
        Write::status(DEPLOYMENTS, self.deployment.object, &status).into_iter().collect()
    }

    fn new_set(&self, name: &str, hash: &str, replicas: i64) -> Value {
        let deployment = &self.deployment;
        let mut template = deployment.view().spec().template().json().clone();
        template["metadata"]["labels"][HASH] = hash.into();
        let mut selector = deployment.view().spec().selector().json().clone();
        selector["matchLabels"][HASH] = hash.into();

        let mut annotations = json!({
            REVISION: self.next_revision().to_string(),
            DESIRED: deployment.replicas.to_string(),
            MAX: (deployment.replicas + deployment.surge).to_string(),
        });
        for (key, value) in self.copied_annotations() {
            annotations[key] = value.into();
        }

        let metadata = json!({"name": name, "namespace": deployment.object.key.namespace,
            "labels": template["metadata"]["labels"], "annotations": annotations,
            "ownerReferences": [self.owner]});
        let mut spec = json!({"replicas": replicas, "selector": selector, "template": template});
        if deployment.min_ready > 0 {
            spec["minReadySeconds"] = deployment.min_ready.into();
        }
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": metadata, "spec": spec})
    }
}

/// Gives a ReplicaSet the newest revision after a rollback, and records its former revision.
fn renumber(set: &mut ReplicaSet<'_>, next: i64) {
    let old = set.annotation(REVISION).unwrap_or_default().to_owned();
    let number = if old.is_empty() { Some(0) } else { old.parse::<i64>().ok() };
    if number.is_none_or(|number| number >= next) {
        return;
    }

    set.annotate(REVISION, &next.to_string());
    if old.is_empty() {
        return;
    }

    let history = set.annotation(HISTORY).unwrap_or_default().to_owned();
    let mut revisions: Vec<&str> = history.split(',').filter(|entry| !entry.is_empty()).collect();
    revisions.push(&old);
    let mut joined = revisions.join(",");
    while joined.len() > MAX_HISTORY && revisions.len() > 1 {
        revisions.remove(0);
        joined = revisions.join(",");
    }
    set.annotate(HISTORY, &joined);
}

/// The template hash: FNV-1a of the template's JSON and the collision count.
fn hash(template: &Value, collisions: Option<i64>) -> String {
    let mut text = template.to_string();
    if let Some(collisions) = collisions {
        text.push_str(&collisions.to_string());
    }
    safe_encode(fnv(&text))
}
