//! The CronJob controller: creates a Job at each scheduled time.
//!
//! A Job is named after its scheduled time, so a repeated create cannot produce a duplicate.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use knarr_cron_core::{Schedule, time_zone};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Event, EventKind, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::controller_ref::controller_reference;
use crate::facts::{BY_CONTROLLER, Selects, Workload, controlled_by};
use crate::fields::{CRON_JOBS, JOBS, int, items, text, time, timestamp};
use crate::job::is_finished;

const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More missed runs than this cause a Warning Event.
const MANY: i64 = 100;
/// Added to the requeue delay, so that the scheduled time has passed.
const DELTA: SignedDuration = SignedDuration::from_millis(100);

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "cronjob-controller",
        user: "system:serviceaccount:kube-system:cronjob-controller",
        watches: Vec::from([
            Watch::new(CRON_JOBS, Wake::Itself),
            Watch::new(JOBS, Wake::Controller(CRON_JOBS, "CronJob"))
                .with_indexes(&[Workload::BY_SELECTOR, BY_CONTROLLER]),
        ]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CRON_JOBS, &key.object) else { return Plan::none() };
    let jobs = controlled_by(view, JOBS, &row.meta.uid);
    let jobs = jobs.map(|row| Child { row, tree: row.tree() }).collect();
    let tree = row.tree();
    let schedule = json!([tree["spec"]["schedule"], tree["spec"]["timeZone"]]);
    let edited = ctx.soft_state.and_then(|last| match last["schedule"] == schedule {
        true => time(text(last, "/edited")),
        false => Some(ctx.now),
    });
    let soft_state = Some(json!({"schedule": schedule, "edited": edited.map(timestamp)}));
    Plan { soft_state, ..Cron { row, tree, ctx, jobs, edited }.plan() }
}

struct Child<'a> {
    row: &'a CachedObject,
    tree: Value,
}

impl Child<'_> {
    /// The Job's terminal condition, `Complete` or `Failed`, if it has one.
    fn end(&self) -> Option<&str> {
        let mut conditions = items(&self.tree, "/status/conditions");
        let ended = conditions.find(|one| {
            one["status"] == "True"
                && ["Complete", "Failed"].iter().any(|kind| one["type"] == *kind)
        });
        ended.map(|one| text(one, "/type"))
    }
}

struct Cron<'a> {
    row: &'a CachedObject,
    tree: Value,
    ctx: &'a Ctx<'a>,
    jobs: Vec<Child<'a>>,
    /// When this process last saw the schedule or the time zone change. Earlier times of the new
    /// schedule are not missed runs.
    edited: Option<Timestamp>,
}

