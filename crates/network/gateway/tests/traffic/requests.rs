//! Tests which requests reach endpoints, and in what form.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc;
use std::time::Duration;

use knarr_gateway::Config;
use knarr_gateway_core::Kind;
use knarr_json_core::json;

use super::{TO_ECHO, route};
use crate::world::{
    CAPACITY, Gateway, PATIENCE, echo, endpoint, frames, free_port, grpc, read_head,
};

/// A gateway with one rule, and these endpoints of the Service `echo`.
pub(super) fn gateway(rule: &str, endpoints: &[SocketAddr]) -> Gateway {
    let gateway = Gateway::new();
    gateway.service("echo", endpoints);
    gateway.put(Kind::HttpRoute, "r", &route(rule));
    gateway
}

/// A gateway whose one endpoint uses HTTP/2 without TLS.
pub(super) fn h2c_gateway(endpoint: SocketAddr) -> Gateway {
    let gateway = gateway(TO_ECHO, &[endpoint]);
    gateway.put(Kind::Service, "echo", "{ports: [{port: 80, appProtocol: kubernetes.io/h2c}]}");
    gateway
}

fn header<'a>(answer: &'a str, name: &str) -> Option<&'a str> {
    answer.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[test]
fn rules_and_endpoints_see_the_same_normalised_path() {
    let matches = "matches: [{path: {value: /a}}, {path: {value: /%7Eme}}]";
    let gateway = gateway(&format!("{matches}, {TO_ECHO}"), &[echo()]);

    for (path, expected) in [
        // The example of RFC 3986, 5.2.4.
        ("/a/b/c/./../../g", "GET /a/g "),
        ("http://h/../%61/b/..?q=/../%", "GET /a/?q=/../% "),
        ("/a/.b//c%2Fd%20/..e/%252e%252e", "GET /a/.b//c%2Fd%20/..e/%252e%252e "),
        ("/a/caf%c3%a9", "GET /a/caf%C3%A9 "),
        ("/%7eme", "GET /~me "),
        ("/a/../admin", "HTTP/1.1 404"),
        ("/a/%2e%2E/admin", "HTTP/1.1 404"),
        ("/a/..%2Fadmin", "HTTP/1.1 400"),
        ("/a/..%3B/admin", "HTTP/1.1 400"),
        ("/a/..%5cadmin", "HTTP/1.1 400"),
        ("/a/b\\..\\..\\admin", "HTTP/1.1 400"),
        ("/a/..;x/admin", "HTTP/1.1 400"),
        ("/a/%%32e%%32e/admin", "HTTP/1.1 400"),
    ] {
        let answer = gateway.get(path, "");
        assert!(answer.contains(expected), "{path}: {answer}");
    }
}

#[test]
fn http2_error_response_waits_for_the_request_body() {
    let gateway = gateway(TO_ECHO, &[]);
    let port = gateway.port("http");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);

        let request = http::Request::post("http://h/").header("content-length", 1).body(());
        let (mut response, mut upload) = sender.send_request(request.unwrap(), false).unwrap();
        // Short timeout: it must expire.
        assert!(tokio::time::timeout(Duration::from_millis(200), &mut response).await.is_err());
        upload.send_data("x".into(), true).unwrap();
        assert_eq!(response.await.unwrap().status(), 503);
    });
}

#[test]
fn http2_error_response_to_head_has_no_body() {
    let gateway = gateway(TO_ECHO, &[]);
    assert_ne!(gateway.http2("GET", "/", "").0, "");
    assert_eq!(gateway.http2("HEAD", "/", "").0, "");
}

