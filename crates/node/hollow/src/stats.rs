//! Counters of all nodes, and the periodic report that is made from them.

use std::fmt::Display;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jiff::Timestamp;
use knarr_informer::now;
use knarr_os::sync::lock;
use serde::Serialize;
use tracing::debug;

use crate::propagation::{Delivery, Propagation};

/// The state of all nodes. Counters are totals since the start; latencies are those since the
/// previous report.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Seconds since the start.
    pub seconds: u64,
    /// Nodes that are registered.
    pub nodes: u64,
    /// Pods that their node's watch shows as Running and Ready.
    pub pods_running: u64,
    /// Open watches.
    pub watches: u64,
    /// Watches that have not received their initial objects yet.
    pub watches_pending: u64,
    /// Watches that have ended and are not open again yet.
    pub watches_interrupted: u64,
    /// Watches that the cluster has never granted: it forbids them or lacks the resource.
    pub watches_refused: u64,
    /// Watches that were resumed from their last resourceVersion.
    pub watch_resumes: u64,
    /// Watches that could not resume and had to list again.
    pub watch_relists: u64,
    /// Watches of one ConfigMap or Secret that were opened again. They list, unless the object is
    /// unchanged.
    pub volume_watch_relists: u64,
    /// The lowest number of Services that any node has received.
    pub services: i64,
    /// The lowest number of EndpointSlices that any node has received.
    pub endpoint_slices: i64,
    /// Successful requests other than watches and Lease renewals.
    pub requests: Latency,
    /// From a Pod's creation until its node's watch shows it as Running.
    pub pod_start: Latency,
    /// From the time in an EndpointSlice's [`SENT_AT`](crate::SENT_AT) until every node has it.
    pub endpoint_propagation: Latency,
    /// From the arrival of any EndpointSlice change at the first node until every node has it.
    pub endpoint_spread: Latency,
    /// The age of the oldest EndpointSlice change that has not reached every node yet.
    pub endpoint_lag_ms: Option<f64>,
    /// Successful Lease renewals.
    pub lease: Latency,
    /// Failed Lease renewals.
    pub lease_failures: u64,
    /// Failed requests and other errors, including `lease_failures`.
    pub errors: u64,
    /// The most recent of `errors`.
    pub last_error: Option<String>,
}

/// Latencies in milliseconds. Percentiles are absent without samples.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Latency {
    /// The number of samples.
    pub count: usize,
    /// The median.
    pub p50_ms: Option<f64>,
    /// The 99th percentile.
    pub p99_ms: Option<f64>,
    /// (Latency, count) pairs in ascending order, with latencies rounded up to two significant
    /// digits. Unlike percentiles, these can be merged across reports.
    pub histogram: Vec<(f64, usize)>,
}

impl Latency {
    fn of(mut micros: Vec<u64>) -> Self {
        micros.sort_unstable();
        let millis = |micros: u64| micros as f64 / 1e3;
        let percentile = |percent: usize| {
            let rank = (micros.len() * percent).div_ceil(100).checked_sub(1)?;
            Some(millis(micros[rank]))
        };
        let buckets = micros.chunk_by(|a, b| bucket(*a) == bucket(*b));
        let histogram = buckets.map(|same| (millis(bucket(same[0])), same.len())).collect();
        Self { count: micros.len(), p50_ms: percentile(50), p99_ms: percentile(99), histogram }
    }
}

