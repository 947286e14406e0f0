//! Carries a client's watches in one request, if the server supports that.
//!
//! A stream starts with its first watch and ends with its last. It resumes nothing itself: when it
//! breaks, its watches end and their callers open them again. Those calls wait for the next stream,
//! which sends them together.

mod driver;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use knarr_os::sync::lock;
use tokio::sync::{mpsc, oneshot};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout, timeout_at};

use crate::frames::{CREDIT, MAX_TARGET};
use crate::remote::{RESPONSE_TIMEOUT, Remote};
use crate::shared_frames::{Decoded, SharedFrames};
use crate::{ClientError, WatchError, compression};

/// The retry interval for a server that has refused a stream.
const PROBE_INTERVAL: Duration = Duration::from_mins(5);

#[derive(Default)]
pub(crate) struct Multiplexer {
    /// The stream for new watches.
    current: Mutex<Option<Stream>>,
    last_id: AtomicU64,
}

struct Stream {
    commands: mpsc::WeakUnboundedSender<Command>,
    state: Arc<Mutex<State>>,
}

enum State {
    /// With the error of the last attempt.
    Connecting(Option<String>),
    /// With the server's URL, and the time at which it accepted the stream.
    Open(String, Instant),
    /// This server refused the stream at this time.
    Unsupported(String, Instant),
}

/// The queue of commands is bounded by the number of watches, and their credit.
enum Command {
    Watch(u64, Entry),
    Credit(u64),
    Cancel(u64),
}

/// The driver's side of a watch.
struct Entry {
    /// The target and the waiting caller, until the server has answered.
    pending: Option<(String, oneshot::Sender<Outcome>)>,
    /// Bounded by [`crate::frames::WINDOW`].
    data: mpsc::UnboundedSender<Payload>,
}

/// A part of a watch's body. It stays compressed until it is read, so a backlog takes less memory.
enum Payload {
    Plain(Bytes),
    Compressed(Bytes),
}

enum Outcome {
    Granted,
    Refused(ClientError),
    UseStandardWatch,
}

impl Multiplexer {
    /// Makes the next watch start a new stream. Open watches stay on theirs.
    pub(crate) fn reset(&self) {
        *lock(&self.current) = None;
    }

    /// Asks the server for a stream again, because it may be restarting with another release.
    pub(crate) fn forget_refusal(&self) {
        let is_refused = |it: &mut Stream| matches!(*lock(&it.state), State::Unsupported(..));
        lock(&self.current).take_if(is_refused);
    }

    /// Opens a watch. `None` if it must be a standard one.
    pub(crate) async fn watch(
        &self,
        remote: &Arc<Remote>,
        target: &str,
    ) -> Result<Option<Subscription>, ClientError> {
        if target.len() > MAX_TARGET {
            return Ok(None);
        }
        let Some((commands, state)) = self.stream(remote) else { return Ok(None) };

        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (reply, outcome) = oneshot::channel();
        let (send, data) = mpsc::unbounded_channel();
        let entry = Entry { pending: Some((target.to_owned(), reply)), data: send };
        commands.send(Command::Watch(id, entry)).ok();
        let subscription = Subscription { id, commands, data, consumed: 0 };

        let failure = match response(outcome, &state, RESPONSE_TIMEOUT).await {
            Ok(Ok(Outcome::Granted)) => return Ok(Some(subscription)),
            Ok(Ok(Outcome::Refused(error))) => return Err(error),
            Ok(Ok(Outcome::UseStandardWatch)) => return Ok(None),
            Ok(Err(_)) => "the watch stream ended",
            Err(_) => "request timed out",
        };

        // The stream's state may explain why there was no reply.
        match &*lock(&state) {
            State::Unsupported(..) => Ok(None),
            State::Connecting(Some(error)) => Err(ClientError::Unknown(error.clone())),
            _ => Err(ClientError::Unknown(failure.to_owned())),
        }
    }

    /// The stream to the current server; `None` if that server has recently refused one.
    fn stream(
        &self,
        remote: &Arc<Remote>,
    ) -> Option<(mpsc::UnboundedSender<Command>, Arc<Mutex<State>>)> {
        let server = remote.servers.current().url;
        let mut current = lock(&self.current);
        if let Some(Stream { commands, state }) = &*current {
            let is_usable = match &*lock(state) {
                State::Connecting(_) => true,
                State::Open(url, _) => *url == server,
                State::Unsupported(url, refused_at)
                    if *url == server && refused_at.elapsed() < PROBE_INTERVAL =>
                {
                    return None;
                }
                State::Unsupported(..) => false,
            };
            if is_usable
                && let Some(commands) = commands.upgrade()
                && !commands.is_closed()
            {
                return Some((commands, state.clone()));
            }
        }

        let (commands, receiver) = mpsc::unbounded_channel();
        let state = Arc::new(Mutex::new(State::Connecting(None)));
        *current = Some(Stream { commands: commands.downgrade(), state: state.clone() });
        tokio::spawn(driver::run(remote.clone(), receiver, state.clone()));
        Some((commands, state))
    }
}

