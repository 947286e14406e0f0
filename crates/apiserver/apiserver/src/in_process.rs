//! The client transport for components in the API server's own process.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use knarr_apiserver_core::{Body, Credential, Request, Response, User};
use knarr_client::{
    Client, ClientError, EventSource, InProcess, RawRequest, StreamItem, WatchError, http_method,
    proxied_events,
};
use tokio::time::timeout;
use tracing::{Instrument as _, debug, debug_span};

use crate::aggregation::PATIENCE;
use crate::nodes::{self, OwnRequest};
use crate::{Next, Server, Watcher, WatcherEnd};

impl Server {
    /// A client whose requests go straight into the pipeline, authorized as `user`.
    pub fn client(self: Arc<Self>, user: User) -> Client {
        Client::in_process(Arc::new(Component { server: self, user, is_bootstrap: false }))
    }

    /// The server's own client, whose requests have [`Request::is_bootstrap`].
    pub fn bootstrap_client(self: Arc<Self>) -> Client {
        let user = User::new("system:apiserver", &["system:masters"]);
        Client::in_process(Arc::new(Component { server: self, user, is_bootstrap: true }))
    }
}

struct Component {
    server: Arc<Server>,
    user: User,
    is_bootstrap: bool,
}

impl Component {
    async fn call(&self, raw: RawRequest<'_>) -> Response {
        let span = debug_span!(
            "request",
            method = %http_method(raw.method),
            path = raw.target.split('?').next()
        );

        let response = self.server.call(self.request(raw)).instrument(span.clone()).await;
        debug!(parent: &span, code = response.code, user = %self.user.name, "in-process request");
        response
    }

    fn request(&self, raw: RawRequest<'_>) -> Request {
        let (path, query) = raw.target.split_once('?').unwrap_or((raw.target, ""));
        let mut request = Request::new(raw.method, path, Credential::Component(self.user.clone()));
        request.query = query.to_owned();
        request.content_type = raw.content_type.to_owned();
        request.user_agent = raw.agent.to_owned();
        request.body = Some(raw.body);
        request.is_bootstrap = self.is_bootstrap;
        request
    }
}

#[async_trait]
impl InProcess for Component {
    async fn send(&self, raw: RawRequest<'_>) -> Result<(u16, Bytes), ClientError> {
        let method = raw.method;
        let target = raw.target;
        let content_type = raw.content_type;
        let body = raw.body.clone();

        let response = self.call(raw).await;
        if let Body::Proxy(backend) = &response.body {
            let content = match content_type.parse() {
                Ok(content_type) if !body.is_empty() => Some((content_type, body)),
                _ => None,
            };
            let request = OwnRequest { method: http_method(method), content };
            return self.server.delegate(backend, request).await.map_err(ClientError::Refused);
        }

        match response.bytes() {
            Some(bytes) => Ok((response.code, bytes)),
            None => {
                Err(ClientError::Unknown(format!("{target} returned a stream instead of a body")))
            }
        }
    }

    async fn watch(&self, raw: RawRequest<'_>) -> Result<Box<dyn EventSource>, ClientError> {
        let response = self.call(raw).await;
        match response.body {
            Body::Watch(spec) => Ok(Box::new(self.server.watch(spec))),
            Body::Proxy(backend) => {
                let opened = nodes::open(&self.server, &backend, OwnRequest::default());
                let opened =
                    timeout(PATIENCE, opened).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
                let response = opened.map_err(|error| ClientError::Unknown(error.to_string()))?;
                match response.status().as_u16() {
                    200 => Ok(proxied_events(response.into_body())),
                    code => Err(ClientError::of_answer(code, b"")),
                }
            }
            _ => Err(ClientError::of_answer(response.code, &response.bytes().unwrap_or_default())),
        }
    }
}

#[async_trait]
impl EventSource for Watcher {
    async fn next(&mut self) -> Result<StreamItem, WatchError> {
        match Watcher::next(self).await {
            Ok(Next::Seen(seen)) => Ok(StreamItem::Event {
                event: seen.event,
                object: seen.value,
                revision: seen.revision.0,
            }),
            Ok(Next::Bookmark(revision, initial_end)) => {
                Ok(StreamItem::Bookmark { revision: revision.0, initial_end })
            }
            Ok(Next::Encoded(_) | Next::Compressed { .. }) => {
                unreachable!("only remote watches share encoded events")
            }
            Err(WatcherEnd::Done) => Err(WatchError::Closed),
            Err(WatcherEnd::Expired { .. }) => Err(WatchError::Expired),
            // As a remote client reports an ERROR event.
            Err(WatcherEnd::Failed(status)) => {
                Err(WatchError::Garbled(status.to_json().to_string()))
            }
        }
    }
}
