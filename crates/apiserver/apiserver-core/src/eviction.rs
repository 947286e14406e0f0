//! The Eviction API: Pod deletions that respect PodDisruptionBudgets.
//!
//! The budget is decremented in the transaction that deletes the Pod, so two evictions cannot use
//! the same allowed disruption.

use alloc::format;

use jiff::Timestamp;
use knarr_api_core::{Feature, Features, GroupResource, LabelSelector, Reason, Status};
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::{key_of, set, text, tree};
use knarr_apiserver_context_core::{Context, stored};
use knarr_json_core::{Value, json};
use knarr_strategies_core::ip_port_allocation::Charge;

const BUDGETS: GroupResource<'_> =
    GroupResource { group: "policy", resource: "poddisruptionbudgets" };
const VIOLATES: &str = "Cannot evict pod as it would violate the pod's disruption budget.";
/// The limit on evictions that the disruption controller has not observed yet.
const MAX_DISRUPTED: usize = 2000;

fn number(budget: &Value, field: &str) -> i64 {
    budget["status"][field].as_i64().unwrap_or(0)
}

/// The update of the Pod's PodDisruptionBudget, if one applies. Fails if the budget allows no
/// disruption now.
pub(crate) fn charge_budget(ctx: &Context, pod: &Value) -> Result<Option<Charge>, Status> {
    let is_deleting = !text(pod, "/metadata/deletionTimestamp").is_empty();
    if is_deleting || matches!(text(pod, "/status/phase"), "Succeeded" | "Failed" | "Pending") {
        return Ok(None);
    }

    let Some(kind) = ctx.catalog().preferred(BUDGETS) else { return Ok(None) };
    let namespace = text(pod, "/metadata/namespace");
    let selects = |budget: &Value| {
        let selector = LabelSelector::from_object(&budget["spec"]["selector"]);
        selector.is_some_and(|selector| selector.matches(&pod["metadata"]["labels"]))
    };

    let stored = ctx.snapshot.prefix(&kind.namespace_prefix(namespace));
    stored.iter().try_for_each(|kv| stored::readable(kind, kv))?;
    let budgets = stored.into_iter().filter_map(|kv| Some((tree(&kv.value).ok()?, kv)));
    let mut matching = budgets.filter(|(budget, _)| selects(budget));
    let Some((mut budget, kv)) = matching.next() else { return Ok(None) };
    if matching.next().is_some() {
        let message = "This pod has more than one PodDisruptionBudget, which the eviction \
                       subresource does not support.";
        return Err(Status::new(Reason::Unknown, message));
    }

    if !knarr_views_core::Pod(pod).is_ready() && lets_unhealthy_go(&budget) {
        return Ok(None);
    }
    let name = key_of(kind, &kv.key).name;
    check_disruption_allowed(&name, &budget, ctx.config.features)?;

    record_disruption(&mut budget, text(pod, "/metadata/name"), ctx.now);
    let value = stored::encode(kind, &mut budget);
    Ok(Some(Charge { name, key: kv.key, revision: kv.mod_revision, value }))
}

/// Whether an unhealthy Pod may be evicted regardless of `disruptionsAllowed`.
fn lets_unhealthy_go(budget: &Value) -> bool {
    let healthy = number(budget, "currentHealthy");
    let desired = number(budget, "desiredHealthy");
    budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow"
        || healthy >= desired && desired > 0
}

fn check_disruption_allowed(name: &str, budget: &Value, features: Features) -> Result<(), Status> {
    let generation = budget["metadata"]["generation"].as_i64().unwrap_or(0);
    if number(budget, "observedGeneration") < generation {
        let message =
            format!("The disruption budget {name} is still being processed by the server.");
        return Err(too_many(&message, Some(10)));
    }

    let disrupted_count =
        budget["status"]["disruptedPods"].as_object().map_or(0, knarr_json_core::Map::len);
    if disrupted_count > MAX_DISRUPTED {
        return Err(too_many_unconfirmed(name, features));
    }

    if number(budget, "disruptionsAllowed") > 0 {
        return Ok(());
    }

    let mut conditions = budget["status"]["conditions"].as_array().into_iter().flatten();
    let failed =
        conditions.find(|it| it["type"] == "DisruptionAllowed" && it["reason"] == "SyncFailed");
    let healthy = number(budget, "currentHealthy");
    let desired = number(budget, "desiredHealthy");
    let message = match failed {
        Some(failed) => format!(
            "The disruption budget {name} does not allow evicting pods currently because it failed \
             sync: {}",
            text(failed, "/message")
        ),
        None if healthy <= desired => format!(
            "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently"
        ),
        None => format!("The disruption budget {name} does not allow evicting pods currently"),
    };
    Err(too_many(&message, None))
}

fn too_many_unconfirmed(name: &str, features: Features) -> Status {
    let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
    let mut status = Status::forbidden(BUDGETS, name, why);

    if features.has(Feature::EvictionForbiddenCauses) {
        let message = format!(
            "The disruption budget {name} does not allow evicting pods currently: too many pending \
             evictions not confirmed by PDB controller"
        );
        status.details.get_or_insert_default()["causes"] =
            json!([{"reason": "DisruptionBudget", "message": message}]);
    }
    status
}

fn too_many(why: &str, retry_after: Option<i64>) -> Status {
    let mut status = Status::new(Reason::TooManyRequests, VIOLATES);
    let mut details = json!({"causes": [{"reason": "DisruptionBudget", "message": why}]});
    if let Some(seconds) = retry_after {
        details["retryAfterSeconds"] = seconds.into();
    }
    status.details = Some(details);
    status
}

fn record_disruption(budget: &mut Value, pod: &str, now: Timestamp) {
    let left = number(budget, "disruptionsAllowed") - 1;
    set(budget, &["status", "disruptionsAllowed"], left.into());
    set(budget, &["status", "disruptedPods", pod], seconds(now).into());
    let conditions = budget["status"]["conditions"].as_array_mut().into_iter().flatten();
    for condition in conditions.filter(|one| left == 0 && one["type"] == "DisruptionAllowed") {
        condition["status"] = "False".into();
        condition["reason"] = "InsufficientPods".into();
        condition["lastTransitionTime"] = seconds(now).into();
    }
}

/// Sets the Pod's `DisruptionTarget` condition.
pub(crate) fn mark(pod: &mut Value, now: Timestamp) {
    let mut conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
    conditions.retain(|condition| condition["type"] != "DisruptionTarget");
    conditions.push(json!({"type": "DisruptionTarget", "status": "True",
        "lastProbeTime": null, "lastTransitionTime": seconds(now),
        "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting"}));
    set(pod, &["status", "conditions"], conditions.into());
}

#[cfg(test)]
mod tests {
    use knarr_api_core::KubernetesVersion::{V1_36, V1_37};

    use super::*;

    #[test]
    fn too_many_unconfirmed_evictions_are_forbidden_with_a_cause_from_1_37() {
        let mut budget = json!({"status": {"disruptionsAllowed": 1}});
        for index in 0..=MAX_DISRUPTED {
            budget["status"]["disruptedPods"][format!("p{index}")] = "2026-01-01T00:00:00Z".into();
        }

        for (version, expected) in [(V1_36, ""), (V1_37, "DisruptionBudget")] {
            let status = check_disruption_allowed("b", &budget, Features::of(version)).unwrap_err();
            assert_eq!(status.code, 403);
            assert_eq!(text(&status.to_json(), "/details/causes/0/reason"), expected);
        }
    }
}
