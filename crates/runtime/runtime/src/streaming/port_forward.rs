//! `port-forward`: multiplexes connections to a Pod's ports over one WebSocket.
//!
//! kubectl tunnels SPDY through it and opens two streams per connection, one for data and one for
//! errors. Other clients name their ports up front and get two channels for each.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use hyper::body::Incoming;
use knarr_oci_core::cri::PortForwardRequest;
use knarr_wsstream::spdy::{self, Frame, Reader, Writer};
use knarr_wsstream::{Encoding, Socket, pair, upgrade};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio_tungstenite::tungstenite::Message;
use tracing::debug;

use super::channels;
use super::remote_command::stalled;
use super::spdy_clients;
use crate::{Inner, blocking};

/// Most bytes of one message.
const CHUNK: usize = 32 << 10;
/// Messages buffered for the Pod; after that the client blocks.
const WAITING: usize = 16;
/// Most connections of one client at a time.
const MAX_CONNECTIONS: usize = 1024;

/// How connections share a WebSocket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sharing {
    /// SPDY/3.1 inside messages.
    Spdy,
    /// Two channels for each port.
    Channels(Encoding),
}

/// The subprotocols served.
const PROTOCOLS: [(&str, Sharing); 4] = [
    ("SPDY/3.1+portforward.k8s.io", Sharing::Spdy),
    ("v4.channel.k8s.io", Sharing::Channels(Encoding::Binary)),
    ("v4.base64.channel.k8s.io", Sharing::Channels(Encoding::Base64)),
    ("", Sharing::Channels(Encoding::Binary)),
];

/// The subprotocols served over SPDY without a WebSocket. They are served alike.
const RAW_SPDY_PROTOCOLS: [(&str, ()); 2] = [("portforward.k8s.io", ()), ("", ())];

type Sink = Arc<Mutex<SplitSink<Socket, Message>>>;

/// One connection's streams or channels on the WebSocket.
struct Lane {
    sink: Sink,
    kind: Kind,
}

enum Kind {
    Spdy { data: u32, error: u32 },
    Channel(Encoding, u8),
}

impl Lane {
    async fn send(&self, message: Message) -> Option<()> {
        self.sink.lock().await.send(message).await.ok()
    }

    async fn data(&self, bytes: &[u8]) -> Option<()> {
        self.send(match self.kind {
            Kind::Spdy { data, .. } => Message::Binary(spdy::data(data, bytes, false)),
            Kind::Channel(encoding, channel) => channels::message(encoding, channel, bytes),
        })
        .await
    }

    /// Ends the connection, with an error message if it failed.
    async fn end(&self, failure: Option<String>) -> Option<()> {
        let word = failure.unwrap_or_default();
        match self.kind {
            Kind::Spdy { data, error } => {
                self.send(Message::Binary(spdy::data(error, word.as_bytes(), true))).await?;
                self.send(Message::Binary(spdy::data(data, &[], true))).await
            }
            Kind::Channel(..) if word.is_empty() => Some(()),
            Kind::Channel(encoding, channel) => {
                self.send(channels::message(encoding, channel + 1, word.as_bytes())).await
            }
        }
    }
}

/// Forwards one connection.
async fn forward_connection(
    inner: Arc<Inner>,
    sandbox: String,
    port: u16,
    lane: Lane,
    from_client: mpsc::Receiver<Bytes>,
) {
    let sandbox_id = sandbox.clone();
    let connected = blocking(&inner, move |inner| inner.sandboxes.connect(&sandbox_id, port)).await;
    let connected = connected.map_err(|error| error.to_string()).and_then(|stream| {
        stream.set_nonblocking(true).map_err(|error| error.to_string())?;
        TcpStream::from_std(stream).map_err(|error| error.to_string())
    });

    let failure = match connected {
        Ok(stream) => copy(stream, &lane, from_client).await.err(),
        Err(cause) => Some(cause),
    };
    let failure = failure
        .map(|cause| format!("error forwarding port {port} to pod {sandbox}, uid : {cause}"));
    lane.end(failure).await;
}

