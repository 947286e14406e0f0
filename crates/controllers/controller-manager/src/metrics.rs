//! Controller and scheduler metrics, collected for the metrics endpoint.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use knarr_informer::now;
use knarr_metrics::{Page, add, component_page, controllers, count, leader, observe, scheduler};
use knarr_reconcile_core::{Measurement, Outcome, Plan, QueueStats};
use knarr_scheduler_core::{Attempts, DEFAULT_SCHEDULER, Interval, PendingPods, Scheduler};

/// Upstream's label for Pods that took this many attempts or more.
const MANY_ATTEMPTS: u32 = 15;

/// The metrics of one component.
#[derive(Clone, Debug, PartialEq)]
pub enum Figures {
    /// The work queues of the controllers.
    Controllers(Vec<QueueStats>),
    /// Pending Pods, and the results of scheduling attempts.
    Scheduler(PendingPods, Attempts),
}

/// The latest metrics of one component, shared with their readers.
#[derive(Debug, Default)]
pub struct Gauges(Mutex<Option<Figures>>);

impl Gauges {
    /// The metrics; `None` while the component is not the leader.
    pub fn get(&self) -> Option<Figures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the value that [`Gauges::get`] returns.
    pub fn set(&self, figures: Option<Figures>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = figures;
    }

    /// The `/metrics` page of the component that competes for this Lease.
    pub fn page(&self, lease: &str) -> String {
        let figures = self.get();
        let mut page = Page::default();
        page.sample(leader::leader_election_master_status, &[lease], u8::from(figures.is_some()));

        let recorded = match figures {
            Some(Figures::Controllers(queues)) => {
                for queue in queues {
                    page.sample(controllers::workqueue_depth, &[queue.controller], queue.depth);
                }
                controllers::ALL
            }
            Some(Figures::Scheduler(pending, _)) => {
                let PendingPods { active, backoff, unschedulable, gated } = pending;
                let names = ["active", "backoff", "unschedulable", "gated"];
                for (name, pods) in names.into_iter().zip([active, backoff, unschedulable, gated]) {
                    page.sample(scheduler::scheduler_pending_pods, &[name], pods);
                }
                scheduler::ALL
            }
            None => &[],
        };

        component_page(page.into_text(), recorded)
    }
}

/// Measures how long keys wait in a work queue, from its counters.
#[derive(Default)]
pub(crate) struct QueueTimer {
    added: u64,
    taken: u64,
    /// For each batch of waiting keys: the value of `added` after it, and when it was seen.
    batches: VecDeque<(u64, Instant)>,
}

impl QueueTimer {
    /// Records the changes since the last call. New keys count as added at `woke`.
    pub(crate) fn update(&mut self, stats: &QueueStats, woke: Instant) {
        let name = [stats.controller];
        if stats.added > self.added {
            add(controllers::workqueue_adds_total, &name, stats.added - self.added);
            self.added = stats.added;
            self.batches.push_back((stats.added, woke));
        }

        while self.taken < stats.taken
            && let Some((batch_end, added_at)) = self.batches.front()
        {
            let waited = added_at.elapsed().as_secs_f64();
            observe(controllers::workqueue_queue_duration_seconds, &name, waited);
            self.taken += 1;
            if self.taken == *batch_end {
                self.batches.pop_front();
            }
        }
    }
}

/// Records the measurements of a plan whose execution has just ended.
pub(crate) fn record_plan(plan: &Plan, outcome: &Outcome, began: Instant) {
    for measurement in plan.measurements.iter().filter(|it| it.has_happened(outcome)) {
        match measurement {
            Measurement::JobSync { completion_mode, action } => {
                let has_failed = matches!(outcome, Outcome::Failed(..) | Outcome::Unknown(..));
                let labels =
                    [*action, *completion_mode, if has_failed { "error" } else { "success" }];
                let seconds = began.elapsed().as_secs_f64();
                count(controllers::job_controller_job_syncs_total, &labels);
                observe(controllers::job_controller_job_sync_duration_seconds, &labels, seconds);
            }
            Measurement::JobPodsFinished { completion_mode, result, pods } => {
                let labels = [*completion_mode, *result];
                add(controllers::job_controller_job_pods_finished_total, &labels, *pods);
            }
            Measurement::JobFinished { completion_mode, result, reason } => {
                let labels = [*completion_mode, reason.as_str(), *result];
                count(controllers::job_controller_jobs_finished_total, &labels);
            }
            Measurement::CronJobRun(due) => {
                let metric = controllers::cronjob_controller_job_creation_skew_duration_seconds;
                observe(metric, &[], now().duration_since(*due).as_secs_f64());
            }
            Measurement::NodeEviction { zone } => {
                count(controllers::node_collector_evictions_total, &[zone.as_str()]);
            }
        }
    }
}

