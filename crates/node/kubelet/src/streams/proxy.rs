//! Proxies an upgrade request to the runtime's streaming server.

use http::Uri;
use http::header::HOST;
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use knarr_http::LingeringBody;
use knarr_wsstream::relay::{self, Protocol};
use tokio::net::TcpStream;
use tracing::debug;

use crate::serve::Answer;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Proxies a request to a URL, and splices the connections after an upgrade.
pub(super) async fn proxy_stream(
    url: &str,
    mut request: http::Request<LingeringBody>,
) -> Result<Answer, BoxError> {
    let url: Uri = url.parse()?;
    let authority = url.authority().ok_or("a URL without a host")?.as_str();
    let client = hyper::upgrade::on(&mut request);
    let is_websocket = knarr_wsstream::is_wanted(request.headers());
    let protocol = if is_websocket { Protocol::WebSocket } else { Protocol::Spdy };

    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let mut upstream_request = http::Request::builder().method(request.method()).uri(path);
    upstream_request.headers_mut().ok_or("no request")?.clone_from(request.headers());
    let mut upstream_request = upstream_request.body(Empty::<Bytes>::new())?;
    upstream_request.headers_mut().insert(HOST, authority.parse()?);

    let stream = TcpStream::connect(authority).await?;
    stream.set_nodelay(true)?;
    knarr_http_client::enable_keepalive(&stream)?;
    let mut response = knarr_http_client::send_once(stream, upstream_request).await?;

    if response.status() == http::StatusCode::SWITCHING_PROTOCOLS {
        tokio::spawn(join(client, hyper::upgrade::on(&mut response), protocol));
        return Ok(response.map(|_| Empty::new().boxed_unsync()));
    }
    let (parts, body) = response.into_parts();
    let text = body.collect().await?.to_bytes();
    Ok(http::Response::from_parts(parts, http_body_util::Full::new(text).boxed_unsync()))
}

/// Joins two connections once both are upgraded.
async fn join(client: OnUpgrade, server: OnUpgrade, protocol: Protocol) {
    let (client, server) = match tokio::try_join!(client, server) {
        Ok(both) => both,
        Err(error) => return debug!(%error, "failed to upgrade a connection"),
    };

    if let Err(error) = relay::run(protocol, TokioIo::new(client), TokioIo::new(server)).await {
        debug!(%error, "streaming session was interrupted");
    }
}
