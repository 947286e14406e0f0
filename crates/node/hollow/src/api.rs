//! API requests with retries. Responses are returned as bytes, because most are not read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knarr_api_core::{ApiRequest, ObjectKey, Resource};
use knarr_client::{Backoff, Client, ClientError, Method, PatchType};
use knarr_json_core::Value;
use tokio::time::Instant;

use crate::stats::Stats;

const JSON: &str = "application/json";
/// The delays between the attempts of a request or a watch.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(10));

pub(crate) struct Request {
    method: Method,
    target: String,
    content_type: &'static str,
    body: Bytes,
}

impl Request {
    pub(crate) fn get(resource: Resource, key: &ObjectKey) -> Self {
        Self::read(resource.object_path(key, ""))
    }

    fn read(target: String) -> Self {
        Self { method: Method::Get, target, content_type: JSON, body: Bytes::new() }
    }

    pub(crate) fn write(method: Method, target: String, body: &Value) -> Self {
        let body = serde_json::to_vec(body).expect("a tree has a JSON form").into();
        Self { method, target, content_type: JSON, body }
    }

    pub(crate) fn of(request: ApiRequest) -> Self {
        let ApiRequest { method, target, content_type, body } = request;
        Self { content_type, ..Self::write(method, target, &body.unwrap_or_default()) }
    }

    pub(crate) fn create(resource: Resource, namespace: &str, object: &Value) -> Self {
        Self::write(Method::Post, resource.path(namespace), object)
    }

    pub(crate) fn patch(target: String, kind: PatchType, patch: &Value) -> Self {
        Self { content_type: kind.media_type(), ..Self::write(Method::Patch, target, patch) }
    }

    pub(crate) fn delete(resource: Resource, key: &ObjectKey, options: &Value) -> Self {
        Self::write(Method::Delete, resource.object_path(key, ""), options)
    }
}

/// A client with one identity.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) client: Client,
    pub(crate) stats: Arc<Stats>,
}

impl Api {
    /// Checks that the server answers, and opens the connection.
    pub(crate) async fn ping(&self) -> Result<(), ClientError> {
        self.send_once(&Request::read("/version".to_owned())).await.map(drop)
    }

    /// Sends a request, and records its latency if it succeeds.
    pub(crate) async fn send_once(&self, request: &Request) -> Result<Bytes, ClientError> {
        let started = Instant::now();
        self.send_untimed(request).await.inspect(|_| self.stats.requests.record(started.elapsed()))
    }

    pub(crate) async fn send_untimed(&self, request: &Request) -> Result<Bytes, ClientError> {
        let Request { method, target, content_type, body } = request;
        self.client.send(*method, target, content_type, body.clone()).await
    }

    /// Sends a request, and repeats it for as long as the server is unreachable or overloaded.
    pub(crate) async fn send(&self, request: &Request) -> Result<Bytes, ClientError> {
        let mut backoff = BACKOFF;
        loop {
            match self.send_once(request).await {
                Err(error) if is_retriable(&error) => self.stats.fail(&request.target, &error),
                result => return result,
            }
            backoff.sleep().await;
        }
    }

    /// As [`Self::send`], and parses the response.
    pub(crate) async fn json(&self, request: &Request) -> Result<Value, ClientError> {
        parse(&self.send(request).await?)
    }

    /// As [`Self::send_once`], and parses the response.
    pub(crate) async fn json_once(&self, request: &Request) -> Result<Value, ClientError> {
        parse(&self.send_once(request).await?)
    }
}

fn parse(response: &[u8]) -> Result<Value, ClientError> {
    serde_json::from_slice(response).map_err(|error| ClientError::Unknown(error.to_string()))
}

fn is_retriable(error: &ClientError) -> bool {
    match error {
        ClientError::Unknown(_) => true,
        ClientError::Refused(status) => matches!(status.code, 429 | 500..),
    }
}
