//! The fields of a Pod that the Job controller reads.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_json_core::Value;
use knarr_reconcile_core::CachedObject;

use super::{FINALIZER, IGNORED_FAILURES, INDEX, INDEX_FAILURES};
use crate::facts::{Phase, Pod};
use crate::fields::{int, items, text, time};

/// The result of a Job's `podFailurePolicy` for a failed Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The failure counts towards the back-off limit.
    Counts,
    /// The failure does not count.
    Ignored,
    /// The Pod's index fails.
    FailsIndex,
    /// The Job fails, with this message.
    FailsJob(String),
}

#[derive(Clone, Copy)]
pub(super) struct JobPod<'a> {
    pub(super) row: &'a CachedObject,
    pub(super) facts: &'a Pod,
}

impl<'a> JobPod<'a> {
    pub(super) fn new(row: &'a CachedObject) -> Self {
        Self { row, facts: Pod::of(row) }
    }

    /// Whether it has the tracking finalizer.
    pub(super) fn is_tracked(&self) -> bool {
        self.row.meta.has_finalizer(FINALIZER)
    }

    pub(super) fn is_active(&self) -> bool {
        !self.facts.finished() && !self.row.meta.deleting()
    }

    pub(super) fn is_terminating(&self) -> bool {
        !self.facts.finished() && self.row.meta.deleting()
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.facts.phase == Phase::Succeeded
    }

    /// Its completion index.
    pub(super) fn index(&self) -> Option<i64> {
        self.row.meta.labels.get(INDEX)?.parse::<u32>().ok().map(i64::from)
    }

    /// The numbers of counted and of ignored failures that the Pod's index had before this Pod.
    pub(super) fn failures_before(&self) -> [i64; 2] {
        let annotations = self.row.tree()["metadata"]["annotations"].take();
        let number = |key: &str| annotations[key].as_str().and_then(|text| text.parse().ok());
        [INDEX_FAILURES, IGNORED_FAILURES].map(|key| number(key).unwrap_or(0))
    }

    /// When its last container terminated; or else when it became unready, its deletion was
    /// requested, or it was created.
    pub(super) fn finished_at(&self) -> Option<Timestamp> {
        let tree = self.row.tree();
        let ends: Vec<Option<Timestamp>> = items(&tree, "/status/containerStatuses")
            .map(|status| time(text(status, "/state/terminated/finishedAt")))
            .collect();
        let last = ends.iter().all(Option::is_some).then(|| ends.iter().flatten().max().copied());
        let mut conditions = items(&tree, "/status/conditions");
        let unready = conditions.find(|one| one["type"] == "Ready" && one["status"] == "False");
        let unready = unready.and_then(|one| time(text(one, "/lastTransitionTime")));
        let grace = int(&tree, "/metadata/deletionGracePeriodSeconds").unwrap_or(0);
        let deleted = self.row.meta.deletion_timestamp;
        let deleted = deleted.and_then(|at| at.checked_sub(SignedDuration::from_secs(grace)).ok());
        last.flatten().or(unready).or(deleted).or(self.row.meta.creation_timestamp)
    }

    /// Applies the first matching rule of `podFailurePolicy`.
    pub(super) fn judge(&self, rules: &[Value]) -> Failure {
        if rules.is_empty() {
            return Failure::Counts;
        }
        let tree = self.row.tree();
        let mut fitting = rules.iter().enumerate().filter_map(|(at, rule)| {
            let why = match rule.get("onExitCodes").filter(|codes| codes.is_object()) {
                Some(codes) => self.exit(&tree, codes),
                None => self.condition(&tree, rule),
            };
            Some((at, rule, why?))
        });
        let Some((at, rule, why)) = fitting.next() else { return Failure::Counts };
        match text(rule, "/action") {
            "Ignore" => Failure::Ignored,
            "FailIndex" => Failure::FailsIndex,
            "FailJob" => Failure::FailsJob(format!("{why} matching FailJob rule at index {at}")),
            _ => Failure::Counts,
        }
    }

    /// The container whose exit code matches `onExitCodes`.
    fn exit(&self, tree: &Value, codes: &Value) -> Option<String> {
        let lists = ["/status/containerStatuses", "/status/initContainerStatuses"];
        let mut all = lists.into_iter().flat_map(|list| items(tree, list));
        all.find_map(|status| {
            let code = int(status, "/state/terminated/exitCode").filter(|code| *code != 0)?;
            let name = codes.get("containerName").filter(|name| !name.is_null());
            let listed = items(codes, "/values").any(|value| *value == code);
            let fits = name.is_none_or(|name| *name == status["name"])
                && listed == (codes["operator"] == "In");
            let (container, name) = (text(status, "/name"), &self.row.key);
            fits.then(|| {
                format!("Container {container} for pod {name} failed with exit code {code}")
            })
        })
    }

    fn condition(&self, tree: &Value, rule: &Value) -> Option<String> {
        let mut conditions = items(tree, "/status/conditions");
        let wanted = |condition: &&Value| {
            let same = |pattern: &Value| {
                let status = pattern.get("status").filter(|status| !status.is_null());
                pattern["type"] == condition["type"]
                    && condition["status"] == *status.unwrap_or(&"True".into())
            };
            items(rule, "/onPodConditions").any(same)
        };
        let condition = conditions.find(wanted)?;
        Some(format!("Pod {} has condition {}", self.row.key, text(condition, "/type")))
    }
}
