//! Support for native SPDY/3.1 clients, such as client-go's `NewSPDYExecutor` and its
//! `port-forward` dialer. Their streams are translated to and from messages of the WebSocket
//! server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use http::header::{CONNECTION, HeaderMap, HeaderName, HeaderValue, UPGRADE};
use http::{Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use knarr_sandbox::StreamOptions;
use knarr_wsstream::spdy::{self, Frame, Reader, Writer};
use knarr_wsstream::{STALL_LIMIT, Socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::Mutex;
use tokio_tungstenite::tungstenite::Message;
use tracing::debug;

use super::channels::{CLOSE, ERROR, RESIZE, STDERR, STDIN, STDOUT, Version, framed, last_message};

const SPDY: &str = "SPDY/3.1";
/// The header for protocol negotiation.
const VERSIONS: HeaderName = HeaderName::from_static("x-stream-protocol-version");
/// Lists the supported protocols when negotiation fails.
const ACCEPTED: HeaderName = HeaderName::from_static("x-accepted-stream-protocol-versions");
/// How long a client may take to open its streams.
const PATIENCE: Duration = Duration::from_secs(30);
const CHUNK: usize = 32 << 10;
/// The ID of the server's pings, which must be even.
pub(super) const PING_ID: u32 = 2;

/// An exec protocol.
#[derive(Clone, Copy)]
pub(super) struct ExecProtocol {
    /// The format of the final status.
    version: Version,
    /// Whether a client with a terminal opens a resize stream.
    can_resize: bool,
}

/// The exec protocols; a client that names none gets the last.
pub(super) const COMMANDS: [(&str, ExecProtocol); 5] = [
    ("v4.channel.k8s.io", ExecProtocol { version: Version::V4, can_resize: true }),
    ("v3.channel.k8s.io", ExecProtocol { version: Version::V1, can_resize: true }),
    ("v2.channel.k8s.io", ExecProtocol { version: Version::V1, can_resize: false }),
    ("channel.k8s.io", ExecProtocol { version: Version::V1, can_resize: false }),
    ("", ExecProtocol { version: Version::V1, can_resize: false }),
];

/// Whether a request asks for SPDY.
pub(super) fn are_wanted(headers: &HeaderMap) -> bool {
    let wanted = headers.get(UPGRADE).and_then(|value| value.to_str().ok());
    wanted.is_some_and(|wanted| wanted.eq_ignore_ascii_case(SPDY))
}

/// Negotiates the client's first supported version, and passes its parameter to `serve`.
pub(super) fn upgrade<P: Copy + Send + 'static, F: Future<Output = ()> + Send>(
    request: &mut http::Request<Incoming>,
    supported: &[(&'static str, P)],
    serve: impl FnOnce(P, Client) -> F + Send + 'static,
) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    let headers = response.headers_mut();
    let Some((name, version)) = agreed(request.headers(), supported) else {
        for (name, _) in supported.iter().filter(|(name, _)| !name.is_empty()) {
            headers.append(ACCEPTED, HeaderValue::from_static(name));
        }
        *response.status_mut() = StatusCode::FORBIDDEN;
        return response;
    };

    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(SPDY));
    if !name.is_empty() {
        headers.insert(VERSIONS, HeaderValue::from_static(name));
    }
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;

    let upgrading = hyper::upgrade::on(request);
    tokio::spawn(async move {
        match upgrading.await {
            Ok(upgraded) => serve(version, Box::new(TokioIo::new(upgraded))).await,
            Err(error) => debug!(%error, "failed to upgrade a connection"),
        }
    });
    response
}

fn agreed<P: Copy>(headers: &HeaderMap, known: &[(&'static str, P)]) -> Option<(&'static str, P)> {
    let offered = headers.get_all(VERSIONS).iter().filter_map(|value| value.to_str().ok());
    let mut offered = offered.flat_map(|list| list.split(',').map(str::trim)).peekable();
    let usual = offered.peek().is_none().then_some("");
    usual.into_iter().chain(offered).find_map(|one| known.iter().find(|(k, _)| *k == one)).copied()
}

/// A client's connection.
pub(super) type Client = Box<dyn knarr_wsstream::Connection>;

/// Relays port forwarding, which is SPDY inside WebSocket messages.
pub(super) async fn tunnel(client: Client, server: Socket) {
    let (mut from_client, mut to_client) = split(client);
    let (mut to_server, mut from_server) = server.split();

    let upwards = async {
        let mut buffer = vec![0; CHUNK];
        while let Ok(count @ 1..) = from_client.read(&mut buffer).await {
            let message = Message::Binary(Bytes::copy_from_slice(&buffer[..count]));
            if to_server.send(message).await.is_err() {
                break;
            }
        }
    };

    let downwards = async {
        while let Some(Ok(message)) = from_server.next().await {
            match message {
                // A client that is gone may have sent data that is still to be read.
                Message::Binary(bytes) => drop(to_client.write_all(&bytes).await),
                Message::Ping(_) if to_client.write_all(&spdy::pong(PING_ID)).await.is_err() => {
                    break;
                }
                _ => {}
            }
        }
        to_client.shutdown().await.ok();
    };

    tokio::select! {
        () = upwards => {}
        () = downwards => {}
    }
}

/// Waits for the client to open its streams. Then runs `session`, which has the other end of
/// `server`, and relays the streams.
pub(super) async fn serve_command(
    client: Client,
    ExecProtocol { version, can_resize }: ExecProtocol,
    options: StreamOptions,
    server: Socket,
    session: impl Future<Output = ()>,
) {
    let (to_server, from_server) = server.split();
    let (from_client, to_client) = split(client);
    let to_client = Arc::new(Mutex::new(to_client));
    let mut listener = Listener {
        from_client,
        to_client: to_client.clone(),
        to_server,
        reader: Reader::default(),
        writer: Writer::default(),
        streams: BTreeMap::new(),
        has_gone_away: false,
    };

    // Nothing can be sent on a stream before the client has opened it.
    let wanted = wanted(options, can_resize);
    let opened =
        listener.listen(|streams| wanted.iter().all(|channel| streams.contains_key(channel)));
    let Ok(Some(())) = tokio::time::timeout(PATIENCE, opened).await else { return };
    let streams = listener.streams.clone();

    // The relay owns both connections, so that they close while a command goes on.
    let relay = async move {
        tokio::select! {
            _ = listener.listen(|_| false) => {}
            _ = relay_output(from_server, &to_client, &streams, version) => {}
        }
    };
    tokio::join!(session, relay);
}

/// Sends a session's output to the client, and gives it time to disconnect.
async fn relay_output(
    mut from_server: SplitStream<Socket>,
    to_client: &ToClient,
    streams: &BTreeMap<u8, u32>,
    version: Version,
) -> Option<()> {
    while let Some(Ok(message)) = from_server.next().await {
        if message.is_ping() {
            send_frame(to_client, spdy::pong(PING_ID)).await?;
        }

        let Message::Binary(message) = message else { continue };
        let Some((channel, bytes)) = message.split_first() else { continue };
        let Some(stream) = streams.get(channel) else { continue };
        if bytes.is_empty() {
            continue;
        }

        let payload = match *channel {
            ERROR => Bytes::from(status(version, bytes)),
            _ => message.slice(1..),
        };
        // A client that is gone may have sent input that is still to be read.
        send_frame(to_client, spdy::data(*stream, &payload, false)).await;
    }

    // End each output stream with an empty last frame.
    for channel in [STDOUT, STDERR, ERROR] {
        if let Some(stream) = streams.get(&channel) {
            send_frame(to_client, spdy::data(*stream, &[], true)).await?;
        }
    }
    to_client.lock().await.shutdown().await.ok()?;
    // Closing the connection first would lose data in flight.
    tokio::time::sleep(STALL_LIMIT).await;
    Some(())
}

/// The streams that a client opens for a command. It waits for the reply to each, so the connection
/// must not be shut down before the last one.
fn wanted(options: StreamOptions, can_resize: bool) -> BTreeSet<u8> {
    let StreamOptions { stdin, stdout, stderr, tty } = options;
    let resize = tty && can_resize;
    let channels =
        [(STDIN, stdin), (STDOUT, stdout), (STDERR, stderr), (ERROR, true), (RESIZE, resize)];
    channels.into_iter().filter(|(_, is_wanted)| *is_wanted).map(|(channel, _)| channel).collect()
}

/// A command's final status, in the client's protocol version.
fn status(version: Version, json: &[u8]) -> Vec<u8> {
    let status = serde_json::from_slice(json).unwrap_or_default();
    last_message(version, &status).unwrap_or_default()
}

type ToClient = Mutex<WriteHalf<Client>>;

async fn send_frame(client: &ToClient, frame: Bytes) -> Option<()> {
    client.lock().await.write_all(&frame).await.ok()
}

/// Reads an exec client's frames.
struct Listener {
    from_client: ReadHalf<Client>,
    to_client: Arc<ToClient>,
    to_server: SplitSink<Socket, Message>,
    reader: Reader,
    writer: Writer,
    /// The SPDY stream IDs, by channel number.
    streams: BTreeMap<u8, u32>,
    /// Whether the client has sent GOAWAY, which makes its disconnect an orderly close.
    has_gone_away: bool,
}

impl Listener {
    /// Reads until the wanted streams are open; `None` if the client is gone.
    async fn listen(&mut self, are_wanted: impl Fn(&BTreeMap<u8, u32>) -> bool) -> Option<()> {
        let mut buffer = vec![0; CHUNK];
        while !are_wanted(&self.streams) {
            if let Some(frame) = self.reader.next().ok()? {
                self.handle(frame).await;
                continue;
            }

            match self.from_client.read(&mut buffer).await {
                Ok(count @ 1..) => self.reader.push(&buffer[..count]),
                _ if self.has_gone_away => {
                    self.to_server.send(Message::Close(None)).await.ok();
                    return None;
                }
                _ => return None,
            }
        }
        Some(())
    }

    /// Handles a frame. A failed write to one side does not end the relay, since that side's last
    /// data may still be unread.
    async fn handle(&mut self, frame: Frame) -> Option<()> {
        match frame {
            Frame::Open { stream, headers, .. } => {
                let channels = [
                    ("stdin", STDIN),
                    ("stdout", STDOUT),
                    ("stderr", STDERR),
                    ("error", ERROR),
                    ("resize", RESIZE),
                ];
                let kind = headers.get("streamtype").map_or("", String::as_str);
                let Some((_, channel)) = channels.iter().find(|(name, _)| *name == kind) else {
                    return send_frame(&self.to_client, spdy::reset(stream)).await;
                };

                self.streams.insert(*channel, stream);
                let reply = self.writer.reply(stream);
                send_frame(&self.to_client, reply).await
            }
            Frame::Data { stream, bytes, last } => {
                let mut streams = self.streams.iter();
                let channel = streams.find(|(_, id)| **id == stream).map(|(channel, _)| *channel);
                let Some(channel @ (STDIN | RESIZE)) = channel else { return Some(()) };

                if !bytes.is_empty() {
                    self.pass_on(channel, &bytes).await?;
                }
                match last && channel == STDIN {
                    true => self.pass_on(CLOSE, &[STDIN]).await,
                    false => Some(()),
                }
            }
            Frame::Reset(stream) if self.streams.get(&STDIN) == Some(&stream) => {
                self.pass_on(CLOSE, &[STDIN]).await
            }
            Frame::Ping(id) if id != PING_ID => send_frame(&self.to_client, spdy::pong(id)).await,
            Frame::GoAway => {
                self.has_gone_away = true;
                Some(())
            }
            Frame::Ping(_) | Frame::Reset(_) | Frame::Reply(_) | Frame::Other => Some(()),
        }
    }

    async fn pass_on(&mut self, channel: u8, bytes: &[u8]) -> Option<()> {
        self.to_server.send(Message::Binary(framed(channel, bytes))).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resize_stream_is_expected_only_with_a_tty_and_protocol_v3_or_later() {
        let awaits_resize = |tty| {
            let options = StreamOptions { stdin: true, stdout: true, stderr: false, tty };
            COMMANDS.map(|(_, protocol)| wanted(options, protocol.can_resize).contains(&RESIZE))
        };
        assert_eq!(awaits_resize(true), [true, true, false, false, false]);
        assert_eq!(awaits_resize(false), [false; 5]);
    }
}
