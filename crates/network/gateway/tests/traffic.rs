//! Requests through a gateway without a cluster: objects are fed directly to the model, and
//! endpoints are local sockets.

mod bodies;
mod drain;
mod pools;
mod repeats;
mod requests;
mod resets;
mod sleep;
mod tls;

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_gateway_core::Kind;
use knarr_json_core::json;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::world;
use crate::world::{Gateway, echo, endpoint, free_port};

/// A route whose one rule has these fields.
fn route(rule: &str) -> String {
    format!("{{parentRefs: [{{name: g}}], rules: [{{{rule}}}]}}")
}

const TO_ECHO: &str = "backendRefs: [{name: echo, port: 80}]";

#[test]
fn forwarding_headers_are_replaced_and_hop_by_hop_headers_removed() {
    let gateway = Gateway::new();
    gateway.service("echo", &[echo()]);
    gateway.put(Kind::HttpRoute, "r", &route(TO_ECHO));

    let response = gateway.ask(
        "GET /a?b=c HTTP/1.1\r\nHost: h.example:8080\r\nX-Forwarded-For: 6.6.6.6\r\n\
         X-Real-IP: 6.6.6.6\r\nForwarded: for=6.6.6.6\r\nConnection: close, X-Secret\r\n\
         X-Secret: 1\r\nKeep-Alive: 5\r\nTE: gzip\r\nX-Kept: 2\r\n\r\n",
    );
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    for line in [
        "GET /a?b=c HTTP/1.1",
        "Host: h.example:8080",
        "X-Forwarded-For: 127.0.0.1",
        "X-Real-IP: 127.0.0.1",
        "x-forwarded-proto: http",
        "x-forwarded-host: h.example:8080",
        "X-Kept: 2",
    ] {
        assert!(response.lines().any(|it| it == line), "no {line} in {response}");
    }

    assert!(!response.contains("6.6.6.6"), "{response}");
    for gone in ["x-secret", "keep-alive", "te:", "forwarded: "] {
        assert!(!response.to_lowercase().contains(&format!("\n{gone}")), "{gone} in {response}");
    }
}

#[test]
fn proxy_protocol_sets_the_client_only_from_trusted_addresses() {
    let gateway = Gateway::new();
    gateway.service("echo", &[echo()]);
    gateway.put(Kind::HttpRoute, "r", &route(TO_ECHO));

    let request = "GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    let header = "PROXY TCP4 192.0.2.7 192.0.2.8 4000 80\r\n";
    let response = gateway.ask_from("127.0.0.9", &format!("{header}{request}"));
    assert!(response.contains("\nx-forwarded-for: 192.0.2.7\n"), "{response}");

    // Version 2: signature, PROXY over TCP and IPv4, length, addresses, ports.
    let binary = "\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x07\x0a\0\0\x08\x10\0\0\x50";
    let response = gateway.ask_from("127.0.0.9", &format!("{binary}{request}"));
    assert!(response.contains("\nx-forwarded-for: 10.0.0.7\n"), "{response}");

    assert_eq!(gateway.ask_from("127.0.0.9", request), "");
    assert!(gateway.ask(&format!("{header}{request}")).starts_with("HTTP/1.1 400"));
}

#[test]
fn ambiguous_requests_cannot_be_smuggled() {
    let gateway = Gateway::new();
    gateway.service("echo", &[echo()]);
    gateway.put(Kind::HttpRoute, "r", &route(TO_ECHO));

    for lines in [
        "Host: a\r\nHost: b",
        "Host: a\r\nContent-Length: 4\r\nContent-Length: 5",
        "Host: a\r\nTransfer-Encoding: chunked, identity",
    ] {
        let answer = gateway
            .ask(&format!("POST / HTTP/1.1\r\n{lines}\r\nConnection: close\r\n\r\n0\r\n\r\n"));
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 400"), "{lines}: {answer}");
    }
    assert!(gateway.ask("GET / HTTP/1.1\r\nConnection: close\r\n\r\n").starts_with("HTTP/1.1 400"));

    // With both length headers, the endpoint gets only the one that applies.
    let response = gateway.ask(
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\
         Connection: close\r\n\r\n0\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n",
    );
    assert!(
        response.contains("\nTransfer-Encoding: chunked")
            && !response.contains("Content-Length: 4")
    );
    assert!(!response.contains("smuggled"), "{response}");
}

