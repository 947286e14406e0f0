//! HTTP/2 transport tests: many concurrent calls, large responses to slow readers, disconnects, and
//! input that is not HTTP/2.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use knarr_etcd::{EtcdConfig, EtcdServer, Keepalive, Listener, serve};
use knarr_etcdpb::etcdserverpb as pb;
use knarr_mvcc_core::{KeyRange, Op, Revision, Txn};
use knarr_store::sim::{SimClock, SimDisk};
use knarr_store::{Store, StoreConfig};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

/// A timeout that only a hang reaches.
const PATIENCE: Duration = Duration::from_secs(60);
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
const PING: u8 = 6;

/// A server that runs until `drain` is signalled.
struct Served {
    store: Store,
    address: std::net::SocketAddr,
    drain: watch::Sender<bool>,
    serving: JoinHandle<()>,
}

impl Served {
    async fn new() -> Self {
        Self::with_config(EtcdConfig::default()).await
    }

    async fn with_config(server_config: EtcdConfig) -> Self {
        let disk = Arc::new(SimDisk::default());
        let config = StoreConfig::default();
        let store = Store::open(disk, Arc::<SimClock>::default(), config).unwrap();
        let server = EtcdServer::new(store.clone(), server_config).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (drain, drained) = watch::channel(false);
        let serving = tokio::spawn(serve(server, Listener::Tcp(listener, None), drained));
        Self { store, address, drain, serving }
    }

    /// Connects with a stream window of `window` bytes.
    async fn connect(&self, window: u32) -> SendRequest<Bytes> {
        let stream = TcpStream::connect(self.address).await.unwrap();
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(window);
        let (send, connection) = builder.handshake(stream).await.unwrap();
        tokio::spawn(async move {
            // The connection ends with the test.
            let _ = connection.await;
        });
        send
    }

    async fn put(&self, key: &str, value: Bytes) {
        let put = Op::Put { key: key.to_owned().into(), value, lease: Default::default() };
        self.store.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap();
    }
}

/// Encodes a message with its gRPC prefix.
fn framed(message: &impl Message) -> Bytes {
    prefixed(0, message.encoded_len(), &message.encode_to_vec())
}

fn prefixed(compressed: u8, len: usize, message: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(compressed);
    out.put_u32(u32::try_from(len).unwrap());
    out.put_slice(message);
    out.freeze()
}

