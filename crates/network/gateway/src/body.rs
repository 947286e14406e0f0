//! Request and response bodies, with timeouts.

use std::error::Error as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use knarr_http::LingeringBody;
use tokio::time::{Instant, Sleep};

use crate::admission::{ExchangeState, ResponseState};
use crate::buffers::BodyMeter;
use crate::headers::remove_forwarding;
use crate::mirrors::{MirrorBody, MirrorFeed};
use crate::multiplexed::{StreamGuard, bind_upload};
use crate::replay::ReplayBody;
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

    /// Pending until a body for an HTTP/2 endpoint is in a task of its own; see [`bind_upload`].
    pub(crate) fn poll_bound(&self) -> Poll<()> {
        match &self.exchange {
            Some(exchange) if self.stream.is_some() => bind_upload(exchange),
            _ => Poll::Ready(()),
        }
    }

    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let timed_out = || Some(Err("timed out reading a body".into()));
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Poll::Ready(timed_out());
        }

        ready!(self.poll_bound());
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
            return Poll::Ready(frame.map(|frame| match frame {
                Ok(frame) => self.charge(frame),
                Err(error) => Err(self.cut_off(error)),
            }));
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

    /// The error for the receiver of a body that its sender has cut off.
    ///
    /// hyper would forward the code of an HTTP/2 reset, and clients take `NO_ERROR` or `CANCEL` for
    /// the end of a response. An error without a source becomes `INTERNAL_ERROR`.
    fn cut_off(&self, error: hyper::Error) -> Error {
        let reason = http2_cause(&error).and_then(h2::Error::reason);
        let is_request = self.exchange.is_some();
        if is_request && reason == Some(h2::Reason::CANCEL) {
            return error.into();
        }

        let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
        format!("the body is incomplete: {cause}").into()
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

pub(crate) fn http2_cause(error: &hyper::Error) -> Option<&h2::Error> {
    error.source()?.downcast_ref()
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
    /// Recorded, or partly replayed.
    Replay(Box<ReplayBody>),
    /// Fully buffered, with its trailers.
    Whole(Bytes, Option<Box<HeaderMap>>),
}

impl Default for RequestBody {
    fn default() -> Self {
        Self::Whole(Bytes::new(), None)
    }
}

impl RequestBody {
    /// A copy for a retry, if the body is buffered or empty.
    pub(crate) fn try_clone(&self) -> Option<Self> {
        match self {
            Self::Whole(bytes, trailers) => Some(Self::Whole(bytes.clone(), trailers.clone())),
            other => other.is_end_stream().then(Self::default),
        }
    }

    /// The part that has yet to be read from the client.
    pub(crate) fn streamed(&mut self) -> Option<&mut TimedBody> {
        match self {
            Self::Stream(body, _) => Some(body),
            Self::Replay(replay) => replay.source.streamed(),
            Self::Copy(_) | Self::Whole(..) => None,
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
                let mut frame = ready!(body.poll(cx)).transpose()?;
                if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
                    // Some servers merge trailers into the headers.
                    remove_forwarding(trailers);
                }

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
            Self::Replay(replay) => replay.poll(cx),
            Self::Whole(bytes, trailers) if bytes.is_empty() => {
                Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(*trailers))))
            }
            Self::Whole(bytes, _) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Stream(body, _) => body.body.is_end_stream(),
            Self::Copy(_) => false,
            Self::Replay(replay) => replay.is_end_stream(),
            Self::Whole(bytes, trailers) => bytes.is_empty() && trailers.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Stream(body, _) => body.body.size_hint(),
            Self::Copy(_) => SizeHint::default(),
            Self::Replay(replay) => replay.size_hint(),
            Self::Whole(bytes, _) => SizeHint::with_exact(bytes.len() as u64),
        }
    }
}
