//! Kubelet preemption for critical Pods: evicts as few Pods as possible, lowest QoS class first.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::Deserialize;

use crate::cache::CachedPod;
use crate::plugins::node_resources_fit::InsufficientResource;
use crate::pod_info::PodInfo;
use crate::resources::{CPU, MEMORY, PODS, ResourceId, ResourceNames};

/// The lowest priority of system-critical Pods.
const SYSTEM_CRITICAL_PRIORITY: i64 = 2_000_000_000;

pub(crate) fn is_critical(pod: &PodInfo) -> bool {
    pod.meta.priority >= SYSTEM_CRITICAL_PRIORITY
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum QosClass {
    #[default]
    BestEffort,
    Burstable,
    Guaranteed,
}

/// A Pod that may be preempted.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) pod: &'a CachedPod,
    pub(crate) class: QosClass,
}

impl Candidate<'_> {
    fn request(&self, id: ResourceId) -> i64 {
        if id == PODS { 1 } else { self.pod.info.requests.get(id) }
    }

    /// How far this Pod falls short of freeing `wanted`, with all resources weighted equally.
    fn distance(&self, wanted: &[Requirement]) -> f64 {
        let part = |(id, amount): &Requirement| {
            let left = (amount - self.request(*id)).max(0) as f64 / *amount as f64;
            left * left
        };
        wanted.iter().map(part).sum()
    }
}

/// An amount of a resource to free.
type Requirement = (ResourceId, i64);

/// The requirements that remain after these Pods are preempted.
fn without(wanted: &[Requirement], gone: &[Candidate<'_>]) -> Vec<Requirement> {
    let left = wanted.iter().map(|(id, amount)| {
        (*id, amount - gone.iter().map(|candidate| candidate.request(*id)).sum::<i64>())
    });
    left.filter(|(_, amount)| *amount > 0).collect()
}

/// Greedily picks the Pod that frees the most, preferring smaller Pods, until enough is free.
fn choose<'a>(mut pods: Vec<Candidate<'a>>, mut wanted: Vec<Requirement>) -> Vec<Candidate<'a>> {
    let mut chosen = Vec::new();
    while !wanted.is_empty() && !pods.is_empty() {
        let size = |pod: &Candidate<'_>| (pod.request(MEMORY), pod.request(CPU));
        let nearest = pods.iter().enumerate().min_by(|(_, a), (_, b)| {
            a.distance(&wanted).total_cmp(&b.distance(&wanted)).then_with(|| size(a).cmp(&size(b)))
        });
        let nearest = nearest.map_or(0, |(at, _)| at);
        let pod = pods.swap_remove(nearest);
        wanted = without(&wanted, &[pod]);
        chosen.push(pod);
    }
    chosen
}

/// The Pods to preempt, or why preemption cannot help.
pub(crate) fn pods_to_preempt<'a>(
    pods: Vec<Candidate<'a>>,
    lacking: &[InsufficientResource],
    names: &ResourceNames,
) -> Result<Vec<Candidate<'a>>, String> {
    let wanted = lacking
        .iter()
        .map(|lacking| (lacking.id, lacking.requested - (lacking.capacity - lacking.used)));
    let wanted: Vec<Requirement> = wanted.collect();

    let missing = without(&wanted, &pods);
    if !missing.is_empty() {
        let list = missing.iter().map(|(id, q)| format!("(res: {}, q: {q}), ", names.name(*id)));
        let list: String = list.collect();
        return Err(format!("no set of running pods found to reclaim resources: [{list}]"));
    }

    let of_class =
        |class| pods.iter().copied().filter(|pod| pod.class == class).collect::<Vec<_>>();
    let best_effort = of_class(QosClass::BestEffort);
    let burstable = of_class(QosClass::Burstable);

    // Each class gives up only what preempting all lower classes could not free.
    let lower_classes = [best_effort.clone(), burstable.clone()].concat();
    let guaranteed_victims =
        choose(of_class(QosClass::Guaranteed), without(&wanted, &lower_classes));

    let assumed_gone = [best_effort.clone(), guaranteed_victims.clone()].concat();
    let burstable_victims = choose(burstable, without(&wanted, &assumed_gone));

    let higher_victims = [burstable_victims, guaranteed_victims].concat();
    let best_effort_victims = choose(best_effort, without(&wanted, &higher_victims));
    Ok([best_effort_victims, higher_victims].concat())
}
