//! The counters, gauges and histograms of this process.

use std::collections::HashMap;
use std::fmt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use knarr_metrics_core::{Kind, Metric, SECTIONS};
use prometheus_client::encoding::{EncodeLabel, EncodeLabelSet, LabelSetEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::{Family, MetricConstructor};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use crate::Registry;

/// The most series of one metric. Further ones are not recorded.
const MAX_SERIES: usize = 10_000;

static FAMILIES: LazyLock<HashMap<&str, Values>> = LazyLock::new(|| {
    let metrics = SECTIONS.iter().flat_map(|section| section.metrics);
    metrics.map(|metric| (metric.name, Values::new(metric))).collect()
});

enum Values {
    Counter(Limited<Counter>),
    Gauge(Limited<Gauge<f64, AtomicU64>>),
    Histogram(Limited<Histogram, Buckets>),
}

impl Values {
    fn new(metric: &Metric) -> Self {
        match metric.kind {
            Kind::Counter => Self::Counter(Limited::new(Counter::default)),
            Kind::Gauge => Self::Gauge(Limited::new(Gauge::default)),
            Kind::Histogram => Self::Histogram(Limited::new(Buckets(metric.buckets))),
        }
    }
}

#[derive(Clone)]
struct Buckets(&'static [f64]);

impl MetricConstructor<Histogram> for Buckets {
    fn new_metric(&self) -> Histogram {
        Histogram::new(self.0.iter().copied())
    }
}

/// The label values of a series, in one allocation.
#[derive(Clone, Debug, Eq)]
struct Labels {
    names: &'static [&'static str],
    values: String,
}

impl Labels {
    fn new(metric: &Metric, values: &[&str]) -> Self {
        debug_assert_eq!(metric.labels.len(), values.len(), "labels of {}", metric.name);
        Self { names: metric.labels, values: values.join("\n") }
    }
}

// Within a family, the names are always the same.
impl PartialEq for Labels {
    fn eq(&self, other: &Self) -> bool {
        self.values == other.values
    }
}

impl std::hash::Hash for Labels {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.values.hash(state);
    }
}

impl EncodeLabelSet for Labels {
    fn encode(&self, encoder: &mut LabelSetEncoder) -> fmt::Result {
        let mut pairs = self.names.iter().copied().zip(self.values.split('\n'));
        pairs.try_for_each(|pair| EncodeLabel::encode(&pair, encoder.encode_label()))
    }
}

/// A family of at most [`MAX_SERIES`].
struct Limited<M, C = fn() -> M> {
    family: Family<Labels, M, C>,
    series: AtomicUsize,
}

impl<M, C: MetricConstructor<M>> Limited<M, C> {
    fn new(constructor: C) -> Self {
        Self { family: Family::new_with_constructor(constructor), series: AtomicUsize::new(0) }
    }

    fn update(&self, labels: &Labels, change: impl FnOnce(&M)) {
        if let Some(value) = self.family.get(labels) {
            return change(&value);
        }
        if self.series.load(Ordering::Relaxed) < MAX_SERIES {
            self.series.fetch_add(1, Ordering::Relaxed);
            change(&self.family.get_or_create(labels));
        }
    }

    fn is_used(&self) -> bool {
        self.series.load(Ordering::Relaxed) > 0
    }
}

/// Increments a counter.
pub fn count(metric: &Metric, labels: &[&str]) {
    add(metric, labels, 1);
}

/// Adds to a counter. Adding 0 makes the series exist, so that `increase()` sees its first event.
pub fn add(metric: &Metric, labels: &[&str], amount: u64) {
    let Values::Counter(family) = &FAMILIES[metric.name] else { panic!("not a counter") };
    family.update(&Labels::new(metric, labels), |counter| _ = counter.inc_by(amount));
}

/// Sets a gauge.
pub fn set(metric: &Metric, labels: &[&str], value: f64) {
    let Values::Gauge(family) = &FAMILIES[metric.name] else { panic!("not a gauge") };
    family.update(&Labels::new(metric, labels), |gauge| _ = gauge.set(value));
}

/// Removes a series of a gauge.
pub fn remove(metric: &Metric, labels: &[&str]) {
    let Values::Gauge(gauges) = &FAMILIES[metric.name] else { panic!("not a gauge") };
    let is_removed = gauges.family.remove(&Labels::new(metric, labels));
    gauges.series.fetch_sub(is_removed.into(), Ordering::Relaxed);
}

/// Adds a value, usually seconds, to a histogram.
pub fn observe(metric: &Metric, labels: &[&str], value: f64) {
    let Values::Histogram(family) = &FAMILIES[metric.name] else { panic!("not a histogram") };
    family.update(&Labels::new(metric, labels), |histogram| histogram.observe(value));
}

/// What has been recorded of some metrics, in the text format.
#[must_use]
pub fn recorded(metrics: &[&'static Metric]) -> String {
    let mut registry = Registry::default();
    for metric in metrics {
        match &FAMILIES[metric.name] {
            Values::Counter(all) if all.is_used() => registry.add(metric, all.family.clone()),
            Values::Gauge(all) if all.is_used() => registry.add(metric, all.family.clone()),
            Values::Histogram(all) if all.is_used() => registry.add(metric, all.family.clone()),
            _ => {}
        }
    }
    registry.text()
}

#[cfg(test)]
mod tests {
    use knarr_metrics_core::{apiserver, kubelet};

    use super::*;

    #[test]
    fn metric_names_and_bucket_bounds_match_upstream_format() {
        count(kubelet::kubelet_evictions, &["a\"b"]);
        count(kubelet::kubelet_runtime_operations_total, &["version"]);
        observe(kubelet::kubelet_pod_start_duration_seconds, &[], 0.75);
        let text = recorded(kubelet::ALL);
        for line in [
            r#"kubelet_evictions{eviction_signal="a\"b"} 1"#,
            "# TYPE kubelet_runtime_operations_total counter",
            r#"kubelet_runtime_operations_total{operation_type="version"} 1"#,
            r#"kubelet_pod_start_duration_seconds_bucket{le="0.5"} 0"#,
            r#"kubelet_pod_start_duration_seconds_bucket{le="1"} 1"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in {text}");
        }
        assert!(!text.contains("kubelet_node_name"), "{text}");
    }

    #[test]
    fn series_per_metric_are_limited() {
        let metric = apiserver::aggregator_unavailable_apiservice;
        (0..=MAX_SERIES).for_each(|at| set(metric, &[&at.to_string()], 1.0));
        assert_eq!(recorded(&[metric]).matches("{name=").count(), MAX_SERIES);
    }
}
