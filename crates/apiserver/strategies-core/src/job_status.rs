//! Validation of a Job's status (upstream's `ValidateJobStatusUpdate`), which an external
//! controller writes if `spec.managedBy` names one. A rule applies only when its fields change, so
//! a status that was already invalid can still be updated.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_json_core::Value;

use crate::batch::{count_indexes, index_interval};
use crate::part::Part;

/// A Job before and after a status update.
struct Update<'v> {
    new: &'v Value,
    old: &'v Value,
}

pub(crate) fn validate(job: &Value, live: &Value, out: &mut Vec<Cause>) {
    let status = Part::root(job).get("status");
    let update = Update { new: job, old: live };
    validate_counters(&status, out);
    validate_uncounted(&status.get("uncountedTerminatedPods"), out);
    update.ends(&status, out);
    update.validate_times(&status, out);
    update.validate_pods_of_finished(&status, out);
    update.validate_indexes(&status, out);
    update.validate_success(&status, out);
    update.validate_transitions(&status, out);
}

fn is_true(job: &Value, kind: &str) -> bool {
    has(job, kind, "True")
}

fn has(job: &Value, kind: &str, status: &str) -> bool {
    let mut conditions = job["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|one| one["type"] == kind && one["status"] == status)
}

fn is_finished(job: &Value) -> bool {
    is_true(job, "Complete") || is_true(job, "Failed")
}

fn count(part: &Part<'_>) -> i64 {
    part.int().unwrap_or(0)
}

/// Reports an error without a value.
fn wrong(part: &Part<'_>, why: &str, out: &mut Vec<Cause>) {
    part.invalid_struct("", why, out);
}

fn validate_counters(status: &Part<'_>, out: &mut Vec<Cause>) {
    for counter in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.get(counter).nonnegative(out);
    }
}

fn validate_uncounted(pods: &Part<'_>, out: &mut Vec<Cause>) {
    let mut seen = Vec::new();
    for uid in ["succeeded", "failed"].into_iter().flat_map(|list| pods.get(list).items()) {
        match uid.text() {
            "" => uid.invalid("must not be empty", out),
            text if seen.contains(&text) => uid.duplicate(uid.value, out),
            text => seen.push(text),
        }
    }
}

