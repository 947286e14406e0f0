//! Latencies that can be merged across reports and processes.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

/// A latency field in a report of `knarr hollow`.
#[derive(Default, Deserialize)]
pub(super) struct Latency {
    /// Milliseconds and counts.
    histogram: Vec<(f64, usize)>,
}

/// Counts by latency in microseconds.
#[derive(Default)]
pub(super) struct Histogram(BTreeMap<u64, usize>);

impl Histogram {
    pub(super) fn add(&mut self, latency: &Latency) {
        for (ms, count) in &latency.histogram {
            *self.0.entry((ms * 1e3).round() as u64).or_default() += count;
        }
    }

    pub(super) fn record(&mut self, latency: Duration) {
        *self.0.entry(latency.as_micros() as u64).or_default() += 1;
    }

    pub(super) fn count(&self) -> usize {
        self.0.values().sum()
    }

    /// In milliseconds; `None` without samples.
    pub(super) fn percentile(&self, percent: usize) -> Option<f64> {
        let rank = (self.count() * percent).div_ceil(100);
        let mut seen = 0;
        self.0.iter().find_map(|(micros, count)| {
            seen += count;
            (seen >= rank).then_some(*micros as f64 / 1e3)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_computed_across_reports() {
        let mut leases = Histogram::default();
        assert_eq!(leases.percentile(50), None);
        leases.add(&Latency { histogram: vec![(1.5, 30), (200.0, 2)] });
        leases.add(&Latency { histogram: vec![(1.5, 20), (3.0, 48)] });
        assert_eq!([50, 99].map(|percent| leases.percentile(percent)), [Some(1.5), Some(200.0)]);
    }
}
