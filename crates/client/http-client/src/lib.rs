//! The HTTP client: connections over TCP, a proxy and TLS, and a pool of them.
//!
//! A [`Connector`] limits the time of its handshakes, and enables TCP keepalive. The caller limits
//! the time of a request, and the size of a response with [`read_body`].
//!
//! Services outside the cluster are reached with an [`ExternalClient`] and [`Retries`].

mod connector;
mod external;
mod liveness;
mod loopback;
mod proxy;
mod read_filter;
pub mod redirect;
mod retry;

use std::error::Error;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

pub use connector::{Connector, Options, Pool, Stream};
pub use external::{Answer, ExternalClient, ExternalOptions, RequestError};
pub use liveness::{HANDSHAKE_TIMEOUT, enable_keepalive, tls_handshake};
pub use loopback::HostLoopback;
pub use proxy::Proxy;
pub use read_filter::{Filtered, ReadFilter, UncleanClose};
pub use retry::{Retries, is_transient_status, retry_after};

const AGENT: &str = concat!("knarr/", env!("CARGO_PKG_VERSION"));

/// Why a connection or a body failed. [`with_causes`] describes it.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Reads a whole response body.
///
/// # Errors
/// The body is truncated or longer than `limit` bytes, or the connection fails.
pub async fn read_body(response: Response<Incoming>, limit: usize) -> Result<Bytes, BoxError> {
    Ok(Limited::new(response.into_body(), limit).collect().await?.to_bytes())
}

/// Sends one HTTP/1 request on an open connection, which may be upgraded. The connection closes
/// when the response is dropped.
///
/// # Errors
/// The connection fails before the head of the response.
pub async fn send_once<B>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<B>,
) -> hyper::Result<Response<Incoming>>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await
}

/// An error and its sources, on one line.
pub fn with_causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| (*error).source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// The innermost source of an error.
pub fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}