impl Update<'_> {
    fn changes(&self, field: &str) -> bool {
        self.new["status"][field] != self.old["status"][field]
    }

    fn condition_changed(&self, condition: &str) -> bool {
        is_true(self.new, condition) != is_true(self.old, condition)
    }

    fn turns_finished(&self) -> bool {
        is_finished(self.new) != is_finished(self.old)
    }

    /// Validates the terminal conditions, and the conditions that must precede them.
    fn ends(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let conditions = status.get("conditions");
        let is = |kind: &str| is_true(self.new, kind);
        let any_changed =
            |kinds: [&str; 2]| kinds.into_iter().any(|kind| self.condition_changed(kind));
        if any_changed(["Complete", "Failed"]) && is("Complete") && is("Failed") {
            wrong(&conditions, "cannot set Complete=True and Failed=true conditions", out);
        }
        if any_changed(["Complete", "FailureTarget"]) && is("Complete") && is("FailureTarget") {
            wrong(&conditions, "cannot set Complete=True and FailureTarget=true conditions", out);
        }
    }

    fn validate_times(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let [start, end] = ["startTime", "completionTime"].map(|field| status.get(field));
        let is_complete = is_true(self.new, "Complete");

        if self.condition_changed("Complete") || self.changes("completionTime") {
            if end.is_set() && !is_complete {
                let detail = "cannot set completionTime when there is no Complete=True condition";
                end.invalid(detail, out);
            }
            if !end.is_set() && is_complete {
                end.required("completionTime is required for Complete jobs", out);
            }
        }

        let has_time_changed = self.changes("startTime") || self.changes("completionTime");
        // Timestamps in the same format compare as strings.
        if has_time_changed && start.is_set() && end.is_set() && end.text() < start.text() {
            end.invalid("must be equal to or after `startTime`", out);
        }

        let conditions = status.get("conditions");
        let has_condition = |kind: &str| is_true(self.new, kind);
        if (self.condition_changed("Failed") || self.changes("failedIndexes"))
            && has_condition("Failed")
            && !has_condition("FailureTarget")
        {
            let detail =
                "cannot set Failed=True condition without the FailureTarget=true condition";
            wrong(&conditions, detail, out);
        }

        if (self.condition_changed("Complete") || self.condition_changed("SuccessCriteriaMet"))
            && is_complete
            && !has_condition("SuccessCriteriaMet")
        {
            let detail =
                "cannot set Complete=True condition without the SuccessCriteriaMet=true condition";
            wrong(&conditions, detail, out);
        }
    }

    fn validate_pods_of_finished(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        if !is_finished(self.new) {
            return;
        }

        let is_affected = |field: &str| self.turns_finished() || self.changes(field);
        let [active, start, pods] =
            ["active", "startTime", "uncountedTerminatedPods"].map(|field| status.get(field));
        if is_affected("active") && count(&active) > 0 {
            active.invalid("active>0 is invalid for finished job", out);
        }

        let spec = &self.new["spec"];
        let never_ran = spec["suspend"] == true && spec["completions"] == 0;
        if is_affected("startTime") && !never_ran && !start.is_set() {
            start.required("startTime is required for finished job", out);
        }

        let has_uncounted = !pods.get("succeeded").is_empty() || !pods.get("failed").is_empty();
        if is_affected("uncountedTerminatedPods") && has_uncounted {
            let shown = pods.go_struct(&[("Succeeded", "succeeded"), ("Failed", "failed")]);
            pods.invalid_struct(&shown, "must be empty for finished job", out);
        }
    }

    fn validate_indexes(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let spec = &self.new["spec"];
        let [completed, failed] =
            ["completedIndexes", "failedIndexes"].map(|field| status.get(field));
        let is_completed_changed = self.changes("completedIndexes");
        let is_failed_changed = self.changes("failedIndexes");
        let completions = spec["completions"].as_i64();
        let has_limit_per_index = spec["backoffLimitPerIndex"].is_i64();

        let check_syntax = |list: &Part<'_>, what: &str, out: &mut Vec<Cause>| {
            let count = completions.map(|completions| count_indexes(list.text(), completions));
            if let Some(Err(detail)) = count {
                list.invalid(&format!("error parsing {what}: {detail}"), out);
            }
        };
        if is_completed_changed {
            check_syntax(&completed, "completedIndexes", out);
        }
        if is_failed_changed && has_limit_per_index && failed.is_set() {
            check_syntax(&failed, "failedIndexes", out);
        }

        if is_completed_changed && !completed.is_empty() && spec["completionMode"] != "Indexed" {
            let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
            completed.invalid(detail, out);
        }
        if is_failed_changed && !has_limit_per_index && failed.is_set() {
            let detail = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
            failed.invalid(detail, out);
        }

        if (is_completed_changed || is_failed_changed)
            && let Some(completions) = completions
            && let Some(index) = overlap(completed.text(), failed.text(), completions)
        {
            let detail = format!("failedIndexes and completedIndexes overlap at index: {index}");
            failed.invalid(&detail, out);
        }

        self.validate_terminating_and_ready(status, out);
    }

    fn validate_terminating_and_ready(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let terminating = status.get("terminating");
        let is_affected = self.turns_finished() || self.changes("terminating");
        if is_affected && is_finished(self.new) && count(&terminating) > 0 {
            terminating.invalid("terminating>0 is invalid for finished job", out);
        }

        let ready = status.get("ready");
        let active = status.get("active");
        if (self.changes("ready") || self.changes("active")) && count(&ready) > count(&active) {
            ready.invalid("cannot set more ready pods than active", out);
        }
    }

    fn validate_success(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let conditions = status.get("conditions");
        let has_condition = |kind: &str| is_true(self.new, kind);
        let is_met = has_condition("SuccessCriteriaMet");

        if is_met && has_condition("Failed") {
            let detail = "cannot set SuccessCriteriaMet=True and Failed=true conditions";
            wrong(&conditions, detail, out);
        }
        if is_met && has_condition("FailureTarget") {
            let detail = "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions";
            wrong(&conditions, detail, out);
        }
        if !is_met && has_condition("Complete") && self.new["spec"]["successPolicy"].is_object() {
            let detail = "cannot set Complete=True for Job with SuccessPolicy unless \
                          SuccessCriteriaMet=True";
            wrong(&conditions, detail, out);
        }
    }

    /// Validates that terminal conditions stay and counters do not decrease.
    fn validate_transitions(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let conditions = status.get("conditions");
        let was = |kind: &str| is_true(self.old, kind);
        let is = |kind: &str| is_true(self.new, kind);
        for kind in ["Failed", "Complete", "FailureTarget"] {
            if was(kind) && !is(kind) {
                let detail = format!("cannot disable the terminal {kind}=True condition");
                wrong(&conditions, &detail, out);
            }
        }

        self.validate_counter_changes(status, out);
        self.validate_time_changes(status, out);

        if was("SuccessCriteriaMet") && !is("SuccessCriteriaMet") {
            wrong(&conditions, "cannot disable the SuccessCriteriaMet=True condition", out);
        }
        if was("Complete") && !was("SuccessCriteriaMet") && is("SuccessCriteriaMet") {
            let detail = "cannot set SuccessCriteriaMet=True for Job already has Complete=true \
                          conditions";
            wrong(&conditions, detail, out);
        }
    }

    fn validate_counter_changes(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let spec = &self.new["spec"];
        let is_elastic =
            spec["completionMode"] == "Indexed" && spec["completions"] == spec["parallelism"];

        for counter in ["failed", "succeeded"] {
            let current = status.get(counter);
            let before = self.old["status"][counter].as_i64().unwrap_or(0);
            // Scaling down an elastic Indexed Job may drop succeeded indexes.
            if count(&current) < before && !(counter == "succeeded" && is_elastic) {
                let detail = format!("cannot decrease the {counter} counter");
                current.invalid_as(&count(&current).into(), &detail, out);
            }
        }
    }

    fn validate_time_changes(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let old = &self.old["status"];
        let end = status.get("completionTime");
        if end.is_set() && !old["completionTime"].is_null() && self.changes("completionTime") {
            end.invalid("field is immutable", out);
        }

        let spec = &self.new["spec"];
        let is_resuming = is_true(self.old, "Suspended") && has(self.new, "Suspended", "False");
        let has_start_changed = !old["startTime"].is_null() && self.changes("startTime");
        if has_start_changed && !is_resuming && spec["suspend"] != true {
            let detail = "field is immutable for unsuspended job once set";
            status.get("startTime").invalid(detail, out);
        }
    }
}

/// The first index in both lists. Invalid intervals are ignored.
fn overlap(done: &str, failed: &str, completions: i64) -> Option<i64> {
    let intervals = |text: &str| -> Vec<(i64, i64)> {
        text.split(',').filter_map(|interval| index_interval(interval, completions).ok()).collect()
    };
    let mut done = intervals(done).into_iter().peekable();
    let mut failed = intervals(failed).into_iter().peekable();

    while let Some(&(done_first, done_last)) = done.peek()
        && let Some(&(failed_first, failed_last)) = failed.peek()
    {
        if done_first <= failed_last && failed_first <= done_last {
            return Some(done_first.max(failed_first));
        }
        if done_first <= failed_first {
            done.next();
        } else {
            failed.next();
        }
    }
    None
}
