//! Counters of all nodes, and the periodic report that is made from them.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use tracing::debug;

/// The state of all nodes. Counters are totals since the start.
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
    /// Watches that were resumed from their last resourceVersion.
    pub watch_resumes: u64,
    /// Watches that had to list again.
    pub watch_relists: u64,
    /// Successful Lease renewals since the previous report.
    pub lease: LeaseLatency,
    /// Failed Lease renewals.
    pub lease_failures: u64,
    /// Failed requests and other errors, including `lease_failures`.
    pub errors: u64,
    /// The most recent of `errors`.
    pub last_error: Option<String>,
}

/// The latency of Lease renewals, in milliseconds. Percentiles are absent without renewals.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseLatency {
    /// The number of renewals.
    pub count: usize,
    /// The median.
    pub p50_ms: Option<f64>,
    /// The 99th percentile.
    pub p99_ms: Option<f64>,
    /// (Latency, count) pairs in ascending order, with latencies rounded up to two significant
    /// digits. Unlike percentiles, these can be merged across reports.
    pub histogram: Vec<(f64, usize)>,
}

impl LeaseLatency {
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

/// The sources of a [`Report`], which documents them.
#[derive(Default)]
pub(crate) struct Stats {
    pub(crate) nodes: Counter,
    pub(crate) pods_running: Gauge,
    pub(crate) watches: Gauge,
    pub(crate) watches_pending: Gauge,
    pub(crate) watch_resumes: Counter,
    pub(crate) watch_relists: Counter,
    pub(crate) lease_failures: Counter,
    lease_micros: Mutex<Vec<u64>>,
    errors: Counter,
    last_error: Mutex<Option<String>>,
}

impl Stats {
    pub(crate) fn record_renewal(&self, latency: Duration) {
        lock(&self.lease_micros).push(latency.as_micros() as u64);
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

    /// Makes a report, and starts a new interval of Lease latencies.
    pub(crate) fn report(&self, elapsed: Duration) -> Report {
        let lease_micros = std::mem::take(&mut *lock(&self.lease_micros));
        Report {
            seconds: elapsed.as_secs(),
            nodes: self.nodes.get(),
            pods_running: self.pods_running.get(),
            watches: self.watches.get(),
            watches_pending: self.watches_pending.get(),
            watch_resumes: self.watch_resumes.get(),
            watch_relists: self.watch_relists.get(),
            lease: LeaseLatency::of(lease_micros),
            lease_failures: self.lease_failures.get(),
            errors: self.errors.get(),
            last_error: self.last_error(),
        }
    }
}

/// Locks a mutex whose value stays valid if a holder panics.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_become_percentiles_and_a_histogram() {
        let latency = LeaseLatency::of(vec![250_001, 1_210, 1_300, 7]);
        assert_eq!((latency.p50_ms, latency.p99_ms), (Some(1.21), Some(250.001)));
        assert_eq!(latency.histogram, [(0.007, 1), (1.3, 2), (260.0, 1)]);
        assert_eq!(LeaseLatency::of(Vec::new()).p50_ms, None);
    }
}
