//! HTTP responses of the pipeline, including proxy targets.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use jiff::Timestamp;
use knarr_api_core::Status;
use knarr_apiserver_context_core::proxy::ProxyTarget;
use knarr_flowcontrol_core::Flow;
use knarr_json_core::Value;

use crate::request_labels::RequestLabels;
use crate::tunnel::TunnelOffer;
use crate::watch::WatchSpec;

pub(crate) const JSON: &str = "application/json";

/// The body of an answer.
#[derive(Clone, Debug)]
pub enum Body {
    /// Pieces, to be sent one after the other; objects are not copied into them.
    Chunks(Vec<Bytes>),
    /// A stream of watch events.
    Watch(WatchSpec),
    /// A multiplexed watch stream. The request's body names the watches.
    WatchStream,
    /// The response of a proxied request.
    Proxy(ProxyTarget),
    /// The answer to a node's offer of a tunnel.
    Tunnel(TunnelOffer),
    /// The path of a page that the server process generates: health, metrics, token keys, OpenAPI
    /// documents.
    Own(String),
}

/// An answer.
#[derive(Clone, Debug)]
pub struct Response {
    /// HTTP status code.
    pub code: u16,
    /// `Content-Type`.
    pub content_type: &'static str,
    /// Texts for `Warning` headers.
    pub warnings: Vec<String>,
    /// `Location`, for a redirect.
    pub location: Option<String>,
    /// `Retry-After`, in seconds.
    pub retry_after: Option<u64>,
    /// `Knarr-Time`: when the revision of a point-in-time read was written.
    pub time: Option<Timestamp>,
    /// The request's APF flow.
    pub flow: Option<Flow>,
    /// The request's labels in metrics; empty if it was not authenticated.
    pub labels: RequestLabels,
    /// Whether authentication failed or the client is anonymous.
    pub is_unauthenticated: bool,
    /// The body.
    pub body: Body,
}

impl Response {
    /// An answer made of pieces.
    pub fn chunks(code: u16, chunks: Vec<Bytes>) -> Self {
        let body = Body::Chunks(chunks);
        Self {
            code,
            content_type: JSON,
            warnings: Vec::new(),
            location: None,
            retry_after: None,
            time: None,
            flow: None,
            labels: RequestLabels::default(),
            is_unauthenticated: false,
            body,
        }
    }

    /// A tree as JSON.
    pub fn json(code: u16, tree: &Value) -> Self {
        let text = serde_json::to_vec(tree).expect("a tree always has a JSON form");
        Self::chunks(code, [Bytes::from(text)].into())
    }

    /// Plain text.
    pub fn text(code: u16, text: impl Into<String>) -> Self {
        let mut response = Self::chunks(code, [Bytes::from(text.into())].into());
        response.content_type = "text/plain; charset=utf-8";
        response
    }

    /// A permanent redirect.
    pub fn moved_permanently(location: String) -> Self {
        let mut response = Self::chunks(301, Vec::new());
        response.location = Some(location);
        response
    }

    /// A refusal.
    pub fn status(status: &Status) -> Self {
        let retry_after = status.details.as_ref();
        let retry_after = retry_after.and_then(|details| details["retryAfterSeconds"].as_u64());
        Self { retry_after, ..Self::json(status.code, &status.to_json()) }
    }

    /// The whole body, when it is one of bytes.
    pub fn bytes(&self) -> Option<Bytes> {
        match &self.body {
            Body::Chunks(chunks) if chunks.len() == 1 => Some(chunks[0].clone()),
            Body::Chunks(chunks) => Some(chunks.concat().into()),
            Body::Watch(_)
            | Body::WatchStream
            | Body::Proxy(_)
            | Body::Tunnel(_)
            | Body::Own(_) => None,
        }
    }
}

impl From<Status> for Response {
    fn from(status: Status) -> Self {
        Self::status(&status)
    }
}
