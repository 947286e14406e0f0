//! Metrics of the API server, under upstream's names.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use knarr_api_core::Catalog;
use knarr_apiserver_core::{Body, Method, Response};
use knarr_gostd_core::hex;
use knarr_metrics::{
    Metric, Page, apiserver, component_page, count, observe, replication, retain, set,
};
use knarr_mvcc_core::KeyRange;
use knarr_store::Store;

use crate::authentication::ConfigHashes;
use crate::inflight::{self, Executing};
use crate::server::Server;

/// The `hash` label under which a server reports a configuration file that it uses.
pub fn config_hash(text: &[u8]) -> String {
    let sum = digest(&SHA256, text);
    format!("sha256:{}", hex::encode(sum.as_ref()))
}

impl Server {
    pub(crate) fn metrics_page(&self) -> String {
        let mut page = Page::default();
        write_store_gauges(self.store(), &mut page);
        let catalog = self.views().catalog.clone();
        write_object_counts(self.store(), &catalog, &mut page);
        forget_deleted_resources(&catalog);
        inflight::write_metrics(&catalog, &mut page);
        self.write_config_hashes(&mut page);
        self.flow_control.write_metrics(&self.views().flow, &mut page);
        let events = self.audit_counts.events.load(Ordering::Relaxed);
        page.sample(apiserver::apiserver_audit_event_total, &[], events);
        self.audit_counts.errors.write(&mut page);
        component_page(page.into_text(), apiserver::ALL)
    }

    fn write_config_hashes(&self, page: &mut Page) {
        let id = self.id.get().map(|id| config_hash(id.as_bytes())).unwrap_or_default();
        let ConfigHashes { authentication, authorization } = self.config_hashes();
        let encryption = self.encryption.as_ref().map(|it| it.config_hash());

        for (metric, hash) in [
            (
                apiserver::apiserver_authentication_config_controller_last_config_info,
                authentication,
            ),
            (apiserver::apiserver_authorization_config_controller_last_config_info, authorization),
            (apiserver::apiserver_encryption_config_controller_last_config_info, encryption),
        ] {
            if let Some(hash) = hash {
                page.sample(metric, &[&hash, &id], 1);
            }
        }
    }
}

pub(crate) struct RequestTimer {
    began: Instant,
    method: Method,
    executing: Option<Executing>,
    /// Time in webhooks and flow control queues, which the SLI excludes.
    excluded: Duration,
    /// Whether flow control rejected the request.
    pub(crate) is_rejected: bool,
}

impl RequestTimer {
    pub(crate) fn start(method: Method) -> Self {
        Self {
            began: Instant::now(),
            method,
            executing: None,
            excluded: Duration::ZERO,
            is_rejected: false,
        }
    }

    /// Ends the wait for flow control.
    pub(crate) fn leave_queue(&mut self, entered: Instant) {
        self.exclude_since(entered);
        if !self.is_rejected && self.executing.is_none() {
            self.executing = Some(Executing::begin(self.method));
        }
    }

    pub(crate) fn exclude_since(&mut self, began: Instant) {
        self.excluded += began.elapsed();
    }

    pub(crate) fn finish(&self, response: &Response) {
        let status = http::StatusCode::from_u16(response.code).unwrap_or_default();
        let labels = response.labels.values();
        let [without_dry_run @ .., _] = labels;
        count_with_code(apiserver::apiserver_request_total, &labels, status.as_str());

        if !matches!(response.body, Body::Watch(_) | Body::WatchStream | Body::Proxy(_)) {
            let duration = self.began.elapsed();
            observe(apiserver::apiserver_request_duration_seconds, &labels, duration.as_secs_f64());
            let sli_seconds = duration.saturating_sub(self.excluded).as_secs_f64();
            observe(
                apiserver::apiserver_request_sli_duration_seconds,
                &without_dry_run,
                sli_seconds,
            );
        }

        let [_, verb, group, version, resource, subresource, ..] = labels;
        if let ("GET" | "LIST", Body::Chunks(chunks)) = (verb, &response.body) {
            let bytes: usize = chunks.iter().map(|chunk| chunk.len()).sum();
            observe(apiserver::apiserver_response_sizes, &without_dry_run, bytes as f64);
        }
        if response.labels.is_deprecated() {
            // None of them has a release in which it will be removed.
            let labels = [group, version, resource, subresource, ""];
            set(apiserver::apiserver_requested_deprecated_apis, &labels, 1.0);
        }

        if self.is_rejected || status == http::StatusCode::GATEWAY_TIMEOUT {
            count_with_code(
                apiserver::apiserver_request_terminations_total,
                &without_dry_run,
                status.as_str(),
            );
        }
    }
}

