//! Metrics of the API server, under upstream's names.

use std::time::Duration;

use knarr_metrics_core::{Kind, Metric, apiserver, replication};
use knarr_store::Store;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry;

use crate::audit::AuditCounts;
use crate::flow_control::FlowControl;

type Labels<const N: usize> = [(&'static str, String); N];

/// A registry that accepts only metrics from the catalog.
#[derive(Default)]
pub(crate) struct Registry(registry::Registry);

impl Registry {
    pub(crate) fn add(&mut self, metric: &Metric, value: impl registry::Metric) {
        debug_assert_eq!(value.metric_type().as_str(), metric.kind.as_str(), "{}", metric.name);
        // The library appends `_total` to the name of a counter, and a period to the help.
        let name = match metric.kind {
            Kind::Counter => metric.name.trim_end_matches("_total"),
            Kind::Gauge | Kind::Histogram => metric.name,
        };
        self.0.register(name, metric.help.trim_end_matches('.'), value);
    }
}

/// Counters and histograms of one server.
pub struct Metrics {
    registry: Registry,
    requests: Family<Labels<2>, Counter>,
    seconds: Family<Labels<1>, Histogram>,
    pub(crate) audit: AuditCounts,
}

/// Upstream's buckets of apiserver_request_duration_seconds, in seconds.
const BUCKETS: [f64; 14] =
    [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0];

impl Metrics {
    pub(crate) fn new(flow_control: &FlowControl) -> Self {
        let mut registry = Registry::default();
        flow_control.register(&mut registry);
        let requests = Family::default();
        let seconds =
            Family::new_with_constructor((|| Histogram::new(BUCKETS)) as fn() -> Histogram);
        registry.add(apiserver::apiserver_request_total, requests.clone());
        registry.add(apiserver::apiserver_request_duration_seconds, seconds.clone());
        let audit = AuditCounts::default();
        registry.add(apiserver::apiserver_audit_event_total, audit.events.clone());
        registry.add(apiserver::apiserver_audit_error_total, audit.errors.clone());
        Self { registry, requests, seconds, audit }
    }

    pub(crate) fn observe(
        &self,
        method: &http::Method,
        _path: &str,
        code: u16,
        took: Duration,
        streaming: bool,
    ) {
        let verb = if streaming { "WATCH".to_owned() } else { method.to_string() };
        let labels = apiserver::apiserver_request_total.label_set([verb.clone(), code.to_string()]);
        self.requests.get_or_create(&labels).inc();
        if !streaming {
            let labels = apiserver::apiserver_request_duration_seconds.label_set([verb]);
            self.seconds.get_or_create(&labels).observe(took.as_secs_f64());
        }
    }

    /// The text that Prometheus reads.
    pub(crate) fn render(&self, store: &Store) -> String {
        let mut text = String::new();
        encode_registry(&mut text, &gauges(store).0).expect("writing to a string");
        encode(&mut text, &self.registry.0).expect("writing to a string");
        text
    }
}

/// The gauges that are read from the store and the kernel at each scrape.
fn gauges(store: &Store) -> Registry {
    let (mut registry, weights) = (Registry::default(), store.weights());
    for (metric, value) in [
        (apiserver::knarr_store_revision, store.durable().0 as f64),
        (apiserver::knarr_store_live_bytes, weights.live as f64),
        (apiserver::knarr_store_history_bytes, (weights.history + weights.cached) as f64),
        (apiserver::knarr_store_budget_bytes, weights.budget as f64),
        (apiserver::knarr_store_archive_bytes, weights.archive as f64),
        (apiserver::knarr_store_refused_writes, weights.refused as f64),
        (apiserver::process_resident_memory_bytes, resident_bytes().unwrap_or(0.0)),
    ] {
        registry.add(metric, ConstGauge::new(value));
    }
    if let Some(millis) = store.group().and_then(|group| group.borrow().behind_since(store.now())) {
        registry.add(replication::knarr_group_lag_seconds, ConstGauge::new(millis as f64 / 1000.0));
    }
    for (metric, value) in store.corruption_gauges() {
        registry.add(metric, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)));
    }
    registry
}

fn resident_bytes() -> Option<f64> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: f64 = text.split(' ').nth(1)?.parse().ok()?;
    Some(pages * 4096.0)
}
