//! The Watch service: many watches on one stream, sharing one notifier.
//!
//! A stream holds cursors, not events: it reads a batch for one watch, sends it, and continues only
//! when the client's flow control allows. A slow client therefore costs no memory, and its watches
//! fail only when the history that they still need is compacted.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use knarr_etcd_core::auth::{Need, Right, range};
use knarr_etcdpb::etcdserverpb as pb;
use knarr_etcdpb::mvccpb::{self, event::EventType};
use knarr_mvcc_core::{Event, EventBatch, Revision};
use knarr_store::{Watch, WatchError, WatchNotifier};
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use pb::watch_server::Watch as Service;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::{Request, Response, Status, Streaming};

use crate::server::{Caller, EtcdServer};
use crate::wire::{key_value, revision, signed};

/// The watch id of responses that concern no watch, or all of them.
const NO_WATCH: i64 = -1;
/// The number of responses buffered for a slow client.
const ROOM: usize = 4;

/// Holds an `Arc`, because streams outlive their call.
#[derive(Clone, Debug)]
pub(crate) struct Watches(pub(crate) Arc<EtcdServer>);

#[tonic::async_trait]
impl Service for Watches {
    type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let caller = self.0.caller(&request)?;
        let (out, responses) = mpsc::channel(ROOM);
        let session = Session {
            server: self.0.clone(),
            caller,
            out,
            notifier: Arc::default(),
            watches: BTreeMap::new(),
            next_id: 0,
        };
        Ok(Response::new(driven(session.run(request.into_inner()), responses).boxed()))
    }
}

/// The stream of what `run` sends. It also polls `run`, because a separate task would cost a
/// wake-up per event.
fn driven<T>(run: impl Future<Output = ()>, mut sent: mpsc::Receiver<T>) -> impl Stream<Item = T> {
    let mut run = Box::pin(run.fuse());
    stream::poll_fn(move |cx| {
        // When `run` ends, its sender is dropped and the stream ends too.
        let _ = run.as_mut().poll(cx);
        sent.poll_recv(cx)
    })
}

struct Session {
    server: Arc<EtcdServer>,
    caller: Caller,
    out: mpsc::Sender<Result<pb::WatchResponse, Status>>,
    notifier: Arc<WatchNotifier>,
    watches: BTreeMap<u64, Watched>,
    next_id: u64,
}

struct Watched {
    watch: Watch,
    /// The start revision; 0 means the next change.
    from: Revision,
    prev_kv: bool,
    fragment: bool,
    no_put: bool,
    no_delete: bool,
    /// The time of the watch's next progress notification, if it wants them.
    progress_at: Option<Instant>,
}

/// The client has disconnected, or the store is closed.
struct StreamClosed;

impl Session {
    async fn run(mut self, mut requests: Streaming<pb::WatchRequest>) {
        let mut is_open = true;
        loop {
            let progress_at = self.watches.values().filter_map(|watched| watched.progress_at).min();
            let result = tokio::select! {
                request = requests.next(), if is_open => match request {
                    Some(Ok(request)) => self.handle(request).await,
                    // A client that has closed its side may keep receiving.
                    None => {
                        is_open = false;
                        Ok(())
                    }
                    Some(Err(status)) => {
                        // This fails if the client's connection is broken.
                        let _ = self.out.send(Err(status)).await;
                        Err(StreamClosed)
                    }
                },
                tokens = self.notifier.wait() => self.deliver(tokens).await,
                () = sleep_until(progress_at.unwrap_or_else(Instant::now)),
                    if progress_at.is_some() => self.notify_progress().await,
            };

            if result.is_err() {
                return;
            }
        }
    }

    async fn handle(&mut self, request: pb::WatchRequest) -> Result<(), StreamClosed> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => self.progress_of_all().await,
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<(), StreamClosed> {
        let (id, refusal) = match self.admit(&request) {
            Ok(id) => (id, None),
            Err(reason) => (NO_WATCH, Some(reason)),
        };
        let now = self.server.store.durable();
        let opened = refusal.is_none().then(|| self.open(id, &request, now));

        self.send(pb::WatchResponse {
            header: Some(self.server.header(now)),
            watch_id: id,
            created: true,
            canceled: refusal.is_some(),
            cancel_reason: refusal.unwrap_or_default(),
            ..Default::default()
        })
        .await?;

        match opened {
            Some(token) => self.deliver(vec![token]).await,
            None => Ok(()),
        }
    }

