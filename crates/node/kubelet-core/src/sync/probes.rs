//! Liveness, readiness and startup probes: their schedule and results.
//!
//! Probe state belongs to one instance of a container and resets on restart. A restarted kubelet
//! resumes from the reported status, so its restart makes no container unready.
//!
//! Until their first success, startup and readiness probes also run between their periods, because
//! a request may be waiting for the Pod. The failure of such an extra probe has no effect.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::KubernetesVersion;
use knarr_cri_core::{ContainerState, ContainerStatus};
use knarr_typed_core::k8s_openapi::api::core::v1::{ContainerStatus as ReportedStatus, Probe};
use knarr_typed_core::{Container, Pod};

use crate::container::handlers::{self, Check};
use crate::error::SpecError;
use crate::pod::{PodEvent, is_sidecar};
use crate::sync::{Action, Observed};

/// The type of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    /// Whether the container has started. The other probes wait for it.
    Startup,
    /// Whether the container is alive.
    Liveness,
    /// Whether the container can serve requests.
    Readiness,
}

impl fmt::Display for ProbeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The probe succeeded.
    Success,
    /// Success, with a warning.
    Warning(String),
    /// The probe failed, with the reason.
    Failure(String),
    /// The probe could not be run, which says nothing about the container.
    Error(String),
}

/// The state of one probe of a container instance.
#[derive(Clone, Debug)]
struct Record {
    /// The container's id.
    id: String,
    /// The probe's result, once known.
    healthy: Option<bool>,
    /// The last outcome, and how often in a row it occurred.
    last: Option<bool>,
    times: i32,
    /// Whether probing has stopped for this instance.
    done: bool,
    /// A probe is running.
    in_flight: bool,
    /// When the next probe is due.
    next: Timestamp,
    /// `Some` while the probe also runs between its periods.
    extra: Option<ExtraProbes>,
    /// Whether the last probe that began is an extra one.
    is_extra: bool,
}

/// The time after the initial delay in which extra probes run; a request waits about as long.
const EXTRA_WINDOW: SignedDuration = SignedDuration::from_secs(60);
const MIN_EXTRA_PAUSE: SignedDuration = SignedDuration::from_millis(100);
/// An `exec` probe starts a process.
const MIN_EXTRA_EXEC_PAUSE: SignedDuration = SignedDuration::from_secs(1);
/// The pause is the time that the container has taken so far, divided by this.
const EXTRA_PAUSE_DIVISOR: i32 = 5;

/// The schedule of the extra probes.
#[derive(Clone, Copy, Debug)]
struct ExtraProbes {
    /// The end of the initial delay.
    since: Timestamp,
    next: Timestamp,
}

impl ExtraProbes {
    /// The schedule after a probe that begins now; `None` once the window has ended.
    fn after_probe(self, probe: &Probe, now: Timestamp) -> Option<Self> {
        let elapsed = now.duration_since(self.since);
        let shortest = if probe.exec.is_some() { MIN_EXTRA_EXEC_PAUSE } else { MIN_EXTRA_PAUSE };
        let next = after(now, shortest.max(elapsed / EXTRA_PAUSE_DIVISOR));
        (SignedDuration::ZERO..EXTRA_WINDOW).contains(&elapsed).then_some(Self { next, ..self })
    }
}

/// Probe results. Soft state: if lost, it is rebuilt from the Pod's reported status.
#[derive(Clone, Debug, Default)]
pub struct Probes {
    records: BTreeMap<(String, ProbeKind), Record>,
}

/// The probes to run now, and when to check again.
#[derive(Default)]
pub(crate) struct Due {
    pub(crate) actions: Vec<Action>,
    pub(crate) wake: Option<Timestamp>,
}

pub(crate) fn of(container: &Container, kind: ProbeKind) -> Option<&Probe> {
    match kind {
        ProbeKind::Startup => container.startup_probe.as_ref(),
        ProbeKind::Liveness => container.liveness_probe.as_ref(),
        ProbeKind::Readiness => container.readiness_probe.as_ref(),
    }
}

fn seconds(count: Option<i32>, default: i32) -> SignedDuration {
    SignedDuration::from_secs(i64::from(count.filter(|count| *count > 0).unwrap_or(default)))
}

fn after(at: Timestamp, wait: SignedDuration) -> Timestamp {
    at.saturating_add(wait).unwrap_or(at)
}

