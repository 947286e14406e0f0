//! The API server: drives the request pipeline and performs its I/O.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use jiff::Timestamp;
use knarr_api_core::{Kind, Reason, Status};
use knarr_apiserver_core::cluster_version::Losses;
use knarr_apiserver_core::{
    Access, Answer, Ask, Body, Call, Config, Content, Context, Credential, Method, MissingKeys,
    Request, RequestLine, Response, Snapshot, Step, User, Verdicts, Views, WatchSpec,
};
use knarr_audit_core::Trail;
use knarr_client::frames;
use knarr_mvcc_core::{Event, KeyValue, Txn, TxnResponse};
use knarr_pki::{PkiError, Trust};
use knarr_schema_core::Schema;
use knarr_store::{Store, StoreError};
use rustls::ClientConfig;
use tokio::sync::watch;
use tracing::warn;

use crate::audit::{Audit, AuditConfig, AuditCounts};
use crate::authentication::{Authentication, AuthenticationConfig, ConfigHashes};
use crate::authorization::Authorization;
use crate::batch::Batch;
use crate::credentials::{Credentials, PeerTls};
use crate::encryption::{Encryption, EncryptionConfig};
use crate::event_cache::EventCache;
use crate::flow_control::FlowControl;
use crate::metrics::RequestTimer;
use crate::node_watch::Dispatchers;
use crate::openapi::Documents;
use crate::past;
use crate::quota_queues::QuotaQueues;
use crate::resource_metrics::Meter;
use crate::run_queues::{RunQueues, await_without_slot};
use crate::shared_watch::SharedWatches;
use crate::snapshot::snapshot;
use crate::tokens::{Tokens, record_legacy_use};
use crate::tunnel::NodeTunnels;
use crate::watcher::Watcher;
use crate::webhooks::Webhooks;
use crate::yaml;

/// Upstream's `--max-requests-inflight` and `--max-mutating-requests-inflight`.
const MAX_REQUESTS_INFLIGHT: u32 = 400 + 200;

/// The retry interval for the objects of the views that could not be decrypted.
const VIEWS_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The poll interval of a request that waits for another write.
const PAUSE: Duration = Duration::from_millis(50);

/// Renders a JSON page on each request.
pub type Page = Box<dyn Fn() -> BoxFuture<'static, knarr_json_core::Value> + Send + Sync>;

/// The API server's configuration.
pub struct ServerConfig {
    /// The request pipeline's configuration.
    pub pipeline: Config,
    /// Audit logging, if enabled.
    pub audit: Option<AuditConfig>,
    /// Encryption at rest, if enabled.
    pub encryption: Option<EncryptionConfig>,
    /// Authenticators for tokens that the cluster did not issue.
    pub authentication: AuthenticationConfig,
    /// Maximum number of concurrently executing requests.
    pub max_requests_inflight: u32,
    /// Whether CBOR is accepted and served (`CBORServingAndStorage`).
    pub cbor: bool,
    /// Whether large responses are compressed (`APIResponseCompression`).
    pub response_compression: bool,
    /// `/sites`: the status of the store's members.
    pub sites: Option<Page>,
}

impl ServerConfig {
    /// A configuration without auditing or encryption.
    pub fn new(pipeline: Config) -> Self {
        Self {
            pipeline,
            audit: None,
            encryption: None,
            authentication: AuthenticationConfig::default(),
            max_requests_inflight: MAX_REQUESTS_INFLIGHT,
            cbor: false,
            response_compression: true,
            sites: None,
        }
    }
}

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Keys or certificates are invalid.
    #[error("keys and certificates: {0}")]
    Pki(PkiError),
    /// A bootstrap object was refused.
    #[error("bootstrap objects: {0}")]
    Bootstrap(String),
    /// The configuration is invalid.
    #[error("{0}")]
    Configuration(String),
}

