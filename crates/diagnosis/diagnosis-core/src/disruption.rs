//! Explains why a PodDisruptionBudget protects nothing, or blocks every eviction.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Resource;

use crate::{Code, Finding, Object, PODS, Snapshot, labels, pod, ports, text, workloads};

const BUDGETS: Resource = Resource::new("policy/v1", "poddisruptionbudgets");

pub(crate) fn explain(budget: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mut active_pods = cluster.listed(PODS, budget.namespace())?;
    active_pods.retain(pod::is_active);
    let selector = budget.at("/spec/selector");
    let pods = labels::selected(selector, &active_pods);
    if pods.is_empty() {
        let mut cause = labels::unmatched("its selector", selector, "Pod", &active_pods);
        if cause.is_none() && selector.is_null() {
            cause = Some(Finding::new(Code::SelectorMatchesNothing, "it has no selector"));
        }
        return Some(budget.finding(Code::Misconfigured, "protects no Pods").because(cause));
    }

    let others = cluster.objects(BUDGETS, budget.namespace()).filter(|other| {
        other.name() != budget.name()
            && !labels::selected(other.at("/spec/selector"), &pods).is_empty()
    });
    let overlap = "selects the same Pods, and a Pod with two budgets cannot be evicted";
    let mut causes: Vec<Finding> =
        others.map(|other| other.finding(Code::OverlappingBudgets, overlap)).collect();
    if budget.count("/status/disruptionsAllowed") == 0 {
        causes.push(exhausted(budget, &pods, cluster));
    }

    budget
        .finding(Code::EvictionBlocked, "allows no disruptions: evictions and drains are blocked")
        .because(causes)
        .if_caused()
}

fn exhausted(budget: &Object<'_>, pods: &[Object<'_>], cluster: &Snapshot) -> Finding {
    let condition = budget.condition("DisruptionAllowed");
    if let Some(failed) = condition.filter(|condition| condition["reason"] == "SyncFailed") {
        return Finding::new(Code::Condition, text(failed, "/message"));
    }

    let (field, remedy) = match budget.at("/spec/minAvailable").is_null() {
        true => ("maxUnavailable", "raise maxUnavailable"),
        false => ("minAvailable", "lower minAvailable, or add replicas"),
    };
    let value = ports::shown(&budget.at("/spec")[field]);

    let healthy = budget.count("/status/currentHealthy");
    let desired = budget.count("/status/desiredHealthy");
    let expected = budget.count("/status/expectedPods");
    let finding = Finding::new(
        Code::BudgetExhausted,
        format!(
            "{field} is {value}: {desired} of {expected} Pods must stay healthy, and {healthy} are"
        ),
    );

    let unready: Vec<_> = pods.iter().copied().filter(|pod| !pod::is_ready(pod)).collect();
    let finding = finding.because(workloads::grouped(&unready, cluster));
    if desired >= expected { finding.remedy(remedy) } else { finding }
}
