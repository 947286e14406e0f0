//! The client side of a watch, identical for both transports.

use std::fmt;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use knarr_api_core::EventType;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::servers::Current;

/// A line longer than this is not an object that a server sends.
const MAX_LINE: usize = 32 << 20;

/// An item of a watch.
#[derive(Clone, Debug)]
pub enum StreamItem {
    /// A change to an object.
    Event {
        /// The event type.
        event: EventType,
        /// The object's JSON. Its resourceVersion may be missing from it; `revision` has it.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchError {
    /// The server ended it: watch again from the last revision.
    Closed,
    /// The requested resource version is too old: relist.
    Expired,
    /// The response is not a valid watch stream.
    Garbled(String),
}

impl std::error::Error for WatchError {}

impl fmt::Display for WatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("the watch was closed"),
            Self::Expired => f.write_str("the watch's resource version is too old"),
            Self::Garbled(why) => write!(f, "malformed watch event: {why}"),
        }
    }
}

/// The events of a watch on an [`InProcess`](crate::InProcess) server.
#[async_trait]
pub trait EventSource: Send + Sync {
    /// Waits for the next item. Cancel safe.
    async fn next(&mut self) -> Result<StreamItem, WatchError>;
}

/// A watch in progress.
pub struct WatchStream(Source);

enum Source {
    InProcess(Box<dyn EventSource>),
    Remote(Incoming, BytesMut, Current),
}

impl WatchStream {
    pub(crate) fn in_process(watcher: Box<dyn EventSource>) -> Self {
        Self(Source::InProcess(watcher))
    }

    pub(crate) fn remote(body: Incoming, server: Current) -> Self {
        Self(Source::Remote(body, BytesMut::new(), server))
    }

    /// Waits for the next item. Cancel safe.
    ///
    /// # Errors
    /// [`WatchError`]; the watch has then ended.
    pub async fn next(&mut self) -> Result<StreamItem, WatchError> {
        match &mut self.0 {
            Source::InProcess(watcher) => watcher.next().await,
            Source::Remote(body, buffer, server) => tokio::select! {
                biased;
                line = next_line(body, buffer, server) => line,
                // Its connection would take too long to find out that the server is gone.
                () = server.gets_alternatives() => Err(WatchError::Closed),
            },
        }
    }
}

async fn next_line(
    body: &mut Incoming,
    buffer: &mut BytesMut,
    server: &Current,
) -> Result<StreamItem, WatchError> {
    loop {
        if let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line = buffer.split_to(end + 1).freeze();
            return parse(&line.slice(..end));
        }
        if buffer.len() > MAX_LINE {
            return Err(WatchError::Garbled("line is too long".to_owned()));
        }
        let frame = body.frame().await.ok_or(WatchError::Closed)?;
        let frame = frame.inspect_err(|_| server.fail_over()).map_err(|_| WatchError::Closed)?;
        if let Ok(data) = frame.into_data() {
            buffer.extend_from_slice(&data);
        }
    }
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
