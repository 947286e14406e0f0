//! Serves one watch: streams events from the store after the request pipeline has authorized it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::poll_immediate;
use knarr_api_core::Status;
use knarr_apiserver_core::{ObservedEvent, UnreadableChange, WatchSpec, WatchStart, coalesce};
use knarr_flowcontrol_core::Flow;
use knarr_mvcc_core::{Event, KeyValue, RangeEnd, Revision};
use knarr_schema_core::Schema;
use knarr_store::{Watch, WatchError};
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::audit::Open;
use crate::encoding::Encoding;
use crate::flow_control::CountedWatch;
use crate::http::FRAME;
use crate::inflight::LongRunning;
use crate::node_watch::NodeWatch;
use crate::projected_watch::ProjectedWatch;
use crate::run_queues::Level;
use crate::server::{Server, now};
use crate::shared_watch::{Follower, Format, Member};

/// The bookmark interval of an idle watch.
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// The timeout of a watch without `timeoutSeconds`. Clients resume where they were.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(45 * 60);

/// Objects processed before yielding.
const PIECE: usize = 500;

/// A watch that coalesces reads ahead until it has reached one of these limits.
const READ_AHEAD_BATCHES: usize = 16;
const READ_AHEAD_EVENTS: usize = 256;
const READ_AHEAD_BYTES: usize = 4 << 20;

/// Why a watch ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatcherEnd {
    /// The watch timed out, or the server is shutting down.
    Done,
    /// Its position is older than the retained history; the client must relist.
    Expired {
        /// The revision that it had reached.
        after: Revision,
        /// The oldest available revision.
        oldest: Revision,
    },
    /// An object cannot be decrypted, decoded or converted. The watch has not passed it.
    Failed(Status),
}

/// The next item of a watch.
#[derive(Clone, Debug)]
pub enum Next {
    /// A change to an object.
    Seen(ObservedEvent),
    /// A change in its wire form, from the log that identical remote watches share.
    Encoded(Bytes),
    /// Several of those, for a multiplexed watch whose client accepts compression.
    Compressed {
        /// The payload of their frame.
        frame: Bytes,
        /// Their size without compression.
        expanded: usize,
    },
    /// All events up to this revision have been sent or superseded; `initial` marks the end of the
    /// initial objects.
    Bookmark(Revision, bool),
}

enum Source {
    Store(Watch),
    Node(NodeWatch),
    Projected(ProjectedWatch),
    Shared(Follower),
}

impl Source {
    /// The next changes, decrypted. A follower only waits, because its log has encoded events
    /// instead. Cancel safe.
    async fn next(&mut self, server: &Server) -> Result<Vec<Event>, WatchError> {
        match self {
            Self::Store(watch) => {
                let mut events = watch.next().await?.events;
                server.decrypt(&mut events);
                Ok(events)
            }
            Self::Node(watch) => watch.next(server).await,
            Self::Projected(watch) => watch.next(server).await,
            Self::Shared(follower) => {
                follower.ready().await;
                Ok(Vec::new())
            }
        }
    }

    fn progress(&self) -> Revision {
        match self {
            Self::Store(watch) => watch.progress(),
            Self::Node(watch) => watch.progress(),
            Self::Projected(watch) => watch.progress(),
            Self::Shared(follower) => follower.progress(),
        }
    }
}

/// A watch in progress.
pub struct Watcher {
    spec: WatchSpec,
    server: Arc<Server>,
    watch: Option<Source>,
    /// Events read from the store and not yet filtered.
    events: Vec<Event>,
    queue: VecDeque<Next>,
    end: Instant,
    bookmark: Instant,
    /// The run queues of the watch's priority level, if it writes to a connection.
    level: Option<Arc<Level>>,
    /// Its part among identical remote watches.
    member: Option<Member>,
    _open: Open,
    _long_running: LongRunning,
    _counted: Option<CountedWatch>,
}

