//! The controllers of Pods, and PodDisruptionBudgets.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ClientError;
use knarr_api_core::json::{elements, text};
use knarr_json_core::Value;
use knarr_printers_core::{Change, cells};

use crate::fields::{self, is_controlled_by, is_set, name, namespace, or, sorted};
use crate::page::{CREATED, NAME, NAMESPACE, Page, Table};
use crate::request::Collection;
use crate::{Outcome, pod, storage};

const SELECTOR: &str = "Selector:\t{spec.selector:query}";
const REPLICAS: &str = "Replicas:\t{status.replicas|0} current / {spec.replicas|0} desired";
const DEADLINE: &str = "?Active Deadline Seconds:\t{spec.activeDeadlineSeconds}s";

const CONDITIONS: Table = Table {
    head: &["Conditions:", "  Type\tStatus\tReason", "  ----\t------\t------"],
    row: "  {type} \t{status}\t{reason}",
};

/// The list of completed indexes is truncated at the first comma after this offset.
const MAX_INDEXES: usize = 50;

/// The line that counts the controller's Pods by phase.
fn pods_status<'a>(
    page: &mut Page<'a>,
    owner: &Value,
    selector: &str,
) -> Result<String, &'a ClientError> {
    let pods = page.list(Collection::new("v1", "pods", namespace(owner)).with_labels(selector))?;
    let count_in_phase = |phase: &str| {
        let owned = elements(pods).filter(|pod| is_controlled_by(pod, owner));
        owned.filter(|pod| pod["status"]["phase"] == phase).count()
    };

    let running = count_in_phase("Running");
    let waiting = count_in_phase("Pending");
    let succeeded = count_in_phase("Succeeded");
    let failed = count_in_phase("Failed");
    Ok(format!(
        "Pods Status:\t{running} Running / {waiting} Waiting / {succeeded} Succeeded / {failed} \
         Failed"
    ))
}

fn selector(workload: &Value) -> String {
    fields::selector(&workload["spec"]["selector"])
}

pub(crate) fn replication_controller(page: &mut Page<'_>, controller: &Value) -> Outcome {
    let labels = &controller["spec"]["selector"];
    let selector = if is_set(labels) { cells::labels(labels) } else { String::new() };
    let pods = pods_status(page, controller, &selector)?;
    page.header(controller, &[NAME, NAMESPACE, "Selector:\t{spec.selector:labels}"]);
    page.lines(controller, &[REPLICAS]);
    page.line(pods);
    pod::template(page, &controller["spec"]["template"]);
    page.table(&controller["status"]["conditions"], &CONDITIONS);
    Ok(())
}

pub(crate) fn replica_set(page: &mut Page<'_>, set: &Value) -> Outcome {
    let pods = pods_status(page, set, &selector(set));
    page.header(set, &[NAME, NAMESPACE, "Selector:\t{spec.selector:selector}"]);
    page.controlled_by(set);
    page.lines(set, &[REPLICAS]);
    page.line(
        pods.unwrap_or_else(|error| format!("Pods Status:\terror in fetching pods: {error}")),
    );
    pod::template(page, &set["spec"]["template"]);
    page.table(&set["status"]["conditions"], &CONDITIONS);
    Ok(())
}

pub(crate) fn daemon_set(page: &mut Page<'_>, set: &Value) -> Outcome {
    let pods_line = pods_status(page, set, &selector(set))?;
    let node_selector = "Node-Selector:\t{spec.template.spec.nodeSelector:labels}";

    page.header(set, &[NAME, NAMESPACE, SELECTOR, node_selector]);
    page.lines(
        &set["status"],
        &[
            "Desired Number of Nodes Scheduled: {desiredNumberScheduled|0}",
            "Current Number of Nodes Scheduled: {currentNumberScheduled|0}",
            "Number of Nodes Scheduled with Up-to-date Pods: {updatedNumberScheduled|0}",
            "Number of Nodes Scheduled with Available Pods: {numberAvailable|0}",
            "Number of Nodes Misscheduled: {numberMisscheduled|0}",
        ],
    );
    page.line(pods_line);
    pod::template(page, &set["spec"]["template"]);
    Ok(())
}

