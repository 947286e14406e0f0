//! An upgraded connection, as two queues of messages.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt, StreamExt};
use http::header::{self, HeaderName};
use http::{Method, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use knarr_kubectl_core::{Result, ServerError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::{MissedTickBehavior, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};

use crate::api::{self, Api, Body, RUNTIME, Request};

const QUEUE: usize = 16;
pub(super) const CHUNK: usize = 32 << 10;
/// Keeps load balancers from closing an idle session; upstream's period.
pub(super) const PING_PERIOD: Duration = Duration::from_secs(5);

/// The messages of a WebSocket, or the bytes of a plain connection in pieces of any size.
pub(crate) struct Link {
    /// An empty message closes the connection.
    pub(super) sender: Sender<Bytes>,
    pub(super) receiver: Receiver<Bytes>,
}

impl Link {
    /// `None` if the server or a proxy does not offer this subprotocol. The link ends if the server
    /// sends nothing for `max_silence`.
    pub(crate) fn websocket(
        api: &Api,
        request: Request,
        protocol: &str,
        max_silence: Duration,
    ) -> Result<Option<Self>> {
        let mut request = request
            .method(Method::GET)
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, "websocket")
            .header(header::SEC_WEBSOCKET_VERSION, "13")
            .header(header::SEC_WEBSOCKET_KEY, generate_key())
            .header(header::SEC_WEBSOCKET_PROTOCOL, protocol);

        let response = api.send(&mut request)?;
        let agreed = response.headers().get(header::SEC_WEBSOCKET_PROTOCOL);
        if response.status() != StatusCode::SWITCHING_PROTOCOLS
            || agreed.is_none_or(|it| it != protocol)
        {
            return Ok(None);
        }

        Self::start(response, |it, link| pump_messages(it, link, max_silence)).map(Some)
    }

    pub(crate) fn spdy(api: &Api, request: Request, protocol: &str) -> Result<Self> {
        let mut request = request
            .method(Method::POST)
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, "SPDY/3.1")
            .header(HeaderName::from_static("x-stream-protocol-version"), protocol);

        let response = api.send(&mut request)?;
        let status = response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS {
            return Self::start(response, pump_bytes);
        }

        let body = Body::new(response, None).read_all()?;
        if body.starts_with(b"{") {
            return Err(ServerError::from_response(status.as_u16(), &body).into());
        }
        Err(format!("unable to upgrade connection: {}", String::from_utf8_lossy(&body).trim())
            .into())
    }

    fn start<F>(
        response: http::Response<Incoming>,
        pump: impl FnOnce(TokioIo<Upgraded>, Self) -> F,
    ) -> Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let upgraded = RUNTIME.block_on(hyper::upgrade::on(response));
        let upgraded = upgraded.map_err(|why| format!("unable to upgrade connection: {why}"))?;
        let (to_server, outgoing) = channel(QUEUE);
        let (incoming, from_server) = channel(QUEUE);
        api::spawn(pump(TokioIo::new(upgraded), Self { sender: incoming, receiver: outgoing }));
        Ok(Self { sender: to_server, receiver: from_server })
    }
}

// In both pump functions, a failed write does not end the session, because the server's last
// messages may still be unread.

async fn pump_messages(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    link: Link,
    max_silence: Duration,
) {
    let Link { sender, mut receiver } = link;
    let (mut sink, mut source) =
        WebSocketStream::from_raw_socket(connection, Role::Client, None).await.split();

    let write = async {
        // Ping during an upload too, when pongs are the only incoming data.
        let mut pings = tokio::time::interval(PING_PERIOD);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let message = tokio::select! {
                _ = pings.tick() => Message::Ping(Bytes::new()),
                bytes = receiver.recv() => match bytes.filter(|bytes| !bytes.is_empty()) {
                    Some(bytes) => Message::Binary(bytes),
                    None => return drop(sink.close().await),
                },
            };
            _ = sink.send(message).await;
        }
    };

    let read = async {
        while let Ok(Some(Ok(message))) = timeout(max_silence, source.next()).await {
            match message {
                Message::Binary(bytes) => drop(sender.send(bytes).await),
                Message::Close(_) => break,
                _ => {}
            }
        }
    };

    tokio::select! { () = write => {}, () = read => {} }
}

async fn pump_bytes(connection: TokioIo<Upgraded>, Link { sender, mut receiver }: Link) {
    let (mut source, mut sink) = tokio::io::split(connection);
    let write = async {
        while let Some(bytes) = receiver.recv().await.filter(|bytes| !bytes.is_empty()) {
            _ = sink.write_all(&bytes).await;
            _ = sink.flush().await;
        }
    };

    let read = async {
        let mut buffer = BytesMut::with_capacity(CHUNK);
        while source.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
            _ = sender.send(buffer.split().freeze()).await;
            buffer.reserve(CHUNK);
        }
    };

    tokio::select! { () = write => {}, () = read => {} }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_ends_when_the_server_stops_responding() {
        let (ours, _server) = tokio::io::duplex(CHUNK);
        let (_input, receiver) = channel(1);
        let (sender, _output) = channel(1);
        let pump = pump_messages(ours, Link { sender, receiver }, Duration::from_millis(1));
        assert!(RUNTIME.block_on(async { timeout(Duration::from_secs(60), pump).await }).is_ok());
    }
}
