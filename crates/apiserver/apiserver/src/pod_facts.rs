//! Fetches a Pod's facts from its kubelet, within limits that a node cannot exceed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http_body_util::{BodyExt, Limited};
use knarr_apiserver_core::ProxyTarget;
use knarr_apiserver_core::pod_facts::refusal;

use crate::http::{OutBody, whole};
use crate::nodes::{self, OwnRequest};
use crate::server::Server;

const MAX_BYTES: usize = 2 << 20;
/// Longer than the kubelet's own timeout, whose message says more.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn fetch(server: &Arc<Server>, target: &ProxyTarget) -> http::Response<OutBody> {
    let status = match tokio::time::timeout(TIMEOUT, read(server, target)).await {
        Ok(Ok((200, facts))) => {
            let mut response = http::Response::new(whole(vec![facts]));
            let json = HeaderValue::from_static("application/json");
            response.headers_mut().insert(CONTENT_TYPE, json);
            return response;
        }
        Ok(Ok((code, message))) => refusal(code, &String::from_utf8_lossy(&message)),
        Ok(Err(error)) => refusal(500, &error.to_string()),
        Err(_) => refusal(504, "timed out waiting for the Pod's facts from its node"),
    };
    nodes::failed(&status)
}

async fn read(
    server: &Arc<Server>,
    target: &ProxyTarget,
) -> Result<(u16, Bytes), Box<dyn std::error::Error + Send + Sync>> {
    let response = nodes::open(server, target, OwnRequest::default()).await?;
    let code = response.status().as_u16();
    Ok((code, Limited::new(response.into_body(), MAX_BYTES).collect().await?.to_bytes()))
}
