//! Explains why a workload has fewer Pods than desired.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Resource;
use serde_json::Value;

use crate::{Finding, Object, PODS, Snapshot, denied, pod, text};

const REPLICA_SETS: Resource = Resource::new("apps/v1", "replicasets");
const JOBS: Resource = Resource::new("batch/v1", "jobs");

pub(crate) fn deployment(deployment: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let (wanted, updated) = (replicas_of(deployment), deployment.count("/status/updatedReplicas"));
    let available = deployment.count("/status/availableReplicas");
    let paused = deployment.tree.pointer("/spec/paused").is_some_and(|paused| *paused == true);
    if available >= wanted && updated >= wanted {
        return None;
    }
    let state = format!("has {available} of {wanted} replicas available, {updated} up to date");
    let finding = deployment.finding(&state);
    if paused {
        let resume = format!("kubectl rollout resume deployment {}", deployment.name());
        let why = Finding::new("its rollout is paused").remedy(resume + &deployment.flag());
        return Some(finding.because([why]));
    }
    let sets = owned(deployment, REPLICA_SETS, cluster).map(|tree| Object::new("replicaset", tree));
    let causes = sets.filter_map(|set| replicas(&set, cluster));
    Some(finding.because(causes.collect::<Vec<_>>()))
}

fn replicas_of(object: &Object<'_>) -> i64 {
    object.tree.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(1)
}

/// ReplicaSets, ReplicationControllers and StatefulSets.
pub(crate) fn replicas(set: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let (wanted, ready) = (replicas_of(set), set.count("/status/readyReplicas"));
    let state = format!("has {ready} of {wanted} Pods ready");
    (ready < wanted).then(|| set.finding(&state).because(unready_pods(set, wanted, cluster)))
}

pub(crate) fn daemon_set(set: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let wanted = set.count("/status/desiredNumberScheduled");
    let ready = set.count("/status/numberReady");
    let state = format!("has {ready} of {wanted} Pods ready");
    (ready < wanted).then(|| set.finding(&state).because(unready_pods(set, wanted, cluster)))
}

pub(crate) fn job(job: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    if job.condition_is("Complete", "True").is_some() {
        return None;
    }
    if let Some(message) = job.condition_is("Failed", "True") {
        let pods = owned(job, PODS, cluster).map(|tree| Object::new("pod", tree));
        let last = pods.filter(|pod| pod.text("/status/phase") == "Failed").last();
        let last = last.and_then(|pod| pod::explain(&pod, cluster));
        return Some(job.finding("has failed").because([Finding::new(message)]).because(last));
    }
    if job.tree.pointer("/spec/suspend").is_some_and(|suspend| *suspend == true) {
        let (name, flag) = (job.name(), job.flag());
        let resume =
            format!("kubectl patch job {name}{flag} -p '{{\"spec\":{{\"suspend\":false}}}}'");
        return Some(job.finding("is suspended").remedy(resume));
    }
    let causes = unready_pods(job, 1, cluster);
    Some(
        job.finding(if causes.is_empty() { "is running" } else { "is not complete" })
            .because(causes),
    )
}

pub(crate) fn cron_job(cron: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    if cron.tree.pointer("/spec/suspend").is_some_and(|suspend| *suspend == true) {
        let (name, flag) = (cron.name(), cron.flag());
        let resume =
            format!("kubectl patch cronjob {name}{flag} -p '{{\"spec\":{{\"suspend\":false}}}}'");
        return Some(cron.finding("is suspended").remedy(resume));
    }
    let jobs = owned(cron, JOBS, cluster).map(|tree| Object::new("job", tree));
    let last = jobs.max_by_key(|job| job.text("/metadata/creationTimestamp"))?;
    let cause = job(&last, cluster)?;
    Some(cron.finding("has not completed its last Job").because([cause]))
}

fn owned<'a>(
    owner: &Object<'_>,
    resource: Resource,
    cluster: &'a Snapshot,
) -> impl Iterator<Item = &'a Value> {
    let uid = owner.text("/metadata/uid");
    cluster.list(resource, owner.namespace()).filter(move |tree| {
        crate::items(tree, "/metadata/ownerReferences").any(|row| text(row, "/uid") == uid)
    })
}

/// Why Pods were not created, if there are fewer than wanted, and why those there are do not work;
/// what holds for several is said of one.
fn unready_pods(owner: &Object<'_>, wanted: i64, cluster: &Snapshot) -> Vec<Finding> {
    let pods: Vec<Object<'_>> =
        owned(owner, PODS, cluster).map(|tree| Object::new("pod", tree)).collect();
    let lacks = i64::try_from(pods.len()).is_ok_and(|count| count < wanted);
    let refused = lacks.then(|| cluster.event(owner, &["FailedCreate"])).flatten();
    let refused = refused.map(|message| denied(message, cluster).unwrap_or(Finding::new(message)));
    let mut alike: BTreeMap<(Vec<Finding>, Vec<String>), Vec<Finding>> = BTreeMap::new();
    for finding in pods.iter().filter_map(|pod| pod::explain(pod, cluster)) {
        let key = (finding.causes.clone(), finding.remedies.clone());
        alike.entry(key).or_default().push(finding);
    }
    let pods = alike.into_values().map(|mut same| {
        let others = same.len() - 1;
        let mut first = same.swap_remove(0);
        if others > 0 {
            first.text.push_str(&format!(", and {others} more like it"));
        }
        first
    });
    refused.into_iter().chain(pods).collect()
}