/// Each rule, with the expected response lines for `GET /foo/bar?q`.
const RULES: &[(&str, &[&str])] = &[
    (
        "matches: [{path: {value: /foo}}], filters: [{type: URLRewrite, urlRewrite: {hostname: \
         new.example, path: {type: ReplacePrefixMatch, replacePrefixMatch: /x}}}], \
         backendRefs: [{name: echo, port: 80}]",
        &["GET /x/bar?q HTTP/1.1", "Host: new.example", "x-forwarded-host: h"],
    ),
    (
        "filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: X-Set, \
         value: a}], add: [{name: X-Old, value: b}], remove: [X-Gone]}}, {type: \
         ResponseHeaderModifier, responseHeaderModifier: {add: [{name: X-Answer, value: c}]}}], \
         backendRefs: [{name: echo, port: 80}]",
        &["x-set: a", "X-Old: 1", "x-old: b", "x-answer: c"],
    ),
    (
        "matches: [{path: {value: /foo}}], filters: [{type: RequestRedirect, requestRedirect: \
         {scheme: https, statusCode: 301, path: {type: ReplacePrefixMatch, replacePrefixMatch: \
         /}}}]",
        &["HTTP/1.1 301 Moved Permanently", "location: https://h/bar?q"],
    ),
    ("backendRefs: [{name: nobody, port: 80}]", &["HTTP/1.1 500 Internal Server Error"]),
    ("backendRefs: [{name: empty, port: 80}]", &["HTTP/1.1 503 Service Unavailable"]),
    ("backendRefs: [{name: gone, port: 80}]", &["HTTP/1.1 502 Bad Gateway"]),
    (
        "timeouts: {request: 100ms}, backendRefs: [{name: silent, port: 80}]",
        &["HTTP/1.1 504 Gateway Timeout"],
    ),
    (
        "timeouts: {backendRequest: 100ms}, backendRefs: [{name: silent, port: 80}]",
        &["HTTP/1.1 504 Gateway Timeout"],
    ),
    (
        "backendRefs: [{name: empty, port: 80, filters: [{type: RequestRedirect, requestRedirect: \
         {scheme: https}}]}]",
        &["HTTP/1.1 302 Found", "location: https://h/foo/bar?q"],
    ),
    (
        "retry: {codes: [503], attempts: 2}, backendRefs: [{name: third, port: 80}]",
        &["HTTP/1.1 200 OK"],
    ),
    (
        "filters: [{type: CORS, cors: {allowOrigins: [\"https://*.example\"], allowCredentials: \
         true}}], backendRefs: [{name: echo, port: 80}]",
        &[
            "access-control-allow-origin: https://a.example",
            "access-control-allow-credentials: true",
        ],
    ),
];

#[test]
fn route_filters_timeouts_and_retries_are_applied() {
    let gateway = Gateway::new();
    let unused = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    gateway.service("echo", &[echo()]);
    gateway.service("empty", &[]);
    gateway.service("gone", &[unused]);
    gateway.service("silent", &[silent.local_addr().unwrap()]);

    let mut requests = 0;
    gateway.service(
        "third",
        &[endpoint(move |stream| {
            requests += 1;
            world::read_head(stream);
            let code = if requests == 3 { "200 OK" } else { "503 Later" };
            write!(stream, "HTTP/1.1 {code}\r\ncontent-length: 0\r\n\r\n").ok();
        })],
    );

    for (rule, lines) in RULES {
        gateway.put(Kind::HttpRoute, "r", &route(rule));
        let answer = gateway.ask(
            "GET /foo/bar?q HTTP/1.1\r\nHost: h\r\nX-Old: 1\r\nX-Gone: 1\r\n\
             Origin: https://a.example\r\nConnection: close\r\n\r\n",
        );
        for line in *lines {
            assert!(answer.lines().any(|it| it == *line), "{rule}: no {line} in {answer}");
        }
        assert!(!answer.contains("X-Gone") || !rule.contains("X-Gone"), "{answer}");
    }
}

