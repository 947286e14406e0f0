//! The Kubernetes API client, with two transports: in process, straight into the request pipeline,
//! and TLS.
//!
//! Components are written against [`Client`] and cannot tell which transport they use; both pass
//! the same requests through authorization, admission and audit. The client is untyped: it knows no
//! kinds.

mod backoff;
pub mod compression;
mod connection;
pub mod discovery;
pub mod frames;
mod initial_list;
mod known_version;
mod metrics;
mod multiplex;
mod options;
mod remote;
mod retry;
mod servers;
mod session;
mod shared_frames;
mod stream;
mod watch_pacer;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use knarr_api_core::{ApiRequest, ObjectKey, Resource};
use knarr_json_core::Value;
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::PkiError;

pub use backoff::Backoff;
pub use knarr_api_core::{ClientError, EventType, Method, PatchType};
pub use known_version::KnownVersion;
pub use options::http_options;
pub use remote::http_method;
pub use retry::{START_TIMEOUT, is_transient, retry};
pub use session::Session;
pub use shared_frames::SharedFrames;
pub use stream::{EventSource, StreamItem, WatchError, WatchStream, proxied_events};

use remote::{Connections, Remote};
use servers::Servers;

/// A client of the API; clones share their connections.
#[derive(Clone)]
pub struct Client {
    transport: Transport,
    /// `User-Agent`, from which the server derives the field manager.
    agent: &'static str,
    is_multiplexed: bool,
}

/// An API server in this process, called with a component's identity.
#[async_trait]
pub trait InProcess: Send + Sync {
    /// Serves a request; returns the status code and the body.
    async fn send(&self, request: RawRequest<'_>) -> Result<(u16, Bytes), ClientError>;

    /// Starts a watch.
    async fn watch(&self, request: RawRequest<'_>) -> Result<Box<dyn EventSource>, ClientError>;
}

/// A request to an [`InProcess`] server.
pub struct RawRequest<'a> {
    /// The HTTP method.
    pub method: Method,
    /// Path and query.
    pub target: &'a str,
    /// The media type of the body.
    pub content_type: &'a str,
    /// `User-Agent`.
    pub agent: &'a str,
    /// The body; empty for none.
    pub body: Bytes,
}

#[derive(Clone)]
enum Transport {
    InProcess(Arc<dyn InProcess>),
    Tls(Arc<Remote>),
}

fn encode_body(body: Option<&Value>) -> Bytes {
    let encode = |tree| serde_json::to_vec(tree).expect("a tree has a JSON form").into();
    body.map(encode).unwrap_or_default()
}

impl Client {
    /// A client inside the server's process, with the identity of its component.
    pub fn in_process(server: Arc<dyn InProcess>) -> Self {
        Self { transport: Transport::InProcess(server), agent: AGENT, is_multiplexed: false }
    }

    /// A client for a remote server.
    ///
    /// # Errors
    /// The kubeconfig's key material is invalid.
    pub fn connect(config: &Kubeconfig) -> Result<Self, PkiError> {
        let remote =
            Remote::new(Servers::new(&config.server), Session::new(config, Connections::of)?);
        Ok(Self {
            transport: Transport::Tls(Arc::new(remote)),
            agent: AGENT,
            is_multiplexed: false,
        })
    }

    /// A client for the same servers, with the credentials of a kubeconfig.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub fn with_credentials(&self, config: &Kubeconfig) -> Result<Self, PkiError> {
        let Transport::Tls(remote) = &self.transport else { return Self::connect(config) };
        let remote = Remote::new(remote.servers.clone(), Session::new(config, Connections::of)?);
        Ok(Self { transport: Transport::Tls(Arc::new(remote)), ..*self })
    }

    /// Replaces the credentials of this client and its clones. An in-process client has none.
    ///
    /// # Errors
    /// As [`Client::connect`]; nothing changes then.
    pub fn set_credentials(&self, config: &Kubeconfig) -> Result<(), PkiError> {
        if let Transport::Tls(remote) = &self.transport {
            remote.set_session(Session::new(config, Connections::of)?);
        }
        Ok(())
    }

    /// Sets the comma-separated server URLs. The client stays on its current server if that is
    /// listed; an in-process client always does.
    pub fn set_servers(&self, urls: &str) {
        if let Transport::Tls(remote) = &self.transport {
            remote.servers.set(urls);
        }
    }

