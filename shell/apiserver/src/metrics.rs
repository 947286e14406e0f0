//! Metrics of the API server, under upstream's names.

use std::time::{Duration, Instant};

use knarr_apiserver_core::{Body, Response};
use knarr_metrics::{Registry, apiserver, component_page, count, observe, replication};
use knarr_store::Store;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::audit::AuditCounts;
use crate::flow_control::FlowControl;

/// The metrics that one server keeps itself.
pub struct Metrics {
    registry: Registry,
    pub(crate) audit: AuditCounts,
}

impl Metrics {
    pub(crate) fn new(flow_control: &FlowControl) -> Self {
        let mut registry = Registry::default();
        flow_control.register(&mut registry);
        let audit = AuditCounts::default();
        registry.add(apiserver::apiserver_audit_event_total, audit.events.clone());
        registry.add(apiserver::apiserver_audit_error_total, audit.errors.clone());
        Self { registry, audit }
    }

    /// The `/metrics` page.
    pub(crate) fn render(&self, store: &Store) -> String {
        let gateway = knarr_metrics::recorded(knarr_metrics::gateway::ALL);
        component_page(gauges(store).text() + &self.registry.text() + &gateway, apiserver::ALL)
    }
}

/// Measures one request.
pub(crate) struct RequestTimer {
    began: Instant,
    /// Time in webhooks and flow control queues, which the SLI excludes.
    excluded: Duration,
    /// Whether flow control rejected the request.
    pub(crate) is_rejected: bool,
}

impl RequestTimer {
    pub(crate) fn start() -> Self {
        Self { began: Instant::now(), excluded: Duration::ZERO, is_rejected: false }
    }

    pub(crate) fn exclude_since(&mut self, began: Instant) {
        self.excluded += began.elapsed();
    }

    pub(crate) fn finish(&self, response: &Response) {
        let status = http::StatusCode::from_u16(response.code).unwrap_or_default();
        let mut labels = [status.as_str(); 9];
        labels[..8].copy_from_slice(&response.labels.values());
        count(apiserver::apiserver_request_total, &labels);
        if !matches!(response.body, Body::Watch(_) | Body::Proxy(_)) {
            let took = self.began.elapsed();
            observe(
                apiserver::apiserver_request_duration_seconds,
                &labels[..8],
                took.as_secs_f64(),
            );
            let own = took.saturating_sub(self.excluded).as_secs_f64();
            observe(apiserver::apiserver_request_sli_duration_seconds, &labels[..7], own);
        }
        if self.is_rejected || status == http::StatusCode::GATEWAY_TIMEOUT {
            labels[7] = status.as_str();
            count(apiserver::apiserver_request_terminations_total, &labels[..8]);
        }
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