/// Waits for the server's answer to a watch. The timeout starts again when the stream opens, so
/// that a server's downtime does not cancel the watches that it is about to admit.
async fn response<F: Future + Unpin>(
    mut outcome: F,
    state: &Mutex<State>,
    limit: Duration,
) -> Result<F::Output, Elapsed> {
    let first = timeout(limit, &mut outcome).await;
    let opened = match *lock(state) {
        State::Open(_, opened) if first.is_err() => opened,
        _ => return first,
    };
    timeout_at(opened + limit, outcome).await
}

/// The caller's side of a watch. Dropping it closes the watch.
pub(crate) struct Subscription {
    id: u64,
    commands: mpsc::UnboundedSender<Command>,
    data: mpsc::UnboundedReceiver<Payload>,
    /// The bytes that were read and not yet acknowledged.
    consumed: usize,
}

impl Subscription {
    /// The next part of the watch's body. Cancel safe.
    pub(crate) async fn read(
        &mut self,
        shared: Option<&SharedFrames>,
    ) -> Result<BodyChunk, WatchError> {
        let part = match (self.data.recv().await.ok_or(WatchError::Closed)?, shared) {
            (Payload::Plain(text), _) => BodyChunk::Text(text),
            (Payload::Compressed(frame), Some(shared)) => {
                BodyChunk::Decoded(shared.decode(&frame)?)
            }
            (Payload::Compressed(frame), None) => {
                BodyChunk::Text(compression::expand(&frame).map_err(WatchError::Garbled)?)
            }
        };

        self.consumed += match &part {
            BodyChunk::Text(text) => text.len(),
            BodyChunk::Decoded(decoded) => decoded.expanded,
        };
        while self.consumed >= CREDIT {
            self.consumed -= CREDIT;
            self.commands.send(Command::Credit(self.id)).ok();
        }
        Ok(part)
    }
}

/// A decompressed payload, or its shared events.
pub(crate) enum BodyChunk {
    Text(Bytes),
    Decoded(Arc<Decoded>),
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.commands.send(Command::Cancel(self.id)).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{StreamItem, WatchStream};

    #[tokio::test]
    async fn compressed_events_keep_their_order_and_earn_the_credit_of_their_expanded_size() {
        let line = |revision: u64| {
            let object = format!(r#"{{"metadata":{{"resourceVersion":"{revision}"}}}}"#);
            format!(r#"{{"type":"ADDED","object":{object}}}"#) + "\n"
        };
        let frame = compression::compress((line(2) + &line(3)).as_bytes()).unwrap();

        for is_shared in [false, true] {
            let (commands, mut sent) = mpsc::unbounded_channel();
            let (payloads, data) = mpsc::unbounded_channel();
            let consumed = CREDIT - 4 * line(1).len();
            let mut watch =
                WatchStream::multiplexed(Subscription { id: 1, commands, data, consumed });
            if is_shared {
                watch.share_frames(&Arc::default());
            }
            payloads.send(Payload::Plain(line(1).into())).unwrap();
            payloads.send(Payload::Compressed(frame.clone())).unwrap();
            payloads.send(Payload::Plain(line(4).into())).unwrap();
            payloads.send(Payload::Compressed("damaged".into())).unwrap();

            for expected in 1..=4 {
                let item = watch.next().await.unwrap();
                assert!(matches!(item, StreamItem::Event { revision, .. } if revision == expected));
                assert_eq!(matches!(sent.try_recv(), Ok(Command::Credit(1))), expected == 4);
            }
            assert!(matches!(watch.next().await, Err(WatchError::Garbled(_))));
        }
    }

    #[tokio::test]
    async fn response_timeout_starts_again_when_the_stream_opens() {
        let limit = Duration::from_millis(200);
        let opened = Instant::now() + limit / 2;
        let state = Mutex::new(State::Open(String::new(), opened));
        response(std::future::pending::<()>(), &state, limit).await.unwrap_err();
        assert!(Instant::now() >= opened + limit);
    }
}
