//! Takes a request's slots in its client's pools, and ties them to its two bodies.
//!
//! The bodies run in different tasks, and either can outlast the other.

use std::sync::{Arc, Mutex};
use std::task::Waker;

use http::request::Parts;
use http::{Response, Version};
use http_body::Body;
use knarr_gateway_core::{Claim, Rule};
use knarr_http::LingeringBody;
use knarr_sync::lock;

use crate::body::TimedBody;
use crate::buffers::{Account, BodyMeter, HTTP1_READ_AHEAD, header_bytes};
use crate::exchange::MAX_KEPT;
use crate::http_server::UPLOAD_WINDOW;
use crate::multiplexed::DOWNLOAD_WINDOW;
use crate::pool::Answer;
use crate::proxy::{Proxy, Refusal};
use crate::quotas::{Holder, OVERLOADED, Slot};

/// Response headers of up to this size are part of the memory that every request has.
const FREE_HEADER_BYTES: usize = 8 << 10;

/// The progress of a response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseState {
    Awaited,
    Streaming,
    Complete,
    Aborted,
}

/// The state that a request's two bodies share.
pub(crate) struct Duplex {
    /// With the task that reads the request body.
    response: Mutex<(ResponseState, Option<Waker>)>,
    _slots: [Slot; 2],
}

impl Duplex {
    /// The state of the response. `waker` is woken if the response is aborted.
    pub(crate) fn response_state(&self, waker: &Waker) -> ResponseState {
        let (state, reader) = &mut *lock(&self.response);
        *reader = Some(waker.clone());
        *state
    }
}

/// An admitted request. Dropping it before the response is complete aborts the request body.
pub(crate) struct Ticket {
    duplex: Arc<Duplex>,
    account: Account,
    /// A response to a request that may have had an effect is refused last.
    response_claim: Claim,
    response_headers: Option<Slot>,
}

impl Ticket {
    pub(crate) fn new(
        proxy: &Proxy,
        rule: &Rule,
        head: &Parts,
        body: &LingeringBody,
    ) -> Result<Self, Refusal> {
        if proxy.open.seat.is_overflow {
            proxy.outdated.notify_one();
            return Err(OVERLOADED);
        }

        let holder = Holder::client(proxy.client);
        let request = proxy.pool.quotas.client_requests.acquire(holder)?;

        let account = Account::new(&proxy.pool.quotas, holder);
        let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        let kept = rule.retry.as_ref().map_or(0, |_| body.size_hint().lower().min(MAX_KEPT));
        let bytes = 2 * target + header_bytes(&head.headers) + kept as usize;
        let buffers = account.charge(Claim::Client, bytes)?;

        let response = Mutex::new((ResponseState::Awaited, None));
        Ok(Self {
            duplex: Arc::new(Duplex { response, _slots: [request, buffers] }),
            account,
            response_claim: if head.method.is_safe() { Claim::Client } else { Claim::Transfer },
            response_headers: None,
        })
    }

    pub(crate) fn request_body(
        &self,
        rule: &Rule,
        version: Version,
        body: LingeringBody,
    ) -> Result<TimedBody, Refusal> {
        let mut timed = TimedBody::from(body);
        let window = if version == Version::HTTP_2 { UPLOAD_WINDOW } else { HTTP1_READ_AHEAD };
        self.meter(&mut timed, window, Claim::Client)?;
        timed.duplex = Some(self.duplex.clone());

        // The client of a bidirectional stream may be silent for as long as its backend.
        let read_timeout = rule.transport.as_ref().and_then(|transport| transport.read_timeout);
        let timeouts = [read_timeout, rule.timeout, rule.backend_timeout];
        timed.idle = timeouts.into_iter().flatten().fold(timed.idle, Ord::max);
        Ok(timed)
    }

    /// Moves into the response body.
    pub(crate) fn attach(mut self, response: &mut Response<Answer>) -> Result<(), Refusal> {
        let headers = header_bytes(response.headers());
        if headers > FREE_HEADER_BYTES {
            self.response_headers = Some(self.account.charge(self.response_claim, headers)?);
        }

        let is_http2 = response.version() == Version::HTTP_2;
        let window = if is_http2 { DOWNLOAD_WINDOW } else { HTTP1_READ_AHEAD };
        let answer = response.body_mut();
        self.meter(&mut answer.timed, window, self.response_claim)?;

        let is_empty = answer.is_end_stream();
        self.set_state(if is_empty { ResponseState::Complete } else { ResponseState::Streaming });
        answer.ticket = Some(self);
        Ok(())
    }

    pub(crate) fn set_state(&self, state: ResponseState) {
        lock(&self.duplex.response).0 = state;
    }

    fn meter(&self, timed: &mut TimedBody, window: u32, claim: Claim) -> Result<(), Refusal> {
        if timed.body.is_end_stream() {
            return Ok(());
        }
        timed.meter.insert(BodyMeter::new(self.account.clone(), &timed.body, window)).reserve(claim)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let (state, reader) = &mut *lock(&self.duplex.response);
        if *state == ResponseState::Complete {
            return;
        }

        *state = ResponseState::Aborted;
        if let Some(reader) = reader.take() {
            reader.wake();
        }
    }
}
