//! Deployment status: replica counts, availability and rollout progress.

use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::SignedDuration;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Plan, Write};

use super::model::Rollout;
use super::rollout::failure;
use crate::conditions;
use crate::fields::{DEPLOYMENTS, count, int, text, time};

const PROGRESSING: &str = "Progressing";
const DONE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";

impl Rollout<'_> {
    /// Updates the Progressing condition on pause and resume, so that paused time does not count
    /// towards the deadline.
    pub(super) fn paused_condition(&self) -> Option<Plan> {
        self.deployment.deadline?;
        let mut all = self.conditions();
        let reason = conditions::find(&all, PROGRESSING).map(|c| text(c, "/reason"));
        let (reason, message) = match (reason, self.deployment.paused) {
            (Some(TIMED_OUT), _) => return None,
            (Some("DeploymentPaused"), false) => ("DeploymentResumed", "Deployment is resumed"),
            (Some("DeploymentPaused"), true) | (_, false) => return None,
            (_, true) => ("DeploymentPaused", "Deployment is paused"),
        };
        let ctx = self.deployment.ctx;
        conditions::set(&mut all, conditions::new(ctx, PROGRESSING, "Unknown", reason, message));
        self.write_conditions(all)
    }

    /// The status counts. Zeros are omitted, as upstream.
    fn counts(&self) -> Value {
        let available = self.status_sum("availableReplicas");
        let unavailable = (self.total() - available).max(0);
        let updated = self.new.as_ref().map_or(0, |set| set.status("replicas"));
        json!({
            "observedGeneration":
                count(int(&self.deployment.tree, "/metadata/generation").unwrap_or(0)),
            "replicas": count(self.status_sum("replicas")),
            "updatedReplicas": count(updated),
            "readyReplicas": count(self.status_sum("readyReplicas")),
            "availableReplicas": count(available),
            "unavailableReplicas": count(unavailable),
            "terminatingReplicas": self.terminating(),
        })
    }

    /// The number of terminating Pods; null while a ReplicaSet does not report it.
    fn terminating(&self) -> Value {
        let unsaid = |set: &super::model::Set<'_>| {
            set.tree["status"]["terminatingReplicas"].is_null()
                && set.status("observedGeneration") != 0
        };
        match self.sets().any(unsaid) {
            true => Value::Null,
            false => self.status_sum("terminatingReplicas").into(),
        }
    }

    fn availability(&self, all: &mut Vec<Value>) {
        let enough = self.deployment.replicas - self.deployment.unavailable;
        let (status, reason, message) = match self.status_sum("availableReplicas") >= enough {
            true => ("True", "MinimumReplicasAvailable", "Deployment has minimum availability."),
            false => (
                "False",
                "MinimumReplicasUnavailable",
                "Deployment does not have minimum availability.",
            ),
        };
        let ctx = self.deployment.ctx;
        conditions::set(all, conditions::new(ctx, "Available", status, reason, message));
    }

    /// Updates the status but not the Progressing condition: while paused, scaling or terminating.
    pub(super) fn plain_status(&self) -> Plan {
        let mut all = self.conditions();
        self.availability(&mut all);
        self.write(self.counts(), all)
    }

    fn write(&self, mut status: Value, all: Vec<Value>) -> Plan {
        status["conditions"] = all.into();
        let write = Write::status(DEPLOYMENTS, self.deployment.row, &status);
        Plan::writes(write.into_iter().collect())
    }

    /// Updates the status and the Progressing condition.
    pub(super) fn rollout_status(&self) -> Plan {
        let counts = self.counts();
        let mut all = self.conditions();
        self.availability(&mut all);
        if self.deployment.deadline.is_none() {
            conditions::remove(&mut all, PROGRESSING);
        } else if !self.completed_before(&counts) {
            self.judge(&counts, &mut all);
        }
        match self.new.iter().chain(&self.old).find_map(failure) {
            Some(mut failure) => {
                failure["lastUpdateTime"] = failure["lastTransitionTime"].clone();
                conditions::set(&mut all, failure);
            }
            None => conditions::remove(&mut all, "ReplicaFailure"),
        }
        let complete = self.complete(&counts);
        let plan = self.write(counts, all);
        match self.deadline_in().filter(|_| !complete) {
            Some(wait) => plan.again_after(wait),
            None => plan,
        }
    }

    /// Whether the rollout was already complete and has no old Pods.
    fn completed_before(&self, counts: &Value) -> bool {
        let conditions = self.conditions();
        let done = conditions::find(&conditions, PROGRESSING).is_some_and(|c| c["reason"] == DONE);
        done && counts["replicas"] == counts["updatedReplicas"]
    }

    fn judge(&self, counts: &Value, all: &mut Vec<Value>) {
        let ctx = self.deployment.ctx;
        let subject = match &self.new {
            Some(set) => format!("ReplicaSet \"{}\"", set.name()),
            None => format!("Deployment \"{}\"", self.deployment.name()),
        };
        let condition = |status, reason, message: &str| {
            conditions::new(ctx, PROGRESSING, status, reason, &format!("{subject} {message}"))
        };
        if self.complete(counts) {
            conditions::set(all, condition("True", DONE, "has successfully progressed."));
        } else if self.progressed(counts) {
            let mut new = condition("True", "ReplicaSetUpdated", "is progressing.");
            // Any progress restarts the deadline, even if the condition is otherwise unchanged.
            if let Some(old) = conditions::find(all, PROGRESSING)
                && old["status"] == "True"
            {
                new["lastTransitionTime"] = old["lastTransitionTime"].clone();
            }
            conditions::remove(all, PROGRESSING);
            all.push(new);
        } else if self.timed_out(all) {
            conditions::set(all, condition("False", TIMED_OUT, "has timed out progressing."));
        }
    }

    /// Whether there are more new, fewer old, more ready or more available Pods than before.
    fn progressed(&self, counts: &Value) -> bool {
        let before = |field: &str| match field {
            "updatedReplicas" if self.status_predates_new_set() => 0,
            field => self.deployment.status(field),
        };
        let after = |field: &str| counts[field].as_i64().unwrap_or(0);
        let more = |field: &str| after(field) > before(field);
        more("updatedReplicas")
            || more("readyReplicas")
            || more("availableReplicas")
            || after("replicas") - after("updatedReplicas")
                < before("replicas") - before("updatedReplicas")
    }

    /// Whether `status.updatedReplicas` may still count the previous template's Pods, because no
    /// progress of the new ReplicaSet has been recorded.
    fn status_predates_new_set(&self) -> bool {
        let all = self.conditions();
        let Some((condition, new)) = conditions::find(&all, PROGRESSING).zip(self.new.as_ref())
        else {
            return false;
        };
        let subject = text(condition, "/message").strip_prefix("ReplicaSet \"");
        let subject = subject.and_then(|rest| rest.split('"').next());
        condition["reason"] == "NewReplicaSetCreated"
            || subject.is_some_and(|name| name != new.name())
    }

    fn timed_out(&self, all: &[Value]) -> bool {
        let reason = conditions::find(all, PROGRESSING).map(|c| text(c, "/reason"));
        match reason {
            // A complete or timed-out rollout cannot time out.
            None | Some(DONE | TIMED_OUT) => false,
            Some(_) => self.left(all).is_some_and(|left| left.is_negative()),
        }
    }

    /// The time until the progress deadline.
    fn left(&self, all: &[Value]) -> Option<SignedDuration> {
        let since = time(text(conditions::find(all, PROGRESSING)?, "/lastUpdateTime"))?;
        let deadline = SignedDuration::from_secs(self.deployment.deadline?);
        Some(since.saturating_add(deadline).ok()?.duration_since(self.deployment.ctx.now))
    }

    /// The requeue delay for checking the progress deadline.
    fn deadline_in(&self) -> Option<Duration> {
        let all = self.conditions();
        let condition = conditions::find(&all, PROGRESSING)?;
        if condition["reason"] == TIMED_OUT {
            return None;
        }
        let left = self.left(&all)?.max(SignedDuration::ZERO);
        Duration::try_from(left).ok().map(|left| left + Duration::from_secs(1))
    }
}
