//! The aggregation layer: APIService availability checks, and discovery of aggregated API servers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use knarr_api_core::{GroupResource, Reason, Status};
use knarr_apiserver_core::{
    Availability, Method, ProxyTarget, availability, discovery_check, local_api_service_writes,
    openapi_request,
};
use knarr_metrics::{apiserver, count, remove, set};
use knarr_mvcc_core::KeyRange;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::nodes::{self, OwnRequest};
use crate::server::Server;

const API_SERVICES: GroupResource<'_> =
    GroupResource { group: "apiregistration.k8s.io", resource: "apiservices" };
const DEFINITIONS: GroupResource<'_> =
    GroupResource { group: "apiextensions.k8s.io", resource: "customresourcedefinitions" };
/// How often local APIServices are checked without a change.
const RESYNC: Duration = Duration::from_secs(60);
/// The check interval for an available aggregated server, as upstream's.
const AVAILABLE_INTERVAL: Duration = Duration::from_secs(30);
/// The check interval for an unavailable server.
const UNAVAILABLE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for fetching a server's OpenAPI document, as upstream's.
const OPENAPI_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout of a read from an aggregated server.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);
/// The timeout of a POST: as long as clients wait for a response.
const POST_TIMEOUT: Duration = Duration::from_secs(65);

impl Server {
    /// Keeps APIService conditions and the cached data of aggregated servers current until
    /// shutdown.
    pub async fn check_api_services(self: Arc<Self>, mut drain: watch::Receiver<bool>) {
        let views = self.views();
        let kind = views.catalog.preferred(API_SERVICES).expect("it is built in");
        let range = KeyRange::prefix(kind.prefix().into_bytes());
        drop(views);

        let mut names: Vec<String> = Vec::new();
        while !*drain.borrow() {
            let mut changes = self.store().watch(range.clone(), self.store().durable());
            let mut openapi_fetched_at: Option<Instant> = None;
            loop {
                let previous =
                    std::mem::replace(&mut names, self.context().views.aggregated_names());
                for removed in previous.iter().filter(|name| !names.contains(name)) {
                    remove(apiserver::aggregator_unavailable_apiservice, &[removed]);
                }

                if openapi_fetched_at.is_none_or(|last| last.elapsed() >= OPENAPI_INTERVAL) {
                    openapi_fetched_at = Some(Instant::now());
                    join_all(names.iter().map(|name| self.describe(name))).await;
                }

                let available = join_all(names.iter().map(|name| self.check(name))).await;
                let interval = match available.iter().all(|available| *available) {
                    true => AVAILABLE_INTERVAL,
                    false => UNAVAILABLE_INTERVAL,
                };

                tokio::select! {
                    changed = changes.next() => match changed {
                        // An APIService may have become available.
                        Ok(_) => openapi_fetched_at = None,
                        Err(_) => break,
                    },
                    () = sleep(interval), if !names.is_empty() => {}
                    _ = drain.wait_for(|drain| *drain) => return,
                }
            }
        }
    }

    /// Keeps a local APIService for each group version that is served here, until shutdown.
    pub async fn register_api_services(self: Arc<Self>, mut drain: watch::Receiver<bool>) {
        while !*drain.borrow() {
            let since = self.store().durable();
            let watch_resource = |resource| {
                let prefix = self.views().catalog.preferred(resource).expect("built in").prefix();
                self.store().watch(KeyRange::prefix(prefix.into_bytes()), since)
            };
            let mut services = watch_resource(API_SERVICES);
            let mut definitions = watch_resource(DEFINITIONS);

            let writes = local_api_service_writes(&self.context());
            let codes = writes.into_iter().map(|(method, path, body)| {
                let server = &self;
                async move { server.send(method, path, &body).await.code }
            });

            // 404 and 409 mean that another server wrote first; a watch will show that.
            let is_refusal = |code: &u16| *code >= 300 && ![404, 409].contains(code);
            let refused = join_all(codes).await.into_iter().find(is_refusal);
            if let Some(code) = refused {
                warn!(code, "failed to write a local APIService; will retry");
            }

            tokio::select! {
                Ok(_) = services.next() => {}
                Ok(_) = definitions.next() => {}
                () = sleep(RESYNC) => {}
                _ = drain.wait_for(|drain| *drain) => return,
            }
        }
    }

    /// Checks whether an APIService's server responds, and updates its condition.
    async fn check(self: &Arc<Self>, name: &str) -> bool {
        let probed = match discovery_check(&self.context(), name) {
            Ok(target) => self.discover(name, target).await,
            Err(missing) => missing,
        };
        set(apiserver::aggregator_unavailable_apiservice, &[name], (!probed.is_available).into());

        if let Some(patch) = availability(&self.context(), name, &probed) {
            if !probed.is_available {
                count(apiserver::aggregator_unavailable_apiservice_total, &[name, probed.reason]);
            }
            let path = format!("/apis/apiregistration.k8s.io/v1/apiservices/{name}/status");
            let response = self.send(Method::Patch, path, &patch).await;
            if response.code >= 300 {
                warn!(name, code = response.code, "failed to update the status of an APIService");
            }
        }
        probed.is_available
    }

    /// Sends a request to another server or a node; returns the status code and body, or
    /// ServiceUnavailable if there is no response.
    pub(crate) async fn delegate(
        self: &Arc<Self>,
        target: &ProxyTarget,
        request: OwnRequest,
    ) -> Result<(u16, Bytes), Status> {
        let deadline = if request.method == http::Method::POST { POST_TIMEOUT } else { PATIENCE };
        let answer = timeout(deadline, nodes::ask(self, target, request)).await;
        let answer = answer.unwrap_or_else(|_| Err("context deadline exceeded".into()));
        answer.map_err(|error| Status::new(Reason::ServiceUnavailable, error.to_string()))
    }

    /// Fetches an APIService's OpenAPI document. On failure the previous one stays.
    async fn describe(self: &Arc<Self>, name: &str) {
        let Some(target) = openapi_request(&self.context(), name) else { return };
        if let Ok((200, body)) = self.delegate(&target, OwnRequest::default()).await
            && let Ok(document) = serde_json::from_slice(&body)
        {
            self.change_views(|views| views.record_openapi(name, document));
        }
    }

    async fn discover(self: &Arc<Self>, name: &str, target: ProxyTarget) -> Availability {
        let answer = self.delegate(&target, OwnRequest::default()).await.map(|(code, body)| {
            if let Ok(list) = serde_json::from_slice(&body) {
                self.change_views(|views| views.discovered(name, &list));
            }
            code
        });
        Availability::of_answer(&target, answer)
    }
}
