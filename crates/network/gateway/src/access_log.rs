//! Access logs and metrics for requests.

use std::net::IpAddr;
use std::time::Instant;

use http::header::HOST;
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use knarr_gateway_core::RouteName;
use knarr_metrics::{count, gateway, observe};
use tracing::info;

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
    pub(crate) fn finish(self, client: IpAddr, route: Option<&RouteName>, status: StatusCode) {
        let seconds = self.began.elapsed().as_secs_f64();
        let [kind, namespace, name] =
            route.map_or([""; 3], |it| [it.kind, &it.namespace, &it.name]);
        let classes = ["1xx", "2xx", "3xx", "4xx", "5xx"];
        let class = classes.get(usize::from(status.as_u16() / 100 - 1)).unwrap_or(&"other");
        count(gateway::knarr_gateway_requests_total, &[kind, namespace, name, class]);
        observe(gateway::knarr_gateway_request_duration_seconds, &[kind, namespace, name], seconds);

        if route.is_some_and(|route| !route.is_logged) {
            return;
        }
        let Some(request) = self.request else { return };
        let (method, uri, host) = *request;
        let host = uri.host().or_else(|| host.as_ref()?.to_str().ok());
        let path = uri.path();
        let status = status.as_u16();

        info!(
            %client, %method, host, path, status, seconds, kind, namespace, name,
            "gateway request"
        );
    }
}