/// A probe's handler and its timeout in seconds.
///
/// # Errors
/// If the probe cannot be run.
pub fn check(
    pod: &Pod,
    container: &str,
    kind: ProbeKind,
    addresses: &[String],
    version: KubernetesVersion,
) -> Result<(Check, u64), SpecError> {
    let found = handlers::find(pod, container);
    let found = found.and_then(|container| Some((container, of(container, kind)?)));
    let Some((container, probe)) = found else { return Err("no such probe".into()) };
    let address = addresses.first().map(String::as_str).unwrap_or_default();
    let timeout = seconds(probe.timeout_seconds, 1).as_secs().unsigned_abs();
    Ok((handlers::of_probe(pod, container, probe, address, version)?, timeout))
}

/// The retry delay while the Pod's address is unknown.
const ADDRESS_AGAIN: SignedDuration = SignedDuration::from_secs(1);

const KINDS: [ProbeKind; 3] = [ProbeKind::Startup, ProbeKind::Liveness, ProbeKind::Readiness];

impl Probes {
    /// Whether a container has passed its startup probe.
    pub(crate) fn started(&self, container: &Container, run: &ContainerStatus) -> bool {
        container.startup_probe.is_none() || self.healthy(container, run, ProbeKind::Startup)
    }

    pub(crate) fn ready(&self, container: &Container, run: &ContainerStatus) -> bool {
        container.readiness_probe.is_none() || self.healthy(container, run, ProbeKind::Readiness)
    }

    fn healthy(&self, container: &Container, run: &ContainerStatus, kind: ProbeKind) -> bool {
        self.record(container, run, kind).and_then(|record| record.healthy).unwrap_or(false)
    }

    /// The startup or liveness probe that a container has failed.
    pub(crate) fn failed(&self, container: &Container, run: &ContainerStatus) -> Option<ProbeKind> {
        let bad = |kind: &ProbeKind| {
            self.record(container, run, *kind).is_some_and(|record| record.healthy == Some(false))
        };
        [ProbeKind::Startup, ProbeKind::Liveness].into_iter().find(bad)
    }

    fn record(
        &self,
        container: &Container,
        run: &ContainerStatus,
        kind: ProbeKind,
    ) -> Option<&Record> {
        let record = self.records.get(&(container.name.clone(), kind))?;
        (record.id == run.id && of(container, kind).is_some()).then_some(record)
    }

    /// Updates the records for the running containers, and returns the due probes.
    pub(crate) fn due(&mut self, pod: &Pod, observed: &Observed, now: Timestamp) -> Due {
        let mut due = Due::default();
        let Some(spec) = &pod.spec else { return due };

        // A restarted agent may not know the Pod's address yet.
        let has_address = !observed.addresses.is_empty();
        let sidecars = spec.init_containers.iter().flatten().filter(|init| is_sidecar(init));
        for container in sidecars.chain(&spec.containers) {
            let runs = observed.containers.iter().filter(|c| c.metadata.name == container.name);
            let Some(run) = runs.max_by_key(|run| run.metadata.attempt) else { continue };
            let is_running = run.state == ContainerState::Running
                && !observed.starting.contains(&container.name);
            let has_probes = KINDS.iter().any(|kind| of(container, *kind).is_some());
            if !is_running || !has_probes {
                continue;
            }

            self.init_records(pod, container, run);
            match has_address {
                true => self.collect_due(pod, container, run, now, &mut due),
                false => due.wake = Some(after(now, ADDRESS_AGAIN)),
            }
        }
        due
    }

    /// Creates the probe records of a new container instance, seeded from its reported status.
    fn init_records(&mut self, pod: &Pod, container: &Container, run: &ContainerStatus) {
        let reported = reported(pod, run);
        for kind in KINDS {
            let Some(probe) = of(container, kind) else { continue };
            let key = (container.name.clone(), kind);
            if self.records.get(&key).is_some_and(|record| record.id == run.id) {
                continue;
            }

            let healthy = match (kind, reported) {
                (ProbeKind::Startup, Some(reported)) if reported.started == Some(true) => {
                    Some(true)
                }
                (ProbeKind::Readiness, reported) => {
                    Some(reported.is_some_and(|reported| reported.ready))
                }
                _ => None,
            };
            let started_at = Timestamp::from_nanosecond(run.started_at.into()).unwrap_or_default();
            let next = after(started_at, seconds(probe.initial_delay_seconds, 0));
            // A startup probe stops after its first success.
            let done = kind == ProbeKind::Startup && healthy == Some(true);
            // Several successes in a row must stay a period apart.
            let has_extra = kind != ProbeKind::Liveness
                && healthy != Some(true)
                && probe.success_threshold.is_none_or(|count| count <= 1);

            self.records.insert(
                key,
                Record {
                    id: run.id.clone(),
                    healthy,
                    last: None,
                    times: 0,
                    done,
                    in_flight: false,
                    next,
                    extra: has_extra.then_some(ExtraProbes { since: next, next }),
                    is_extra: false,
                },
            );
        }
    }