#[test]
fn requests_fail_over_from_an_unreachable_endpoint() {
    let gateway = Gateway::new();
    let unused = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    gateway.service("half", &[unused, echo()]);
    gateway.put(Kind::HttpRoute, "r", &route("backendRefs: [{name: half, port: 80}]"));
    for _ in 0..16 {
        let answer = gateway.ask("GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n");
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
}

#[test]
fn mirror_gets_a_copy_of_the_request_with_its_body() {
    let gateway = Gateway::new();
    let (send, copies) = std::sync::mpsc::channel();
    gateway.service("echo", &[echo()]);
    gateway.service(
        "mirror",
        &[endpoint(move |stream| {
            let mut copy = world::read_head(stream);
            let mut body = [0; 5];
            stream.read_exact(&mut body).unwrap();
            copy.push_str(std::str::from_utf8(&body).unwrap());
            send.send(copy).ok();
        })],
    );

    let mirror = "{type: RequestMirror, requestMirror: {backendRef: {name: mirror, port: 80}}}";
    gateway.put(Kind::HttpRoute, "r", &route(&format!("filters: [{mirror}], {TO_ECHO}")));

    let answer = gateway
        .ask("POST /m HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    let copy = copies.recv_timeout(Duration::from_secs(60)).unwrap();
    assert!(copy.starts_with("POST /m HTTP/1.1") && copy.ends_with("hello"), "{copy}");
}

#[test]
fn session_cookie_pins_a_client_to_its_endpoint() {
    let gateway = Gateway::new();
    gateway.service("echo", &[echo(), echo(), echo()]);
    let rule = format!("sessionPersistence: {{sessionName: s}}, {TO_ECHO}");
    gateway.put(Kind::HttpRoute, "r", &route(&rule));

    let ask = |cookie: &str| {
        gateway.ask(&format!("GET / HTTP/1.1\r\nHost: h\r\n{cookie}Connection: close\r\n\r\n"))
    };
    let line = |answer: &str, prefix: &str| -> String {
        let found = answer.lines().find_map(|line| line.strip_prefix(prefix));
        found.unwrap_or_else(|| panic!("no {prefix} in {answer}")).to_owned()
    };

    let first = ask("");
    let cookie = line(&first, "set-cookie: ");
    let cookie = format!("Cookie: a=b; {}\r\n", cookie.split(';').next().unwrap());
    for _ in 0..10 {
        let again = ask(&cookie);
        assert_eq!(line(&again, "served-by: "), line(&first, "served-by: "));
        assert!(!again.contains("set-cookie"));
    }
}

const UPGRADE: &str =
    "GET / HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";

/// An endpoint that echoes after an upgrade.
fn websocket() -> SocketAddr {
    endpoint(|stream| {
        let head = world::read_head(stream);
        assert!(head.contains("Upgrade: websocket"), "{head}");
        let answer = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: \
                      websocket\r\n\r\n";
        stream.write_all(answer.as_bytes()).unwrap();
        let mut word = [0; 4];
        while stream.read_exact(&mut word).is_ok() {
            stream.write_all(&word).unwrap();
        }
    })
}

#[test]
fn websocket_upgrade_is_tunnelled_to_the_endpoint() {
    let gateway = Gateway::new();
    gateway.service("ws", &[websocket()]);
    gateway.put(Kind::HttpRoute, "r", &route("backendRefs: [{name: ws, port: 80}]"));

    let mut stream = gateway.connect();
    stream.write_all(UPGRADE.as_bytes()).unwrap();
    let answer = world::read_head(&mut stream);
    assert!(answer.starts_with("HTTP/1.1 101"), "{answer}");

    for word in [b"ping", b"pong"] {
        stream.write_all(word).unwrap();
        let mut echoed = [0; 4];
        stream.read_exact(&mut echoed).unwrap();
        assert_eq!(&echoed, word);
    }
}

#[test]
fn grpc_trailers_are_forwarded() {
    let gateway = Gateway::new();
    gateway.service("grpc", &[world::grpc()]);
    let matches = "matches: [{method: {service: a.B, method: C}}]";
    gateway.put(
        Kind::GrpcRoute,
        "r",
        &route(&format!("{matches}, backendRefs: [{{name: grpc, port: 80}}]")),
    );
    let (body, status) = gateway.call("/a.B/C", "hello");
    assert_eq!((body.as_str(), status.as_deref()), ("hello", Some("7")));
}

#[test]
fn tcp_and_udp_routes_forward_to_endpoints() {
    let gateway = Gateway::new();
    gateway.service(
        "tcp",
        &[endpoint(|stream| {
            let mut line = String::new();
            BufReader::new(&mut *stream).read_line(&mut line).unwrap();
            write!(stream, "{line}{line}").unwrap();
        })],
    );
    gateway.put(Kind::TcpRoute, "r", &route("backendRefs: [{name: tcp, port: 80}]"));

    let mut stream = gateway.connect_to("tcp");
    stream.write_all(b"twice\n").unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).unwrap();
    assert_eq!(reply, "twice\ntwice\n");

    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    gateway.service("udp", &[server.local_addr().unwrap()]);
    gateway.put(Kind::UdpRoute, "r", &route("backendRefs: [{name: udp, port: 80}]"));
    std::thread::spawn(move || {
        let mut datagram = [0; 100];
        while let Ok((length, from)) = server.recv_from(&mut datagram) {
            datagram[..length].reverse();
            server.send_to(&datagram[..length], from).unwrap();
        }
    });

    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    for word in ["abc", "def"] {
        client.send_to(word.as_bytes(), ("127.0.0.1", gateway.port("udp"))).unwrap();
        let mut echoed = [0; 100];
        let length = client.recv(&mut echoed).unwrap();
        assert_eq!(echoed[..length], word.bytes().rev().collect::<Vec<_>>());
    }
}

/// Each route has its own host. The latency of a change is measured by a benchmark.
#[test]
fn route_change_takes_effect_immediately_among_1000_routes() {
    const ROUTES: usize = 1000;
    let gateway = Gateway::new();
    gateway.service("echo", &[echo()]);
    gateway.service("other", &[echo()]);

    let named = |n: usize, service: &str| {
        format!(
            "{{parentRefs: [{{name: g}}], hostnames: [h{n}.example], rules: [{{backendRefs: \
             [{{name: {service}, port: 80}}]}}]}}"
        )
    };
    for n in 0..ROUTES {
        gateway.put(Kind::HttpRoute, &format!("r{n}"), &named(n, "empty"));
    }

    let connection = gateway.connect();
    let mut reader = BufReader::new(connection.try_clone().unwrap());
    let mut ask = |n: usize| -> String {
        let head = format!("GET / HTTP/1.1\r\nHost: h{n}.example\r\n\r\n");
        (&connection).write_all(head.as_bytes()).unwrap();
        world::read_answer(&mut reader)
    };

    for n in (0..ROUTES).step_by(10) {
        gateway.put(Kind::HttpRoute, &format!("r{n}"), &named(n, "echo"));
        let answer = ask(n);
        assert!(answer.starts_with("HTTP/1.1 200"), "{n}: {answer}");
    }
    drop(TcpStream::connect(("127.0.0.1", gateway.port("http"))).unwrap());
}

/// Creates a CA, writes a client's certificate and key to the file `client`, and returns the CA as
/// PEM.
fn authority(dir: &Path, client: &str) -> String {
    let key = KeyPair::generate().unwrap();
    let client_key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = params.self_signed(&key).unwrap().pem();

    let leaf_params = CertificateParams::new([client.to_owned()]).unwrap();
    let leaf = leaf_params.signed_by(&client_key, &Issuer::new(params, key)).unwrap();
    std::fs::write(dir.join(client), leaf.pem() + &client_key.serialize_pem()).unwrap();
    authority
}

/// Damaged certificates: one is not DER, and one is not base64.
const DAMAGED: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n\
                       -----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n";

/// Serves the host `h` over TLS, and returns its certificate.
fn serve_tls(gateway: &Gateway) -> CertificateDer<'static> {
    gateway.service("echo", &[echo()]);
    let generated = rcgen::generate_simple_self_signed(["h".to_owned()]).unwrap();
    let [certificate, key] = [generated.cert.pem(), generated.signing_key.serialize_pem()]
        .map(|pem| STANDARD.encode(pem));
    gateway.apply_object(
        Kind::Secret,
        "own",
        json!({"data": {"tls.crt": certificate, "tls.key": key}}),
    );
    gateway.put(Kind::HttpRoute, "tls", &route(TO_ECHO).replace("name: g", "name: tls"));
    generated.cert.der().clone()
}

