//! Pod control: creates Pods from a template and deletes them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_reconcile_core::{CachedObject, Ctx, Event, EventKind, Plan, Write};
use serde_json::{Value, json};

use crate::controller_ref::Owner;
use crate::fields::{PODS, suffix};

/// At most so many Pods are created or deleted at a time.
pub(crate) const BURST: usize = 500;
/// So much of a prefix fits before the letters that make a name unique.
const LONGEST_PREFIX: usize = 58;

impl Owner<'_> {
    /// A Pod of a template with a name of its own.
    pub(crate) fn pod(&self, template: &Value, name: String) -> Value {
        let mut metadata = json!({"name": name, "namespace": self.row.key.namespace,
            "ownerReferences": [self.reference()]});
        for part in ["labels", "annotations", "finalizers"] {
            if let Some(value) = template["metadata"].get(part) {
                metadata[part] = value.clone();
            }
        }
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]})
    }

    /// A Pod of a template whose name is the owner's and five letters that depend on the seed.
    pub(crate) fn random_pod(&self, template: &Value, ctx: &Ctx<'_>, at: u64) -> Value {
        self.prefixed_pod(template, &format!("{}-", self.row.key.name), ctx, at)
    }

    /// The same with another prefix.
    pub(crate) fn prefixed_pod(
        &self,
        template: &Value,
        prefix: &str,
        ctx: &Ctx<'_>,
        at: u64,
    ) -> Value {
        let start = &prefix[..prefix.len().min(LONGEST_PREFIX)];
        let name = format!("{start}{}", suffix(ctx.seed.wrapping_add(at)));
        let mut pod = self.pod(template, name);
        pod["metadata"]["generateName"] = prefix.into();
        pod
    }

    pub(crate) fn event(&self, kind: EventKind, reason: &'static str, message: String) -> Event {
        Event::about(self.row, self.api_version, self.kind, kind, reason, message)
    }

    /// Creates Pods in a slow start (stages of 1, 2, 4, …), so that a template which is always
    /// refused costs one request.
    pub(crate) fn create_pods(
        &self,
        mut plan: Plan,
        pods: impl IntoIterator<Item = Value>,
    ) -> Plan {
        let mut pods = pods.into_iter().take(BURST).peekable();
        let mut batch = 1;
        while pods.peek().is_some() {
            let mut writes = Vec::new();
            for pod in pods.by_ref().take(batch) {
                let name = pod["metadata"]["name"].as_str().unwrap_or_default();
                let message = format!("Created pod: {name}");
                plan.events.push(self.event(EventKind::Normal, "SuccessfulCreate", message));
                writes.push(Write::create(PODS, &self.row.key.namespace, pod));
            }
            plan = plan.then(writes);
            batch *= 2;
        }
        let refusal = self.event(EventKind::Warning, "FailedCreate", "Error creating: ".into());
        plan.on_refusal = Some(refusal);
        plan
    }

    /// Deletes Pods, all at once.
    pub(crate) fn delete_pods<'p>(
        &self,
        mut plan: Plan,
        pods: impl IntoIterator<Item = &'p CachedObject>,
    ) -> Plan {
        let mut writes = Vec::new();
        for pod in pods.into_iter().take(BURST) {
            let message = format!("Deleted pod: {}", pod.key.name);
            plan.events.push(self.event(EventKind::Normal, "SuccessfulDelete", message));
            writes.push(Write::delete(PODS, pod));
        }
        let refusal = self.event(EventKind::Warning, "FailedDelete", "Error deleting: ".into());
        plan.on_refusal = Some(refusal);
        plan.then(writes)
    }
}