    /// Authorizes a watch and assigns its id, or returns the reason for refusing it.
    fn admit(&mut self, request: &pb::WatchCreateRequest) -> Result<i64, String> {
        let range = watched_range(request);
        let need = Need { right: Right::Read, range };
        let authorized = self.server.authorize(&self.server.auth(), &self.caller, &[need]);
        authorized.map_err(|status| status.message().to_owned())?;

        match u64::try_from(request.watch_id) {
            Err(_) => Err("etcdserver: the watch ID is negative".to_owned()),
            Ok(0) => {
                while self.watches.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                Ok(signed(self.next_id - 1))
            }
            Ok(id) if self.watches.contains_key(&id) => {
                Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned())
            }
            Ok(_) => Ok(request.watch_id),
        }
    }

    fn open(&mut self, id: i64, request: &pb::WatchCreateRequest, now: Revision) -> u64 {
        // The token is the watch ID as an unsigned number.
        let token = revision(id).0;
        let from = revision(request.start_revision);
        let after = if from == Revision(0) { now } else { from.previous() };
        let interval = self.server.config.progress_interval;
        let filtered = |filter: FilterType| request.filters.contains(&filter.into());

        let watched = Watched {
            watch: self.server.store.watch_with(
                watched_range(request),
                after,
                &self.notifier,
                token,
            ),
            from,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            no_put: filtered(FilterType::Noput),
            no_delete: filtered(FilterType::Nodelete),
            progress_at: request.progress_notify.then(|| Instant::now() + interval),
        };
        self.watches.insert(token, watched);
        token
    }

    async fn cancel(&mut self, id: i64) -> Result<(), StreamClosed> {
        match self.watches.remove(&revision(id).0) {
            Some(_) => {
                let header = self.server.header_now();
                let canceled = true;
                self.send(pb::WatchResponse {
                    header,
                    watch_id: id,
                    canceled,
                    ..Default::default()
                })
                .await
            }
            None => Ok(()),
        }
    }

    /// Sends the events of the notified watches.
    async fn deliver(&mut self, tokens: Vec<u64>) -> Result<(), StreamClosed> {
        if tokens.is_empty() {
            return Err(StreamClosed);
        }
        for token in tokens {
            self.drain(token).await?;
        }
        Ok(())
    }

    async fn drain(&mut self, token: u64) -> Result<(), StreamClosed> {
        while let Some(watched) = self.watches.get_mut(&token) {
            let batch = match watched.watch.try_next().await {
                _ if self.server.store.is_corrupt() => return Err(StreamClosed),
                Ok(Some(batch)) => batch,
                Ok(None) => return Ok(()),
                Err(WatchError::Closed | WatchError::Past(_)) => return Err(StreamClosed),
                Err(WatchError::Compacted(gone)) => {
                    return self.compacted(token, gone.oldest).await;
                }
            };

            for response in watched.responses(token, batch, &self.server) {
                self.send(response).await?;
            }
        }
        Ok(())
    }

    async fn compacted(&mut self, token: u64, oldest: Revision) -> Result<(), StreamClosed> {
        self.watches.remove(&token);
        self.send(pb::WatchResponse {
            header: Some(self.server.header(Revision(0))),
            watch_id: signed(token),
            canceled: true,
            compact_revision: signed(oldest.0),
            ..Default::default()
        })
        .await
    }

    /// Answers a progress request with the revision that all watches of the stream have reached. As
    /// in etcd, there is no response while one waits for a future revision.
    async fn progress_of_all(&mut self) -> Result<(), StreamClosed> {
        for token in self.watches.keys().copied().collect::<Vec<_>>() {
            self.drain(token).await?;
        }
        let reached = self.watches.values().map(Watched::progress).min();
        let Some(reached) = reached.unwrap_or_else(|| Some(self.server.store.durable())) else {
            return Ok(());
        };
        let header = Some(self.server.header(reached));
        self.send(pb::WatchResponse { header, watch_id: NO_WATCH, ..Default::default() }).await
    }

    /// Sends progress notifications to the idle watches that want them.
    async fn notify_progress(&mut self) -> Result<(), StreamClosed> {
        let now = Instant::now();
        let is_due = |watched: &Watched| watched.progress_at.is_some_and(|at| at <= now);
        let due: Vec<u64> = self
            .watches
            .iter()
            .filter(|(_, watched)| is_due(watched))
            .map(|(token, _)| *token)
            .collect();

        for token in due {
            self.drain(token).await?;
            let Some(watched) = self.watches.get_mut(&token) else { continue };

            // Sending events postpones `progress_at`.
            let has_sent_events = watched.progress_at.is_some_and(|at| at > now);
            watched.progress_at = Some(now + self.server.config.progress_interval);
            if let Some(reached) = watched.progress()
                && !has_sent_events
            {
                let header = Some(self.server.header(reached));
                let watch_id = signed(token);
                self.send(pb::WatchResponse { header, watch_id, ..Default::default() }).await?;
            }
        }
        Ok(())
    }

    async fn send(&self, response: pb::WatchResponse) -> Result<(), StreamClosed> {
        self.out.send(Ok(response)).await.map_err(|_| StreamClosed)
    }
}