impl Cron<'_> {
    fn plan(&self) -> Plan {
        let tracked = self.track();
        if tracked.has_requests() || self.row.meta.deleting() {
            return tracked;
        }

        let plan = if self.tree["spec"]["suspend"] == true { Plan::none() } else { self.start() };
        let plan = plan.after_independent(self.truncate());
        tracked.events.into_iter().fold(plan, Plan::with_event)
    }

    fn event(&self, kind: EventKind, reason: &'static str, message: String) -> Event {
        Event::about(self.row, "batch/v1", "CronJob", kind, reason, message)
    }

    fn active(&self) -> impl Iterator<Item = &Value> {
        items(&self.tree, "/status/active")
    }

    fn is_listed(&self, child: &Child<'_>) -> bool {
        self.active().any(|one| one["uid"] == *child.row.meta.uid)
    }

    /// The unfinished Jobs that the concurrency policy covers. As upstream, it does not cover a Job
    /// from `kubectl create job --from`, although the CronJob owns that one too.
    fn running(&self) -> impl Iterator<Item = &Child<'_>> {
        let unfinished = self.jobs.iter().filter(|child| !is_finished(&child.tree));
        unfinished.filter(|child| self.is_listed(child) || self.time_of(child).is_some())
    }

    /// Updates `status.active` and `status.lastSuccessfulTime`.
    fn track(&self) -> Plan {
        let mut events = Vec::new();
        let uid_of = |child: &Child<'_>| String::from(&*child.row.meta.uid);
        for child in &self.jobs {
            let listed = self.is_listed(child);
            if let Some(end) = child.end().filter(|_| listed) {
                let message =
                    format!("Saw completed job: {}, condition: {end}", child.row.key.name);
                events.push(self.event(EventKind::Normal, "SawCompletedJob", message));
            } else if !listed && child.end().is_none() && self.time_of(child).is_none() {
                let name = &child.row.key.name;
                let message =
                    format!("Saw a job that the controller did not create or forgot: {name}");
                events.push(self.event(EventKind::Warning, "UnexpectedJob", message));
            }
        }
        let gone =
            self.active().filter(|one| !self.jobs.iter().any(|child| one["uid"] == uid_of(child)));
        for job in gone {
            let message = format!("Active job went missing: {}", text(job, "/name"));
            events.push(self.event(EventKind::Normal, "MissingJob", message));
        }
        let running = self.running().map(|child| {
            json!({"kind": "Job", "apiVersion": "batch/v1", "name": child.row.key.name,
                "namespace": child.row.key.namespace, "uid": child.row.meta.uid,
                "resourceVersion": child.row.revision.to_string()})
        });
        // Keeps existing references unchanged.
        let running = running
            .map(|new| self.active().find(|old| old["uid"] == new["uid"]).cloned().unwrap_or(new));
        let running: Vec<Value> = running.collect();
        let ends = self.jobs.iter().filter(|child| child.end() == Some("Complete"));
        let ends = ends.filter_map(|child| time(text(&child.tree, "/status/completionTime")));
        let last = ends.chain(time(text(&self.tree, "/status/lastSuccessfulTime"))).max();
        let started = self.jobs.iter().filter_map(|child| self.time_of(child));
        let started = started.chain(time(text(&self.tree, "/status/lastScheduleTime"))).max();
        let status = json!({
            "active": if running.is_empty() { Value::Null } else { running.into() },
            "lastScheduleTime": started.map(timestamp),
            "lastSuccessfulTime": last.map(timestamp),
        });
        let write = Write::status(CRON_JOBS, self.row, &status);
        Plan { events, ..Plan::writes(write.into_iter().collect()) }
    }

    /// A Job's scheduled time, which its name holds in minutes.
    fn time_of(&self, child: &Child<'_>) -> Option<Timestamp> {
        let minutes = child.row.key.name.strip_prefix(&*self.row.key.name)?.strip_prefix('-')?;
        child.tree["metadata"]["annotations"].get(SCHEDULED)?;
        Timestamp::from_second(minutes.parse::<i64>().ok()?.checked_mul(60)?).ok()
    }

    /// Deletes the oldest finished Jobs beyond the two history limits.
    fn truncate(&self) -> Plan {
        let mut plan = Plan::none();
        let mut writes = Vec::new();
        let limits =
            [("Complete", "successfulJobsHistoryLimit"), ("Failed", "failedJobsHistoryLimit")];
        for (end, limit) in limits {
            let Some(limit) = self.tree["spec"][limit].as_u64() else { continue };
            let mut ended: Vec<&Child<'_>> =
                self.jobs.iter().filter(|c| c.end() == Some(end)).collect();
            ended.retain(|child| !child.row.meta.deleting());
            ended.sort_by_key(|child| {
                (time(text(&child.tree, "/status/startTime")), child.row.key.name.clone())
            });
            let surplus = ended.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
            for child in ended.into_iter().take(surplus) {
                writes.push(self.delete(child, &mut plan));
            }
        }
        plan.then(writes)
    }

    fn delete(&self, child: &Child<'_>, plan: &mut Plan) -> Write {
        let message = format!("Deleted job {}", child.row.key.name);
        let event = self.event(EventKind::Normal, "SuccessfulDelete", message);
        let write = Write::delete(JOBS, child.row).if_unchanged(child.row);
        plan.write_events.push(write.reported_by(event));
        write
    }

    /// Creates the Job that is due, and requeues for the next run.
    fn start(&self) -> Plan {
        let told = |reason, message| {
            Plan::none().with_event(self.event(EventKind::Warning, reason, message))
        };
        let zone = text(&self.tree, "/spec/timeZone");
        let Some(zone) = time_zone(zone) else {
            let message = format!("invalid timeZone: {zone:?}: unknown time zone {zone}");
            return told("UnknownTimeZone", message);
        };
        let written = text(&self.tree, "/spec/schedule");
        let schedule = match Schedule::parse(written) {
            Ok(schedule) => schedule,
            Err(why) => {
                let message = format!("unparseable schedule: {written:?} : {why}");
                return told("UnparseableSchedule", message);
            }
        };
        let Some(next) = schedule.next_after(self.ctx.now, &zone) else {
            let why = "time difference between two schedules is less than 1 second";
            return told("InvalidSchedule", format!("invalid schedule: {written} : {why}"));
        };
        let plan = match self.due(&schedule, &zone) {
            Some((due, missed)) => {
                let plan = self.run(due, &zone);
                let many = plan.has_requests() && missed > MANY;
                let message = "too many missed start times. Set or decrease \
                               .spec.startingDeadlineSeconds or check clock skew";
                match many {
                    true => plan.with_event(self.event(
                        EventKind::Warning,
                        "TooManyMissedTimes",
                        message.into(),
                    )),
                    false => plan,
                }
            }
            None => Plan::none(),
        };
        match Duration::try_from(next.duration_since(self.ctx.now) + DELTA) {
            Ok(wait) => plan.again_after(wait),
            Err(_) => plan,
        }
    }

    /// The most recent unmet schedule time, and an estimate of the number of missed runs.
    fn due(&self, schedule: &Schedule, zone: &TimeZone) -> Option<(Timestamp, i64)> {
        let now = self.ctx.now;
        let last = time(text(&self.tree, "/status/lastScheduleTime"));
        let mut since = last.or(self.row.meta.creation_timestamp).max(self.edited)?;
        if let Some(seconds) = int(&self.tree, "/spec/startingDeadlineSeconds") {
            since = since.max(now.checked_sub(SignedDuration::from_secs(seconds)).ok()?);
        }
        let first = schedule.next_after(since, zone).filter(|first| *first <= now)?;
        let Some(second) = schedule.next_after(first, zone).filter(|second| *second <= now) else {
            return Some((first, 1));
        };
        // Estimates instead of iterating, because years of runs may have been missed.
        let step = second.duration_since(first).as_secs().max(1);
        let missed = now.duration_since(first).as_secs() / step + 1;
        let skipped = SignedDuration::from_secs((missed - 2).max(0) * step);
        let mut due = first.checked_add(skipped).ok().filter(|at| *at < now).unwrap_or(first);
        due = schedule
            .next_after(due - SignedDuration::from_secs(1), zone)
            .filter(|at| *at <= now)?;
        while let Some(next) = schedule.next_after(due, zone).filter(|next| *next <= now) {
            due = next;
        }
        Some((due, missed))
    }

    fn run(&self, due: Timestamp, zone: &TimeZone) -> Plan {
        let name = format!("{}-{}", self.row.key.name, due.as_second().div_euclid(60));
        if self.jobs.iter().any(|child| child.row.key.name == name) {
            return Plan::none();
        }
        let running: Vec<&Child<'_>> = self.running().collect();
        let policy = text(&self.tree, "/spec/concurrencyPolicy");
        if policy == "Forbid" && !running.is_empty() {
            let message = "Not starting job because prior execution is running and concurrency \
                           policy is Forbid";
            let event = self.event(EventKind::Normal, "JobAlreadyActive", message.into());
            return Plan::none().with_event(event);
        }
        let mut plan = Plan::none();
        if policy == "Replace" && !running.is_empty() {
            // Clear `status.active`, so that the replaced Jobs are not reported as missing.
            let status = Write::status(CRON_JOBS, self.row, &json!({"active": null}));
            let writes = running.into_iter().map(|child| self.delete(child, &mut plan)).collect();
            plan = plan.then(status.into_iter().collect()).then(writes);
        }
        let message = format!("Created job {name}");
        let created = self.event(EventKind::Normal, "SuccessfulCreate", message);
        let refusal = self.event(EventKind::Warning, "FailedCreate", "Error creating job: ".into());
        plan.on_refusal = Some(refusal);
        plan.then_reported(self.job(name, due, zone), created)
    }

    fn job(&self, name: String, due: Timestamp, zone: &TimeZone) -> Write {
        let template = &self.tree["spec"]["jobTemplate"];
        let owner = controller_reference("batch/v1", "CronJob", self.row);
        let namespace = &self.row.key.namespace;
        let mut metadata =
            json!({"name": name, "namespace": namespace, "ownerReferences": [owner]});
        for part in ["labels", "annotations"] {
            if let Some(value) = template["metadata"].get(part) {
                metadata[part] = value.clone();
            }
        }
        let local = due.to_zoned(zone.clone()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string();
        let local = local.strip_suffix("+00:00").map_or(local.clone(), |utc| format!("{utc}Z"));
        metadata["annotations"][SCHEDULED] = local.into();
        let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata,
            "spec": template["spec"]});
        Write::create(JOBS, namespace, job)
    }
}
