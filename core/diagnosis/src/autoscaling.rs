//! Explains why a HorizontalPodAutoscaler does not scale its target.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Resource;

use crate::references::{dangling, near_miss};
use crate::workloads::{DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS};
use crate::{Finding, Object, Snapshot, conditions, text};

const AUTOSCALERS: Resource = Resource::new("autoscaling/v2", "horizontalpodautoscalers");
const SCALABLE: [(&str, Resource); 3] =
    [("Deployment", DEPLOYMENTS), ("StatefulSet", STATEFUL_SETS), ("ReplicaSet", REPLICA_SETS)];

pub(crate) fn explain(autoscaler: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mut causes = target(autoscaler, cluster);
    for kind in ["AbleToScale", "ScalingActive"] {
        causes.extend(conditions::with_status(autoscaler, kind, "False"));
    }
    let limited = autoscaler.condition("ScalingLimited");
    if limited.is_some_and(|it| it["status"] == "True" && it["reason"] == "TooManyReplicas") {
        let limit = autoscaler.count("/spec/maxReplicas");
        let why = format!("the load calls for more than its maxReplicas of {limit}");
        causes.push(Finding::new(why).remedy("raise maxReplicas"));
    }
    let key =
        |it: &Object<'_>| ["kind", "name"].map(|at| it.at("/spec/scaleTargetRef")[at].clone());
    let others = cluster.objects(AUTOSCALERS, autoscaler.namespace());
    let rivals = others.filter(|it| it.name() != autoscaler.name() && key(it) == key(autoscaler));
    causes.extend(rivals.map(|it| it.finding("has the same target").remedy("delete one of them")));
    autoscaler.finding("cannot scale its target as needed").because(causes).if_caused()
}

/// Reports a scale target that is missing, or lacks the requests that utilization metrics need.
fn target(autoscaler: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let [kind, name] = ["/kind", "/name"].map(|at| text(autoscaler.at("/spec/scaleTargetRef"), at));
    let namespace = autoscaler.namespace();
    let Some((_, resource)) = SCALABLE.into_iter().find(|(known, _)| *known == kind) else {
        let near = near_miss(kind, SCALABLE.map(|(known, _)| known));
        let is_unknown = autoscaler.condition_is("AbleToScale", "False").is_some();
        let hint =
            |near| Finding::new(format!("scaleTargetRef has kind {kind}; did you mean {near}?"));
        return Vec::from_iter(near.filter(|_| is_unknown).map(hint));
    };
    let Some(workload) = cluster.find(resource, namespace, name) else {
        let other = SCALABLE.iter().find_map(|(_, other)| cluster.find(*other, namespace, name));
        let other = other.map(|other| Finding::new(format!("did you mean {}?", other.id())));
        let missing = dangling("scaleTargetRef", resource, namespace, name, cluster);
        return Vec::from_iter(missing.map(|missing| missing.because(other)));
    };
    if !workload.at("/spec/template/spec/resources").is_null() {
        return Vec::new();
    }
    let metrics = autoscaler.list("/spec/metrics").map(|metric| &metric["resource"]);
    let measured = metrics.filter(|it| it["target"]["type"] == "Utilization");
    let lacking = measured.map(|it| text(it, "/name")).flat_map(|resource| {
        let containers = workload.list("/spec/template/spec/containers").filter(move |container| {
            ["requests", "limits"].iter().all(|it| container["resources"][it][resource].is_null())
        });
        containers.map(move |container| {
            let (container, id) = (text(container, "/name"), workload.id());
            Finding::new(format!("container {container} of {id} has no {resource} request"))
                .remedy(format!("set resources.requests.{resource}: utilization is relative to it"))
        })
    });
    // A LimitRange may give the Pods the requests that the template lacks.
    let works = autoscaler.condition_is("ScalingActive", "True").is_some();
    lacking.filter(|_| !works).collect()
}
