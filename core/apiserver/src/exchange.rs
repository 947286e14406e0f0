//! The interface between the request pipeline, an `async fn` without IO, and the shell driving it.
//!
//! A [`Call`] is polled only when the shell has the answer to its last IO request. No waker is
//! needed, and the same answers in the same order yield the same IO requests and response.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::future::poll_fn;
use core::pin::Pin;
use core::sync::atomic::AtomicBool;
use core::task::{Context, Poll, Waker};

use bytes::Bytes;
use knarr_api_core::{Kind, Status};
use knarr_audit_core::Trail;
use knarr_flowcontrol_core::Flow;
use knarr_mvcc_core::{KeyRange, KeyValue, Txn, TxnResponse};
use spin::Mutex;

use crate::auth::{Claims, Credential};
use crate::authz_webhook::{Question, Verdict, Verdicts};
use crate::call::{self, World};
use crate::custom;
use crate::flow::Cost;
use crate::past::{Moment, PastRange, PastRefusal};
use crate::request::Request;
use crate::resource_metrics::ResourceMetrics;
use crate::response::{ProxyTarget, Response};
use crate::webhook::{WebhookRequest, WebhookResponse};

/// An IO request to the shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ask {
    /// Read the request's body, as JSON.
    Body,
    /// Wait for APF seats, which are released when the call ends.
    Seat(Flow, Cost),
    /// Commit a transaction.
    Commit(Txn),
    /// Sign a service account token.
    SignToken {
        /// The token's claims.
        claims: Claims,
        /// The audiences; empty means the API server's own.
        audiences: Vec<String>,
        /// The lifetime, in seconds.
        seconds: i64,
    },
    /// Find out whose a token is.
    VerifyToken {
        /// The token.
        token: String,
        /// The audiences; empty means the API server's own.
        audiences: Vec<String>,
    },
    /// Call the authorization webhooks.
    Authorize(Vec<Question>),
    /// Send requests to webhooks, all at once.
    Webhooks(Vec<WebhookRequest>),
    /// Scrape resource usage from the named nodes.
    ResourceMetrics(Vec<(String, ProxyTarget)>),
    /// Pause briefly, to let other writers proceed.
    Pause,
    /// Yield to other requests during a long computation.
    Yield,
    /// Wait in line for the quotas of a namespace. The turn lasts while the call asks only for
    /// commits that succeed.
    QuotaTurn(String),
    /// Read a key range at a past revision or time.
    Past {
        /// The key range.
        range: KeyRange,
        /// When.
        at: Moment,
        /// The maximum number of key-values, from the start of the range.
        limit: usize,
        /// Whether compacted revisions may be returned, if they are still on disk.
        compacted: bool,
    },
}

/// A decoded request body.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// As JSON.
    pub json: Bytes,
    /// Upstream's messages for duplicate keys in a YAML body. The last value wins.
    pub duplicates: Vec<String>,
}

impl From<Bytes> for Content {
    fn from(json: Bytes) -> Self {
        Self { json, duplicates: Vec::new() }
    }
}

/// The answer to an [`Ask`].
#[derive(Clone, Debug)]
pub enum Answer {
    /// The body, or the error from reading it.
    Body(Result<Content, Status>),
    /// The seats were granted, or the wait timed out.
    Seat(Result<(), ()>),
    /// The transaction was decided and is durable.
    Committed(TxnResponse),
    /// The token that was signed.
    Signed(String),
    /// The token's credential and valid audiences, if it was authenticated.
    Verified(Option<(Credential, Vec<String>)>),
    /// The webhooks' decisions, in request order.
    Authorized(Vec<Verdict>),
    /// The resource usage of the nodes that responded.
    ResourceMetrics(Arc<ResourceMetrics>),
    /// Each webhook's response or error.
    Webhooks(Vec<Result<WebhookResponse, String>>),
    /// The pause, yield or wait is over.
    Paused,
    /// The past state, or why it is unavailable.
    Past(Result<PastRange, PastRefusal>),
}

/// The result of stepping a call.
#[derive(Clone, Debug)]
pub enum Step<T = Response> {
    /// The call needs IO from the shell.
    Ask(Ask),
    /// To be done.
    Reply(T),
}

/// What lies between a request and its shell.
#[derive(Default)]
struct Slots {
    /// Read once, however often the request begins again.
    body: Option<Result<Content, Status>>,
    world: Option<World>,
    asked: Option<Ask>,
    answer: Option<Answer>,
}

/// A request's side of the exchange.
#[derive(Clone, Default)]
pub(crate) struct Exchange {
    slots: Arc<Mutex<Slots>>,
    /// See [`Request::is_bootstrap`].
    pub(crate) is_bootstrap: bool,
}

impl Exchange {
    /// The world as it is now. What holds it across an `await` looks at what was.
    pub(crate) fn world(&self) -> World {
        self.slots.lock().world.clone().expect("a call is polled with a world")
    }