pub(crate) fn stateful_set(page: &mut Page<'_>, set: &Value) -> Outcome {
    let spec = &set["spec"];
    let pods_line = pods_status(page, set, &selector(set))?;
    let shows_policies = page.has(Change::StatefulSetPolicies);

    page.header(set, &[NAME, NAMESPACE, CREATED, SELECTOR]);
    if shows_policies {
        page.lines(
            spec,
            &["?Service Name:\t{serviceName}", "?Pod Management Policy:\t{podManagementPolicy}"],
        );
    }
    page.lines(
        set,
        &[
            "Replicas:\t{spec.replicas|0} desired | {status.replicas|0} total",
            "Update Strategy:\t{spec.updateStrategy.type}",
        ],
    );
    let rolling = &spec["updateStrategy"]["rollingUpdate"];
    if is_set(&rolling["partition"]) {
        page.lines(rolling, &["  Partition:\t{partition}", "?  MaxUnavailable:\t{maxUnavailable}"]);
    }
    if shows_policies {
        page.section(
            &spec["persistentVolumeClaimRetentionPolicy"],
            &[
                "Persistent Volume Claim Retention Policy:",
                "  WhenDeleted:\t{whenDeleted}",
                "  WhenScaled:\t{whenScaled}",
            ],
        );
    }

    page.line(pods_line);
    pod::template(page, &spec["template"]);

    let claims = &spec["volumeClaimTemplates"];
    page.line(if is_set(claims) { "Volume Claims:" } else { "Volume Claims:\t<none>" });
    for claim in elements(claims) {
        page.line(format!("  Name:\t{}", name(claim)));
        page.line(format!("  {}", storage::class_line(page, claim)));
        page.labels("  Labels", &claim["metadata"]["labels"]);
        page.labels("  Annotations", &claim["metadata"]["annotations"]);
        page.lines(
            &claim["spec"],
            &[
                "  Capacity:\t{resources.requests.storage|<default>}",
                "  Access Modes:\t{accessModes:list}",
            ],
        );
    }
    Ok(())
}

pub(crate) fn deployment(page: &mut Page<'_>, deployment: &Value) -> Outcome {
    let spec = &deployment["spec"];
    page.header(deployment, &[NAME, NAMESPACE, CREATED]);
    page.lines(
        deployment,
        &[
            SELECTOR,
            "Replicas:\t{spec.replicas|0} desired | {status.updatedReplicas|0} updated | \
             {status.replicas|0} total | {status.availableReplicas|0} available | \
             {status.unavailableReplicas|0} unavailable",
            "StrategyType:\t{spec.strategy.type}",
            "MinReadySeconds:\t{spec.minReadySeconds|0}",
        ],
    );
    page.section(
        &spec["strategy"]["rollingUpdate"],
        &["RollingUpdateStrategy:\t{maxUnavailable|<nil>} max unavailable, {maxSurge|<nil>} max \
           surge"],
    );

    pod::template(page, &spec["template"]);
    page.table(&deployment["status"]["conditions"], &CONDITIONS);
    write_replica_sets(page, deployment);
    Ok(())
}

/// The new ReplicaSet is the oldest one with the Deployment's template.
fn write_replica_sets(page: &mut Page<'_>, deployment: &Value) {
    let collection = Collection::new("apps/v1", "replicasets", namespace(deployment));
    let selected = page.list_or_empty(collection.with_labels(&selector(deployment)));
    let created = |set: &Value| cells::timestamp(&set["metadata"]["creationTimestamp"]);
    let mut owned = sorted(selected, |set| (created(set), name(set)));
    owned.retain(|set| is_controlled_by(set, deployment));
    if owned.is_empty() {
        return;
    }

    let template = comparable_template(deployment);
    let new_index = owned.iter().position(|set| comparable_template(set) == template);
    let new = Vec::from_iter(new_index.map(|index| owned.remove(index)));
    let old = owned;

    for (title, sets) in [("OldReplicaSets", old), ("NewReplicaSet", new)] {
        let summary = "{metadata.name@apps/ReplicaSet} ({status.replicas|0}/{spec.replicas|0} \
                       replicas created)";
        let sets: Vec<String> = sets.into_iter().map(|set| page.fill(set, summary)).collect();
        page.line(format!("{title}:\t{}", or(&sets.join(", "), "<none>")));
    }
}

/// The Pod template without the hash label.
fn comparable_template(workload: &Value) -> Value {
    let mut template = workload["spec"]["template"].clone();
    if let Some(Value::Object(labels)) = template.pointer_mut("/metadata/labels") {
        labels.remove("pod-template-hash");
    }
    if let Some(Value::Object(metadata)) = template.get_mut("metadata") {
        metadata.retain(|_, value| is_set(value));
    }
    template
}