impl Watcher {
    pub(crate) fn new(server: Arc<Server>, spec: WatchSpec) -> Self {
        let timeout = spec.timeout.map_or(DEFAULT_TIMEOUT, Duration::from_secs);
        let now = Instant::now();
        let end = now + timeout;
        let bookmark = now + BOOKMARK_EVERY;

        let _open = Open(server.clone(), spec.audit.clone());
        let _long_running = LongRunning::begin(&spec);
        let _counted = spec.place().map(|place| server.flow_control.count_watch(place));

        Self {
            spec,
            server,
            watch: None,
            events: Vec::new(),
            queue: VecDeque::new(),
            end,
            bookmark,
            level: None,
            member: None,
            _open,
            _long_running,
            _counted,
        }
    }

    /// Assigns the watch to the run queues of its priority level, and to the group of the watches
    /// that send the same bytes.
    pub(crate) fn remote(mut self, flow: Option<&Flow>, format: Format) -> Self {
        self.member = self.server.shared_watches.join(&self.spec, format);
        self.level = Some(self.server.run_queues.level(flow.map_or("", |flow| &flow.level)));
        self
    }

    /// Sends bookmarks at whole intervals after `origin`, so that those of a stream share a write.
    pub(crate) fn in_step_with(mut self, origin: Instant) -> Self {
        self.bookmark = next_bookmark(origin);
        self
    }

    /// The watch as the pipeline granted it.
    pub fn spec(&self) -> &WatchSpec {
        &self.spec
    }

    /// Waits for the next item. Cancel safe.
    ///
    /// # Errors
    /// [`WatcherEnd`] when the watch has ended.
    pub async fn next(&mut self) -> Result<Next, WatcherEnd> {
        loop {
            if let Some(next) = self.queue.pop_front() {
                return Ok(next);
            }

            // The initial objects may have grown the queue.
            self.queue.shrink_to(0);
            if self.watch.is_none() {
                self.begin().await?;
            } else if self.events.is_empty() {
                self.fill().await?;
            } else {
                let observed = observe(&self.server, &self.spec, &mut self.events).await?;
                self.queue.extend(observed.into_iter().map(Next::Seen));
            }
        }
    }

    /// The next item if one is ready, after [`Watcher::next`] has returned one. A compressed one
    /// needs a frame of its own, and stays for that call.
    pub fn ready(&mut self) -> Option<Next> {
        self.queue.pop_front_if(|next| !matches!(next, Next::Compressed { .. }))
    }

    pub(crate) async fn begin(&mut self) -> Result<(), WatcherEnd> {
        let after = match self.spec.start {
            WatchStart::After(after) => self.resume_after(after)?,
            WatchStart::Initial => self.queue_initial_objects().await?,
        };

        let server = &self.server;
        let spec = &self.spec;
        let shared = (NodeWatch::start(server, spec, after).map(Source::Node))
            .or_else(|| ProjectedWatch::start(server, spec, after).map(Source::Projected));
        let from_store = || Source::Store(server.store().watch(spec.range.clone(), after));
        self.watch = Some(shared.unwrap_or_else(from_store));
        Ok(())
    }

    /// Checks that the watch can resume after a revision, and returns that revision.
    fn resume_after(&mut self, after: Revision) -> Result<Revision, WatcherEnd> {
        if let Some(oldest) = self.spec.hidden_until {
            return Err(WatcherEnd::Expired { after, oldest });
        }

        // The request has waited for etcd's current revision, so a later one is from before a
        // restore.
        let store = self.server.store();
        if store.is_shared() && store.group().is_none() && after > store.durable() {
            return Err(WatcherEnd::Expired { after, oldest: store.durable() });
        }

        if self.spec.is_unchanged {
            self.queue.push_back(Next::Bookmark(after, false));
        }
        Ok(after)
    }