    /// The same client with the user agent of an upstream component, such as `kubelet`.
    pub fn named(self, agent: &'static str) -> Self {
        Self { agent, ..self }
    }

    /// The same client with all its watches in one request, where the server supports that. An
    /// HTTP proxy might buffer that request, so use it only with a client certificate.
    ///
    /// While the server is unreachable or overloaded, [`Client::watch`] then waits for about a
    /// minute before it fails.
    pub fn multiplexed(self) -> Self {
        Self { is_multiplexed: true, ..self }
    }

    /// Sends a request and returns the body of a successful response.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn send(
        &self,
        method: Method,
        target: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<Bytes, ClientError> {
        let request = RawRequest { method, target, content_type, agent: self.agent, body };
        let began = matches!(self.transport, Transport::InProcess(_)).then(Instant::now);
        let (code, body) = self.round_trip(request).await?;
        began.into_iter().for_each(|began| metrics::record("", method, Some(code), began));
        if (200..300).contains(&code) { Ok(body) } else { Err(ClientError::of_answer(code, &body)) }
    }

    /// Sends a GET with an `Accept` header to a remote server. The response may have any status,
    /// and its body is streamed without a time limit.
    pub fn open<'a>(
        &'a self,
        target: &'a str,
        accept: &'a str,
    ) -> BoxFuture<'a, http::Response<hyper::body::Incoming>> {
        Box::pin(async move {
            match &self.transport {
                Transport::Tls(remote) => remote.open(target, accept).await,
                Transport::InProcess(_) => Err(ClientError::Unknown("not a remote server".into())),
            }
        })
    }

    /// Boxed, so that callers in other crates do not compile the HTTP client again.
    fn round_trip<'a>(&'a self, request: RawRequest<'a>) -> BoxFuture<'a, (u16, Bytes)> {
        match &self.transport {
            Transport::InProcess(server) => server.send(request),
            Transport::Tls(remote) => {
                let RawRequest { method, target, content_type, agent, body } = request;
                Box::pin(remote.send(method, target, (content_type, agent), body))
            }
        }
    }

    async fn json(
        &self,
        method: Method,
        target: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Value, ClientError> {
        let answer = self.send(method, target, content_type, encode_body(body)).await?;
        serde_json::from_slice(&answer).map_err(|error| ClientError::Unknown(error.to_string()))
    }

    /// Sends a request and parses the JSON response.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn request(&self, request: &ApiRequest) -> Result<Value, ClientError> {
        let ApiRequest { method, target, content_type, body } = request;
        self.json(*method, target, content_type, body.as_ref()).await
    }

    /// As [`Client::request`], for a caller that needs little or nothing of the response.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn request_unparsed(&self, request: &ApiRequest) -> Result<Bytes, ClientError> {
        let ApiRequest { method, target, content_type, body } = request;
        self.send(*method, target, content_type, encode_body(body.as_ref())).await
    }

    /// Reads one object.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get(&self, resource: Resource, object: &ObjectKey) -> Result<Value, ClientError> {
        self.json(Method::Get, &resource.object_path(object, ""), JSON, None).await
    }

    /// As [`Client::get`], but retries transient errors for up to [`START_TIMEOUT`].
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_with_retry(
        &self,
        resource: Resource,
        object: &ObjectKey,
    ) -> Result<Value, ClientError> {
        retry(START_TIMEOUT, || self.get(resource, object), is_transient).await
    }

    /// Reads a collection; `query` is the encoded query, empty for all of it.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list(
        &self,
        resource: Resource,
        namespace: &str,
        query: &str,
    ) -> Result<Value, ClientError> {
        let target = format!("{}?{query}", resource.path(namespace));
        self.json(Method::Get, &target, JSON, None).await
    }

    /// Creates an object and returns it as stored.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn create(
        &self,
        resource: Resource,
        namespace: &str,
        object: &Value,
    ) -> Result<Value, ClientError> {
        self.json(Method::Post, &resource.path(namespace), JSON, Some(object)).await
    }

    /// Posts to a subresource (binding, eviction, token).
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn create_sub(
        &self,
        resource: Resource,
        object: &ObjectKey,
        subresource: &str,
        body: &Value,
    ) -> Result<Value, ClientError> {
        let target = resource.object_path(object, subresource);
        self.json(Method::Post, &target, JSON, Some(body)).await
    }

    /// Replaces an object or a subresource.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn update(
        &self,
        resource: Resource,
        object: &ObjectKey,
        subresource: &str,
        body: &Value,
    ) -> Result<Value, ClientError> {
        let target = resource.object_path(object, subresource);
        self.json(Method::Put, &target, JSON, Some(body)).await
    }

    /// Patches an object or a subresource.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn patch(
        &self,
        resource: Resource,
        object: &ObjectKey,
        subresource: &str,
        kind: PatchType,
        patch: &Value,
    ) -> Result<Value, ClientError> {
        let target = resource.object_path(object, subresource);
        self.json(Method::Patch, &target, kind.media_type(), Some(patch)).await
    }

    /// Deletes an object; `options` are a DeleteOptions.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn delete(
        &self,
        resource: Resource,
        object: &ObjectKey,
        options: &Value,
    ) -> Result<Value, ClientError> {
        let target = resource.object_path(object, "");
        self.json(Method::Delete, &target, JSON, Some(options)).await
    }

    /// Watches a collection with `query` (encoded, without `watch`). With an empty query or
    /// `resourceVersion=0` it starts with all existing objects. `sendInitialEvents=true` works on
    /// every server: a LIST replaces a streaming list that is refused.
    ///
    /// # Errors
    /// [`ClientError`] when the watch is not granted.
    pub async fn watch(
        &self,
        resource: Resource,
        namespace: &str,
        query: &str,
    ) -> Result<WatchStream, ClientError> {
        match initial_list::is_requested(query) {
            true => self.watch_with_list(resource, namespace, query).await,
            false => self.open_watch(resource, namespace, query).await,
        }
    }

    /// Boxed as [`Self::round_trip`] is.
    fn open_watch(
        &self,
        resource: Resource,
        namespace: &str,
        query: &str,
    ) -> BoxFuture<'_, WatchStream> {
        let target = format!("{}?watch=true&{query}", resource.path(namespace));
        Box::pin(async move {
            let target = &*target;
            let request = RawRequest {
                method: Method::Get,
                target,
                content_type: JSON,
                agent: "",
                body: Bytes::new(),
            };

            match &self.transport {
                Transport::InProcess(server) => {
                    server.watch(request).await.map(WatchStream::in_process)
                }
                Transport::Tls(remote) if self.is_multiplexed => {
                    remote.watch_multiplexed(target).await
                }
                Transport::Tls(remote) => remote.watch(target).await,
            }
        })
    }
}

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, ClientError>> + Send + 'a>>;

