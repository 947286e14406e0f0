//! `/metrics/probes`: the results and durations of probes.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_metrics_core::{Page, probes};
use knarr_typed_core::Pod;

use crate::sync::probes::{Outcome, ProbeKind};

/// The probe metrics of the node's Pods, by Pod uid.
#[derive(Clone, Debug, Default)]
pub struct ProbeCounts(BTreeMap<String, PodProbes>);

/// A Pod's series, by label values.
#[derive(Clone, Debug, Default)]
struct PodProbes {
    results: BTreeMap<[String; 6], u64>,
    durations: BTreeMap<[String; 4], Histogram>,
}

#[derive(Clone, Debug, Default)]
struct Histogram {
    /// Cumulative counts, one per bucket of the metric.
    buckets: Vec<u64>,
    sum: f64,
    count: u64,
}

impl Histogram {
    fn observe(&mut self, seconds: f64) {
        let bounds = probes::prober_probe_duration_seconds.buckets;
        self.buckets.resize(bounds.len(), 0);
        for (count, bound) in self.buckets.iter_mut().zip(bounds) {
            *count += u64::from(seconds <= *bound);
        }
        (self.sum, self.count) = (self.sum + seconds, self.count + 1);
    }
}

impl ProbeCounts {
    /// Records a probe. As upstream, the duration of a failed one is left out.
    pub fn count(
        &mut self,
        pod: &Pod,
        (container, kind): (&str, ProbeKind),
        outcome: &Outcome,
        took: Duration,
    ) {
        let result = match outcome {
            Outcome::Success | Outcome::Warning(_) => "successful",
            Outcome::Failure(_) => "failed",
            Outcome::Error(_) => "unknown",
        };

        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let counts = self.0.entry(uid.into()).or_default();
        let kind = kind.to_string();
        let labels = [container, namespace, name, uid, &kind, result].map(String::from);
        *counts.results.entry(labels).or_default() += 1;

        if !matches!(outcome, Outcome::Failure(_)) {
            let labels = [container, namespace, name, &kind].map(String::from);
            counts.durations.entry(labels).or_default().observe(took.as_secs_f64());
        }
    }

    /// Drops the series of a deleted Pod.
    pub fn forget(&mut self, uid: &str) {
        self.0.remove(uid);
    }

    /// The page, in Prometheus' text format.
    #[must_use]
    pub fn page(&self) -> String {
        let mut page = Page::default();

        // The labels have no uid, so a Pod and its successor of the same name can collide.
        let durations: BTreeMap<_, _> = self.0.values().flat_map(|pod| &pod.durations).collect();
        for (labels, histogram) in durations {
            let metric = probes::prober_probe_duration_seconds;
            let buckets = metric.buckets.iter().copied().zip(histogram.buckets.iter().copied());
            let totals = || (histogram.sum, histogram.count);
            page.histogram(metric, &labels.each_ref().map(String::as_str), buckets, totals);
        }

        for (labels, count) in self.0.values().flat_map(|pod| &pod.results) {
            page.sample(probes::prober_probe_total, &labels.each_ref().map(String::as_str), count);
        }
        page.into_text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_probe_is_counted_without_its_duration() {
        let mut counts = ProbeCounts::default();
        for outcome in [Outcome::Success, Outcome::Failure(String::new())] {
            let took = Duration::from_millis(250);
            counts.count(&Pod::default(), ("c", ProbeKind::Liveness), &outcome, took);
        }
        let page = counts.page();
        for part in [r#"le="0.1"} 0"#, r#"le="0.25"} 1"#, r#"le="+Inf"} 1"#, r#""failed"} 1"#] {
            assert!(page.contains(part), "{part}\n{page}");
        }
    }
}