/// Copies until the Pod closes its side. The client's side may close earlier.
async fn copy(
    stream: TcpStream,
    lane: &Lane,
    mut from_client: mpsc::Receiver<Bytes>,
) -> Result<(), String> {
    let (mut reading, mut writing) = stream.into_split();
    let to_pod = async {
        while let Some(bytes) = from_client.recv().await {
            if writing.write_all(&bytes).await.is_err() {
                break;
            }
        }
        writing.shutdown().await.ok();
        std::future::pending::<()>().await;
    };

    let to_client = async {
        let mut buffer = vec![0; CHUNK];
        loop {
            match reading.read(&mut buffer).await {
                Ok(0) => return Ok(()),
                Ok(count) if lane.data(&buffer[..count]).await.is_some() => {}
                Ok(_) => return Ok(()),
                Err(error) => return Err(error.to_string()),
            }
        }
    };

    tokio::select! {
        () = to_pod => Ok(()),
        copied = to_client => copied,
    }
}

/// Upgrades the request to raw SPDY or to a WebSocket, and serves connections to a sandbox on it.
pub(super) fn forward(
    inner: &Arc<Inner>,
    request: &mut http::Request<Incoming>,
    forward: PortForwardRequest,
) -> http::Response<Bytes> {
    let PortForwardRequest { pod_sandbox_id: sandbox, port } = forward;
    // Numbers that are no valid port are ignored.
    let ports = port.into_iter().filter_map(|port| u16::try_from(port).ok()).collect();
    let inner = inner.clone();

    if spdy_clients::are_wanted(request.headers()) {
        return spdy_clients::upgrade(request, &RAW_SPDY_PROTOCOLS, move |(), client| {
            serve_raw_spdy(inner, sandbox, ports, client)
        });
    }

    upgrade(request, &PROTOCOLS, move |sharing, socket| {
        debug!(sandbox, "started port forwarding");
        serve(inner, sandbox, ports, sharing, socket)
    })
}

/// Serves a client that speaks SPDY without a WebSocket. [`serve`] reads SPDY only from WebSocket
/// messages, so the client's bytes are relayed through an in-process WebSocket.
async fn serve_raw_spdy(
    inner: Arc<Inner>,
    sandbox: String,
    ports: Vec<u16>,
    client: spdy_clients::Client,
) {
    let (server_end, client_end) = pair().await;
    let server = serve(inner, sandbox, ports, Sharing::Spdy, server_end);
    let relay = spdy_clients::tunnel(client, client_end);
    tokio::join!(server, relay);
}

/// Serves a client until it goes away.
async fn serve(
    inner: Arc<Inner>,
    sandbox: String,
    ports: Vec<u16>,
    sharing: Sharing,
    socket: Socket,
) {
    let (sink, source) = socket.split();
    let sink = Arc::new(Mutex::new(sink));
    let mut forwards =
        Forwards { inner, sandbox, sink, lanes: BTreeMap::new(), tasks: JoinSet::new() };

    let ended = match sharing {
        Sharing::Spdy => Tunnel::default().serve(&mut forwards, source).await,
        Sharing::Channels(encoding) => {
            serve_channels(&mut forwards, &ports, encoding, source).await
        }
    };
    if let Err(error) = ended {
        debug!(%error, "port forwarding client disconnected");
    }
    forwards.sink.lock().await.send(Message::Close(None)).await.ok();
}

/// The connections of one client.
struct Forwards {
    inner: Arc<Inner>,
    sandbox: String,
    sink: Sink,
    /// The connections, by the ID of the stream or channel on which the client sends.
    lanes: BTreeMap<u32, (mpsc::Sender<Bytes>, AbortHandle)>,
    tasks: JoinSet<u32>,
}

impl Forwards {
    fn open(&mut self, id: u32, port: u16, kind: Kind) {
        let (send, receive) = mpsc::channel(WAITING);
        let lane = Lane { sink: self.sink.clone(), kind };
        let carrying =
            forward_connection(self.inner.clone(), self.sandbox.clone(), port, lane, receive);
        let task = self.tasks.spawn(async move {
            carrying.await;
            id
        });
        self.lanes.insert(id, (send, task));
    }

    /// Forgets connections that have ended.
    fn sweep(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            ended.ok().and_then(|id| self.lanes.remove(&id));
        }
    }

    /// Forwards bytes to the Pod, with backpressure. `None` if the client is gone.
    async fn send_to_pod(&mut self, id: u32, bytes: Bytes) -> Option<()> {
        let Some((lane, _)) = self.lanes.get(&id) else { return Some(()) };
        tokio::select! {
            // Data for a closed connection is dropped.
            _ = lane.send(bytes) => Some(()),
            () = stalled(&self.sink) => None,
        }
    }

    /// Half-closes a connection.
    fn finish(&mut self, id: u32) {
        if let Some((lane, _)) = self.lanes.get_mut(&id) {
            // Dropping the sender signals EOF.
            *lane = mpsc::channel(1).0;
        }
    }

    fn abort(&mut self, id: u32) {
        if let Some((_, task)) = self.lanes.remove(&id) {
            task.abort();
        }
    }

    async fn send_message(&self, bytes: Bytes) -> Option<()> {
        self.sink.lock().await.send(Message::Binary(bytes)).await.ok()
    }
}