/// The API server; clones of its `Arc` share it.
pub struct Server {
    store: Store,
    views: RwLock<Arc<Views>>,
    config: Arc<Config>,
    pub(crate) tokens: Tokens,
    pub(crate) ready: AtomicBool,
    /// Whether the store has been without quorum for a while.
    pub(crate) is_cut_off: watch::Sender<bool>,
    /// See [`Server::missing_key`].
    pub(crate) object_without_key: watch::Sender<Option<String>>,
    /// See [`crate::missing_keys`].
    pub(crate) is_impaired: watch::Sender<bool>,
    pub(crate) is_out_of_service: AtomicBool,
    pub(crate) sites: Option<Page>,
    /// `/settings`. It is set when the controllers and the scheduler start in this process.
    pub settings: OnceLock<knarr_json_core::Value>,
    pub(crate) documents: Documents,
    webhooks: Webhooks,
    meter: Meter,
    pub(crate) audit: Option<Audit>,
    pub(crate) encryption: Option<Arc<Encryption>>,
    /// The name of the identity Lease.
    pub(crate) id: std::sync::OnceLock<String>,
    /// What going back to the oldest Kubernetes version would lose.
    pub(crate) losses: std::sync::OnceLock<Losses>,
    pub(crate) flow_control: Arc<FlowControl>,
    pub(crate) cbor: bool,
    pub(crate) response_compression: bool,
    access: ArcSwap<AccessControl>,
    pub(crate) audit_counts: Arc<AuditCounts>,
    pub(crate) peer_tls: ArcSwap<PeerTls>,
    pub(crate) pod_tls: Arc<ClientConfig>,
    pub(crate) tunnels: Arc<NodeTunnels>,
    pub(crate) dispatchers: Dispatchers,
    pub(crate) event_cache: EventCache,
    pub(crate) shared_watches: SharedWatches,
    quota_queues: QuotaQueues,
    pub(crate) run_queues: RunQueues,
}

/// The authenticators and authorizers, which can be reloaded.
struct AccessControl {
    config: Arc<Config>,
    authentication: Authentication,
    authorization: Authorization,
    hashes: ConfigHashes,
}

impl AccessControl {
    fn new(
        config: Config,
        authentication: AuthenticationConfig,
        old: Option<&Authentication>,
    ) -> Result<Self, StartError> {
        Ok(Self {
            hashes: authentication.hashes.clone(),
            authorization: Authorization::new(&config.access.authorizers)
                .map_err(StartError::Pki)?,
            authentication: Authentication::new(authentication, old).map_err(StartError::Pki)?,
            config: config.into(),
        })
    }
}

impl Server {
    /// Creates a server on a store. It serves requests at once; [`Server::bootstrap`] makes it
    /// ready.
    ///
    /// # Errors
    /// The key material is invalid.
    pub async fn new(
        store: Store,
        credentials: Credentials,
        config: ServerConfig,
    ) -> Result<Arc<Self>, StartError> {
        let peer_tls = PeerTls::new(&credentials).map_err(StartError::Pki)?;
        let pod_tls = knarr_pki::client_config(Trust::Anyone, None).map_err(StartError::Pki)?;
        let (tokens, legacy_uses) =
            Tokens::new(config.pipeline.tokens.clone(), credentials.token_keys);
        let encryption = match config.encryption {
            Some(config) => Some(Encryption::start(config).await?),
            None => None,
        };

        let flow_control = FlowControl::new(config.max_requests_inflight);
        let audit_counts = Arc::<AuditCounts>::default();
        let audit = config.audit.map(|config| Audit::new(config, audit_counts.clone()));
        let access = AccessControl::new(config.pipeline, config.authentication, None)?;
        let features = access.config.features;
        let mut views = Views::with_features(Schema::enabled(features), features);
        if access.config.serves_local_storage() {
            views = views.with_local_storage();
        }

        let server = Arc::new(Self {
            store,
            views: RwLock::new(Arc::new(views)),
            config: access.config.clone(),
            tokens,
            ready: AtomicBool::new(false),
            is_cut_off: watch::Sender::new(false),
            object_without_key: watch::Sender::new(None),
            is_impaired: watch::Sender::new(false),
            is_out_of_service: AtomicBool::new(false),
            sites: config.sites,
            settings: OnceLock::new(),
            documents: Documents::default(),
            webhooks: Webhooks::default(),
            meter: Meter::default(),
            audit: audit.transpose().map_err(StartError::Pki)?,
            encryption,
            id: Default::default(),
            losses: Default::default(),
            flow_control,
            cbor: config.cbor,
            response_compression: config.response_compression,
            access: ArcSwap::from_pointee(access),
            audit_counts,
            peer_tls: ArcSwap::from_pointee(peer_tls),
            pod_tls,
            tunnels: Arc::default(),
            dispatchers: Dispatchers::default(),
            event_cache: EventCache::default(),
            shared_watches: SharedWatches::default(),
            quota_queues: QuotaQueues::default(),
            run_queues: RunQueues::new(),
        });

        tokio::spawn(record_legacy_use(Arc::downgrade(&server), legacy_uses));
        if server.store.group().is_some() {
            tokio::spawn(crate::quorum::probe(Arc::downgrade(&server)));
        }
        if server.store.is_shared() {
            let missing = MissingKeys::after(server.store.durable());
            tokio::spawn(crate::missing_keys::check(Arc::downgrade(&server), missing));
        }
        if server.encryption.is_some() {
            tokio::spawn(Self::complete_views(Arc::downgrade(&server)));
        }
        Ok(server)
    }