const JSON: &str = "application/json";
/// `User-Agent` of a program that has no name of its own.
const AGENT: &str = "knarr";

/// Why [`fetch_ca`] failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchCaError {
    /// All servers belong to another cluster.
    #[error(transparent)]
    OtherCa(ClientError),
    /// A server did not answer. A retry may succeed.
    #[error(transparent)]
    Unreachable(#[from] ClientError),
}

/// Fetches a server's CA as PEM, verified against the hash from a join token.
///
/// # Errors
/// The server is unreachable, or its CA does not match.
pub async fn fetch_ca(server: &str, hash: &str) -> Result<String, FetchCaError> {
    let unknown = |error: PkiError| ClientError::Unknown(error.to_string());
    let (tls, ca) = knarr_pki::pinned_config(hash).map_err(unknown)?;
    let connections = Connections::new(&tls, &Default::default()).map_err(unknown)?;
    let remote = Remote::new(Servers::new(server), Session::anonymous(connections));

    // The request only serves to run the TLS handshake, which records the CA in `ca`.
    if let Err(error) = remote.send(Method::Get, "/version", (JSON, AGENT), Bytes::new()).await {
        let mismatches = ca.mismatches.load(std::sync::atomic::Ordering::Relaxed);
        let server_count = server.split(',').count();
        let is_other_cluster = mismatches >= server_count;
        return Err(if is_other_cluster { FetchCaError::OtherCa(error) } else { error.into() });
    }

    ca.pem
        .get()
        .cloned()
        .ok_or_else(|| ClientError::Unknown("TLS handshake timed out".to_owned()).into())
}