/// The two streams of a connection that is being opened.
#[derive(Default)]
struct Pair {
    data: Option<u32>,
    error: Option<u32>,
}

/// SPDY tunnelled in WebSocket messages.
#[derive(Default)]
struct Tunnel {
    reader: Reader,
    writer: Writer,
    pairs: BTreeMap<String, Pair>,
}

impl Tunnel {
    async fn serve(
        &mut self,
        forwards: &mut Forwards,
        mut source: SplitStream<Socket>,
    ) -> Result<(), spdy::SpdyError> {
        while let Some(Ok(message)) = source.next().await {
            let Message::Binary(bytes) = message else { continue };
            self.reader.push(&bytes);
            while let Some(frame) = self.reader.next()? {
                forwards.sweep();
                if self.handle(forwards, frame).await.is_none() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Handles a SPDY frame. Returns `None` if the client is gone.
    async fn handle(&mut self, forwards: &mut Forwards, frame: Frame) -> Option<()> {
        match frame {
            Frame::Open { stream, headers, .. } => self.open(forwards, stream, &headers).await,
            Frame::Data { stream, bytes, last } => {
                if !bytes.is_empty() {
                    forwards.send_to_pod(stream, bytes).await?;
                }
                if last {
                    forwards.finish(stream);
                }
                Some(())
            }
            Frame::Reset(stream) => {
                forwards.abort(stream);
                Some(())
            }
            Frame::Ping(id) => forwards.send_message(spdy::pong(id)).await,
            Frame::Reply(_) | Frame::GoAway | Frame::Other => Some(()),
        }
    }

    async fn open(
        &mut self,
        forwards: &mut Forwards,
        stream: u32,
        headers: &BTreeMap<String, String>,
    ) -> Option<()> {
        let header = |name: &str| headers.get(name).map_or("", String::as_str);
        let port = header("port").parse::<u16>().unwrap_or(0);
        let is_known_type = matches!(header("streamtype"), "data" | "error");
        let is_full = forwards.lanes.len().max(self.pairs.len()) >= MAX_CONNECTIONS;
        if port == 0 || !is_known_type || is_full {
            return forwards.send_message(spdy::reset(stream)).await;
        }

        forwards.send_message(self.writer.reply(stream)).await?;
        let id = header("requestid").to_owned();
        let pair = self.pairs.entry(id.clone()).or_default();
        match header("streamtype") {
            "data" => pair.data = Some(stream),
            _ => pair.error = Some(stream),
        }

        // A connection starts once its request has both streams.
        if let Pair { data: Some(data), error: Some(error) } = *pair {
            self.pairs.remove(&id);
            forwards.open(data, port, Kind::Spdy { data, error });
        }
        Some(())
    }
}

/// Channels 2n and 2n+1 belong to the n-th port; each begins with the port's number.
async fn serve_channels(
    forwards: &mut Forwards,
    ports: &[u16],
    encoding: Encoding,
    mut source: SplitStream<Socket>,
) -> Result<(), spdy::SpdyError> {
    for (port, channel) in ports.iter().zip((0..=254u8).step_by(2)) {
        for channel in [channel, channel + 1] {
            let message = channels::message(encoding, channel, &port.to_le_bytes());
            forwards.sink.lock().await.send(message).await.ok();
        }
        forwards.open(channel.into(), *port, Kind::Channel(encoding, channel));
    }

    while let Some(Ok(message)) = source.next().await {
        if !(message.is_binary() || message.is_text()) {
            continue;
        }
        let Some(bytes) = channels::decode(encoding, &message.into_data()) else { continue };
        // The first byte is the channel, and the rest its data.
        let [channel, _, ..] = bytes[..] else { continue };
        if forwards.send_to_pod(channel.into(), bytes.slice(1..)).await.is_none() {
            return Ok(());
        }
    }
    Ok(())
}