pub(crate) fn job(page: &mut Page<'_>, job: &Value) -> Outcome {
    let status = &job["status"];
    page.header(job, &[NAME, NAMESPACE, SELECTOR]);
    page.controlled_by(job);
    page.lines(
        job,
        &[
            "?Parallelism:\t{spec.parallelism}",
            "Completions:\t{spec.completions|<unset>}",
            "?Completion Mode:\t{spec.completionMode}",
            "?Suspend:\t{spec.suspend}",
            "?Backoff Limit:\t{spec.backoffLimit}",
            "?TTL Seconds After Finished:\t{spec.ttlSecondsAfterFinished}",
            "?Start Time:\t{status.startTime:date}",
            "?Completed At:\t{status.completionTime:date}",
        ],
    );

    let start = cells::timestamp(&status["startTime"]);
    let end = cells::timestamp(&status["completionTime"]);
    if let (Some(start), Some(end)) = (start, end) {
        page.line(format!("Duration:\t{}", cells::duration(end.duration_since(start).as_secs())));
    }

    let ready = if is_set(&status["ready"]) { " ({status.ready} Ready)" } else { "" };
    let pods = [
        "Pods Statuses:\t{status.active|0} Active",
        ready,
        " / {status.succeeded|0} Succeeded / {status.failed|0} Failed",
    ];
    page.lines(job, &[DEADLINE, pods.concat().as_str()]);

    if job["spec"]["completionMode"] == "Indexed" {
        write_completed_indexes(page, status);
    }

    pod::template(page, &job["spec"]["template"]);
    Ok(())
}

fn write_completed_indexes(page: &mut Page<'_>, status: &Value) {
    let indexes = or(text(status, "/completedIndexes"), "<none>");
    // A long list is cut at the first comma after the limit.
    let comma = indexes.get(MAX_INDEXES..).and_then(|rest| rest.find(','));
    match comma.map(|offset| &indexes[..=MAX_INDEXES + offset]) {
        Some(first) => page.line(format!("Completed Indexes:\t{first}...")),
        None => page.line(format!("Completed Indexes:\t{indexes}")),
    }
}

pub(crate) fn cron_job(page: &mut Page<'_>, cron_job: &Value) -> Outcome {
    let spec = &cron_job["spec"];
    let status = &cron_job["status"];

    page.header(cron_job, &[NAME, NAMESPACE]);
    page.lines(
        spec,
        &[
            "Schedule:\t{schedule}",
            "Concurrency Policy:\t{concurrencyPolicy}",
            "Suspend:\t{suspend:title|<unset>}",
            "Time Zone:\t{timeZone|<unset>}",
            "Successful Job History Limit:\t{successfulJobsHistoryLimit|<unset>}",
            "Failed Job History Limit:\t{failedJobsHistoryLimit|<unset>}",
            "Starting Deadline Seconds:\t{startingDeadlineSeconds:seconds|<unset>}",
        ],
    );

    page.lines(
        &spec["jobTemplate"],
        &[
            "Selector:\t{spec.selector:query|<unset>}",
            "Parallelism:\t{spec.parallelism|<unset>}",
            "Completions:\t{spec.completions|<unset>}",
            DEADLINE,
        ],
    );
    pod::template(page, &spec["jobTemplate"]["spec"]["template"]);

    page.lines(status, &["Last Schedule Time:\t{lastScheduleTime:date|<unset>}"]);
    let active = elements(&status["active"]).map(|job| page.fill(job, "{name@batch/Job}"));
    let active = Vec::from_iter(active).join(", ");
    page.line(format!("Active Jobs:\t{}", or(&active, "<none>")));
    Ok(())
}

pub(crate) fn disruption_budget(page: &mut Page<'_>, budget: &Value) -> Outcome {
    page.lines(
        budget,
        &[
            NAME,
            NAMESPACE,
            "?Min available:\t{spec.minAvailable}",
            "?Max unavailable:\t{spec.maxUnavailable}",
            "Selector:\t{spec.selector:selector|<unset>}",
            "Status:",
            "    Allowed disruptions:\t{status.disruptionsAllowed|0}",
            "    Current:\t{status.currentHealthy|0}",
            "    Desired:\t{status.desiredHealthy|0}",
            "    Total:\t{status.expectedPods|0}",
        ],
    );
    Ok(())
}
