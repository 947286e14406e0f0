//! Request and response bodies, with timeouts.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use knarr_http::LingeringBody;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use crate::upload::{Phase, Upload};

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

/// The number of body chunks buffered per mirror. A slower mirror is dropped.
const MAX_PARTS: usize = 64;

/// The idle timeout of a body without a deadline.
const IDLE: Duration = Duration::from_secs(300);

/// A client's or an endpoint's body, with a timeout.
pub(crate) struct TimedBody {
    pub(crate) body: LingeringBody,
    /// The deadline for the whole body.
    deadline: Option<Instant>,
    /// The idle timeout, if there is no deadline.
    pub(crate) idle: Duration,
    silent_until: Option<Pin<Box<Sleep>>>,
    /// Tracks the upload of a request body.
    pub(crate) upload: Option<Arc<Upload>>,
}

impl From<LingeringBody> for TimedBody {
    fn from(body: LingeringBody) -> Self {
        Self { body, deadline: None, idle: IDLE, silent_until: None, upload: None }
    }
}

impl TimedBody {
    /// Sets a deadline, unless an earlier one is set.
    pub(crate) fn set_deadline(&mut self, deadline: Instant) {
        self.deadline = Some(self.deadline.map_or(deadline, |other| other.min(deadline)));
    }

    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let timed_out = || Some(Err("timed out reading a body".into()));
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Poll::Ready(timed_out());
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Some(upload) = &self.upload {
            let (phase, bytes) = match &polled {
                Poll::Pending => (Phase::Receiving, 0),
                Poll::Ready(Some(Ok(frame))) => {
                    let phase =
                        if self.body.is_end_stream() { Phase::Sent } else { Phase::Sending };
                    (phase, frame.data_ref().map_or(0, Bytes::len))
                }
                Poll::Ready(_) => (Phase::Sent, 0),
            };
            if !upload.advance(phase, bytes) {
                return Poll::Ready(Some(Err("the request body is too large".into())));
            }
        }
        if let Poll::Ready(frame) = polled {
            self.silent_until = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let end = || self.deadline.unwrap_or_else(|| Instant::now() + self.idle);
        let wait =
            self.silent_until.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(end())));
        wait.as_mut().poll(cx).map(|()| timed_out())
    }
}

pub(crate) enum RequestBody {
    /// Streamed from the client.
    Stream(TimedBody),
    /// Streamed from the client, and copied to mirrors.
    Shared(TimedBody, Vec<mpsc::Sender<Bytes>>),
    /// A mirror's copy.
    Copy(mpsc::Receiver<Bytes>),
    /// Fully buffered.
    Whole(Bytes),
}

impl RequestBody {
    /// A copy for a retry, if the body is buffered or empty.
    pub(crate) fn try_clone(&self) -> Option<Self> {
        match self {
            Self::Whole(bytes) => Some(Self::Whole(bytes.clone())),
            other => other.is_end_stream().then(|| Self::Whole(Bytes::new())),
        }
    }

    /// Creates `count` copies for mirrors, which are fed as the original is read.
    pub(crate) fn mirror_bodies(&mut self, count: usize) -> Vec<Self> {
        if let Some(known) = self.try_clone() {
            return (0..count).filter_map(|_| known.try_clone()).collect();
        }
        let (senders, copies) = (0..count).map(|_| mpsc::channel(MAX_PARTS)).unzip();
        if let Self::Stream(body) = std::mem::replace(self, Self::Whole(Bytes::new())) {
            *self = Self::Shared(body, senders);
        }
        let copies: Vec<_> = copies;
        copies.into_iter().map(Self::Copy).collect()
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        match &mut *self {
            Self::Stream(body) => body.poll(cx),
            Self::Shared(body, others) => {
                let polled = body.poll(cx);
                if let Poll::Ready(Some(Ok(frame))) = &polled
                    && let Some(part) = frame.data_ref()
                {
                    others.retain(|other| other.try_send(part.clone()).is_ok());
                }
                polled
            }
            Self::Copy(parts) => {
                parts.poll_recv(cx).map(|part| part.map(|part| Ok(Frame::data(part))))
            }
            Self::Whole(bytes) => {
                let bytes = std::mem::take(bytes);
                Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Stream(body) | Self::Shared(body, _) => body.body.is_end_stream(),
            Self::Copy(_) => false,
            Self::Whole(bytes) => bytes.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Stream(body) | Self::Shared(body, _) => body.body.size_hint(),
            Self::Copy(_) => SizeHint::default(),
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
        }
    }
}