/// Counts a request with `code` as its last label, without allocating.
fn count_with_code(metric: &Metric, labels: &[&str], code: &str) {
    const MAX_LABELS: usize = 9;

    let mut with_code = [code; MAX_LABELS];
    with_code[..labels.len()].copy_from_slice(labels);
    count(metric, &with_code[..=labels.len()]);
}

fn write_object_counts(store: &Store, catalog: &Catalog, page: &mut Page) {
    let mut counts = BTreeMap::new();
    // Events are stored once and served under two groups.
    for kind in catalog.kinds().filter(|kind| kind.serves("watch") && kind.group != "events.k8s.io")
    {
        counts.entry(kind.group_resource().to_string()).or_insert_with(|| {
            let range = KeyRange::prefix(kind.prefix());
            let count = store.read(|keyspace, revision| keyspace.count(&range, revision));
            (kind, count.unwrap_or_default())
        });
    }

    for (kind, count) in counts.values() {
        page.sample(apiserver::apiserver_resource_objects, &[&kind.group, &kind.plural], count);
    }
    for (name, (_, count)) in &counts {
        page.sample(apiserver::apiserver_storage_objects, &[name], count);
    }
}

/// Removes the request series of resources whose CRD is gone.
fn forget_deleted_resources(catalog: &Catalog) {
    let is_served = |labels: &[&str]| match labels {
        [_, _, group, version, resource, ..] if !resource.is_empty() => {
            catalog.resource(group, version, resource).is_some()
        }
        _ => true,
    };

    for metric in [
        apiserver::apiserver_request_total,
        apiserver::apiserver_request_duration_seconds,
        apiserver::apiserver_request_sli_duration_seconds,
        apiserver::apiserver_request_terminations_total,
        apiserver::apiserver_response_sizes,
    ] {
        retain(metric, is_served);
    }

    retain(apiserver::apiserver_requested_deprecated_apis, |labels| match labels {
        [group, version, resource, ..] => catalog.resource(group, version, resource).is_some(),
        _ => true,
    });
}

/// Adds the gauges that are read from the store at each scrape.
fn write_store_gauges(store: &Store, page: &mut Page) {
    let weights = store.weights();
    for (metric, value) in [
        (apiserver::knarr_store_revision, store.durable().0 as f64),
        (apiserver::knarr_store_live_bytes, weights.live as f64),
        (apiserver::knarr_store_history_bytes, (weights.history + weights.cached) as f64),
        (apiserver::knarr_store_budget_bytes, weights.budget as f64),
        (apiserver::knarr_store_archive_bytes, weights.archive as f64),
        (apiserver::knarr_store_refused_writes, weights.refused as f64),
    ] {
        page.sample(metric, &[], value);
    }

    // An external etcd exports its own.
    let is_external = store.is_shared() && store.group().is_none();
    if !is_external {
        let size = weights.live + weights.history;
        page.sample(apiserver::apiserver_storage_size_bytes, &["etcd-0"], size);
        store.write_etcd_metrics(page);
    }

    if let Some(millis) = store.group().and_then(|group| group.borrow().behind_since(store.now())) {
        page.sample(replication::knarr_group_lag_seconds, &[], millis as f64 / 1000.0);
    }
    for (metric, value) in store.group_gauges() {
        page.sample(metric, &[], value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn page_has_stable_request_metrics_and_those_of_the_store() {
        let server = crate::test_server::start(&[]).await;
        server.send(Method::Get, "/api/v1/endpoints".into(), &knarr_json_core::Value::Null).await;

        let page = server.metrics_page();
        for series in [
            r#"apiserver_requested_deprecated_apis{group="",version="v1",resource="endpoints""#,
            r#"apiserver_response_sizes_count{component="apiserver",verb="LIST""#,
            r#"apiserver_current_inflight_requests{request_kind="readOnly"}"#,
            "apiserver_storage_size_bytes{",
            "etcd_disk_wal_fsync_duration_seconds_count ",
            "etcd_server_has_leader 1",
        ] {
            assert!(page.lines().any(|line| line.starts_with(series)), "{series}");
        }
    }

    #[tokio::test]
    async fn deprecated_api_is_not_reported_after_its_crd_is_gone() {
        let server = crate::test_server::start(&[]).await;
        let labels = ["gone.example", "v1", "boxes", "", ""];
        set(apiserver::apiserver_requested_deprecated_apis, &labels, 1.0);

        assert!(!server.metrics_page().contains("gone.example"));
    }
}
