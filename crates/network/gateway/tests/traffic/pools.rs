//! Full pools refuse their largest users, serve the others, and recover.

use std::future::poll_fn;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use h2::RecvStream;
use http::{Request, Response};
use knarr_gateway::{Capacity, Config};
use knarr_gateway_core::Kind;
use knarr_test_runner::wait::eventually;
use tokio::runtime::Runtime;

use super::{TO_ECHO, UPGRADE, route};
use crate::world::{Gateway, PATIENCE, echo, endpoint, read_head};

/// 64 connections and requests, and 32 UDP flows.
const SMALL: Capacity = Capacity { descriptors: 273, memory_bytes: 1 << 30 };
const TRUSTED_PROXY: &str = "127.0.0.8";
const GET: &str = "GET / HTTP/1.1\r\nHost: h\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\n\r\n";

/// An endpoint that sends `response` and keeps the connection open.
fn unfinished(response: &'static str) -> SocketAddr {
    let mut open = Vec::new();
    endpoint(move |stream| {
        read_head(stream);
        stream.write_all(response.as_bytes()).ok();
        open.push(stream.try_clone().unwrap());
    })
}

/// Routes the host `other` to an echo server, and all else to `endpoint`.
fn gateway(capacity: Capacity, endpoint: SocketAddr) -> Gateway {
    let trusted_proxies = [format!("{TRUSTED_PROXY}/32").parse().unwrap()].into();
    let gateway = Gateway::with(Config { trusted_proxies, ..Config::default() }, capacity);
    gateway.service("main", &[endpoint]);
    gateway.service("echo", &[echo()]);

    for kind in [Kind::HttpRoute, Kind::TcpRoute] {
        gateway.put(kind, "main", &route("backendRefs: [{name: main, port: 80}]"));
    }
    let other = route(TO_ECHO).replace("rules", "hostnames: [other], rules");
    gateway.put(Kind::HttpRoute, "other", &other);
    gateway
}

/// The status of the response; empty if the connection closes.
fn status(mut stream: &TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).ok();
    read_head(&mut stream).split(' ').nth(1).unwrap_or_default().into()
}

fn await_metric(sample: &str) {
    let line = format!("knarr_gateway_pool_{sample}\n");
    let page = || knarr_metrics::recorded(knarr_metrics::gateway::ALL);
    eventually(PATIENCE, sample, || page().contains(&line));
}

fn await_empty_pools() {
    for pool in ["client_connections", "client_requests", "backend_requests", "buffered_bytes"] {
        await_metric(&format!("usage{{pool=\"{pool}\"}} 0"));
    }
}

/// Opens HTTP/2 streams through the trusted proxy until one gets status 503, and reads no body.
fn open_streams(
    gateway: &Gateway,
    runtime: &Runtime,
    client: impl Fn(usize) -> usize,
) -> Vec<Response<RecvStream>> {
    let stream = gateway.connect_from(TRUSTED_PROXY, "http");
    stream.set_nonblocking(true).unwrap();

    runtime.block_on(async {
        let stream = tokio::net::TcpStream::from_std(stream).unwrap();
        let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);

        let mut open = Vec::new();
        while open.len() < 200 {
            let client = format!("192.0.2.{}", client(open.len()));
            let request = Request::get("http://h/").header("x-forwarded-for", client);
            let (response, _) = sender.send_request(request.body(()).unwrap(), true).unwrap();
            let response = response.await.unwrap();
            if response.status() == 503 {
                return open;
            }
            open.push(response);
        }
        panic!("no request was refused");
    })
}

#[test]
fn silent_connections_of_one_address_do_not_block_the_port() {
    let gateway = gateway(SMALL, echo());
    let _silent: Vec<_> = (0..100).map(|_| gateway.connect()).collect();

    assert_eq!(status(&gateway.connect_from("127.0.0.2", "http"), GET), "200");
    await_metric("limit{pool=\"client_connections\"} 64");
}

#[test]
fn requests_websockets_and_tcp_streams_have_a_share_per_client() {
    let switches = "HTTP/1.1 101 X\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    for (listener, request, response, served, refused) in [
        ("http", GET, OK, "200", "503"),
        ("http", UPGRADE, switches, "101", "503"),
        ("tcp", GET, OK, "200", ""),
    ] {
        let gateway = gateway(SMALL, unfinished(response));
        let connect = |_| gateway.connect_to(listener);
        let open: Vec<_> =
            (0..48).map(connect).filter(|it| status(it, request) == served).collect();

        assert_eq!(open.len(), 48);
        assert_eq!(status(&gateway.connect_to(listener), request), refused);
        assert_eq!(status(&gateway.connect_from("127.0.0.2", listener), request), served);
    }
}

