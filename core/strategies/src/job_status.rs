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
    counters(&status, out);
    uncounted(&status.get("uncountedTerminatedPods"), out);
    update.ends(&status, out);
    update.times(&status, out);
    update.pods_of_finished(&status, out);
    update.indexes(&status, out);
    update.success(&status, out);
    update.transitions(&status, out);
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

fn counters(status: &Part<'_>, out: &mut Vec<Cause>) {
    for counter in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.get(counter).nonnegative(out);
    }
}

fn uncounted(pods: &Part<'_>, out: &mut Vec<Cause>) {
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

    fn times(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let [start, end] = ["startTime", "completionTime"].map(|field| status.get(field));
        let is_complete = is_true(self.new, "Complete");
        if self.condition_changed("Complete") || self.changes("completionTime") {
            if end.is_set() && !is_complete {
                let why = "cannot set completionTime when there is no Complete=True condition";
                end.invalid(why, out);
            }
            if !end.is_set() && is_complete {
                end.required("completionTime is required for Complete jobs", out);
            }
        }
        let changed = self.changes("startTime") || self.changes("completionTime");
        // Timestamps in the same format compare as strings.
        if changed && start.is_set() && end.is_set() && end.text() < start.text() {
            end.invalid("must be equal to or after `startTime`", out);
        }
        let conditions = status.get("conditions");
        let is = |kind: &str| is_true(self.new, kind);
        if (self.condition_changed("Failed") || self.changes("failedIndexes"))
            && is("Failed")
            && !is("FailureTarget")
        {
            let why = "cannot set Failed=True condition without the FailureTarget=true condition";
            wrong(&conditions, why, out);
        }
        if (self.condition_changed("Complete") || self.condition_changed("SuccessCriteriaMet"))
            && is_complete
            && !is("SuccessCriteriaMet")
        {
            let why =
                "cannot set Complete=True condition without the SuccessCriteriaMet=true condition";
            wrong(&conditions, why, out);
        }
    }

    fn pods_of_finished(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        if !is_finished(self.new) {
            return;
        }
        let concerns = |field: &str| self.turns_finished() || self.changes(field);
        let [active, start, pods] =
            ["active", "startTime", "uncountedTerminatedPods"].map(|field| status.get(field));
        if concerns("active") && count(&active) > 0 {
            active.invalid("active>0 is invalid for finished job", out);
        }
        let spec = &self.new["spec"];
        let never_ran = spec["suspend"] == true && spec["completions"] == 0;
        if concerns("startTime") && !never_ran && !start.is_set() {
            start.required("startTime is required for finished job", out);
        }
        let lists = ["succeeded", "failed"].map(|list| pods.get(list));
        if concerns("uncountedTerminatedPods") && lists.iter().any(|list| !list.is_empty()) {
            let shown = pods.go_struct(&[("Succeeded", "succeeded"), ("Failed", "failed")]);
            pods.invalid_struct(&shown, "must be empty for finished job", out);
        }
    }

    fn indexes(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let spec = &self.new["spec"];
        let [done, failed] = ["completedIndexes", "failedIndexes"].map(|field| status.get(field));
        let [done_changes, failed_changes] =
            ["completedIndexes", "failedIndexes"].map(|field| self.changes(field));
        let completions = spec["completions"].as_i64();
        let per_index = spec["backoffLimitPerIndex"].is_i64();
        let parsed = |list: &Part<'_>, what: &str, out: &mut Vec<Cause>| {
            let count = completions.map(|most| count_indexes(list.text(), most));
            if let Some(Err(why)) = count {
                list.invalid(&format!("error parsing {what}: {why}"), out);
            }
        };
        if done_changes {
            parsed(&done, "completedIndexes", out);
        }
        if failed_changes && per_index && failed.is_set() {
            parsed(&failed, "failedIndexes", out);
        }
        if done_changes && !done.is_empty() && spec["completionMode"] != "Indexed" {
            let why = "cannot set non-empty completedIndexes when non-indexed completion mode";
            done.invalid(why, out);
        }
        if failed_changes && !per_index && failed.is_set() {
            let why = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
            failed.invalid(why, out);
        }
        let both = completions.filter(|_| done_changes || failed_changes);
        if let Some(index) = both.and_then(|most| overlap(done.text(), failed.text(), most)) {
            let why = format!("failedIndexes and completedIndexes overlap at index: {index}");
            failed.invalid(&why, out);
        }
        let [ready, active, terminating] =
            ["ready", "active", "terminating"].map(|field| status.get(field));
        if (self.turns_finished() || self.changes("terminating"))
            && is_finished(self.new)
            && count(&terminating) > 0
        {
            terminating.invalid("terminating>0 is invalid for finished job", out);
        }
        if (self.changes("ready") || self.changes("active")) && count(&ready) > count(&active) {
            ready.invalid("cannot set more ready pods than active", out);
        }
    }

    fn success(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let conditions = status.get("conditions");
        let is = |kind: &str| is_true(self.new, kind);
        let met = is("SuccessCriteriaMet");
        if met && is("Failed") {
            let why = "cannot set SuccessCriteriaMet=True and Failed=true conditions";
            wrong(&conditions, why, out);
        }
        if met && is("FailureTarget") {
            let why = "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions";
            wrong(&conditions, why, out);
        }
        if !met && is("Complete") && self.new["spec"]["successPolicy"].is_object() {
            let why = "cannot set Complete=True for Job with SuccessPolicy unless \
                       SuccessCriteriaMet=True";
            wrong(&conditions, why, out);
        }
    }

    /// Validates that terminal conditions stay and counters do not decrease.
    fn transitions(&self, status: &Part<'_>, out: &mut Vec<Cause>) {
        let conditions = status.get("conditions");
        let was = |kind: &str| is_true(self.old, kind);
        let is = |kind: &str| is_true(self.new, kind);
        for kind in ["Failed", "Complete", "FailureTarget"] {
            if was(kind) && !is(kind) {
                let why = format!("cannot disable the terminal {kind}=True condition");
                wrong(&conditions, &why, out);
            }
        }
        let spec = &self.new["spec"];
        let elastic =
            spec["completionMode"] == "Indexed" && spec["completions"] == spec["parallelism"];
        for counter in ["failed", "succeeded"] {
            let now = status.get(counter);
            let before = self.old["status"][counter].as_i64().unwrap_or(0);
            if count(&now) < before && !(counter == "succeeded" && elastic) {
                let why = format!("cannot decrease the {counter} counter");
                now.invalid_as(&count(&now).into(), &why, out);
            }
        }
        let old = &self.old["status"];
        let end = status.get("completionTime");
        if end.is_set() && !old["completionTime"].is_null() && self.changes("completionTime") {
            end.invalid("field is immutable", out);
        }
        let resumes = was("Suspended") && has(self.new, "Suspended", "False");
        let moves = !old["startTime"].is_null() && self.changes("startTime");
        if moves && !resumes && spec["suspend"] != true {
            let why = "field is immutable for unsuspended job once set";
            status.get("startTime").invalid(why, out);
        }
        if was("SuccessCriteriaMet") && !is("SuccessCriteriaMet") {
            wrong(&conditions, "cannot disable the SuccessCriteriaMet=True condition", out);
        }
        if was("Complete") && !was("SuccessCriteriaMet") && is("SuccessCriteriaMet") {
            let why = "cannot set SuccessCriteriaMet=True for Job already has Complete=true \
                       conditions";
            wrong(&conditions, why, out);
        }
    }
}

/// The first index in both lists. Invalid intervals are ignored.
fn overlap(done: &str, failed: &str, completions: i64) -> Option<i64> {
    let intervals = |text: &str| -> Vec<(i64, i64)> {
        text.split(',').filter_map(|one| index_interval(one, completions).ok()).collect()
    };
    let done = intervals(done);
    let failed = intervals(failed);
    let mut done = done.iter().peekable();
    let mut failed = failed.iter().peekable();
    while let (Some(a), Some(b)) = (done.peek(), failed.peek()) {
        if a.0 <= b.1 && b.0 <= a.1 {
            return Some(a.0.max(b.0));
        }
        if a.0 <= b.0 {
            done.next()
        } else {
            failed.next()
        };
    }
    None
}
