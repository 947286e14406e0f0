//! Request and response bodies, with timeouts.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use knarr_http::LingeringBody;
use tokio::time::{Instant, Sleep};

use crate::admission::{ExchangeState, ResponseState};
use crate::buffers::BodyMeter;
use crate::mirrors::{MirrorBody, MirrorFeed};
use crate::multiplexed::{StreamGuard, bind_upload};
use crate::upload::{Phase, Upload};

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

/// The idle timeout of a body without a deadline.
pub(crate) const IDLE: Duration = Duration::from_secs(300);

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
    pub(crate) meter: Option<BodyMeter>,
    /// Links a request body to its response.
    pub(crate) exchange: Option<Arc<ExchangeState>>,
    /// The endpoint's HTTP/2 stream that a request body is sent on.
    pub(crate) stream: Option<Arc<StreamGuard>>,
}

impl From<LingeringBody> for TimedBody {
    fn from(body: LingeringBody) -> Self {
        Self {
            body,
            deadline: None,
            idle: IDLE,
            silent_until: None,
            upload: None,
            meter: None,
            exchange: None,
            stream: None,
        }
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

        if let Some(exchange) = &self.exchange
            && self.stream.is_some()
        {
            ready!(bind_upload(exchange));
        }
        let response_state =
            self.exchange.as_ref().map(|exchange| exchange.response_state(cx.waker()));
        if response_state == Some(ResponseState::Aborted) {
            return Poll::Ready(Some(Err("the response was aborted".into())));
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
                Poll::Ready(None | Some(Err(_))) => (Phase::Sent, 0),
            };
            if !upload.advance(phase, bytes) {
                return Poll::Ready(Some(Err("the request body is too large".into())));
            }
        }

        if let Poll::Ready(frame) = polled {
            if let Some(exchange) = &self.exchange {
                exchange.note_upload_progress();
            }
            self.silent_until = None;
            return Poll::Ready(frame.map(|frame| self.charge(frame?)));
        }

        // No frame is ready.
        if let Some(meter) = &mut self.meter {
            meter.release();
        }

        // While a response is streaming, its own timeout covers both directions.
        while self.poll_silence(cx).is_ready() {
            if response_state != Some(ResponseState::Streaming) {
                return Poll::Ready(timed_out());
            }
            self.silent_until = None;
        }
        Poll::Pending
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let start = || match self.deadline {
            Some(deadline) => Box::pin(tokio::time::sleep_until(deadline)),
            None => Box::pin(tokio::time::sleep(self.idle)),
        };
        self.silent_until.get_or_insert_with(start).as_mut().poll(cx)
    }

    fn charge(&mut self, mut frame: Frame<Bytes>) -> Result<Frame<Bytes>, Error> {
        if let Some((meter, data)) = self.meter.as_mut().zip(frame.data_mut()) {
            *data = meter.track(std::mem::take(data)).map_err(|_| BuffersFull)?;
        }
        Ok(frame)
    }
}

/// The error of a body that the pool `buffered_bytes` has cut off.
#[derive(Debug, thiserror::Error)]
#[error("the gateway's buffers are full")]
pub(crate) struct BuffersFull;

pub(crate) enum RequestBody {
    /// Streamed from the client, and copied to any mirrors. Boxed, because each backend connection
    /// allocates a queue for 32 requests.
    Stream(Box<TimedBody>, Vec<MirrorFeed>),
    /// A mirror's copy.
    Copy(MirrorBody),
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

    /// Feeds a mirror as a streamed body is read.
    pub(crate) fn add_mirror(&mut self, feed: MirrorFeed) {
        if let Self::Stream(_, mirrors) = self {
            mirrors.push(feed);
        }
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
            Self::Stream(body, mirrors) => {
                let frame = ready!(body.poll(cx)).transpose()?;
                let chunk = frame.as_ref().and_then(Frame::data_ref);
                if let Some(chunk) = chunk {
                    mirrors.retain(|mirror| mirror.send(chunk));
                }
                if chunk.is_none() || body.body.is_end_stream() {
                    mirrors.drain(..).for_each(MirrorFeed::finish);
                }
                Poll::Ready(frame.map(Ok))
            }
            Self::Copy(copy) => copy.poll(cx),
            Self::Whole(bytes) => {
                let bytes = std::mem::take(bytes);
                Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Stream(body, _) => body.body.is_end_stream(),
            Self::Copy(_) => false,
            Self::Whole(bytes) => bytes.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Stream(body, _) => body.body.size_hint(),
            Self::Copy(_) => SizeHint::default(),
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
        }
    }
}