    async fn ask(&self, ask: Ask) -> Answer {
        self.slots.lock().asked = Some(ask);
        poll_fn(|_| self.slots.lock().answer.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// The request's body; the shell reads it only now, unless it came with the request.
    pub(crate) async fn body(&self, request: &Request) -> Result<Content, Status> {
        if let Some(body) = &request.body {
            return Ok(body.clone().into());
        }
        if self.slots.lock().body.is_none() {
            let Answer::Body(body) = self.ask(Ask::Body).await else { misanswered() };
            self.slots.lock().body = Some(body);
        }
        self.slots.lock().body.clone().expect("it was read")
    }

    pub(crate) async fn seat(&self, flow: Flow, cost: Cost) -> Result<(), ()> {
        let Answer::Seat(seat) = self.ask(Ask::Seat(flow, cost)).await else { misanswered() };
        seat
    }

    pub(crate) async fn commit(&self, txn: Txn) -> TxnResponse {
        let Answer::Committed(response) = self.ask(Ask::Commit(txn)).await else { misanswered() };
        response
    }

    pub(crate) async fn sign_token(
        &self,
        claims: Claims,
        audiences: Vec<String>,
        seconds: i64,
    ) -> String {
        let ask = Ask::SignToken { claims, audiences, seconds };
        let Answer::Signed(token) = self.ask(ask).await else { misanswered() };
        token
    }

    pub(crate) async fn verify_token(
        &self,
        token: String,
        audiences: Vec<String>,
    ) -> Option<(Credential, Vec<String>)> {
        let ask = Ask::VerifyToken { token, audiences };
        let Answer::Verified(whose) = self.ask(ask).await else { misanswered() };
        whose
    }

    /// Asks webhooks what was left open; whether there was anything, so that what was decided
    /// without them has to be decided again.
    pub(crate) async fn settle(&self) -> bool {
        let verdicts = self.world().verdicts;
        let open = verdicts.take_open();
        if open.is_empty() {
            return false;
        }
        let asked = self.ask(Ask::Authorize(open.clone())).await;
        let Answer::Authorized(answers) = asked else { misanswered() };
        verdicts.learn(open.into_iter().zip(answers));
        true
    }

    pub(crate) async fn webhooks(
        &self,
        requests: Vec<WebhookRequest>,
    ) -> Vec<Result<WebhookResponse, String>> {
        let Answer::Webhooks(answers) = self.ask(Ask::Webhooks(requests)).await else {
            misanswered()
        };
        answers
    }

    pub(crate) async fn resource_metrics(
        &self,
        nodes: Vec<(String, ProxyTarget)>,
    ) -> Arc<ResourceMetrics> {
        let asked = self.ask(Ask::ResourceMetrics(nodes)).await;
        let Answer::ResourceMetrics(metrics) = asked else { misanswered() };
        metrics
    }

    pub(crate) async fn pause(&self) {
        let Answer::Paused = self.ask(Ask::Pause).await else { misanswered() };
    }

    pub(crate) async fn yield_now(&self) {
        let Answer::Paused = self.ask(Ask::Yield).await else { misanswered() };
    }

    pub(crate) async fn quota_turn(&self, namespace: &str) {
        let ask = Ask::QuotaTurn(namespace.into());
        let Answer::Paused = self.ask(ask).await else { misanswered() };
    }

    pub(crate) async fn past(
        &self,
        range: KeyRange,
        at: Moment,
        limit: usize,
        compacted: bool,
    ) -> Result<PastRange, PastRefusal> {
        let ask = Ask::Past { range, at, limit, compacted };
        let Answer::Past(found) = self.ask(ask).await else { misanswered() };
        found
    }
}

fn misanswered() -> ! {
    panic!("the shell answered something else than it was asked")
}

/// A request in progress.
pub struct Call<T = Response> {
    life: Pin<Box<dyn Future<Output = T> + Send>>,
    exchange: Exchange,
    audit: Trail,
    verdicts: Verdicts,
    object_seed: u128,
    unreadable: Arc<AtomicBool>,
}

impl Call {
    /// A call that has not begun.
    pub fn new(request: Request) -> Self {
        let exchange = Exchange { is_bootstrap: request.is_bootstrap, ..Exchange::default() };
        let audit = request.audit.clone();
        let life = call::serve(exchange.clone(), request);
        Self::begin(life, exchange, audit)
    }
}

impl Call<Result<Vec<KeyValue>, Status>> {
    /// A call that converts stored custom resources to their served form, for a watcher. It fails
    /// if the kind no longer exists.
    pub fn served(kind: Arc<Kind>, stored: Vec<KeyValue>) -> Self {
        let exchange = Exchange::default();
        let life = custom::watched(exchange.clone(), kind, stored);
        Self::begin(life, exchange, Trail::default())
    }
}

impl<T> Call<T> {
    fn begin(
        life: impl Future<Output = T> + Send + 'static,
        exchange: Exchange,
        audit: Trail,
    ) -> Self {
        let (verdicts, unreadable) = Default::default();
        Self { life: Box::pin(life), exchange, audit, verdicts, object_seed: 0, unreadable }
    }

    /// The request's audit context.
    pub fn audit(&self) -> &Trail {
        &self.audit
    }

    /// Runs until the next IO request or the end. `answer` is the result of the previous one.
    pub fn step(&mut self, world: World, answer: Option<Answer>) -> Step<T> {
        let (audit, verdicts) = (self.audit.clone(), self.verdicts.clone());
        if matches!(answer, None | Some(Answer::Committed(_))) {
            self.object_seed = world.seed;
        }
        let mut world = World { audit, verdicts, object_seed: self.object_seed, ..world };
        world.snapshot.unreadable = self.unreadable.clone();
        let world = Some(world);
        let body = self.exchange.slots.lock().body.take();
        *self.exchange.slots.lock() = Slots { body, world, asked: None, answer };
        let polled = self.life.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        let asked = {
            let mut slots = self.exchange.slots.lock();
            slots.world = None;
            slots.asked.take()
        };
        match polled {
            Poll::Ready(response) => Step::Reply(response),
            Poll::Pending => Step::Ask(asked.expect("a request waits for the shell only")),
        }
    }
}
