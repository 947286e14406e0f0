//! The client side of a watch, identical for both transports.

use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use knarr_api_core::EventType;
use memchr::memmem::Finder;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::time::{Duration, Instant, timeout_at};

use crate::multiplex::{BodyChunk, Subscription};
use crate::servers::Current;
use crate::shared_frames::{Decoded, SharedFrames};

/// The size limit of a line, larger than any object.
pub(crate) const MAX_LINE: usize = 32 << 20;
/// A proxied watch is reopened after this time, since nothing else notices a dead backend.
const PROXIED_WATCH: Duration = Duration::from_secs(120);

/// The prefix of an event's line, up to its object.
const EVENT_HEADS: [(&str, EventType); 3] = [
    (r#"{"type":"MODIFIED","object":"#, EventType::Modified),
    (r#"{"type":"ADDED","object":"#, EventType::Added),
    (r#"{"type":"DELETED","object":"#, EventType::Deleted),
];
static RESOURCE_VERSION: LazyLock<Finder<'_>> =
    LazyLock::new(|| Finder::new(r#""resourceVersion":""#));

/// An item of a watch.
#[derive(Clone, Debug)]
pub enum StreamItem {
    /// A change to an object.
    Event {
        /// The event type.
        event: EventType,
        /// The object's JSON, not validated. Its resourceVersion may be missing from it; `revision`
        /// has it.
        object: Bytes,
        /// The revision at which it happened.
        revision: u64,
    },
    /// All events up to this revision have been delivered.
    Bookmark {
        /// The revision.
        revision: u64,
        /// Whether this marks the end of the initial objects.
        initial_end: bool,
    },
}

/// Why a watch ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The server ended it: watch again from the last revision.
    #[error("the watch was closed")]
    Closed,
    /// The requested resource version is too old: relist.
    #[error("the watch's resource version is too old")]
    Expired,
    /// The response is not a valid watch stream.
    #[error("malformed watch event: {0}")]
    Garbled(String),
}

/// The events of a watch on an [`InProcess`](crate::InProcess) server.
#[async_trait]
pub trait EventSource: Send + Sync {
    /// Waits for the next item. Cancel safe.
    async fn next(&mut self) -> Result<StreamItem, WatchError>;
}

/// The events in the body of a watch that an [`InProcess`](crate::InProcess) server proxies.
#[must_use]
pub fn proxied_events(body: Incoming) -> Box<dyn EventSource> {
    Box::new(Proxied(body, Lines::default(), Instant::now() + PROXIED_WATCH))
}

struct Proxied(Incoming, Lines, Instant);

#[async_trait]
impl EventSource for Proxied {
    async fn next(&mut self) -> Result<StreamItem, WatchError> {
        let item = timeout_at(self.2, next_item(&mut self.0, &mut self.1, None)).await;
        item.unwrap_or(Err(WatchError::Closed))
    }
}

/// A watch in progress.
pub struct WatchStream {
    /// Items that come before those of the source.
    first: VecDeque<StreamItem>,
    source: Source,
}

enum Source {
    InProcess(Box<dyn EventSource>),
    Remote(Incoming, Lines, Current),
    Multiplexed(Multiplexed),
}

struct Multiplexed {
    subscription: Subscription,
    lines: Lines,
    shared: Option<Arc<SharedFrames>>,
    /// A shared frame, and the index of its next item.
    decoded: Option<(Arc<Decoded>, usize)>,
}

impl Multiplexed {
    async fn next(&mut self) -> Result<StreamItem, WatchError> {
        loop {
            if let Some((decoded, index)) = &mut self.decoded
                && let Some(item) = decoded.items.get(*index)
            {
                *index += 1;
                return Ok(item.clone());
            }
            self.decoded = None;

            if let Some(item) = self.lines.next_item()? {
                return Ok(item);
            }
            match self.subscription.read(self.shared.as_deref()).await? {
                BodyChunk::Text(text) => self.lines.frame = text,
                BodyChunk::Decoded(decoded) => self.decoded = Some((decoded, 0)),
            }
        }
    }
}

impl WatchStream {
    pub(crate) fn in_process(watcher: Box<dyn EventSource>) -> Self {
        Self { first: VecDeque::new(), source: Source::InProcess(watcher) }
    }

    pub(crate) fn remote(body: Incoming, server: Current) -> Self {
        Self { first: VecDeque::new(), source: Source::Remote(body, Lines::default(), server) }
    }

    pub(crate) fn multiplexed(subscription: Subscription) -> Self {
        let lines = Lines::default();
        let multiplexed = Multiplexed { subscription, lines, shared: None, decoded: None };
        Self { first: VecDeque::new(), source: Source::Multiplexed(multiplexed) }
    }

    /// Lets this watch and others of the same process decode a compressed frame once.
    pub fn share_frames(&mut self, frames: &Arc<SharedFrames>) {
        if let Source::Multiplexed(multiplexed) = &mut self.source {
            multiplexed.shared = Some(frames.clone());
        }
    }

    pub(crate) fn preceded_by(self, first: VecDeque<StreamItem>) -> Self {
        Self { first, ..self }
    }

    /// Waits for the next item. Cancel safe.
    ///
    /// # Errors
    /// [`WatchError`]; the watch has then ended.
    pub async fn next(&mut self) -> Result<StreamItem, WatchError> {
        if let Some(item) = self.first.pop_front() {
            return Ok(item);
        }
        self.first.shrink_to_fit();

        match &mut self.source {
            Source::InProcess(watcher) => watcher.next().await,
            Source::Remote(body, lines, server) => tokio::select! {
                biased;
                item = next_item(body, lines, Some(server)) => item,
                // A single server's connection has timeouts that are too long for failover.
                () = server.gets_alternatives() => Err(WatchError::Closed),
            },
            Source::Multiplexed(multiplexed) => multiplexed.next().await,
        }
    }
}

async fn next_item(
    body: &mut Incoming,
    lines: &mut Lines,
    server: Option<&Current>,
) -> Result<StreamItem, WatchError> {
    loop {
        if let Some(item) = lines.next_item()? {
            return Ok(item);
        }

        let frame = body.frame().await.ok_or(WatchError::Closed)?;
        let frame = frame.inspect_err(|_| server.into_iter().for_each(Current::fail_over));
        let frame = frame.map_err(|_| WatchError::Closed)?;
        lines.frame = frame.into_data().unwrap_or_default();
    }
}

/// Splits frames into lines. An idle watch holds no buffer, and each line has its own allocation,
/// so a cached object does not keep its neighbours alive.
#[derive(Default)]
pub(crate) struct Lines {
    /// The unread rest of the last frame.
    frame: Bytes,
    /// The start of a line from earlier frames.
    partial: Vec<u8>,
}

impl Lines {
    /// The items of a frame that consists of whole lines.
    pub(crate) fn all_items(frame: Bytes) -> Result<Vec<StreamItem>, WatchError> {
        if !frame.ends_with(b"\n") {
            return Err(WatchError::Garbled("a compressed frame ends within a line".to_owned()));
        }
        let mut lines = Self { frame, partial: Vec::new() };
        std::iter::from_fn(|| lines.next_item().transpose()).collect()
    }

    /// The item in the next line; `None` once the frame is used up.
    fn next_item(&mut self) -> Result<Option<StreamItem>, WatchError> {
        match self.next_line() {
            Some(line) => scan(&line).map_or_else(|| parse(&line), Ok).map(Some),
            None if self.partial.len() > MAX_LINE => {
                Err(WatchError::Garbled("line is too long".to_owned()))
            }
            None => Ok(None),
        }
    }

    /// The next line without its newline; `None` once the frame is used up.
    fn next_line(&mut self) -> Option<Bytes> {
        let Some(end) = memchr::memchr(b'\n', &self.frame) else {
            self.partial.extend_from_slice(&std::mem::take(&mut self.frame));
            return None;
        };
        self.partial.reserve_exact(end);
        self.partial.extend_from_slice(&self.frame[..end]);
        self.frame.advance(end + 1);
        Some(std::mem::take(&mut self.partial).into_boxed_slice().into())
    }
}

/// Reads an event only as far as its resourceVersion. `None` if the line needs [`parse`].
fn scan(line: &Bytes) -> Option<StreamItem> {
    let (event, object) = EVENT_HEADS.iter().find_map(|(head, event)| {
        Some((*event, line.strip_prefix(head.as_bytes())?.strip_suffix(b"}")?))
    })?;
    let (before, rest) = object.split_at(RESOURCE_VERSION.find(object)?);
    if !ends_in_metadata(before) || !object.ends_with(b"}") {
        return None;
    }
    let value = &rest[RESOURCE_VERSION.needle().len()..];
    let revision = str::from_utf8(&value[..memchr::memchr(b'"', value)?]).ok()?.parse().ok()?;
    Some(StreamItem::Event { event, object: line.slice_ref(object), revision })
}

/// Whether this prefix of an object certainly ends inside its top-level `metadata`.
fn ends_in_metadata(start: &[u8]) -> bool {
    let mut marks = memchr::memchr3_iter(b'{', b'}', b'\\', start);
    let (Some(0), Some(brace), None) = (marks.next(), marks.next(), marks.next()) else {
        return false;
    };
    start[..=brace].ends_with(br#""metadata":{"#)
}

#[derive(Deserialize)]
struct Line<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
struct Head {
    metadata: Option<Metadata>,
    code: Option<u16>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: Option<String>,
    annotations: Option<std::collections::BTreeMap<String, String>>,
}

fn parse(line: &Bytes) -> Result<StreamItem, WatchError> {
    let garbled = |error: serde_json::Error| WatchError::Garbled(error.to_string());
    let parsed: Line<'_> = serde_json::from_slice(line).map_err(garbled)?;
    let text = parsed.object.get();
    let head: Head = serde_json::from_str(text).map_err(garbled)?;
    let metadata = head.metadata.as_ref();
    let revision = metadata.and_then(|m| m.resource_version.as_ref()?.parse().ok());

    let event = match parsed.kind {
        "ADDED" => EventType::Added,
        "MODIFIED" => EventType::Modified,
        "DELETED" => EventType::Deleted,
        "ERROR" if head.code == Some(410) => return Err(WatchError::Expired),
        "ERROR" => return Err(WatchError::Garbled(text.to_owned())),
        _ => {
            let annotations = metadata.and_then(|m| m.annotations.as_ref());
            let initial_end = annotations
                .is_some_and(|annotations| annotations.contains_key("k8s.io/initial-events-end"));
            return Ok(StreamItem::Bookmark { revision: revision.unwrap_or(0), initial_end });
        }
    };

    let object = line.slice_ref(text.as_bytes());
    Ok(StreamItem::Event { event, object, revision: revision.unwrap_or(0) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(object: &str) -> Bytes {
        format!(r#"{{"type":"DELETED","object":{object}}}"#).into()
    }

    #[test]
    fn scanning_and_parsing_agree() {
        for object in [
            r#"{"kind":"Pod","apiVersion":"v1","metadata":{"resourceVersion":"7","name":"a"}}"#,
            r#"{"metadata":{"name":"a","resourceVersion":"7"},"spec":{"resourceVersion":"1"}}"#,
        ] {
            let line = event(object);
            assert_eq!(format!("{:?}", scan(&line)), format!("{:?}", parse(&line).ok()));
        }
    }

    #[test]
    fn only_the_objects_own_resource_version_is_scanned() {
        for object in [
            r#"{"involvedObject":{"resourceVersion":"1"},"metadata":{"resourceVersion":"7"}}"#,
            r#"{"a":{"metadata":{"resourceVersion":"1"}},"metadata":{"resourceVersion":"7"}}"#,
            r#"{"metadata":{"labels":{"resourceVersion":"1"},"resourceVersion":"7"}}"#,
            r#"{"metadata":{"a\"resourceVersion":"1","resourceVersion":"7"}}"#,
            r#"{"resourceVersion":"1","metadata":{"resourceVersion":"7"}}"#,
        ] {
            let line = event(object);
            assert!(scan(&line).is_none(), "{object}");
            assert!(matches!(parse(&line), Ok(StreamItem::Event { revision: 7, .. })));
        }
    }

    #[test]
    fn lines_may_span_and_share_frames() {
        let mut lines = Lines::default();
        let mut found = Vec::new();
        for frame in ["a", "b\nc\nd", "", "\n"] {
            lines.frame = frame.into();
            found.extend(std::iter::from_fn(|| lines.next_line()));
        }
        assert_eq!(found, ["ab", "c", "d"]);
    }
}