#[test]
fn clients_behind_a_balancer_or_a_trusted_proxy_have_their_own_shares() {
    let balanced = format!("PROXY TCP4 CLIENT 192.0.2.99 4000 80\r\n{GET}");
    let forwarded = GET.replace("Host", "X-Forwarded-For: CLIENT\r\nHost");

    for (proxy, request) in [("127.0.0.9", balanced), (TRUSTED_PROXY, forwarded)] {
        let gateway = gateway(SMALL, unfinished(OK));
        let mut open = Vec::new();
        let mut ask = |client| {
            open.push(gateway.connect_from(proxy, "http"));
            status(open.last().unwrap(), &request.replace("CLIENT", client))
        };

        assert!((0..48).all(|_| ask("192.0.2.1") == "200"));
        assert_eq!(ask("192.0.2.1"), "503");
        assert_eq!(ask("192.0.2.2"), "200");
    }
}

#[test]
fn streams_to_one_service_leave_room_for_others_and_are_released() {
    let gateway = gateway(SMALL, unfinished(OK));
    let runtime = Runtime::new().unwrap();
    let open = open_streams(&gateway, &runtime, |number| number);

    assert_eq!(open.len(), 56);
    await_metric("rejections_total{pool=\"backend_requests\",reason=\"share\"} 1");
    await_metric("usage{pool=\"backend_connections\"} 56");
    assert_eq!(status(&gateway.connect(), &GET.replace(": h", ": other")), "200");

    drop(runtime);
    await_empty_pools();
}

#[test]
fn stalled_downloads_are_limited_by_their_buffers() {
    let endless = endpoint(|stream| {
        let mut stream = stream.try_clone().unwrap();
        read_head(&mut stream);
        let data = OK.repeat(4000);
        std::thread::spawn(move || while stream.write_all(data.as_bytes()).is_ok() {});
    });
    // 4 MiB of buffers, and 77 requests for one client.
    let gateway = gateway(Capacity { descriptors: 4096, memory_bytes: 80 << 20 }, endless);
    let runtime = Runtime::new().unwrap();
    let open = open_streams(&gateway, &runtime, |_| 1);

    assert!((10..77).contains(&open.len()), "{}", open.len());
    assert_eq!(status(&gateway.connect(), &GET.replace(": h", ": other")), "200");

    drop(runtime);
    await_empty_pools();
}

#[test]
fn silent_mirror_fails_no_request() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = gateway(SMALL, silent.local_addr().unwrap());
    let mirror = "{type: RequestMirror, requestMirror: {backendRef: {name: main, port: 80}}}";
    gateway.put(Kind::HttpRoute, "main", &route(&format!("filters: [{mirror}], {TO_ECHO}")));

    assert!((0..100).all(|_| gateway.get("/", "").starts_with("HTTP/1.1 200")));
    await_metric("usage{pool=\"mirror_requests\"} 4");
}

#[test]
fn udp_flows_have_a_share_per_client_and_per_port() {
    let gateway = gateway(SMALL, echo());
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    gateway.service("udp", &[server.local_addr().unwrap()]);
    gateway.put(Kind::UdpRoute, "r", &route("backendRefs: [{name: udp, port: 80}]"));
    let send_from = |host: u8| {
        let client = UdpSocket::bind(format!("127.0.0.{host}:0")).unwrap();
        client.send_to(b"x", ("127.0.0.1", gateway.port("udp"))).unwrap();
        client
    };

    let _of_one = [1; 40].map(send_from);
    await_metric("usage{pool=\"udp_client_flows\"} 24");

    let _of_many: Vec<_> = (2..40).map(send_from).collect();
    await_metric("usage{pool=\"udp_port_flows\"} 28");
}

#[test]
fn grpc_stream_that_is_blocked_on_its_backend_ends_with_its_client() {
    let runtime = Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let gateway = gateway(SMALL, listener.local_addr().unwrap());
    gateway.put(Kind::Service, "main", "{ports: [{port: 80, appProtocol: kubernetes.io/h2c}]}");

    // The backend responds, and then reads nothing.
    let backend = runtime.spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut connection = h2::server::handshake(stream).await.unwrap();
        let (_request, mut respond) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(async move { connection.accept().await });

        let mut response = respond.send_response(Response::new(()), false).unwrap();
        poll_fn(|cx| response.poll_reset(cx)).await
    });

    runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", gateway.port("http"))).await;
        let (mut sender, connection) = h2::client::handshake(stream.unwrap()).await.unwrap();
        let connection = tokio::spawn(connection);
        let request = Request::post("http://h/").body(()).unwrap();
        let (response, mut upload) = sender.send_request(request, false).unwrap();
        upload.send_data(vec![0; 1 << 20].into(), false).unwrap();

        let _response = response.await.unwrap();
        await_metric("usage{pool=\"client_requests\"} 1");
        connection.abort();
    });

    await_empty_pools();
    assert_eq!(runtime.block_on(backend).unwrap().unwrap(), h2::Reason::CANCEL);
}
