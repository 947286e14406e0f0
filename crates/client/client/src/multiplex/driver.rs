//! The task of one watch stream: opens the request, writes the commands of its watches, and
//! distributes the response to them. It never waits for a watch's reader.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Response, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use knarr_os::sync::lock;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, warn};

use super::{Command, Entry, Outcome, Payload, State};
use crate::connection::Upload;
use crate::frames::{Decoder, Frame, Kind, MEDIA_TYPE};
use crate::remote::Remote;
use crate::servers::Current;
use crate::stream::MAX_LINE;
use crate::{Backoff, ClientError};

/// The delays between attempts to open the stream.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
/// The pause of all new watches after a 429.
const THROTTLE: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// Runs until the stream breaks or has no watches. Dropping the entries ends the watches.
pub(super) async fn run(
    remote: Arc<Remote>,
    commands: UnboundedReceiver<Command>,
    state: Arc<Mutex<State>>,
) {
    let mut driver = Driver::new(commands);
    let Some((response, server, upload)) = driver.connect(&remote, &state).await else { return };
    if !is_stream(&response) {
        debug!(server.url, code = %response.status(), "no watch stream; using standard watches");
        *lock(&state) = State::Unsupported(server.url, Instant::now());
        return;
    }

    *lock(&state) = State::Open(server.url.clone(), Instant::now());
    if let Err(error) = driver.serve(response.into_body(), &server, &upload).await {
        warn!(server.url, error, "watch stream failed; reopening its watches");
    }
}

/// HTTP/1 cannot be relied on to carry both bodies at once.
fn is_stream(response: &Response<Incoming>) -> bool {
    response.status() == 200
        && response.version() == Version::HTTP_2
        && response.headers().get(CONTENT_TYPE).is_some_and(|media| media == MEDIA_TYPE)
}

struct Driver {
    commands: UnboundedReceiver<Command>,
    watches: HashMap<u64, Entry>,
    /// The watches that are still to be requested.
    unsent: Vec<u64>,
    /// The frames of the next write.
    out: Vec<u8>,
    /// The end of the pause after a 429.
    paused_until: Option<Instant>,
    throttle: Backoff,
}

impl Driver {
    fn new(commands: UnboundedReceiver<Command>) -> Self {
        let (watches, unsent, out) = Default::default();
        Self { commands, watches, unsent, out, paused_until: None, throttle: THROTTLE }
    }

    /// Repeats the request while the server is unreachable or overloaded. `None` once no watch is
    /// waiting.
    async fn connect(
        &mut self,
        remote: &Remote,
        state: &Mutex<State>,
    ) -> Option<(Response<Incoming>, Current, UnboundedSender<Bytes>)> {
        let mut backoff = RECONNECT;
        while !self.commands.is_closed() {
            let (upload, body) = Upload::new();
            let error = match remote.open_watch_stream(body).await {
                Ok((response, _)) if matches!(response.status().as_u16(), 429 | 503) => {
                    format!("the server answered {}", response.status())
                }
                Ok((response, server)) => return Some((response, server, upload)),
                Err(error) => error.to_string(),
            };

            debug!(error, "failed to open the watch stream; will retry");
            *lock(state) = State::Connecting(Some(error));
            backoff.sleep().await;

            // Forget the watches that were cancelled meanwhile: the server never saw them.
            self.apply_queued();
            self.unsent.retain(|id| self.watches.contains_key(id));
            self.out.clear();
        }
        None
    }

