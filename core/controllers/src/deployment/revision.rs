//! Deployment revisions: each rolled-out template has a number and a ReplicaSet named by its hash.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{EventKind, InformerCache, Plan, Write};

use super::model::{DESIRED, HASH, MAX, REVISION, Rollout, Set};
use crate::conditions;
use crate::fields::{DEPLOYMENTS, REPLICA_SETS, fnv, items, safe_encode};

const HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// The maximum length of the revision history annotation, in characters.
const MAX_HISTORY: usize = 2000;
/// Annotations of a Deployment that are not copied to its ReplicaSets.
const OWN: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    HISTORY,
    DESIRED,
    MAX,
    "deprecated.deployment.rollback.to",
];

impl Rollout<'_> {
    fn next_revision(&self) -> i64 {
        self.old.iter().map(Set::revision).max().unwrap_or(0) + 1
    }

    /// The annotations that are copied to its ReplicaSets.
    fn passed_on(&self) -> Vec<(String, String)> {
        let annotations = self.deployment.tree["metadata"]["annotations"].as_object();
        let passed = annotations.into_iter().flatten().filter(|(key, _)| !OWN.contains(&&***key));
        passed
            .filter_map(|(key, value)| Some((key.to_string(), value.as_str()?.to_owned())))
            .collect()
    }

    /// Updates the new ReplicaSet's annotations and the Deployment's revision.
    pub(super) fn record_revision(&mut self) -> Option<Plan> {
        let (next, passed) = (self.next_revision(), self.passed_on());
        let set = self.new.as_mut()?;
        for (key, value) in &passed {
            set.annotate(key, value);
        }
        renumber(set, next);
        let min_ready = self.deployment.min_ready;
        if set.tree["spec"]["minReadySeconds"].as_i64().unwrap_or(0) != min_ready {
            set.tree["spec"]["minReadySeconds"] = min_ready.into();
            set.changed = true;
        }
        let revision = set.annotation(REVISION).unwrap_or_default().to_owned();
        let message = format!("Found new replica set \"{}\"", set.name());
        if let Some(plan) = self.changes() {
            return Some(plan);
        }
        let mut tree = self.deployment.tree.clone();
        if tree["metadata"]["annotations"][REVISION] != revision.as_str() {
            tree["metadata"]["annotations"][REVISION] = revision.into();
            // Through the status subresource, an annotation does not raise the generation.
            let write = Write::put_exact(DEPLOYMENTS, self.deployment.row, "status", tree);
            return Some(Plan::writes([write].into()));
        }
        let mut conditions = self.conditions();
        if self.deployment.deadline.is_none()
            || conditions::find(&conditions, "Progressing").is_some()
        {
            return None;
        }
        let ctx = self.deployment.ctx;
        conditions.push(conditions::new(
            ctx,
            "Progressing",
            "True",
            "FoundNewReplicaSet",
            &message,
        ));
        self.write_conditions(conditions)
    }

    pub(super) fn conditions(&self) -> Vec<Value> {
        items(&self.deployment.tree, "/status/conditions").cloned().collect()
    }

    pub(super) fn write_conditions(&self, conditions: Vec<Value>) -> Option<Plan> {
        let status = json!({"conditions": conditions});
        let write = Write::status(DEPLOYMENTS, self.deployment.row, &status);
        write.map(|write| Plan::writes([write].into()))
    }

    /// Creates the ReplicaSet for a new template.
    pub(super) fn create(&self, view: &InformerCache) -> Plan {
        let deployment = &self.deployment;
        let template = &deployment.tree["spec"]["template"];
        let collisions = deployment.tree["status"]["collisionCount"].as_i64();
        let hash = hash(template, collisions);
        let longest = 253 - 1 - hash.len();
        let base = deployment.name();
        let name = format!("{}-{hash}", &base[..base.len().min(longest)]);
        let namespace = deployment.row.key.namespace.clone();
        if view.get(REPLICA_SETS, &ObjectKey::new(&*namespace, &*name)).is_some() {
            // A hash collision. Raising `collisionCount` changes the next hash.
            let status = json!({"collisionCount": collisions.unwrap_or(0) + 1});
            let write = Write::status(DEPLOYMENTS, deployment.row, &status);
            return Plan::writes(write.into_iter().collect());
        }
        let replicas = self.new_size(0);
        let object = self.new_set(&name, &hash, replicas);
        let failure = format!("Failed to create new replica set \"{name}\": ");
        let create = Write::Create { resource: REPLICA_SETS, namespace, object };
        let message = format!("Scaled up replica set {name} from 0 to {replicas}");
        let scaled = deployment.event(EventKind::Normal, "ScalingReplicaSet", message);
        let scaled = (replicas > 0).then(|| create.reported_by(scaled));
        let create = [create].into();
        let mut plan = match deployment.ctx.refused {
            Some(why) => {
                let why = format!("{failure}{why}");
                let said = self.progressing("False", "ReplicaSetCreateError", &why);
                Plan::none().then(said).then(create)
            }
            None => {
                let made = format!("Created new replica set \"{name}\"");
                let said = self.progressing("True", "NewReplicaSetCreated", &made);
                Plan::none().then(create).then(said)
            }
        };
        plan.on_refusal =
            Some(deployment.event(EventKind::Warning, "ReplicaSetCreateError", failure));
        plan.write_events.extend(scaled);
        plan
    }

    fn progressing(&self, status: &str, reason: &str, message: &str) -> Vec<Write> {
        if self.deployment.deadline.is_none() {
            return Vec::new();
        }
        let mut all = self.conditions();
        let condition =
            conditions::new(self.deployment.ctx, "Progressing", status, reason, message);
        conditions::set(&mut all, condition);
        let status = json!({"conditions": all});
        Write::status(DEPLOYMENTS, self.deployment.row, &status).into_iter().collect()
    }

    fn new_set(&self, name: &str, hash: &str, replicas: i64) -> Value {
        let deployment = &self.deployment;
        let mut template = deployment.tree["spec"]["template"].clone();
        template["metadata"]["labels"][HASH] = hash.into();
        let mut selector = deployment.tree["spec"]["selector"].clone();
        selector["matchLabels"][HASH] = hash.into();
        let mut annotations = json!({
            REVISION: self.next_revision().to_string(),
            DESIRED: deployment.replicas.to_string(),
            MAX: (deployment.replicas + deployment.surge).to_string(),
        });
        for (key, value) in self.passed_on() {
            annotations[key] = value.into();
        }
        let metadata = json!({"name": name, "namespace": deployment.row.key.namespace,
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
fn renumber(set: &mut Set<'_>, next: i64) {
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