#[test]
fn only_websocket_upgrades_are_allowed() {
    let gateway = gateway(TO_ECHO, &[echo()]);
    let ask = |to| gateway.get("/", &format!("Connection: Upgrade\r\nUpgrade: {to}\r\n"));
    for protocol in ["h2c", "websocket, h2c"] {
        let answer = ask(protocol).replace("Upgrade", "upgrade");
        assert!(answer.starts_with("HTTP/1.1 200") && !answer.contains("upgrade"), "{answer}");
    }

    for (asked, given) in [("websocket", "h2c"), ("h2c", "websocket")] {
        let switches = endpoint(move |stream| {
            read_head(stream);
            write!(stream, "HTTP/1.1 101 X\r\nConnection: Upgrade\r\nUpgrade: {given}\r\n\r\n")
                .ok();
        });
        gateway.service("echo", &[switches]);
        let answer = ask(asked);
        assert!(answer.starts_with("HTTP/1.1 502"), "{asked}: {answer}");
    }
}

#[test]
fn timeouts_cut_a_stalled_body() {
    for timeouts in ["request: 500ms", "request: 1h, backendRequest: 500ms"] {
        let stalls = endpoint(|stream| {
            read_head(stream);
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\nhalf").ok();
            read_head(stream);
        });
        let gateway = gateway(&format!("timeouts: {{{timeouts}}}, {TO_ECHO}"), &[stalls]);
        let mut stream = gateway.connect();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").unwrap();
        let end = stream.read_to_end(&mut Vec::new());
        assert!(end.is_ok(), "{timeouts}: {end:?}");
    }
}

#[test]
fn cors_preflights_are_answered_for_rules_and_backends() {
    let cors = "filters: [{type: CORS, cors: {allowOrigins: [\"https://a.example\"], \
                allowMethods: [PUT], allowHeaders: [x-a], maxAge: 60}}]";
    let of_backend = format!("backendRefs: [{{name: echo, port: 80, {cors}}}]");
    for rule in [format!("{cors}, {TO_ECHO}"), of_backend] {
        let gateway = gateway(&rule, &[echo()]);
        let ask = |origin| {
            gateway.ask(&format!(
                "OPTIONS / HTTP/1.1\r\nHost: h\r\nOrigin: {origin}\r\nConnection: close\r\n\
                 Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: x-a\r\n\r\n"
            ))
        };

        let answer = ask("https://a.example");
        assert!(answer.starts_with("HTTP/1.1 204"), "{rule}: {answer}");
        let names = ["allow-origin", "allow-methods", "allow-headers", "max-age"];
        let values = names.map(|name| header(&answer, &format!("access-control-{name}")));
        assert_eq!(values, ["https://a.example", "PUT", "x-a", "60"].map(Some));
        assert!(!ask("https://b.example").contains("access-control-allow"));
    }
}

/// The answers to 200 requests on one connection.
fn many(gateway: &Gateway) -> String {
    let request = "GET / HTTP/1.1\r\nHost: h\r\n";
    let first = format!("{request}\r\n").repeat(199);
    gateway.ask(&format!("{first}{request}Connection: close\r\n\r\n"))
}

#[test]
fn requests_are_split_by_weight() {
    let rule = "backendRefs: [{name: echo, port: 80, weight: 70}, {name: b, port: 80, weight: 30}, \
                {name: c, port: 80, weight: 0}]";
    let endpoints = [echo(), echo(), echo()];
    let gateway = gateway(rule, &endpoints[..1]);
    gateway.service("b", &endpoints[1..2]);
    gateway.service("c", &endpoints[2..]);
    let answers = many(&gateway);
    let [a, b, c] = endpoints.map(|at| answers.matches(&format!("served-by: {at}\n")).count());
    assert!(a.abs_diff(140) <= 10 && a + b == 200 && c == 0, "{a} {b} {c}");
}

#[test]
fn mirror_gets_its_percentage_of_requests() {
    for share in ["percent: 20", "fraction: {numerator: 1, denominator: 5}"] {
        let mirror = format!("requestMirror: {{{share}, backendRef: {{name: mirror, port: 80}}}}");
        let gateway = gateway(&format!("filters: [{{{mirror}}}], {TO_ECHO}"), &[echo()]);
        let (send, copies) = mpsc::channel();
        gateway.service("mirror", &[endpoint(move |stream| drop(send.send(read_head(stream))))]);
        many(&gateway);
        // 40 copies are expected; the last ones may still be in flight.
        (0..30).for_each(|_| drop(copies.recv_timeout(PATIENCE).unwrap()));
        assert!(copies.try_iter().count() <= 20, "{share}");
    }
}