    /// Retries loading policies, roles, CRDs and the like until they can be decrypted.
    async fn complete_views(server: Weak<Self>) {
        loop {
            tokio::time::sleep(VIEWS_RETRY_INTERVAL).await;
            let Some(server) = server.upgrade() else { return };
            let views = server.views();
            if !views.has_all_policies()
                || views.can_decrypt_more(&server.snapshot(), random() as usize)
            {
                server.change_views(|views| views.rebuild(&server.snapshot()));
            }
        }
    }

    /// The hashes of the authentication and authorization files in effect.
    pub fn config_hashes(&self) -> ConfigHashes {
        self.access.load().hashes.clone()
    }

    /// Replaces the authentication and authorization configuration.
    ///
    /// # Errors
    /// A webhook's kubeconfig is invalid, or an issuer's keys cannot be fetched; nothing changes
    /// then.
    pub async fn replace_access(
        &self,
        access: Access,
        authentication: AuthenticationConfig,
    ) -> Result<(), StartError> {
        let config = Config { access, ..(*self.config).clone() };
        let old = self.access.load_full();
        let new = AccessControl::new(config, authentication, Some(&old.authentication))?;
        new.authentication.ready().await.map_err(StartError::Configuration)?;
        self.access.store(Arc::new(new));
        Ok(())
    }

    /// Replaces the CAs and client certificates. The keys of tokens stay.
    ///
    /// # Errors
    /// A certificate is invalid, or the CAs cannot be published.
    pub async fn replace_credentials(
        self: &Arc<Self>,
        credentials: &Credentials,
    ) -> Result<(), StartError> {
        self.peer_tls.store(PeerTls::new(credentials).map_err(StartError::Pki)?.into());
        let refused =
            || StartError::Bootstrap("extension-apiserver-authentication was refused".into());
        self.publish_authentication().await.then_some(()).ok_or_else(refused)
    }

    /// The configuration of the request pipeline.
    pub fn pipeline(&self) -> &Config {
        &self.config
    }

    /// Creates an object as the server itself.
    pub async fn create(self: &Arc<Self>, object: &knarr_json_core::Value) -> Response {
        self.send(Method::Post, self.collection_path(object), object).await
    }

    /// Creates or replaces an object.
    pub(crate) async fn put(self: &Arc<Self>, object: &knarr_json_core::Value) -> Response {
        let created = self.create(object).await;
        if created.code != 409 {
            return created;
        }
        self.send(Method::Put, self.object_path(object), object).await
    }

    pub(crate) fn object_path(&self, object: &knarr_json_core::Value) -> String {
        let name = object.pointer("/metadata/name").and_then(|name| name.as_str());
        format!("{}/{}", self.collection_path(object), name.unwrap_or_default())
    }

    pub(crate) async fn send(
        self: &Arc<Self>,
        method: Method,
        path: String,
        object: &knarr_json_core::Value,
    ) -> Response {
        self.call(Self::own_request(method, path, object)).await
    }

    pub(crate) fn own_request(
        method: Method,
        path: String,
        object: &knarr_json_core::Value,
    ) -> Request {
        let user = User::new("system:apiserver", &["system:masters"]);
        let mut request = Request::new(method, path, Credential::Component(user));
        if method == Method::Patch {
            request.content_type = "application/strategic-merge-patch+json".to_owned();
        }
        request.user_agent = "kube-apiserver".to_owned();
        request.body = Some(serde_json::to_vec(object).expect("a tree has a JSON form").into());
        request
    }

