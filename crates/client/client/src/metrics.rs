//! The `rest_client_*` metrics.

use std::time::Instant;

use knarr_api_core::Method;
use knarr_metrics::{component, count, observe};

use crate::remote::http_method;

/// Records a request. `url` is empty within a process, and `code` is `None` without a response.
pub(crate) fn record(url: &str, method: Method, code: Option<u16>, began: Instant) {
    let host = url.split('/').nth(2).unwrap_or_default();
    let method = http_method(method);
    let status = code.and_then(|code| http::StatusCode::from_u16(code).ok());
    let code = status.as_ref().map_or("<error>", http::StatusCode::as_str);
    count(component::rest_client_requests_total, &[host, method.as_str(), code]);
    let seconds = began.elapsed().as_secs_f64();
    observe(component::rest_client_request_duration_seconds, &[host, method.as_str()], seconds);
}
