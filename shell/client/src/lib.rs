//! One API by two transports: in process, straight into the pipeline, and over TLS.
//!
//! Components are written against [`Client`] and cannot tell which they are on; both carry the same
//! requests through authorization, admission and audit. Nothing here knows a kind.

mod remote;
mod servers;
mod stream;

use std::sync::Arc;

use bytes::Bytes;
use knarr_api::{ApiRequest, ObjectKey, Resource};
use knarr_apiserver::Server;
use knarr_pki::{Kubeconfig, PkiError};
use knarr_registry::{Body, Credential, Request, User};
use serde_json::Value;

pub use knarr_api::{ClientError, Method, PatchType};
pub use knarr_registry::EventType;
pub use stream::{StreamItem, WatchError, WatchStream};

use remote::{Remote, Session};
use servers::Servers;

/// A client of the API; clones share their connections.
#[derive(Clone)]
pub struct Client {
    transport: Transport,
    /// Names the program to the server: who owns the fields that it writes.
    agent: &'static str,
}

#[derive(Clone)]
enum Transport {
    InProcess(Arc<Server>, User),
    Tls(Arc<Remote>),
}

impl Client {
    /// A client inside the server's process, with the identity of its component.
    pub fn in_process(server: Arc<Server>, user: User) -> Self {
        Self { transport: Transport::InProcess(server, user), agent: AGENT }
    }

    /// A client of a server somewhere.
    ///
    /// # Errors
    /// When the kubeconfig's key material is of no use.
    pub fn connect(config: &Kubeconfig) -> Result<Self, PkiError> {
        let remote = Remote::new(Servers::new(&config.server), Session::of(config)?);
        Ok(Self { transport: Transport::Tls(Arc::new(remote)), agent: AGENT })
    }

    /// A client with the credentials of a kubeconfig that asks the same servers as this one.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub fn with_credentials(&self, config: &Kubeconfig) -> Result<Self, PkiError> {
        let Transport::Tls(remote) = &self.transport else { return Self::connect(config) };
        let remote = Remote::new(remote.servers.clone(), Session::of(config)?);
        Ok(Self { transport: Transport::Tls(Arc::new(remote)), agent: self.agent })
    }

    /// Has this client and its clones use the credentials of a kubeconfig from now on. One in the
    /// server's process has none.
    ///
    /// # Errors
    /// As [`Client::connect`]; nothing changes then.
    pub fn set_credentials(&self, config: &Kubeconfig) -> Result<(), PkiError> {
        if let Transport::Tls(remote) = &self.transport {
            remote.set_session(Session::of(config)?);
        }
        Ok(())
    }

    /// Says which servers it may ask, with commas between them. It stays with the one that it has,
    /// if that is among them; one in the server's process always does.
    pub fn set_servers(&self, urls: &str) {
        if let Transport::Tls(remote) = &self.transport {
            remote.servers.set(urls);
        }
    }

    /// The same client for a component that upstream's name for it tells (`kubelet`).
    pub fn named(self, agent: &'static str) -> Self {
        Self { agent, ..self }
    }

    /// Sends a request and gives the body of a successful answer.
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
        let (code, body) = match &self.transport {
            Transport::InProcess(server, user) => {
                let posted = (method == Method::Post).then(|| body.clone());
                let mut request = request(user, method, target, content_type, body);
                request.user_agent = self.agent.to_owned();
                let response = server.call(request).await;
                match &response.body {
                    Body::Proxy(whom) if matches!(method, Method::Get | Method::Post) => {
                        server.delegate(whom, posted).await.map_err(ClientError::Refused)?
                    }
                    _ => (response.code, response.bytes().ok_or_else(|| unexpected(target))?),
                }
            }
            Transport::Tls(remote) => {
                remote.send(method, target, (content_type, self.agent), body).await?
            }
        };
        if (200..300).contains(&code) { Ok(body) } else { Err(ClientError::of_answer(code, &body)) }
    }

    async fn json(
        &self,
        method: Method,
        target: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Value, ClientError> {
        let encode = |tree| serde_json::to_vec(tree).expect("a tree has a JSON form").into();
        let body: Bytes = body.map(encode).unwrap_or_default();
        let answer = self.send(method, target, content_type, body).await?;
        serde_json::from_slice(&answer).map_err(|error| ClientError::Unknown(error.to_string()))
    }

    /// Carries out a request that is answered with JSON.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn request(&self, request: &ApiRequest) -> Result<Value, ClientError> {
        let ApiRequest { method, target, content_type, body } = request;
        self.json(*method, target, content_type, body.as_ref()).await
    }

    /// Reads one object.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get(&self, resource: Resource, object: &ObjectKey) -> Result<Value, ClientError> {
        self.json(Method::Get, &resource.object_path(object, ""), JSON, None).await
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

    /// Creates an object and gives it as it was stored.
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

    /// Replaces an object, or a part of it.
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

    /// Patches an object, or a part of it.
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

    /// Watches a collection from `query` on (encoded, without `watch`). With an empty query or
    /// `resourceVersion=0` it begins with everything there is.
    ///
    /// # Errors
    /// [`ClientError`] when the watch is not granted.
    pub async fn watch(
        &self,
        resource: Resource,
        namespace: &str,
        query: &str,
    ) -> Result<WatchStream, ClientError> {
        let target = format!("{}?watch=true&{query}", resource.path(namespace));
        match &self.transport {
            Transport::InProcess(server, user) => {
                let request = request(user, Method::Get, &target, JSON, Bytes::new());
                let response = server.call(request).await;
                match response.body {
                    Body::Watch(spec) => Ok(WatchStream::in_process(server.watch(spec))),
                    _ => {
                        let body = response.bytes().unwrap_or_default();
                        Err(ClientError::of_answer(response.code, &body))
                    }
                }
            }
            Transport::Tls(remote) => remote.watch(&target).await,
        }
    }
}

const JSON: &str = "application/json";
/// `User-Agent` of a program that has no name of its own.
const AGENT: &str = "knarr";

fn request(user: &User, method: Method, target: &str, content_type: &str, body: Bytes) -> Request {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut request = Request::new(method, path, Credential::Component(user.clone()));
    request.query = query.to_owned();
    request.content_type = content_type.to_owned();
    request.body = Some(body);
    request
}

fn unexpected(target: &str) -> ClientError {
    ClientError::Unknown(format!("{target} answers with a stream"))
}

/// The CA of a server that is only known by its hash (from a join token), PEM.
///
/// # Errors
/// When the server cannot be reached, or is another one.
pub async fn fetch_ca(server: &str, hash: &str) -> Result<String, ClientError> {
    let (tls, ca) =
        knarr_pki::pinned_config(hash).map_err(|error| ClientError::Unknown(error.to_string()))?;
    let remote = Remote::new(Servers::new(server), Session::new(None, &tls));
    remote.send(Method::Get, "/version", (JSON, AGENT), Bytes::new()).await?;
    ca.get().cloned().ok_or_else(|| ClientError::Unknown("no TLS handshake".to_owned()))
}