    /// Queues the existing objects, and returns the revision at which they were read.
    async fn queue_initial_objects(&mut self) -> Result<Revision, WatcherEnd> {
        let may_be_large = self.spec.node().is_none() && self.spec.range.end != RangeEnd::Single;
        if may_be_large {
            self.yield_to_others().await;
        }

        let ctx = self.server.context();
        let revision = ctx.snapshot.revision();
        let mut stored = self.spec.stored(&ctx.snapshot, &ctx.views);
        drop(ctx);

        // The error makes a client change to a server that has the key.
        if !self.server.is_out_of_service() {
            self.queue.extend(self.spec.take_placeholders(&mut stored).into_iter().map(Next::Seen));
        }
        self.spec.check_initial(&stored).map_err(WatcherEnd::Failed)?;

        let projections = &self.server.event_cache.projections;
        if self.spec.is_projected {
            projections.evict_deleted(&self.spec.range, &stored);
        }

        let mut objects = served(&self.server, &self.spec, stored).await?.into_iter();
        while objects.len() > 0 {
            let mut piece: Vec<_> = objects.by_ref().take(PIECE).collect();
            if self.spec.is_projected {
                piece.iter_mut().for_each(|kv| kv.value = projections.project(kv));
            }
            self.queue.extend(self.spec.select(piece).into_iter().map(Next::Seen));
            if objects.len() > 0 {
                self.yield_to_others().await;
            }
        }

        if self.spec.mark_initial {
            let is_initial_end = true;
            self.queue.push_back(Next::Bookmark(revision, is_initial_end));
        }
        Ok(revision)
    }

    async fn fill(&mut self) -> Result<(), WatcherEnd> {
        // Reading a backlog from memory never waits.
        tokio::task::coop::consume_budget().await;

        let watch = self.watch.as_mut().expect("the watch has begun");
        let wake = if self.spec.bookmarks { self.bookmark.min(self.end) } else { self.end };
        tokio::select! {
            batch = watch.next(&self.server) => {
                let after = watch.progress();
                self.events = batch.map_err(|error| over(error, after))?;
                self.batch_events().await;
                self.join_log();
                self.coalesce_backlog().await;
                self.read_log();
                Ok(())
            }
            () = sleep_until(wake) => {
                if Instant::now() >= self.end {
                    return Err(WatcherEnd::Done);
                }
                self.bookmark = next_bookmark(self.bookmark);
                self.queue.push_back(Next::Bookmark(watch.progress(), false));
                Ok(())
            }
        }
    }

    /// Lets other work run between the parts of a list or backlog.
    pub(crate) fn yield_to_others(&self) -> impl Future<Output = ()> + use<> {
        let level = self.level.clone();
        async move {
            match level {
                Some(level) => drop(level.lists.enter().await),
                None => tokio::task::yield_now().await,
            }
        }
    }

    /// Waits in the run queue and adds the events that arrive meanwhile, so that the busier the
    /// server is, the more events share one write. An error recurs on the next read.
    async fn batch_events(&mut self) {
        // Node watches have no fan-out, so they must not queue behind watches that do.
        let is_batched = |watch: &&mut Source| !matches!(watch, Source::Node(_));
        let batched = self.watch.as_mut().filter(is_batched).zip(self.level.as_ref());
        let Some((watch, level)) = batched else { return };
        let _slot = level.watches.enter().await;
        if let Source::Shared(_) = watch {
            return;
        }

        // A read from disk would be started and abandoned.
        let in_memory = self.server.store().read(|keyspace, _| keyspace.oldest_readable());
        if watch.progress() >= in_memory
            && let Some(Ok(batch)) = poll_immediate(watch.next(&self.server)).await
        {
            self.events.extend(batch);
        }
    }

    /// Reads ahead and drops superseded versions, if the client allows it. An error recurs on the
    /// next read.
    async fn coalesce_backlog(&mut self) {
        if !self.spec.allows_coalescing {
            return;
        }
        let Some(Source::Store(watch)) = self.watch.as_mut() else { return };
        coalesce(&mut self.events);

        for _ in 0..READ_AHEAD_BATCHES {
            let versions = self.events.iter().flat_map(|it| it.old.iter().chain(&it.new));
            let bytes: usize = versions.map(|version| version.value.len()).sum();
            if self.events.len() >= READ_AHEAD_EVENTS || bytes >= READ_AHEAD_BYTES {
                return;
            }

            let Ok(Some(mut batch)) = watch.try_next().await else { return };
            self.server.decrypt(&mut batch.events);
            self.events.extend(batch.events);
            coalesce(&mut self.events);
            tokio::task::yield_now().await;
        }
    }

