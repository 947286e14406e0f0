//! Edits of a CronJob's schedule. The clock starts at midnight UTC.

use knarr_json_core::{Value, json};

use crate::sim::Sim;

const HOUR: i64 = 3600;

/// A daily CronJob at 06:00, five hours after its run at 01:00, whose Job still runs.
fn five_hours_after_a_run() -> Sim {
    let mut sim = Sim::new(vec![knarr_controllers_core::cron_job::controller()]);
    sim.put(json!({"apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "c", "namespace": "a"},
        "spec": {"schedule": "0 1 * * *", "timeZone": "UTC", "concurrencyPolicy": "Replace",
            "jobTemplate": {"spec": {}}}}));
    wait(&mut sim, HOUR);
    wait(&mut sim, 5 * HOUR);
    assert_eq!(scheduled(&sim), ["2026-01-01T01:00:00Z"]);
    sim
}

fn wait(sim: &mut Sim, seconds: i64) {
    sim.settle();
    sim.wait(seconds + 1);
    sim.settle();
}

fn edit(sim: &mut Sim, field: &str, value: impl Into<Value>) {
    let mut cron_job = sim.all("cronjobs").remove(0);
    cron_job["spec"][field] = value.into();
    sim.put(cron_job);
    sim.settle();
}

fn scheduled(sim: &Sim) -> Vec<Value> {
    let annotation = "batch.kubernetes.io/cronjob-scheduled-timestamp";
    sim.all("jobs").iter().map(|job| job["metadata"]["annotations"][annotation].clone()).collect()
}

#[test]
fn edited_schedule_first_runs_at_its_next_future_time() {
    for (field, value, next) in [
        ("schedule", "0 4 * * *", "2026-01-02T04:00:00Z"),
        ("timeZone", "America/Sao_Paulo", "2026-01-02T01:00:00-03:00"),
    ] {
        let mut sim = five_hours_after_a_run();
        edit(&mut sim, field, value);
        edit(&mut sim, "failedJobsHistoryLimit", 2);
        assert_eq!(scheduled(&sim), ["2026-01-01T01:00:00Z"], "{field}");
        wait(&mut sim, 22 * HOUR);
        assert_eq!(scheduled(&sim), [next]);
    }
}

#[test]
fn resuming_starts_a_run_that_was_missed_after_the_edit() {
    let mut sim = five_hours_after_a_run();
    edit(&mut sim, "suspend", true);
    edit(&mut sim, "schedule", "0 7 * * *");
    wait(&mut sim, 2 * HOUR);
    edit(&mut sim, "suspend", false);
    assert_eq!(scheduled(&sim), ["2026-01-01T07:00:00Z"]);
}

#[test]
fn concurrency_policy_does_not_cover_a_manual_job() {
    for policy in ["Replace", "Forbid"] {
        let mut sim = Sim::new(vec![knarr_controllers_core::cron_job::controller()]);
        sim.put(json!({"apiVersion": "batch/v1", "kind": "CronJob",
            "metadata": {"name": "c", "namespace": "a", "uid": "c"},
            "spec": {"schedule": "0 1 * * *", "timeZone": "UTC", "concurrencyPolicy": policy,
                "jobTemplate": {"spec": {}}}}));
        let owner = json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": "c",
            "controller": true});
        sim.put(json!({"apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": "manual", "namespace": "a", "ownerReferences": [owner]}}));

        wait(&mut sim, HOUR);
        assert_eq!(scheduled(&sim), [json!("2026-01-01T01:00:00Z"), Value::Null], "{policy}");
        let active = &sim.all("cronjobs")[0]["status"]["active"];
        assert_eq!(active.as_array().map(Vec::len), Some(1), "{policy}");
    }
}