    /// Adds a container's due probes to `due`, or the time of the next one.
    fn collect_due(
        &mut self,
        pod: &Pod,
        container: &Container,
        run: &ContainerStatus,
        now: Timestamp,
        due: &mut Due,
    ) {
        let is_deleting = pod.metadata.deletion_timestamp.is_some();
        for kind in KINDS {
            let has_started = self.started(container, run);
            let Some(probe) = of(container, kind) else { continue };
            let Some(record) = self.records.get_mut(&(container.name.clone(), kind)) else {
                continue;
            };

            if is_deleting && kind != ProbeKind::Readiness {
                // A terminating Pod is not killed for a probe.
                (record.healthy, record.done) = (Some(true), true);
            }
            let awaits_startup = kind != ProbeKind::Startup && !has_started;
            if record.done || record.in_flight || awaits_startup {
                continue;
            }

            // After the clock was set back, the next probe may be further off than any delay.
            let longest =
                seconds(probe.period_seconds, 10).max(seconds(probe.initial_delay_seconds, 0));
            record.next = record.next.min(after(now, longest));
            let next = record.extra.map_or(record.next, |extra| extra.next.min(record.next));
            if next > now {
                due.wake = Some(due.wake.map_or(next, |wake| wake.min(next)));
                continue;
            }

            record.begin(probe, now);
            due.actions.push(Action::Probe {
                name: container.name.clone(),
                kind,
                id: run.id.clone(),
            });
        }
    }

    /// Records a probe result for the container with that id. Returns the Event to record, if any.
    pub fn handle_outcome(
        &mut self,
        pod: &Pod,
        (name, kind, id): (&str, ProbeKind, &str),
        outcome: &Outcome,
    ) -> Option<PodEvent> {
        let container = handlers::find(pod, name)?;
        let probe = of(container, kind)?;
        let record = self.records.get_mut(&(name.to_owned(), kind))?;
        if record.id != id {
            return None;
        }

        record.in_flight = false;
        let healthy = match outcome {
            Outcome::Success | Outcome::Warning(_) => Some(true),
            Outcome::Failure(_) => Some(false),
            Outcome::Error(_) => None,
        };
        if healthy == Some(true) {
            record.extra = None;
        } else if record.is_extra {
            return None;
        }

        if !record.done
            && let Some(healthy) = healthy
        {
            record.apply_result(kind, healthy, probe);
        }

        event(kind, outcome).map(|event| event.about(name))
    }
}

impl Record {
    fn begin(&mut self, probe: &Probe, now: Timestamp) {
        self.in_flight = true;
        self.is_extra = self.next > now;
        self.extra = self.extra.and_then(|extra| extra.after_probe(probe, now));

        if !self.is_extra {
            // Count from now: missed probes are not made up.
            self.next = after(now, seconds(probe.period_seconds, 10));
        }
    }

    fn apply_result(&mut self, kind: ProbeKind, healthy: bool, probe: &Probe) {
        self.times = if self.last == Some(healthy) { self.times.saturating_add(1) } else { 1 };
        self.last = Some(healthy);
        let needed = if healthy { probe.success_threshold } else { probe.failure_threshold };
        let default = if healthy { 1 } else { 3 };
        if self.times < needed.filter(|count| *count > 0).unwrap_or(default) {
            return;
        }
        self.healthy = Some(healthy);
        let settles = kind == ProbeKind::Startup || kind == ProbeKind::Liveness && !healthy;
        self.done = settles;
    }
}

fn event(kind: ProbeKind, outcome: &Outcome) -> Option<PodEvent> {
    let (reason, message) = match outcome {
        Outcome::Success => return None,
        Outcome::Warning(text) => ("ProbeWarning", format!("{kind} probe warning: {text}")),
        Outcome::Failure(text) => ("Unhealthy", format!("{kind} probe failed: {text}")),
        Outcome::Error(text) => {
            let text = format!("{kind} probe errored and resulted in unknown state: {text}");
            ("Unhealthy", text)
        }
    };
    Some(PodEvent::warning(reason, message))
}

/// The last reported status of this container instance.
fn reported<'a>(pod: &'a Pod, run: &ContainerStatus) -> Option<&'a ReportedStatus> {
    let status = pod.status.as_ref()?;
    let lists = [&status.init_container_statuses, &status.container_statuses];
    let mut statuses = lists.into_iter().flatten().flatten();
    let is_this_run = |reported: &&ReportedStatus| {
        reported.container_id.as_ref().is_some_and(|id| id.ends_with(&run.id))
    };
    statuses.find(is_this_run)
}