    /// The path of an object's collection.
    pub(crate) fn collection_path(&self, object: &knarr_json_core::Value) -> String {
        let word = |pointer: &str| object.pointer(pointer).and_then(|v| v.as_str()).unwrap_or("");
        let api_version = word("/apiVersion");
        let namespace = word("/metadata/namespace");
        let views = self.views();
        let kind = views.catalog.kind(api_version, word("/kind"));
        let plural = kind.map_or("", |kind| kind.plural.as_str());
        let root = if api_version.contains('/') { "apis" } else { "api" };
        match namespace {
            "" => format!("/{root}/{api_version}/{plural}"),
            namespace => format!("/{root}/{api_version}/namespaces/{namespace}/{plural}"),
        }
    }

    /// The backing store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Whether the bootstrap objects exist.
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// The views as they were last advanced.
    pub fn views(&self) -> Arc<Views> {
        self.views.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Converts a bearer token to a credential.
    pub(crate) fn credential(&self, token: &str) -> Credential {
        match self.tokens.authenticate(token) {
            Some(claims) => Credential::ServiceAccount(claims),
            None => Credential::Token(token.to_owned()),
        }
    }

    /// Runs a request through the pipeline. A panic results in a 500.
    pub async fn call(self: &Arc<Self>, mut request: Request) -> Response {
        if let Some(audit) = &self.audit {
            let uri = match &*request.query {
                "" => request.path.clone(),
                query => format!("{}?{query}", request.path),
            };
            let from = vec![Ipv4Addr::LOCALHOST.into()];
            request.audit = audit.trail("", uri, &request.user_agent, from);
        }
        let no_body = async { Err(Status::internal("the request body is missing")) };
        self.call_with_body(request, no_body, &mut Batch::default()).await
    }

    /// [`Server::call`] for a request whose body is read only when it is asked for.
    pub(crate) async fn call_with_body(
        self: &Arc<Self>,
        request: Request,
        body: impl Future<Output = Result<Content, Status>>,
        batch: &mut Batch,
    ) -> Response {
        let trail = request.audit.clone();
        let mut timer = RequestTimer::start(request.method);
        let answer = guarded(self.dispatch(request, body, &mut timer, batch)).await;

        trail.responded(answer.as_ref().map_or(500, |response| response.code));
        match &answer {
            None => trail.panicked(now()),
            Some(Response { body: Body::Watch(_) | Body::WatchStream, .. }) => trail.started(now()),
            // The proxy completes the audit record.
            Some(Response { body: Body::Proxy(_), .. }) => {}
            Some(_) => trail.completed(now()),
        }
        self.write_audit(&trail);

        let response = answer.unwrap_or_else(panicked);
        timer.finish(&response);
        response
    }

    /// Queues a trail's pending audit events.
    pub(crate) fn write_audit(&self, trail: &Trail) {
        if let Some(audit) = &self.audit {
            audit.write(trail);
        }
    }

    /// Flushes pending audit events.
    pub async fn finish_audit(&self) {
        if let Some(audit) = &self.audit {
            audit.finish().await;
        }
    }

    async fn dispatch(
        self: &Arc<Self>,
        request: Request,
        body: impl Future<Output = Result<Content, Status>>,
        timer: &mut RequestTimer,
        batch: &mut Batch,
    ) -> Response {
        // A corrupt member serves no objects, even for stale reads.
        let shows_objects =
            request.is_for_api() || request.is_for_history() || request.path == frames::PATH;
        let is_withheld = shows_objects && self.store.is_corrupt();
        let is_remote = !matches!(request.credential, Credential::Component(_));

        // The pipeline labels its own responses for metrics, but not if a store failure aborted it.
        let line = RequestLine::of(&request);
        let failed = |error: &StoreError| Response {
            labels: line.labels(&self.views().catalog),
            ..refused(error)
        };
        // On a corrupt member, the freshness check fails.
        let needs_fresh_state = is_withheld || !request.accepts_stale(self.store.durable());
        if needs_fresh_state && let Err(error) = batch.fresh(self).await {
            return failed(&error);
        }

        let accept = (!request.is_for_api()).then(|| request.accept.clone());
        let mut response =
            match self.drive_call(Call::new(request), body, is_remote, timer, batch).await {
                Ok(response) => response,
                Err(error) => return failed(&error),
            };

        let is_watch = matches!(response.body, Body::Watch(_) | Body::WatchStream);
        if is_watch && *self.is_cut_off.borrow() {
            return failed(&StoreError::NoLeader);
        }
        if matches!(response.body, Body::Own(_)) {
            // Rendering a page may wait for the store's other members.
            *batch = Batch::default();
        }

        let labels = std::mem::take(&mut response.labels);
        let is_unauthenticated = response.is_unauthenticated;
        let page = self.own_pages(response, accept.as_deref().unwrap_or_default()).await;
        Response { labels, is_unauthenticated, ..page }
    }

    /// Stored objects of a custom kind as they are served.
    pub(crate) async fn served(
        self: &Arc<Self>,
        kind: Arc<Kind>,
        stored: Vec<KeyValue>,
    ) -> Result<Vec<KeyValue>, Status> {
        let no_body = async { Err(Status::internal("the request has no body")) };
        let timer = &mut RequestTimer::start(Method::Get);
        let batch = &mut Batch::default();
        let answer =
            self.drive_call(Call::served(kind, stored), no_body, false, timer, batch).await;
        answer.unwrap_or_else(|error| Err(Status::internal(error)))
    }

    /// Drives a call to completion, serving its IO requests.
    async fn drive_call<T>(
        self: &Arc<Self>,
        mut call: Call<T>,
        body: impl Future<Output = Result<Content, Status>>,
        is_remote: bool,
        timer: &mut RequestTimer,
        batch: &mut Batch,
    ) -> Result<T, StoreError> {
        let mut body = Some(body);
        let mut answer = None;
        let mut quota_turn = None;

        loop {
            let queue = batch.level.as_ref().map(|level| level.requests(is_remote));
            let step = call.step(self.context(), answer);

            // A request gives up its run slot while it waits for IO.
            let keeps_slot = matches!(step, Step::Reply(_) | Step::Ask(Ask::Body | Ask::Seat(..)));
            if !keeps_slot {
                batch.slot = None;
            }
            // A quota turn is held only for the commit that directly follows it.
            if !matches!(step, Step::Ask(Ask::Commit(_))) {
                drop(quota_turn.take());
            }
            self.write_audit(call.audit());

            answer = Some(match step {
                Step::Reply(reply) => return Ok(reply),
                Step::Ask(Ask::Body) => {
                    let body = body.take().expect("a body is asked for once");
                    Answer::Body(await_without_slot(queue, &mut batch.slot, body).await)
                }
                Step::Ask(Ask::Seat(flow, cost)) => {
                    let began = Instant::now();
                    timer.is_rejected = !batch.seat(self, flow, &cost).await;
                    timer.leave_queue(began);
                    batch.enter(is_remote).await;
                    Answer::Seat(if timer.is_rejected { Err(()) } else { Ok(()) })
                }
                Step::Ask(Ask::Commit(txn)) => {
                    let author = call.author();
                    let response = self.commit(author, txn).await?;
                    if !response.succeeded {
                        drop(quota_turn.take());
                    }
                    Answer::Committed(response)
                }
                Step::Ask(Ask::QuotaTurn(namespace)) => {
                    quota_turn = Some(self.quota_queues.acquire(namespace).await);
                    Answer::Paused
                }
                Step::Ask(Ask::Yield) => {
                    await_without_slot(queue, &mut batch.slot, tokio::task::yield_now()).await;
                    Answer::Paused
                }
                // Boxed, so that these rare, large futures do not enlarge the future of every
                // request.
                Step::Ask(ask) => {
                    let began = matches!(ask, Ask::Webhooks(_)).then(Instant::now);
                    let answer = Box::pin(self.answer(ask)).await;
                    if let Some(began) = began {
                        timer.exclude_since(began);
                    }
                    answer
                }
            });
        }
    }

    /// Serves a pipeline [`Ask`] that needs no per-request state.
    async fn answer(self: &Arc<Self>, ask: Ask) -> Answer {
        match ask {
            Ask::SignToken { claims, audiences, seconds } => {
                Answer::Signed(self.tokens.sign(&claims, &audiences, seconds))
            }
            Ask::VerifyToken { token, audiences } => {
                Answer::Verified(self.verify(&token, &audiences).await)
            }
            Ask::Authorize(questions) => {
                let authorization = &self.access.load_full().authorization;
                let verdicts = questions.iter().map(|question| authorization.ask(question));
                Answer::Authorized(join_all(verdicts).await)
            }
            Ask::Webhooks(requests) => Answer::Webhooks(self.webhooks.send(requests).await),
            Ask::Pause => {
                tokio::time::sleep(PAUSE).await;
                Answer::Paused
            }
            Ask::ResourceMetrics(nodes) => {
                Answer::ResourceMetrics(self.meter.measure(self, nodes).await)
            }
            Ask::Past { range, at, limit, compacted } => {
                let from = (&self.store, self.encryption.as_ref());
                Answer::Past(past::read(from, range, at, limit, compacted).await)
            }
            Ask::Revision(at) => Answer::Revision(past::revision(&self.store, at).await),
            Ask::Changes(query) => {
                Answer::Changes(past::changes(&self.store, self.encryption.as_ref(), query).await)
            }
            Ask::Body | Ask::Seat(..) | Ask::Commit(_) | Ask::QuotaTurn(_) | Ask::Yield => {
                unreachable!("the request's own loop answers it")
            }
        }
    }

    /// Authenticates a token, by its signature or an external authenticator.
    async fn verify(&self, token: &str, audiences: &[String]) -> Option<(Credential, Vec<String>)> {
        if let Some((claims, audiences)) = self.tokens.review(token, audiences) {
            return Some((Credential::ServiceAccount(claims), audiences));
        }

        // Externally verified tokens are valid only for this server's audiences.
        let server_audiences = self.tokens.own_audiences(audiences);
        let external = &self.access.load_full().authentication;
        let user =
            if server_audiences.is_empty() { None } else { external.authenticate(token).await };
        Some((Credential::Component(user?), server_audiences))
    }

    async fn commit(
        &self,
        author: Option<Arc<str>>,
        mut txn: Txn,
    ) -> Result<TxnResponse, StoreError> {
        let guard = self.guard_version(&mut txn)?;
        self.encrypt_txn(&mut txn)?;

        let mut response = self.store.txn_by(author, txn).await?;
        if let Some(record) = guard.filter(|_| !response.succeeded) {
            self.check_guard(&record)?;
        }

        if let Some(encryption) = &self.encryption {
            encryption.open_response(&mut response);
        }
        Ok(response)
    }

    /// The objects as of the newest durable revision.
    pub(crate) fn snapshot(&self) -> Snapshot {
        snapshot(&self.store, self.encryption.as_ref(), self.store.durable())
    }

    /// Encrypts the values of a transaction that bypasses the pipeline.
    ///
    /// # Errors
    /// A provider failed, or the key is outdated; the transaction must not be written.
    pub fn encrypt_txn(&self, txn: &mut Txn) -> Result<(), StoreError> {
        let sealed = self.encryption.as_ref().map_or(Ok(()), |encryption| encryption.seal(txn));
        let checked = sealed.and_then(|()| self.check_key_is_current(txn));
        checked.map_err(|why| StoreError::Encryption(why.into()))
    }

    /// Decrypts a stored value. One that cannot be decrypted stays as it is. May block on a KMS.
    pub fn decrypt_value(&self, kv: &mut knarr_mvcc_core::KeyValue) {
        if let Some(encryption) = &self.encryption {
            encryption.open(kv);
        }
    }

    pub(crate) fn decrypt(&self, events: &mut [Event]) {
        if let Some(encryption) = &self.encryption {
            encryption.open_events(events);
        }
    }

    /// The current state for a request.
    pub(crate) fn context(&self) -> Context {
        let mut snapshot = self.snapshot();
        let views = self.views_at(&snapshot);

        // Another request advanced the views further. Their index is valid only at their revision.
        let views_revision = views.revision();
        if views_revision > snapshot.revision() && views_revision <= self.store.durable() {
            snapshot = self::snapshot(&self.store, self.encryption.as_ref(), views_revision);
        }

        Context {
            views,
            snapshot,
            config: self.access.load().config.clone(),
            now: now(),
            seed: random(),
            object_seed: 0,
            audit: Trail::default(),
            verdicts: Verdicts::default(),
        }
    }

    /// The views, as fresh as the snapshot.
    fn views_at(&self, snapshot: &Snapshot) -> Arc<Views> {
        let views = self.views();
        if views.revision() >= snapshot.revision() {
            return views;
        }
        drop(views);
        let mut slot = self.views.write().unwrap_or_else(PoisonError::into_inner);
        if slot.revision() < snapshot.revision() {
            Arc::make_mut(&mut slot).advance(snapshot);
        }
        slot.clone()
    }

    /// Updates the views with data from aggregated servers.
    pub(crate) fn change_views(&self, change: impl FnOnce(&mut Views)) {
        let mut slot = self.views.write().unwrap_or_else(PoisonError::into_inner);
        change(Arc::make_mut(&mut slot));
    }

    /// Opens a watch that the pipeline granted.
    pub fn watch(self: &Arc<Self>, spec: WatchSpec) -> Watcher {
        Watcher::new(self.clone(), spec)
    }
}

/// 128 random bits, read from the kernel's CSPRNG in batches.
pub(crate) fn random() -> u128 {
    thread_local!(static UNUSED: RefCell<Vec<u128>> = const { RefCell::new(Vec::new()) });
    UNUSED.with_borrow_mut(|unused| {
        if unused.is_empty() {
            let mut batch = [[0; 16]; 32];
            getrandom::fill(batch.as_flattened_mut()).expect("the kernel gives randomness");
            unused.extend(batch.map(u128::from_le_bytes));
        }
        unused.pop().expect("it was refilled")
    })
}

pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_nanosecond(since.as_nanos() as i128).unwrap_or(Timestamp::MAX)
}

