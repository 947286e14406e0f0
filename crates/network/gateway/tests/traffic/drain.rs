//! A drain fails no request.

use std::io::{BufReader, Read, Write};

use knarr_gateway_core::Kind;
use knarr_test_runner::wait::eventually;

use super::requests::gateway;
use super::{TO_ECHO, UPGRADE, before_a_demand, route, websocket};
use crate::world::frames::{self, GOAWAY, HEADERS, PING, ROOT_PATH, STATUS_200};
use crate::world::{Gateway, PATIENCE, echo, read_answer, read_head};

fn ask(stream: &mut (impl Read + Write)) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").unwrap();
    let answer = read_answer(&mut BufReader::new(stream));
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    answer
}

fn is_last(answer: String) -> bool {
    answer.contains("connection: close")
}

#[test]
fn http1_connections_get_a_last_response_and_idle_ones_close() {
    let gateway = gateway(TO_ECHO, &[echo()]);
    let (mut handshaking, _) = before_a_demand(&gateway);
    let tls = handshaking.get_mut();
    tls.conn.write_tls(&mut tls.sock).unwrap();
    tls.sock.peek(&mut [0]).unwrap();

    let [mut silent, mut sending, mut idle, mut busy] = [(); 4].map(|()| gateway.connect());
    for stream in [&mut sending, &mut idle, &mut busy] {
        assert!(!is_last(ask(stream)));
    }
    sending.write_all(b"GET / HT").unwrap();

    let drain = gateway.drain();
    eventually(PATIENCE, "the last response", || is_last(ask(&mut busy)));
    assert_eq!(busy.read(&mut [0]).unwrap(), 0);
    assert_eq!(idle.read(&mut [0]).unwrap(), 0);

    sending.write_all(b"TP/1.1\r\nHost: h\r\n\r\n").unwrap();
    assert!(is_last(read_head(&mut sending)));
    assert!(is_last(ask(&mut silent)));
    assert!(is_last(ask(tls)));
    eventually(PATIENCE, "the end of the drain", || drain.is_finished());
}

/// RFC 9113, 6.8.
#[test]
fn http2_request_that_crosses_the_first_goaway_is_served() {
    let gateway = gateway(TO_ECHO, &[echo()]);
    let client = &mut gateway.connect();
    client.write_all(frames::PREFACE).unwrap();
    frames::get(client, 1, &[ROOT_PATH]);
    frames::next(client, HEADERS);

    gateway.drain();
    assert_eq!(frames::next(client, GOAWAY), [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
    let ping = frames::next(client, PING);
    frames::get(client, 3, &[ROOT_PATH]);
    assert_eq!(frames::next(client, HEADERS)[0], STATUS_200);

    frames::send(client, PING, 1, 0, &ping);
    assert_eq!(frames::next(client, GOAWAY), [0, 0, 0, 3, 0, 0, 0, 0]);
}

#[test]
fn websockets_and_tcp_streams_stay_open() {
    let gateway = Gateway::new();
    gateway.service("echo", &[echo()]);
    gateway.service("ws", &[websocket()]);
    gateway.put(Kind::TcpRoute, "r", &route(TO_ECHO));
    gateway.put(Kind::HttpRoute, "r", &route("backendRefs: [{name: ws, port: 80}]"));

    let [mut tcp, mut idle, mut upgraded] =
        ["tcp", "http", "http"].map(|it| gateway.connect_to(it));
    ask(&mut tcp);
    idle.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    upgraded.write_all(UPGRADE.as_bytes()).unwrap();
    read_head(&mut upgraded);

    let drain = gateway.drain();
    idle.read_to_end(&mut Vec::new()).unwrap();
    ask(&mut tcp);
    upgraded.write_all(b"ping").unwrap();
    upgraded.read_exact(&mut [0; 4]).unwrap();
    assert!(!drain.is_finished());

    drop((tcp, upgraded));
    eventually(PATIENCE, "the end of the drain", || drain.is_finished());
}