/// Makes the default profile's counters exist before their first event.
pub(crate) fn declare_attempts() {
    add(scheduler::scheduler_preemption_attempts_total, &[], 0);
    for result in ["scheduled", "unschedulable", "error"] {
        add(scheduler::scheduler_schedule_attempts_total, &[DEFAULT_SCHEDULER, result], 0);
    }
}

/// Counts the Pods that have entered a scheduling queue since the last call.
pub(crate) fn record_incoming_pods(source: &mut Scheduler) {
    for (labels, pods) in source.take_incoming_pods() {
        add(scheduler::scheduler_queue_incoming_pods_total, &labels, pods);
    }
}

/// Records the intervals that have just ended.
pub(crate) fn record_intervals(source: &mut Scheduler) {
    for (interval, began) in source.take_intervals() {
        let seconds = now().duration_since(began).as_secs_f64().max(0.0);
        match interval {
            Interval::Algorithm => {
                observe(scheduler::scheduler_scheduling_algorithm_duration_seconds, &[], seconds);
            }
            Interval::Attempt(profile, result) => {
                let labels = [&*profile, result];
                count(scheduler::scheduler_schedule_attempts_total, &labels);
                observe(scheduler::scheduler_scheduling_attempt_duration_seconds, &labels, seconds);
                if result == "unschedulable" {
                    count(scheduler::scheduler_preemption_attempts_total, &[]);
                }
            }
            Interval::Pod(attempts) => {
                let label = match attempts {
                    MANY_ATTEMPTS.. => format!("{MANY_ATTEMPTS}+"),
                    few => few.to_string(),
                };
                let metric = scheduler::scheduler_pod_scheduling_sli_duration_seconds;
                observe(metric, &[&label], seconds);
                observe(scheduler::scheduler_pod_scheduling_attempts, &[], attempts.into());
            }
            Interval::Preemption(victims) => {
                observe(scheduler::scheduler_preemption_victims, &[], victims as f64);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_the_leader_reports_queues() {
        let gauges = Gauges::default();
        assert!(gauges.page("x").contains("leader_election_master_status{name=\"x\"} 0\n"));
        let stats = QueueStats { controller: "a", depth: 3, added: 3, taken: 0 };
        gauges.set(Some(Figures::Controllers(vec![stats])));
        let page = gauges.page("x");
        assert!(page.contains("leader_election_master_status{name=\"x\"} 1\n"));
        assert!(page.contains("\nworkqueue_depth{name=\"a\"} 3\n"), "{page}");
    }

    #[test]
    fn queue_duration_is_measured_from_add_to_processing() {
        let stats = |added, taken| QueueStats { controller: "b", depth: 0, added, taken };
        let mut timer = QueueTimer::default();
        let now = Instant::now();
        timer.update(&stats(2, 0), now.checked_sub(Duration::from_secs(11)).expect("uptime"));
        timer.update(&stats(4, 3), now);
        let page = knarr_metrics::recorded(controllers::ALL);
        assert!(page.contains("workqueue_adds_total{name=\"b\"} 4\n"), "{page}");
        assert!(page.contains("_bucket{name=\"b\",le=\"10\"} 1\n"), "{page}");
        assert!(page.contains("_count{name=\"b\"} 3\n"), "{page}");
    }

    #[test]
    fn retried_plan_is_counted_once() {
        let measurements = vec![Measurement::NodeEviction { zone: "a".to_owned() }];
        let plan = Plan { measurements, ..Plan::none() };
        record_plan(&plan, &Outcome::Failed(Vec::new(), None), Instant::now());
        record_plan(&plan, &Outcome::Done(Vec::new()), Instant::now());

        let page = knarr_metrics::recorded(controllers::ALL);
        assert!(page.contains("node_collector_evictions_total{zone=\"a\"} 1\n"), "{page}");
    }
}