/// The response, or `None` after a panic, which the panic hook has logged.
async fn guarded(answer: impl Future<Output = Response>) -> Option<Response> {
    std::panic::AssertUnwindSafe(answer).catch_unwind().await.ok()
}

fn panicked() -> Response {
    let text = "This request caused apiserver to panic. Look in the logs for details.";
    Status::new(Reason::InternalError, text).into()
}

fn refused(error: &StoreError) -> Response {
    warn!(%error, "store request failed");
    let status = match error {
        StoreError::Refused(refusal) => Status::internal(refusal),
        StoreError::Encryption(why)
        | StoreError::Etcd(why)
        | StoreError::EtcdPermissionDenied(why) => Status::internal(why),
        StoreError::Unknown(_) => Status::new(Reason::ServerTimeout, error.to_string()),
        other => Status::new(Reason::ServiceUnavailable, other.to_string()),
    };
    status.into()
}

/// Turns a YAML or protobuf body into JSON; JSON passes.
pub fn body_as_json(schema: &Schema, content_type: &str, body: Bytes) -> Result<Content, Status> {
    let media = content_type.split(';').next().unwrap_or_default().trim();
    match media {
        "application/yaml"
        | "application/x-yaml"
        | "text/yaml"
        | "application/apply-patch+yaml" => {
            let error_prefix = if media.ends_with("+yaml") { "error decoding YAML: " } else { "" };
            yaml::as_json(error_prefix, &body)
        }
        "application/vnd.kubernetes.protobuf" => {
            let json = schema.protobuf_to_json(&body).map(Bytes::from);
            json.map(Content::from).map_err(Status::bad_request)
        }
        "" | "application/json" => Ok(body.into()),
        other if other.ends_with("+json") => Ok(body.into()),
        other => Err(Status::new(
            Reason::UnsupportedMediaType,
            format!(
                "the body of the request was in an unknown format - accepted media types include: \
                 application/json, application/yaml, \
                 application/vnd.kubernetes.protobuf (got {other})"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn handler_panic_becomes_a_500_status() {
        let answer = guarded(async { panic!("a bug") }).await.unwrap_or_else(panicked);
        assert_eq!(answer.code, 500);
        let text = answer.bytes().expect("a Status");
        assert!(String::from_utf8_lossy(&text).contains("caused apiserver to panic"));
    }
}