    /// Drops the changes that were read from the store, if the group's log has their events. The
    /// read was still needed, because it has shown that the watch's cursor is valid.
    fn join_log(&mut self) {
        if let (Some(Source::Store(_)), Some(member)) = (&self.watch, &mut self.member)
            && let Some(follower) = member.follow(&self.server, &self.spec, &self.events)
        {
            self.watch = Some(Source::Shared(follower));
            self.events = Vec::new();
        }
    }

    /// Queues the next events of the group's log, or returns to the store.
    fn read_log(&mut self) {
        let Some(Source::Shared(follower)) = &mut self.watch else { return };
        match follower.read() {
            Some(events) => self.queue.extend(events),
            None => {
                let watch = self.server.store().watch(self.spec.range.clone(), follower.progress());
                self.watch = Some(Source::Store(watch));
            }
        }
    }

    /// Encodes `first` and the items that are ready, up to about [`FRAME`] bytes.
    pub(crate) async fn encode_ready(
        &mut self,
        first: Next,
        format: (Encoding, &Schema),
    ) -> Vec<Bytes> {
        let mut out = Vec::new();
        let mut size = self.encode(&first, format, &mut out);
        while size < FRAME
            && let Some(next) = self.ready()
        {
            size += self.encode(&next, format, &mut out);
        }

        if size >= FRAME {
            self.yield_to_others().await;
        }
        out
    }

    /// The ERROR event in JSON, if the watch ended with one.
    pub(crate) fn error_event(&self, end: WatcherEnd) -> Option<Bytes> {
        match end {
            WatcherEnd::Done => None,
            WatcherEnd::Expired { after, oldest } => Some(self.spec.expired(after, oldest)),
            WatcherEnd::Failed(status) => Some(self.spec.failed(&status)),
        }
    }

    /// Encodes an item for the wire into `out`, and returns its size.
    pub(crate) fn encode(
        &mut self,
        next: &Next,
        (encoding, schema): (Encoding, &Schema),
        out: &mut Vec<Bytes>,
    ) -> usize {
        let first_chunk = out.len();
        let write_json = |out: &mut Vec<Bytes>| match next {
            Next::Seen(seen) => self.spec.encode(seen, now(), out),
            Next::Encoded(_) | Next::Compressed { .. } => unreachable!("these need no encoding"),
            Next::Bookmark(revision, initial) => self.spec.bookmark(*revision, *initial, out),
        };
        let transcode = || {
            let mut chunks = Vec::new();
            write_json(&mut chunks);
            encoding.event(schema, &chunks)
        };

        match next {
            Next::Encoded(event) => out.push(event.clone()),
            _ if encoding == Encoding::Json => write_json(out),
            Next::Seen(seen) if self.spec.sends_objects() => {
                out.push(self.server.event_cache.frame(seen, encoding, transcode));
            }
            _ => out.push(transcode()),
        }

        self.spec.event_sent();
        out[first_chunk..].iter().map(Bytes::len).sum()
    }
}

/// Converts stored objects to the watched version.
async fn served(
    server: &Arc<Server>,
    spec: &WatchSpec,
    stored: Vec<KeyValue>,
) -> Result<Vec<KeyValue>, WatcherEnd> {
    let kind = spec.kind();
    if !kind.custom || stored.is_empty() {
        return Ok(stored);
    }

    // In its own task, so that the watch stream stays `Sync`.
    let server = server.clone();
    let task_kind = kind.clone();
    let served = tokio::spawn(async move { server.served(task_kind, stored).await }).await;
    served.unwrap_or_else(|error| Err(Status::internal(error))).map_err(|why| {
        warn!(
            resource = %kind.group_resource(),
            %why,
            "failed to convert a custom resource; ending the watch"
        );
        // The kind is no longer served, which the client learns from its next request.
        if why.code == 404 { WatcherEnd::Done } else { WatcherEnd::Failed(why) }
    })
}