    async fn serve(
        &mut self,
        mut body: Incoming,
        server: &Current,
        upload: &UnboundedSender<Bytes>,
    ) -> Result<(), String> {
        let mut decoder = Decoder::new(MAX_LINE);
        // A single server's connection has timeouts that are too long for failover.
        let mut gets_alternatives = std::pin::pin!(server.gets_alternatives());

        loop {
            self.flush(upload);
            let paused_until = self.paused_until;
            let pause = async {
                sleep_until(paused_until?).await;
                Some(())
            };

            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(command) => self.apply(command),
                    None => return Ok(()),
                },
                frame = body.frame() => {
                    let Some(frame) = frame else { return Ok(()) };
                    let Ok(frame) = frame else {
                        server.fail_over();
                        return Ok(());
                    };

                    let mut chunk = frame.into_data().unwrap_or_default();
                    while let Some(frame) = decoder.next(&mut chunk)? {
                        self.receive(frame)?;
                    }
                }
                Some(()) = pause => self.paused_until = None,
                () = &mut gets_alternatives => return Ok(()),
            }
        }
    }

    fn apply_queued(&mut self) {
        while let Ok(command) = self.commands.try_recv() {
            self.apply(command);
        }
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Watch(id, entry) => {
                self.watches.insert(id, entry);
                self.unsent.push(id);
            }
            Command::Credit(id) => Kind::Credit.write(id, b"", &mut self.out),
            Command::Cancel(id) => {
                if self.watches.remove(&id).is_some() {
                    Kind::Cancel.write(id, b"", &mut self.out);
                }
            }
        }
    }

    /// Sends all queued commands in one write, so that the server admits the watches as a batch.
    fn flush(&mut self, upload: &UnboundedSender<Bytes>) {
        self.apply_queued();

        if self.paused_until.is_none() {
            let with_target = |id| {
                let (target, _reply) = self.watches.get(&id)?.pending.as_ref()?;
                Some((id, target))
            };
            let unsent_ids = std::mem::take(&mut self.unsent);
            let mut unsent: Vec<_> = unsent_ids.into_iter().filter_map(with_target).collect();

            // A batch waits for a seat at each change of flow, and Nodes have a flow of their own.
            unsent.sort_by_key(|(_, target)| !target.starts_with("/api/v1/nodes"));
            for (id, target) in unsent {
                Kind::Watch.write(id, target.as_bytes(), &mut self.out);
            }
        }

        if !self.out.is_empty() {
            // If the request has failed, so does the response.
            upload.send(std::mem::take(&mut self.out).into()).ok();
        }
    }

    /// Frames for an unknown ID have crossed the watch's cancellation.
    fn receive(&mut self, Frame { kind, id, payload }: Frame) -> Result<(), String> {
        match kind {
            Kind::Data => self.deliver(id, Payload::Plain(payload)),
            Kind::Compressed => self.deliver(id, Payload::Compressed(payload)),
            Kind::End => drop(self.watches.remove(&id)),
            Kind::Status => {
                let (code, body) = split_status(&payload).ok_or("a status frame has no code")?;
                if id == 0 {
                    return Err(ClientError::of_answer(code, body).to_string());
                }
                self.handle_status(id, code, body);
            }
            Kind::Watch | Kind::Credit | Kind::Cancel => {
                return Err(format!("unexpected {kind:?} frame"));
            }
        }
        Ok(())
    }

    fn deliver(&self, id: u64, payload: Payload) {
        if let Some(watch) = self.watches.get(&id) {
            watch.data.send(payload).ok();
        }
    }

    fn handle_status(&mut self, id: u64, code: u16, body: &[u8]) {
        let outcome = match code {
            200 => Outcome::Granted,
            429 => {
                self.paused_until
                    .get_or_insert_with(|| Instant::now() + self.throttle.next_delay());
                return self.unsent.push(id);
            }
            // A request of its own renews the credentials after 401, and fails over after 503.
            401 | 421 | 503 => Outcome::UseStandardWatch,
            _ => Outcome::Refused(ClientError::of_answer(code, body)),
        };

        if let Some((_, reply)) = self.watches.get_mut(&id).and_then(|it| it.pending.take()) {
            reply.send(outcome).ok();
        }

        if code != 200 {
            self.watches.remove(&id);
        } else if self.paused_until.is_none() {
            self.throttle = THROTTLE;
        }
    }
}

fn split_status(payload: &[u8]) -> Option<(u16, &[u8])> {
    let (code, body) = payload.split_at_checked(3)?;
    Some((str::from_utf8(code).ok()?.parse().ok()?, body))
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[test]
    fn node_watches_do_not_split_the_others() {
        let (upload, mut sent) = mpsc::unbounded_channel();
        let mut driver = Driver::new(mpsc::unbounded_channel().1);
        for (id, target) in [(1, "/a"), (2, "/api/v1/nodes"), (3, "/b")] {
            let pending = Some((target.into(), oneshot::channel().0));
            driver.apply(Command::Watch(id, Entry { pending, data: mpsc::unbounded_channel().0 }));
        }
        driver.flush(&upload);
        assert_eq!(sent.try_recv().unwrap(), "watch 2 13\n/api/v1/nodeswatch 1 2\n/awatch 3 2\n/b");
    }

    #[test]
    fn throttled_and_new_watches_are_sent_together_after_the_pause() {
        let (commands, receiver) = mpsc::unbounded_channel();
        let mut driver = Driver::new(receiver);
        let (upload, mut sent) = mpsc::unbounded_channel();
        let watch = |id| {
            let (reply, outcome) = oneshot::channel();
            let entry =
                Entry { pending: Some(("/a".into(), reply)), data: mpsc::unbounded_channel().0 };
            commands.send(Command::Watch(id, entry)).unwrap();
            outcome
        };

        let mut outcomes = [watch(1), watch(2)];
        driver.flush(&upload);
        assert_eq!(sent.try_recv().unwrap(), "watch 1 2\n/awatch 2 2\n/a");

        driver.handle_status(1, 200, b"");
        driver.handle_status(2, 429, b"");
        assert!(matches!(outcomes[0].try_recv(), Ok(Outcome::Granted)));
        assert!(outcomes[1].try_recv().is_err());

        watch(3);
        commands.send(Command::Cancel(1)).unwrap();
        driver.flush(&upload);
        assert_eq!(sent.try_recv().unwrap(), "cancel 1 0\n");

        driver.paused_until = None;
        driver.flush(&upload);
        assert_eq!(sent.try_recv().unwrap(), "watch 2 2\n/awatch 3 2\n/a");
    }
}
