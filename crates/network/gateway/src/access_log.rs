//! Access logs and metrics for requests.

use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use http::header::HOST;
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use knarr_gateway_core::{Model, RouteName};
use knarr_metrics::{count, gateway, observe, retain};
use knarr_os::sync::lock;
use tracing::info;

use crate::KeyPair;

/// The shortest time between two passes over all series while routes change.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

static PRUNED_AT: Mutex<Option<Instant>> = Mutex::new(None);

/// Calls [`prune_metrics`], at a limited rate.
pub(crate) fn prune_metrics_if_due(model: &Model<KeyPair>) {
    let mut pruned_at = lock(&PRUNED_AT);
    if pruned_at.is_none_or(|at| at.elapsed() >= PRUNE_INTERVAL) {
        *pruned_at = Some(Instant::now());
        prune_metrics(model);
    }
}

/// Removes the metrics of deleted routes and of backends that a route has lost, which
/// would fill the limit on series.
pub(crate) fn prune_metrics(model: &Model<KeyPair>) {
    let is_wanted = |labels: &[&str]| match labels {
        [kind, namespace, name, backend, ..] if !kind.is_empty() => {
            model.has_route(kind, namespace, name, backend)
        }
        _ => true,
    };
    retain(gateway::knarr_gateway_requests_total, is_wanted);
    retain(gateway::knarr_gateway_request_duration_seconds, is_wanted);
}

pub(crate) struct Observation {
    began: Instant,
    /// Present if requests are logged.
    request: Option<Box<(Method, Uri, Option<HeaderValue>)>>,
}

impl Observation {
    pub(crate) fn begin<B>(request: &Request<B>, is_logged: bool) -> Self {
        let host = || request.headers().get(HOST).cloned();
        let copy = || Box::new((request.method().clone(), request.uri().clone(), host()));
        Self { began: Instant::now(), request: is_logged.then(copy) }
    }

    /// Records the response. The query is not logged, because it can hold credentials.
    pub(crate) fn finish(
        self,
        client: IpAddr,
        route: Option<&RouteName>,
        backend: &str,
        status: StatusCode,
    ) {
        let seconds = self.began.elapsed().as_secs_f64();
        let [kind, namespace, name] =
            route.map_or([""; 3], |it| [it.kind, &it.namespace, &it.name]);
        let classes = ["1xx", "2xx", "3xx", "4xx", "5xx"];
        let class = classes.get(usize::from(status.as_u16() / 100 - 1)).unwrap_or(&"other");
        count(gateway::knarr_gateway_requests_total, &[kind, namespace, name, backend, class]);
        observe(
            gateway::knarr_gateway_request_duration_seconds,
            &[kind, namespace, name, backend],
            seconds,
        );

        if route.is_some_and(|route| !route.is_logged) {
            return;
        }
        let Some(request) = self.request else { return };
        let (method, uri, host) = *request;
        let host = uri.host().or_else(|| host.as_ref()?.to_str().ok());
        let path = uri.path();
        let status = status.as_u16();

        info!(
            %client, %method, host, path, status, seconds, kind, namespace, name, backend,
            "gateway request"
        );
    }
}
