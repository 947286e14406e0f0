//! The web server of `knarr dashboard`. It has no identity of its own: every read uses the client
//! that it is given.
//!
//! Without a session, every URL of a view returns the same empty document. Its script then requests
//! the page from `/data/…` and logs from `/log/…`, with the session in a header.

mod access;
mod logs;
mod pages;

use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, future};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use knarr_dashboard_core::Location;
use knarr_diagnosis::Cluster;
use knarr_http::LingeringBody;
use tokio::net::TcpListener;

use crate::access::Access;

type Response = http::Response<UnsyncBoxBody<Bytes, Infallible>>;

const HTML: &str = "text/html; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";
const DOCUMENT: &str = include_str!("../assets/index.html");
const SCRIPT: &str = "text/javascript; charset=utf-8";
const ASSETS: [(&str, &str, &str); 7] = [
    ("/app.js", SCRIPT, include_str!("../assets/app.js")),
    ("/charts.js", SCRIPT, include_str!("../assets/charts.js")),
    ("/keys.js", SCRIPT, include_str!("../assets/keys.js")),
    ("/logs.js", SCRIPT, include_str!("../assets/logs.js")),
    ("/server.js", SCRIPT, include_str!("../assets/server.js")),
    ("/app.css", "text/css; charset=utf-8", include_str!("../assets/app.css")),
    ("/icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types dashboard",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];
/// The longest list that a page reads without paging.
const MAX_ITEMS: usize = 5000;
/// The pause after a failed accept, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A dashboard that is bound to a loopback port.
pub struct Dashboard {
    listener: TcpListener,
    access: Access,
    cluster: Cluster,
    flags: String,
}

impl Dashboard {
    /// Listens on a port of 127.0.0.1; 0 picks a free one. `flags` are appended to the commands
    /// that pages suggest, so that those reach the same cluster.
    ///
    /// # Errors
    /// The port cannot be bound.
    pub async fn bind(cluster: Cluster, port: u16, flags: String) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let access = Access::new(listener.local_addr()?.port())?;
        Ok(Self { listener, access, cluster: cluster.with_max_items(MAX_ITEMS), flags })
    }

    /// The URL of the overview, with the one-time secret in its fragment, which browsers send
    /// neither to servers nor in a `Referer`.
    pub fn link(&self, namespace: Option<&str>) -> String {
        let start = Location::parse("/", "").with("namespace", namespace.unwrap_or_default());
        format!("http://127.0.0.1:{}{start}#secret={}", self.access.port, self.access.secret)
    }

    /// Serves until it is dropped.
    pub async fn serve(self) {
        let this = Arc::new(self);
        loop {
            match this.listener.accept().await {
                Ok((stream, _)) => {
                    let _ = stream.set_nodelay(true);
                    let this = this.clone();
                    let handle = move |request| this.clone().handle(request);
                    tokio::spawn(knarr_http::serve_connection(stream, handle, future::pending()));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn handle(self: Arc<Self>, request: Request<LingeringBody>) -> Response {
        let mut response = self.route(request.into_parts().0).await;
        for (name, value) in HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(&self, request: http::request::Parts) -> Response {
        let path = request.uri.path();
        let query = request.uri.query().unwrap_or_default();

        if !self.access.is_same_origin(&request.headers) {
            return refusal(StatusCode::FORBIDDEN, "The Host or Origin is not the dashboard's.");
        }
        if (&request.method, path) == (&Method::POST, "/session") {
            return match self.access.open_session(&request.headers) {
                Some(session) => whole(TEXT, session.to_owned()),
                None => refusal(StatusCode::UNAUTHORIZED, "The secret is wrong or has been used."),
            };
        }
        if request.method != Method::GET {
            return refusal(StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only.");
        }

        if let Some((_, content_type, text)) = ASSETS.iter().find(|(asset, ..)| *asset == path) {
            return whole(content_type, *text);
        }

        let (route, rest) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
        match route {
            "data" | "log" if !self.access.has_session(&request.headers) => {
                refusal(StatusCode::UNAUTHORIZED, "Open the link that `knarr dashboard` printed.")
            }
            "data" => whole(HTML, pages::render(&self.cluster, rest, query, &self.flags).await),
            "log" => match logs::open(&self.cluster, &Location::parse(rest, query)).await {
                Ok(log) => streamed(log),
                Err(error) => refusal(StatusCode::BAD_GATEWAY, error),
            },
            _ => whole(HTML, DOCUMENT),
        }
    }
}

fn response(content_type: &'static str, body: UnsyncBoxBody<Bytes, Infallible>) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn whole(content_type: &'static str, body: impl Into<Bytes>) -> Response {
    response(content_type, Full::new(body.into()).boxed_unsync())
}

fn refusal(status: StatusCode, why: impl Into<Bytes>) -> Response {
    let mut response = whole(TEXT, why);
    *response.status_mut() = status;
    response
}

/// Streams logs. They are declared as plain text, because a download is unescaped.
fn streamed(logs: BoxStream<'static, Bytes>) -> Response {
    response(TEXT, StreamBody::new(logs.map(|bytes| Ok(Frame::data(bytes)))).boxed_unsync())
}