async fn open(
    send: SendRequest<Bytes>,
    method: &str,
) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
    let request = Request::post(format!("http://etcd/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .body(())
        .unwrap();
    send.ready().await.unwrap().send_request(request, false).unwrap()
}

/// Sends one message in `pieces`. Returns the response without its prefix, and the trailers.
async fn call(
    mut send: SendRequest<Bytes>,
    method: &str,
    pieces: Vec<Bytes>,
) -> (Bytes, HeaderMap) {
    let request = Request::post(format!("http://etcd/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .body(())
        .unwrap();
    send = send.ready().await.unwrap();
    let (response, mut body) = send.send_request(request, false).unwrap();

    let last = pieces.len() - 1;
    for (at, piece) in pieces.into_iter().enumerate() {
        body.send_data(piece, at == last).unwrap();
    }

    let response = response.await.unwrap();
    let head = response.headers().clone();
    let mut body = response.into_body();
    let mut read = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        read.extend_from_slice(&data);
    }

    let end = body.trailers().await.unwrap().unwrap_or(head);
    let prefix = if end["grpc-status"] == "0" { 5 } else { 0 };
    (read.freeze().slice(prefix..), end)
}

fn range(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_responses_reach_slow_readers_intact() {
    let served = Served::new().await;
    let value = |number: usize| Bytes::from(vec![b'a' + (number % 20) as u8; 200_000 + number]);
    for number in 0..20 {
        served.put(&format!("k{number}"), value(number)).await;
    }

    // The window is a hundredth of each response, so all are blocked by flow control and by the
    // socket.
    let send = served.connect(2_000).await;
    let mut calls = JoinSet::new();
    for number in 0..100 {
        let send = send.clone();
        let key = format!("k{}", number % 20);
        calls.spawn(async move {
            let (message, _) = call(send, "KV/Range", vec![framed(&range(&key))]).await;
            (number % 20, pb::RangeResponse::decode(message).unwrap())
        });
    }

    for (number, answer) in timeout(PATIENCE, calls.join_all()).await.unwrap() {
        assert_eq!(answer.kvs[0].value, value(number), "k{number}");
    }
}

/// A client with large windows that reads late delays later responses, but loses none.
#[tokio::test]
async fn full_socket_buffer_delays_responses_without_loss() {
    let served = Served::new().await;
    served.put("k", Bytes::from(vec![7; 1 << 20])).await;
    let (mut reader, writer) = tokio::io::duplex(1 << 20);
    let mut stream = TcpStream::connect(served.address).await.unwrap();

    // A proxy that holds back the server's output until it is opened.
    let (open, mut opened) = watch::channel(false);
    tokio::spawn(async move {
        let (mut from, mut to) = stream.split();
        let (mut from_client, mut to_client) = tokio::io::split(writer);
        let answers = async {
            opened.wait_for(|open| *open).await.unwrap();
            tokio::io::copy(&mut from, &mut to_client).await
        };
        tokio::join!(tokio::io::copy(&mut from_client, &mut to), answers)
    });

    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(1 << 30).initial_connection_window_size(1 << 30);
    let (send, connection) = builder.handshake(&mut reader).await.unwrap();

    let calls = async {
        let mut calls = JoinSet::new();
        for _ in 0..30 {
            calls.spawn(call(send.clone(), "KV/Range", vec![framed(&range("k"))]));
        }
        // Wait until the server has read and answered as much as it can.
        let kv = served.connect(65_535).await;
        for _ in 0..10 {
            call(kv.clone(), "KV/Range", vec![framed(&range("none"))]).await;
        }
        open.send(true).unwrap();
        calls.join_all().await
    };

    tokio::select! {
        answers = timeout(PATIENCE, calls) => {
            let len = answers.unwrap().iter().map(|(message, _)| message.len()).sum::<usize>();
            assert!(len > 30 << 20, "{len}");
        }
        ended = connection => panic!("{ended:?}"),
    }
}

/// The requests add up to more than the connection's window.
#[tokio::test]
async fn flow_control_window_is_released_for_requests() {
    let served = Served::new().await;
    let send = served.connect(65_535).await;
    let value = Bytes::from(vec![7; 1 << 20]);
    let put = pb::PutRequest { key: "k".into(), value, ..Default::default() };
    for _ in 0..10 {
        let answer = call(send.clone(), "KV/Put", vec![framed(&put)]);
        assert_eq!(timeout(PATIENCE, answer).await.unwrap().1["grpc-status"], "0");
    }

    let watch = pb::WatchCreateRequest { key: vec![7; 100_000].into(), ..Default::default() };
    let union = pb::watch_request::RequestUnion::CreateRequest(watch);
    let create = framed(&pb::WatchRequest { request_union: Some(union) });
    let (response, mut requests) = open(send, "Watch/Watch").await;
    for _ in 0..50 {
        requests.send_data(create.clone(), false).unwrap();
    }

    let mut answers = timeout(PATIENCE, response).await.unwrap().unwrap().into_body();
    let mut read = BytesMut::new();
    let created = |read: &[u8]| read.windows(2).filter(|field| *field == [0x18, 1]).count();
    while created(&read) < 50 {
        read.extend_from_slice(&timeout(PATIENCE, answers.data()).await.unwrap().unwrap().unwrap());
    }
}

#[tokio::test]
async fn grpc_message_split_across_frames_is_reassembled() {
    let served = Served::new().await;
    served.put("k", "v".into()).await;
    let message = framed(&range("k"));
    let pieces = (0..message.len()).map(|at| message.slice(at..=at)).collect();
    let (answer, end) = call(served.connect(65_535).await, "KV/Range", pieces).await;
    assert_eq!(end["grpc-status"], "0");
    assert_eq!(pb::RangeResponse::decode(answer).unwrap().kvs[0].value, "v");
}

/// kube-apiserver v1.37 falls back to paginated ranges on this code, and on no other.
#[tokio::test]
async fn range_stream_is_answered_with_unimplemented() {
    let served = Served::new().await;
    let send = served.connect(65_535).await;
    let (_, end) = call(send, "KV/RangeStream", vec![framed(&range("k"))]).await;
    assert_eq!(end["grpc-status"], "12", "{end:?}");
}

#[tokio::test]
async fn malformed_grpc_message_fails_its_call_but_not_the_connection() {
    let served = Served::new().await;
    let send = served.connect(65_535).await;
    let too_large = 10 << 20;
    let cases = [
        ("compressed", prefixed(1, 2, b"xx"), "12"),
        ("too large", prefixed(0, too_large, b""), "11"),
        ("cut off", prefixed(0, 9, b"xx"), "13"),
        ("nothing", Bytes::new(), "13"),
        ("no protobuf", prefixed(0, 2, b"\xff\xff"), "13"),
        ("a key is missing", framed(&pb::RangeRequest::default()), "3"),
    ];

    for (name, message, status) in cases {
        let (_, end) = call(send.clone(), "KV/Range", vec![message]).await;
        assert_eq!(end["grpc-status"], status, "{name}: {end:?}");
    }

    let (_, end) = call(send, "KV/Range", vec![framed(&range("k"))]).await;
    assert_eq!(end["grpc-status"], "0");
}

#[tokio::test]
async fn http1_and_http2_are_detected_from_single_byte_writes() {
    let served = Served::new().await;
    let request = [PREFACE, &SETTINGS].concat();
    let version = b"PUT /version HTTP/1.1\r\nhost: etcd\r\nconnection: close\r\n\r\n";

    for (request, answer) in [(&request[..], &SETTINGS[3..4]), (version, b"HTTP/1.1 200 OK")] {
        let mut stream = TcpStream::connect(served.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        for byte in request {
            stream.write_all(&[*byte]).await.unwrap();
            tokio::task::yield_now().await;
        }

        let mut read = vec![0; 64];
        let len = timeout(PATIENCE, stream.read(&mut read)).await.unwrap().unwrap();
        let read = &read[..len];
        assert!(read.starts_with(answer) || read[3..].starts_with(answer), "{read:?}");
    }
}

#[tokio::test]
async fn cancelled_calls_do_not_block_the_connection() {
    let served = Served::new().await;
    served.put("k", Bytes::from(vec![7; 1 << 20])).await;
    let send = served.connect(1_000).await;
    for _ in 0..50 {
        let (response, mut body) = open(send.clone(), "KV/Range").await;
        body.send_data(framed(&range("k")), true).unwrap();
        let answer = response.await.unwrap();
        drop((answer, body));
    }
    let (_, end) = call(send, "KV/Range", vec![framed(&range("none"))]).await;
    assert_eq!(end["grpc-status"], "0");
}

#[tokio::test]
async fn draining_completes_in_flight_calls() {
    let served = Served::new().await;
    served.put("k", Bytes::from(vec![7; 1 << 20])).await;
    let send = served.connect(1_000).await;
    let (response, mut body) = open(send.clone(), "KV/Range").await;
    body.send_data(framed(&range("k")), true).unwrap();
    let mut answer = response.await.unwrap().into_body();

    served.drain.send(true).unwrap();
    timeout(PATIENCE, served.serving).await.unwrap().unwrap();

    let mut len = 0;
    while let Some(data) = timeout(PATIENCE, answer.data()).await.unwrap() {
        let data = data.unwrap();
        len += data.len();
        answer.flow_control().release_capacity(data.len()).unwrap();
    }
    assert!(len > 1 << 20, "{len}");
    assert_eq!(answer.trailers().await.unwrap().unwrap()["grpc-status"], "0");

    // The connection accepts no more calls.
    assert!(send.ready().await.is_err());
    let every_key = KeyRange::prefix(Bytes::new());
    assert_eq!(
        served.store.read(|keyspace, _| keyspace.count(&every_key, Revision(0))).unwrap(),
        1
    );
}

/// The next frame's type, flags and payload; `None` at the end.
async fn frame(stream: &mut TcpStream) -> Option<(u8, u8, Vec<u8>)> {
    let mut head = [0; 9];
    timeout(PATIENCE, stream.read_exact(&mut head)).await.unwrap().ok()?;
    let mut payload = vec![0; usize::from(head[2])];
    stream.read_exact(&mut payload).await.ok()?;
    Some((head[3], head[4], payload))
}

async fn next_ping(stream: &mut TcpStream) -> Option<Vec<u8>> {
    loop {
        if let (PING, 0, payload) = frame(stream).await? {
            return Some(payload);
        }
    }
}

/// Excess calls get `REFUSED_STREAM`, so the client knows that they were not started.
#[tokio::test]
async fn calls_beyond_max_concurrent_streams_are_refused() {
    let served = Served::with_config(EtcdConfig { max_streams: 2, ..EtcdConfig::default() }).await;
    let mut stream = TcpStream::connect(served.address).await.unwrap();
    let path = b"\x04\x19/etcdserverpb.Watch/Watch";
    let content = b"\x0f\x10\x10application/grpc";
    let fields = [&b"\x83\x86"[..], path, content].concat();
    let call = |id: u8| [&[0, 0, fields.len() as u8, 1, 4, 0, 0, 0, id], &fields[..]].concat();
    let calls = [1, 3, 5].map(call).concat();
    stream.write_all(&[PREFACE, &SETTINGS, &calls].concat()).await.unwrap();

    let (kind, _, settings) = frame(&mut stream).await.unwrap();
    assert_eq!(kind, SETTINGS[3]);
    assert!(settings.chunks(6).any(|setting| setting == [0, 3, 0, 0, 0, 2]), "{settings:?}");

    let reset = 3;
    let refused = [0, 0, 0, 7];
    loop {
        if let (kind, _, code) = frame(&mut stream).await.unwrap()
            && kind == reset
        {
            return assert_eq!(code, refused);
        }
    }
}

/// A client that answers stays connected, and is pinged again.
#[tokio::test]
async fn client_that_ignores_keepalive_pings_is_disconnected() {
    let [interval, timeout] = [20, 1_000].map(Duration::from_millis);
    let keepalive = Keepalive { interval, timeout };
    let served = Served::with_config(EtcdConfig { keepalive, ..EtcdConfig::default() }).await;
    let mut stream = TcpStream::connect(served.address).await.unwrap();
    let mut last_sent_at = Instant::now();
    stream.write_all(&[PREFACE, &SETTINGS].concat()).await.unwrap();

    for _ in 0..5 {
        let ping = next_ping(&mut stream).await.expect("it lives");
        assert!(last_sent_at.elapsed() >= interval);
        last_sent_at = Instant::now();
        let pong = [&[0, 0, 8, PING, 1, 0, 0, 0, 0], &ping[..]].concat();
        stream.write_all(&pong).await.unwrap();
    }

    assert!(next_ping(&mut stream).await.is_some());
    assert_eq!(next_ping(&mut stream).await, None);
    assert!(last_sent_at.elapsed() >= interval + timeout);
}

#[tokio::test]
async fn accepted_sockets_have_tcp_keepalive() {
    let served = Served::new().await;
    let silent = TcpStream::connect(served.address).await.unwrap();
    // A later connection was served, so the first has been accepted.
    call(served.connect(65_535).await, "KV/Range", vec![framed(&range("k"))]).await;
    let port = |address: std::net::SocketAddr| format!("0100007F:{:04X}", address.port());
    let ends = [served.address, silent.local_addr().unwrap()].map(port).join(" ");
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let line = sockets.lines().find(|line| line.contains(&ends)).expect("it is open");
    let timer = line.split_whitespace().nth(5).unwrap();
    assert!(timer.starts_with("02:"), "{line}");
    let _still_open = silent;
}
