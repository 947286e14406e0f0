//! Runs the pipeline one step at a time.
//!
//! A [`Call`] is polled only when the shell has the answer to its last IO request. No waker is
//! needed, and the same answers in the same order yield the same IO requests and response.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::pin::Pin;
use core::sync::atomic::AtomicBool;
use core::task::{self, Poll, Waker};

use knarr_api_core::{Kind, Status};
use knarr_apiserver_context_core::authz_webhook::Verdicts;
use knarr_apiserver_context_core::exchange::{Answer, Ask};
use knarr_apiserver_context_core::request::Request;
use knarr_apiserver_context_core::{Context, Exchange, custom};
use knarr_audit_core::Trail;
use knarr_mvcc_core::KeyValue;

use crate::call;
use crate::response::Response;

/// The result of stepping a call.
#[derive(Clone, Debug)]
pub enum Step<T = Response> {
    /// The call needs IO from the shell.
    Ask(Ask),
    /// The call is finished.
    Reply(T),
}

/// A request in progress.
pub struct Call<T = Response> {
    future: Pin<Box<dyn Future<Output = T> + Send>>,
    exchange: Exchange,
    audit: Trail,
    verdicts: Verdicts,
    object_seed: u128,
    unreadable: Arc<AtomicBool>,
}

impl Call {
    /// A call that has not begun.
    pub fn new(request: Request) -> Self {
        let exchange = Exchange::new(request.is_bootstrap);
        let audit = request.audit.clone();
        let future = call::serve(exchange.clone(), request);
        Self::start(future, exchange, audit)
    }
}

impl Call<Result<Vec<KeyValue>, Status>> {
    /// A call that converts stored custom resources to their served form, for a watcher. It fails
    /// if the kind no longer exists.
    pub fn served(kind: Arc<Kind>, stored: Vec<KeyValue>) -> Self {
        let exchange = Exchange::default();
        let future = custom::watched(exchange.clone(), kind, stored);
        Self::start(future, exchange, Trail::default())
    }
}

impl<T> Call<T> {
    fn start(
        future: impl Future<Output = T> + Send + 'static,
        exchange: Exchange,
        audit: Trail,
    ) -> Self {
        let (verdicts, unreadable) = Default::default();
        Self { future: Box::pin(future), exchange, audit, verdicts, object_seed: 0, unreadable }
    }

    /// The request's audit context.
    pub fn audit(&self) -> &Trail {
        &self.audit
    }

    /// The author that the store records for the request's commits.
    pub fn author(&self) -> Option<Arc<str>> {
        self.exchange.author()
    }

    /// Runs until the next IO request or the end. `answer` is the result of the previous one.
    pub fn step(&mut self, ctx: Context, answer: Option<Answer>) -> Step<T> {
        let audit = self.audit.clone();
        let verdicts = self.verdicts.clone();
        if matches!(answer, None | Some(Answer::Committed(_))) {
            self.object_seed = ctx.seed;
        }
        let mut ctx = Context { audit, verdicts, object_seed: self.object_seed, ..ctx };
        ctx.snapshot.unreadable = self.unreadable.clone();

        self.exchange.resume(ctx, answer);
        let polled = self.future.as_mut().poll(&mut task::Context::from_waker(Waker::noop()));
        let io_request = self.exchange.suspend();

        match polled {
            Poll::Ready(response) => Step::Reply(response),
            Poll::Pending => Step::Ask(io_request.expect("a request waits for the shell only")),
        }
    }
}