#[test]
fn session_header_pins_a_client_to_its_endpoint() {
    let rule = format!("sessionPersistence: {{type: Header, sessionName: X-Session}}, {TO_ECHO}");
    let gateway = gateway(&rule, &[echo(), echo(), echo()]);
    let first = gateway.get("/", "");
    let session = format!("X-Session: {}\r\n", header(&first, "x-session").unwrap());
    for _ in 0..10 {
        assert_eq!(header(&gateway.get("/", &session), "served-by"), header(&first, "served-by"));
    }
}

#[test]
fn h2c_app_protocol_selects_http2_to_endpoints() {
    let gateway = gateway(TO_ECHO, &[grpc()]);
    assert!(gateway.get("/", "").starts_with("HTTP/1.1 502"));
    gateway.put(Kind::Service, "echo", "{ports: [{port: 80, appProtocol: kubernetes.io/h2c}]}");
    let answer = gateway.get("/", "");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[test]
fn udp_flow_moves_when_its_endpoint_is_removed() {
    let gateway = Gateway::new();
    gateway.put(Kind::UdpRoute, "r", &route("backendRefs: [{name: udp, port: 80}]"));
    let [client, servers @ ..] = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    for server in &servers {
        server.set_read_timeout(Some(PATIENCE)).unwrap();
        gateway.service("udp", &[server.local_addr().unwrap()]);
        let [first, second] = [(); 2].map(|()| {
            client.send_to(b"x", ("127.0.0.1", gateway.port("udp"))).unwrap();
            server.recv_from(&mut [0]).unwrap()
        });
        assert_eq!(first, second, "one flow while the endpoint stays");
    }
}

#[test]
fn header_filter_also_removes_the_aliases_of_a_name() {
    let edit = "{remove: [Remote-User], set: [{name: X-Role, value: guest}]}";
    let filter = format!("{{type: RequestHeaderModifier, requestHeaderModifier: {edit}}}");
    let gateway = gateway(&format!("filters: [{filter}], {TO_ECHO}"), &[echo()]);

    let answer = gateway.get("/", "Remote_User: admin\r\nX.Role: admin\r\nApi_Key: 1\r\n");
    assert!(answer.contains("Api_Key: 1") && !answer.contains("admin"), "{answer}");
}

#[test]
fn header_filter_sets_a_value_in_utf8() {
    let edit = "{set: [{name: X-City, value: Zürich}]}";
    let filter = format!("{{type: RequestHeaderModifier, requestHeaderModifier: {edit}}}");
    let gateway = gateway(&format!("filters: [{filter}], {TO_ECHO}"), &[echo()]);

    let answer = gateway.get("/", "");
    assert!(answer.contains("Zürich"), "{answer}");
}

#[test]
fn response_of_an_endpoint_that_refuses_an_upload_reaches_the_client() {
    let refuses = endpoint(|stream| {
        read_head(stream);
        stream.write_all(b"HTTP/1.1 403 No\r\ncontent-length: 0\r\n\r\n").unwrap();
    });
    let gateway = gateway(TO_ECHO, &[refuses]);

    let body = "x".repeat(10 << 20);
    let head = "PUT / HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length";
    let answer = gateway.ask(&format!("{head}: {}\r\n\r\n{body}", body.len()));
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
}

#[test]
fn mirror_sees_the_end_of_a_chunked_body_only_if_it_is_complete() {
    let mirror = "{type: RequestMirror, requestMirror: {backendRef: {name: mirror, port: 80}}}";
    let [primary, copies] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let rule = format!("filters: [{mirror}], {TO_ECHO}");
    let gateway = gateway(&rule, &[primary.local_addr().unwrap()]);
    gateway.service("mirror", &[copies.local_addr().unwrap()]);

    for (rest, is_complete) in [("0\r\n\r\n", true), ("invalid\r\n", false)] {
        let mut client = gateway.connect();
        let head = "GET / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";
        write!(client, "{head}1\r\na\r\n").unwrap();
        let (mut copy, _) = copies.accept().unwrap();
        read_head(&mut copy);

        client.write_all(rest.as_bytes()).unwrap();
        assert_eq!(read_head(&mut copy) == "1\r\na\r\n0\r\n\r\n", is_complete);
    }
}

#[test]
fn http2_path_and_header_name_in_the_hpack_table_are_repaired() {
    let gateway = gateway(TO_ECHO, &[echo()]);
    let mut client = gateway.connect();
    client.write_all(frames::PREFACE).unwrap();

    // The path `/?"` and the header `x-a[b]` as literals with indexing, and then as indexes.
    for (stream, path) in [(1, &b"\x44\x03/?\"\x40\x06x-a[b]\x011"[..]), (3, b"\xbf\xbe")] {
        frames::get(&mut client, stream, path);
        assert_eq!(frames::next(&mut client, frames::HEADERS)[0], frames::STATUS_200);
    }
}

#[test]
fn header_with_a_control_byte_is_refused_instead_of_dropped() {
    let gateway = gateway(TO_ECHO, &[echo()]);
    for (value, status) in [("a\tb", 200), ("a\rContent-Length: 5", 400), ("a\r", 400), ("\0", 400)]
    {
        let answer = gateway.get("/", &format!("X[a]: {value}\r\n"));
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{value:?}: {answer}");
    }
}

#[test]
fn dropped_headers_count_towards_the_size_limit() {
    let gateway = gateway(TO_ECHO, &[echo()]);
    for (lines, is_served) in [(5_000, true), (20_000, false)] {
        let request = format!("GET / HTTP/1.1\r\nHost: h\r\n{}\r\n", "X[a]: 1\r\n".repeat(lines));
        let mut stream = gateway.connect();
        let mut status = [0; 12];

        let result =
            stream.write_all(request.as_bytes()).and_then(|()| stream.read_exact(&mut status));
        assert_eq!(&status == b"HTTP/1.1 200", is_served, "{lines}: {result:?}");
    }
}

#[test]
fn responses_count_under_the_ingress_whose_backend_answered() {
    let http_port = free_port();
    let gateway = Gateway::with(Config { http_port, ..Config::default() }, CAPACITY);
    gateway.put(Kind::IngressClass, "knarr", "{controller: knarr.io/gateway}");
    let fails = endpoint(|stream| {
        read_head(stream);
        stream.write_all(b"HTTP/1.1 500 No\r\ncontent-length: 0\r\n\r\n").unwrap();
    });

    let canary = json!({"nginx.ingress.kubernetes.io/canary": "true",
        "nginx.ingress.kubernetes.io/canary-by-header": "x-canary"});
    for (name, endpoint, annotations) in [("stable", echo(), json!({})), ("new", fails, canary)] {
        gateway.service(name, &[endpoint]);
        let backend = json!({"service": {"name": name, "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        let spec = json!({"ingressClassName": "knarr",
            "rules": [{"host": "h", "http": {"paths": paths}}]});
        let ingress = json!({"metadata": {"annotations": annotations}, "spec": spec});
        gateway.apply_object(Kind::Ingress, name, ingress);
    }

    for choice in ["always", "never"] {
        let mut client = TcpStream::connect(("127.0.0.1", http_port)).unwrap();
        write!(client, "GET / HTTP/1.1\r\nHost: h\r\nX-Canary: {choice}\r\n\r\n").unwrap();
        read_head(&mut client);
    }

    let page = knarr_metrics::recorded(knarr_metrics::gateway::ALL);
    for series in [
        r#"name="new",backend="a/new:80",code="5xx"} 1"#,
        r#"name="stable",backend="a/stable:80",code="2xx"} 1"#,
    ] {
        assert!(page.contains(series), "{page}");
    }
}
