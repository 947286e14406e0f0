//! Records a streamed request body until the response begins, so that it can be sent again.
//!
//! The body is not delayed. hyper owns it while it is sent, and returns it by dropping it. The
//! recorded chunks stay charged to the pool `buffered_bytes`.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::oneshot;

use crate::body::{Error, RequestBody};
use crate::buffers::header_bytes;
use crate::exchange::MAX_KEPT;

/// The most frames that are recorded. Each is charged for more than its length.
const MAX_FRAMES: usize = 128;

/// A body whose first frames can be read again.
pub(crate) struct ReplayBody {
    /// The frames of an earlier attempt, which come before those of `source`.
    replayed: VecDeque<Frame<Bytes>>,
    pub(crate) source: RequestBody,
    /// `None` once the body is too large, has failed, or has a response.
    recording: Option<Recording>,
}

struct Recording {
    frames: VecDeque<Frame<Bytes>>,
    bytes: usize,
    owner: oneshot::Sender<RequestBody>,
}

/// The means to send a body again. Dropping it ends the recording.
pub(crate) enum BodyCopy {
    Buffered(RequestBody),
    Recorded(oneshot::Receiver<RequestBody>),
}

impl BodyCopy {
    /// Copies a buffered body, or begins to record any other.
    pub(crate) fn of(body: &mut RequestBody) -> Self {
        if let Some(copy) = body.try_clone() {
            return Self::Buffered(copy);
        }

        let mut replay = match std::mem::take(body) {
            RequestBody::Replay(replay) => replay,
            source => Box::new(ReplayBody { replayed: VecDeque::new(), source, recording: None }),
        };
        let (owner, returned) = oneshot::channel();
        replay.recording = Some(Recording { frames: VecDeque::new(), bytes: 0, owner });

        *body = RequestBody::Replay(replay);
        Self::Recorded(returned)
    }

    /// The body from its start, once the failed attempt has dropped it. `None` if that is lost.
    pub(crate) async fn into_body(self) -> Option<RequestBody> {
        match self {
            Self::Buffered(body) => Some(body),
            Self::Recorded(returned) => returned.await.ok(),
        }
    }
}

impl Recording {
    /// Returns whether the frame is within the limits.
    fn push(&mut self, frame: &Frame<Bytes>) -> bool {
        let (copy, bytes) = match (frame.data_ref(), frame.trailers_ref()) {
            (Some(data), _) => (Frame::data(data.clone()), data.len()),
            (_, Some(trailers)) => (Frame::trailers(trailers.clone()), header_bytes(trailers)),
            (None, None) => return false,
        };

        self.frames.push_back(copy);
        self.bytes += bytes;
        self.bytes as u64 <= MAX_KEPT && self.frames.len() <= MAX_FRAMES
    }
}

impl ReplayBody {
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        // The waker makes a quiet stream free its chunks as soon as the response begins.
        self.recording.take_if(|recording| recording.owner.poll_closed(cx).is_ready());

        let frame = ready!(self.poll_next(cx));
        self.recording.take_if(|recording| match &frame {
            Some(Ok(frame)) => !recording.push(frame),
            Some(Err(_)) => true,
            None => false,
        });
        Poll::Ready(frame)
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        if !self.replayed.is_empty() {
            if let Some(streamed) = self.source.streamed() {
                ready!(streamed.poll_bound());
            }
            return Poll::Ready(self.replayed.pop_front().map(Ok));
        }

        let frame = ready!(Pin::new(&mut self.source).poll_frame(cx));
        let has_ended = match &frame {
            Some(Ok(frame)) => frame.is_trailers() || self.source.is_end_stream(),
            Some(Err(_)) => false,
            None => true,
        };
        if has_ended {
            // This also frees what the source has reserved for reading ahead.
            self.source = RequestBody::default();
        }
        Poll::Ready(frame)
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.replayed.is_empty() && self.source.is_end_stream()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let replayed: usize =
            self.replayed.iter().filter_map(Frame::data_ref).map(Bytes::len).sum();
        let rest = self.source.size_hint().exact();
        let length = rest.and_then(|rest| rest.checked_add(replayed as u64));
        length.map(SizeHint::with_exact).unwrap_or_default()
    }
}

impl Drop for ReplayBody {
    fn drop(&mut self) {
        let Some(Recording { mut frames, owner, .. }) = self.recording.take() else { return };
        frames.append(&mut self.replayed);

        let source = std::mem::take(&mut self.source);
        let rewound = Self { replayed: frames, source, recording: None };
        owner.send(RequestBody::Replay(Box::new(rewound))).ok();
    }
}