impl Watched {
    /// The revision that the watch has reached; `None` while it waits for a future one.
    fn progress(&self) -> Option<Revision> {
        Some(self.watch.progress()).filter(|reached| *reached >= self.from)
    }

    /// Converts a batch to responses, applying the watch's filters, `prev_kv` and `fragment`
    /// options.
    fn responses(
        &mut self,
        token: u64,
        batch: EventBatch,
        server: &EtcdServer,
    ) -> Vec<pb::WatchResponse> {
        let events = batch.events.into_iter();
        let events: Vec<_> = events.filter_map(|event| self.event(event)).collect();
        if events.is_empty() {
            return Vec::new();
        }
        if let Some(progress_at) = &mut self.progress_at {
            *progress_at = Instant::now() + server.config.progress_interval;
        }

        let limit = if self.fragment { server.config.max_request_bytes } else { usize::MAX };
        let fragments = split_into_fragments(events, limit);
        let last = fragments.len() - 1;
        let response = |(index, events)| pb::WatchResponse {
            header: Some(server.header(batch.next)),
            watch_id: signed(token),
            fragment: index < last,
            events,
            ..Default::default()
        };
        fragments.into_iter().enumerate().map(response).collect()
    }

    fn event(&self, event: Event) -> Option<mvccpb::Event> {
        let is_filtered = if event.new.is_some() { self.no_put } else { self.no_delete };
        if is_filtered {
            return None;
        }

        let prev_kv = if self.prev_kv { event.old.map(key_value) } else { None };
        Some(match event.new {
            Some(kv) => {
                mvccpb::Event { r#type: EventType::Put.into(), kv: Some(key_value(kv)), prev_kv }
            }
            None => mvccpb::Event {
                r#type: EventType::Delete.into(),
                kv: Some(mvccpb::KeyValue {
                    key: event.key,
                    mod_revision: signed(event.revision.0),
                    ..Default::default()
                }),
                prev_kv,
            },
        })
    }
}

/// Splits events into fragments of about `limit` bytes. A larger event gets its own.
fn split_into_fragments(events: Vec<mvccpb::Event>, limit: usize) -> Vec<Vec<mvccpb::Event>> {
    let mut fragments = vec![Vec::new()];
    let mut size = 0;

    for event in events {
        let len = event.encoded_len();
        let fragment = fragments.last_mut().expect("there is always one");
        if size + len > limit && !fragment.is_empty() {
            size = 0;
            fragments.push(vec![event]);
        } else {
            fragment.push(event);
        }
        size += len;
    }
    fragments
}

/// The range of a watch request. An empty key is treated as `\0`.
fn watched_range(request: &pb::WatchCreateRequest) -> knarr_mvcc_core::KeyRange {
    let key = match request.key.is_empty() {
        true => Bytes::from_static(&[0]),
        false => request.key.clone(),
    };
    range(key, request.range_end.clone())
}
