//! Proxies an upgrade request to the runtime's streaming server.

use http::Uri;
use http::header::HOST;
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use knarr_http::LingeringBody;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, sink, split};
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
        tokio::spawn(join(client, hyper::upgrade::on(&mut response), is_websocket));
        return Ok(response.map(|_| Empty::new().boxed_unsync()));
    }
    let (parts, body) = response.into_parts();
    let text = body.collect().await?.to_bytes();
    Ok(http::Response::from_parts(parts, http_body_util::Full::new(text).boxed_unsync()))
}

/// Joins two connections once both are upgraded.
async fn join(client: OnUpgrade, server: OnUpgrade, is_websocket: bool) {
    match tokio::try_join!(client, server) {
        Ok((client, server)) => {
            copy_both(TokioIo::new(client), TokioIo::new(server), is_websocket).await;
        }
        Err(error) => debug!(%error, "failed to upgrade a connection"),
    }
}

/// Copies both ways until the client disconnects, since not every runtime ends a session at the end
/// of its input. External runtimes may speak SPDY here.
async fn copy_both(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    is_websocket: bool,
) {
    let (mut from_client, mut to_client) = split(client);
    let (mut from_server, mut to_server) = split(server);

    let upwards = async {
        if copy(&mut from_client, &mut to_server).await.is_err() {
            // A command may exit without reading its input. Discard further input until the client
            // has received the exit status.
            copy(&mut from_client, &mut sink()).await.ok();
        }
    };
    let downwards = async {
        if is_websocket {
            return knarr_wsstream::copy_frames(from_server, to_client).await;
        }
        copy(&mut from_server, &mut to_client).await?;
        to_client.shutdown().await
    };

    tokio::select! {
        () = upwards => {}
        Err(error) = downwards => debug!(%error, "streaming session was interrupted"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn client_disconnect_closes_the_proxied_session() {
        for is_websocket in [false, true] {
            let (client, near_client) = duplex(64);
            let (near_server, mut server) = duplex(64);
            let copying = tokio::spawn(copy_both(near_client, near_server, is_websocket));
            drop(client);
            copying.await.expect("the session ends");
            server.write_all(b"output").await.expect_err("nobody is there");
        }
    }
}