/// Sets the listener's port, and its validation mode for client certificates from `friends`.
fn demand(gateway: &Gateway, port: u16, mode: Option<&str>) {
    let validation = mode.map(|mode| {
        json!({"mode": mode,
            "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "friends"}]})
    });
    let frontend = validation.map_or(json!({}), |validation| json!({"validation": validation}));
    let spec = json!({"gatewayClassName": "knarr", "tls": {"frontend": {"default": frontend}},
        "listeners": [{"name": "tls", "port": port, "protocol": "HTTPS",
            "tls": {"certificateRefs": [{"name": "own"}]}}]});
    gateway.apply_object(Kind::Gateway, "tls", json!({"spec": spec}));
}

#[test]
fn frontend_tls_validation_requires_a_trusted_client_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Gateway::new();
    let trusted = DAMAGED.to_owned() + &authority(dir.path(), "friend");
    authority(dir.path(), "stranger");
    gateway.apply_object(Kind::ConfigMap, "friends", json!({"data": {"ca.crt": trusted}}));
    serve_tls(&gateway);

    let port = free_port();
    let status = |mode: &str, client: Option<&str>| {
        demand(&gateway, port, Some(mode));
        let mut curl = Command::new("curl");
        curl.args(["-sk", "-o", "/dev/null", "-w", "%{http_code}", "--resolve"]);
        curl.arg(format!("h:{port}:127.0.0.1")).arg(format!("https://h:{port}/"));
        if let Some(client) = client {
            curl.arg("--cert").arg(dir.path().join(client));
        }
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };

    assert_eq!(status("AllowValidOnly", Some("friend")), "200");
    assert_eq!(status("AllowValidOnly", Some("stranger")), "000");
    assert_eq!(status("AllowValidOnly", None), "000");
    for client in [Some("friend"), Some("stranger"), None] {
        assert_eq!(status("AllowInsecureFallback", client), "200", "{client:?}");
    }
}

type Client = BufReader<StreamOwned<ClientConnection, TcpStream>>;

/// Connects a client without a certificate to a port that does not require one yet. Returns both.
fn before_a_demand(gateway: &Gateway) -> (Client, u16) {
    let dir = tempfile::tempdir().unwrap();
    let friends = authority(dir.path(), "friend");
    gateway.apply_object(Kind::ConfigMap, "friends", json!({"data": {"ca.crt": friends}}));
    let mut trusted = RootCertStore::empty();
    trusted.add(serve_tls(gateway)).unwrap();
    let port = free_port();
    demand(gateway, port, None);
    let config =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(trusted)
            .with_no_client_auth();
    let client = ClientConnection::new(config.into(), "h".try_into().unwrap()).unwrap();
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    (BufReader::new(StreamOwned::new(client, stream)), port)
}

#[test]
fn enabling_client_validation_closes_upgraded_connections() {
    let gateway = Gateway::new();
    let (mut stream, port) = before_a_demand(&gateway);
    gateway.service("echo", &[websocket()]);
    stream.get_mut().write_all(UPGRADE.as_bytes()).unwrap();
    let answer = world::read_answer(&mut stream);
    assert!(answer.starts_with("HTTP/1.1 101"), "{answer}");

    let echo = |stream: &mut Client| {
        let mut back = [0; 4];
        stream.get_mut().write_all(b"ping").unwrap();
        stream.read_exact(&mut back).unwrap();
    };
    echo(&mut stream);

    // An unrelated change does not affect the connection.
    gateway.service("other", &[]);
    echo(&mut stream);

    demand(&gateway, port, Some("AllowValidOnly"));
    stream.get_ref().sock.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let end = stream.fill_buf().map(<[u8]>::len);
    let is_silent = end.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    assert!(!is_silent && end.unwrap_or(0) == 0, "it goes on");
}

#[test]
fn enabling_client_validation_gives_421_on_open_connections() {
    let gateway = Gateway::new();
    let (mut stream, port) = before_a_demand(&gateway);
    let mut ask = || {
        stream.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").unwrap();
        world::read_answer(&mut stream)
    };

    for _ in 0..2 {
        let answer = ask();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }

    demand(&gateway, port, Some("AllowValidOnly"));
    let answer = ask();
    assert!(answer.starts_with("HTTP/1.1 421"), "{answer}");
    // The connection is closed, for clients that do not handle 421.
    assert_eq!(stream.fill_buf().unwrap(), b"");
}

#[test]
fn forged_proxy_headers_and_their_aliases_are_removed() {
    let gateway = Gateway::new();
    gateway.service("echo", &[echo()]);
    gateway.put(Kind::HttpRoute, "r", &route(TO_ECHO));
    let forged = "X-Forwarded-Prefix: /evil\r\nX-Forwarded-Ssl: evil\r\nX_Forwarded_For: evil\r\n";
    let asked = gateway.get("/", forged);
    assert!(asked.starts_with("HTTP/1.1 200") && !asked.contains("evil"), "{asked}");
}

#[test]
fn quotes_in_a_query_are_escaped_and_those_in_a_body_are_not() {
    let gateway = Gateway::new();
    gateway.service("echo", &[echo()]);
    gateway.put(Kind::HttpRoute, "r", &route(TO_ECHO));

    let mut client = BufReader::new(gateway.connect());
    let mut ask = |request: &str| {
        client.get_mut().write_all(request.as_bytes()).unwrap();
        world::read_answer(&mut client)
    };
    for _ in 0..2 {
        let response = ask("GET /?a=\"<b>\" HTTP/1.1\r\nHost: h\r\n\r\n");
        assert!(response.contains("GET /?a=%22%3Cb%3E%22 HTTP/1.1"), "{response}");
    }

    // The body is sent once the head has passed the gateway.
    let (send, bodies) = std::sync::mpsc::channel();
    let reader = endpoint(move |stream| {
        world::read_head(stream);
        send.send(String::new()).unwrap();
        send.send(world::read_head(stream)).unwrap();
    });
    gateway.service("echo", &[reader]);

    let body = "GET /?\" HTTP/1.1\r\n\r\n";
    let head = format!("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n", body.len());
    client.get_mut().write_all(head.as_bytes()).unwrap();
    bodies.recv().unwrap();
    client.get_mut().write_all(body.as_bytes()).unwrap();
    assert_eq!(bodies.recv().unwrap(), body);
}

#[test]
fn response_with_more_than_100_headers_is_forwarded() {
    let gateway = Gateway::new();
    let many = endpoint(|stream| {
        world::read_head(stream);
        let headers = "set-cookie: a=b\r\n".repeat(120);
        write!(stream, "HTTP/1.1 200 OK\r\n{headers}content-length: 0\r\n\r\n").unwrap();
    });
    gateway.service("echo", &[many]);
    gateway.put(Kind::HttpRoute, "r", &route(TO_ECHO));
    assert_eq!(gateway.get("/", "").matches("set-cookie").count(), 120);
}