fn bucket(micros: u64) -> u64 {
    micros.next_multiple_of(10_u64.pow(micros.max(10).ilog10() - 1))
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// Counts the [`GaugeGuard`]s that exist.
#[derive(Default)]
pub(crate) struct Gauge(Arc<()>);

/// One unit of a [`Gauge`], until it is dropped.
pub(crate) struct GaugeGuard {
    _unit: Arc<()>,
}

impl Gauge {
    pub(crate) fn track(&self) -> GaugeGuard {
        GaugeGuard { _unit: self.0.clone() }
    }

    fn get(&self) -> u64 {
        Arc::strong_count(&self.0) as u64 - 1
    }
}

/// The latencies since the previous report, in microseconds.
#[derive(Default)]
pub(crate) struct Samples(Mutex<Vec<u64>>);

impl Samples {
    pub(crate) fn record(&self, latency: Duration) {
        lock(&self.0).push(latency.as_micros() as u64);
    }

    pub(crate) fn record_between(&self, start: Timestamp, end: Timestamp) {
        lock(&self.0).push(micros_between(start, end));
    }

    fn take(&self) -> Latency {
        let micros = std::mem::take(&mut *lock(&self.0));
        Latency::of(micros)
    }
}

/// The microseconds from `start` to `end`; zero if clock skew makes that negative.
fn micros_between(start: Timestamp, end: Timestamp) -> u64 {
    end.duration_since(start).as_micros().try_into().unwrap_or_default()
}

/// How many objects of a resource each node has, by the node's index.
#[derive(Default)]
pub(crate) struct ObjectCounts(Vec<AtomicI64>);

impl ObjectCounts {
    fn new(nodes: u32) -> Self {
        Self((0..nodes).map(|_| AtomicI64::new(0)).collect())
    }

    pub(crate) fn reset(&self, node: u32) {
        self.0[node as usize].store(0, Relaxed);
    }

    pub(crate) fn add(&self, node: u32, count: i64) {
        self.0[node as usize].fetch_add(count, Relaxed);
    }

    fn min(&self) -> i64 {
        self.0.iter().map(|count| count.load(Relaxed)).min().unwrap_or(0)
    }
}

/// The sources of a [`Report`], which documents them.
#[derive(Default)]
pub(crate) struct Stats {
    pub(crate) nodes: Counter,
    pub(crate) pods_running: Gauge,
    pub(crate) watches: Gauge,
    pub(crate) watches_pending: Gauge,
    pub(crate) watches_interrupted: Gauge,
    pub(crate) watches_refused: Gauge,
    pub(crate) watch_resumes: Counter,
    pub(crate) watch_relists: Counter,
    pub(crate) volume_watch_relists: Counter,
    pub(crate) services: ObjectCounts,
    pub(crate) endpoint_slices: ObjectCounts,
    pub(crate) slice_changes: Mutex<Propagation>,
    pub(crate) requests: Samples,
    pub(crate) pod_start: Samples,
    pub(crate) lease: Samples,
    pub(crate) lease_failures: Counter,
    errors: Counter,
    last_error: Mutex<Option<String>>,
}

impl Stats {
    pub(crate) fn new(nodes: u32) -> Self {
        let services = ObjectCounts::new(nodes);
        let endpoint_slices = ObjectCounts::new(nodes);
        Self { services, endpoint_slices, ..Self::default() }
    }

    /// Counts an error. `subject` names the operation or the object.
    pub(crate) fn fail(&self, subject: &str, error: &dyn Display) {
        debug!(subject, %error, "a hollow node's operation failed");
        self.errors.increment();
        *lock(&self.last_error) = Some(format!("{subject}: {error}"));
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        lock(&self.last_error).clone()
    }

    /// Makes a report, and starts a new interval of latencies.
    pub(crate) fn report(&self, elapsed: Duration) -> Report {
        let (delivered, oldest): (Vec<Delivery>, _) = {
            let mut changes = lock(&self.slice_changes);
            (changes.take_complete().collect(), changes.oldest())
        };

        let since_sent = delivered.iter().filter_map(|it| Some(micros_between(it.sent?, it.last)));
        let since_first = delivered.iter().map(|it| micros_between(it.first, it.last));

        Report {
            seconds: elapsed.as_secs(),
            nodes: self.nodes.get(),
            pods_running: self.pods_running.get(),
            watches: self.watches.get(),
            watches_pending: self.watches_pending.get(),
            watches_interrupted: self.watches_interrupted.get(),
            watches_refused: self.watches_refused.get(),
            watch_resumes: self.watch_resumes.get(),
            watch_relists: self.watch_relists.get(),
            volume_watch_relists: self.volume_watch_relists.get(),
            services: self.services.min(),
            endpoint_slices: self.endpoint_slices.min(),
            requests: self.requests.take(),
            pod_start: self.pod_start.take(),
            endpoint_propagation: Latency::of(since_sent.collect()),
            endpoint_spread: Latency::of(since_first.collect()),
            endpoint_lag_ms: oldest.map(|start| micros_between(start, now()) as f64 / 1e3),
            lease: self.lease.take(),
            lease_failures: self.lease_failures.get(),
            errors: self.errors.get(),
            last_error: self.last_error(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_become_percentiles_and_a_histogram() {
        let latency = Latency::of(vec![250_001, 1_210, 1_300, 7]);
        assert_eq!((latency.p50_ms, latency.p99_ms), (Some(1.21), Some(250.001)));
        assert_eq!(latency.histogram, [(0.007, 1), (1.3, 2), (260.0, 1)]);
        assert_eq!(Latency::of(Vec::new()).p50_ms, None);
    }
}