/// Takes decrypted changes, and returns the events that a watch sends for them. An unreadable
/// change stays with those after it, and fails the next call. Cancel safe: the changes stay until
/// it returns.
pub(crate) async fn observe(
    server: &Arc<Server>,
    spec: &WatchSpec,
    changes: &mut Vec<Event>,
) -> Result<Vec<ObservedEvent>, WatcherEnd> {
    let mut readable = changes.len();
    if let Some(UnreadableChange { revision, error }) = spec.first_unreadable(changes) {
        readable = changes.partition_point(|change| change.revision < revision);
        if readable == 0 {
            let expired = WatcherEnd::Expired { after: revision.previous(), oldest: revision };
            return Err(error.map_or(expired, WatcherEnd::Failed));
        }
    }

    let objects = served(server, spec, spec.extract_objects(&mut changes[..readable])).await?;
    spec.restore_objects(&mut changes[..readable], objects);

    let rest = changes.split_off(readable);
    let seen = std::mem::replace(changes, rest).into_iter().filter_map(|change| {
        spec.see(&change, |stored| server.event_cache.selectable(spec, change.revision, stored))
    });
    Ok(seen.collect())
}

/// Whether decryption or conversion has left a version of a change as other bytes than JSON.
pub(crate) fn has_raw_version(change: &Event) -> bool {
    change.old.iter().chain(&change.new).any(|kv| !kv.value.starts_with(b"{"))
}

/// The first time in the future that is a whole number of bookmark intervals after `origin`.
fn next_bookmark(origin: Instant) -> Instant {
    let passed = origin.elapsed().as_secs() / BOOKMARK_EVERY.as_secs();
    origin + BOOKMARK_EVERY * (passed as u32 + 1)
}

fn over(error: WatchError, after: Revision) -> WatcherEnd {
    match error {
        WatchError::Compacted(compacted) => WatcherEnd::Expired { after, oldest: compacted.oldest },
        WatchError::Past(error) => {
            warn!(%error, "failed to read history; ending the watch");
            WatcherEnd::Expired { after, oldest: after }
        }
        WatchError::Closed => WatcherEnd::Done,
    }
}

#[cfg(test)]
mod tests {
    use knarr_api_core::EventType::{Added, Modified};
    use knarr_apiserver_core::{Body, Credential, Method, Request, User};
    use knarr_json_core::json;

    use super::*;
    use crate::test_server;

    const MAPS: &str = "/api/v1/namespaces/default/configmaps";

    #[tokio::test]
    async fn backlog_of_several_batches_is_coalesced_only_if_allowed_and_without_selectors() {
        let server = test_server::start(&[]).await;
        let after = server.store().durable().0;
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "a", "namespace": "default"}});
        assert_eq!(server.create(&map).await.code, 201);
        for digit in ["1", "2", "3", "4", "5"] {
            let patch = json!({"data": {"key": digit.repeat(300_000)}});
            assert_eq!(server.send(Method::Patch, format!("{MAPS}/a"), &patch).await.code, 200);
        }

        let newest = server.store().durable();
        let every_version = [&[Added][..], &[Modified; 5]].concat();
        for (options, expected) in [
            ("", &every_version[..]),
            ("knarr.io/allow-coalescing=true&labelSelector=!x", &every_version),
            ("knarr.io/allow-coalescing=true", &[Added]),
        ] {
            let admin = Credential::Component(User::new("admin", &["system:masters"]));
            let query = format!("watch=true&resourceVersion={after}&{options}");
            let request = Request { query, ..Request::new(Method::Get, MAPS, admin) };
            let Body::Watch(spec) = server.call(request).await.body else { panic!("refused") };

            let mut watcher = server.watch(spec);
            let mut events = Vec::new();
            while let Ok(Next::Seen(seen)) = watcher.next().await {
                events.push(seen.event);
                if seen.revision == newest {
                    break;
                }
            }
            assert_eq!(events, expected, "{options}");
        }
    }
}
