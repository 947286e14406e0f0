//! A TCP route and an upgraded connection end for each peer as the other peer has ended them.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use knarr_gateway_core::Kind;
use socket2::SockRef;

use super::requests::gateway;
use super::{Client, TO_ECHO, UPGRADE, before_a_demand, route};
use crate::world::{Gateway, PATIENCE, read_head};

fn accept(listener: &TcpListener) -> TcpStream {
    let (stream, _) = listener.accept().unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

fn accept_upgrade(listener: &TcpListener) -> TcpStream {
    let mut stream = accept(listener);
    read_head(&mut stream);
    let head = "HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    stream
}

fn reset(stream: TcpStream) {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
}

fn ending(stream: impl Read) -> Result<String, ErrorKind> {
    io::read_to_string(stream).map_err(|error| error.kind())
}

/// The client's socket and the endpoint's.
fn tcp_route(gateway: &Gateway, listener: &TcpListener) -> [TcpStream; 2] {
    [gateway.connect_to("tcp"), accept(listener)]
}

/// The same after an upgrade.
fn websocket(gateway: &Gateway, listener: &TcpListener) -> [TcpStream; 2] {
    let mut client = gateway.connect();
    client.write_all(UPGRADE.as_bytes()).unwrap();

    let endpoint = accept_upgrade(listener);
    assert!(read_head(&mut client).starts_with("HTTP/1.1 101"));
    [client, endpoint]
}

/// Calls `check` with the two peers of each kind of connection, in both orders.
fn for_each_direction(check: impl Fn(&str, TcpStream, TcpStream)) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = gateway(TO_ECHO, &[listener.local_addr().unwrap()]);
    gateway.put(Kind::TcpRoute, "r", &route(TO_ECHO));

    let [client, endpoint] = tcp_route(&gateway, &listener);
    check("TCP client", client, endpoint);
    let [client, endpoint] = tcp_route(&gateway, &listener);
    check("TCP endpoint", endpoint, client);

    let [client, endpoint] = websocket(&gateway, &listener);
    check("WebSocket client", client, endpoint);
    let [client, endpoint] = websocket(&gateway, &listener);
    check("WebSocket endpoint", endpoint, client);
}

#[test]
fn reset_is_forwarded_as_a_reset() {
    for_each_direction(|case, mut sender, mut receiver| {
        sender.write_all(b"half").unwrap();
        receiver.read_exact(&mut [0; 4]).unwrap();

        reset(sender);
        assert_eq!(ending(receiver), Err(ErrorKind::ConnectionReset), "{case}");
    });
}

#[test]
fn half_close_is_forwarded_and_the_reply_ends_normally() {
    for_each_direction(|case, mut sender, mut receiver| {
        sender.write_all(b"question").unwrap();
        sender.shutdown(Shutdown::Write).unwrap();
        assert_eq!(io::read_to_string(&receiver).unwrap(), "question", "{case}");

        receiver.write_all(b"reply").unwrap();
        drop(receiver);
        assert_eq!(io::read_to_string(sender).unwrap(), "reply", "{case}");
    });
}

fn secure_websocket(gateway: &Gateway) -> (Client, TcpStream) {
    let (mut client, _) = before_a_demand(gateway);
    client.get_ref().sock.set_read_timeout(Some(PATIENCE)).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    gateway.service("echo", &[listener.local_addr().unwrap()]);

    client.get_mut().write_all(UPGRADE.as_bytes()).unwrap();
    let endpoint = accept_upgrade(&listener);
    assert!(read_head(&mut client).starts_with("HTTP/1.1 101"));
    (client, endpoint)
}

#[test]
fn tls_forwards_a_reset_and_treats_a_missing_close_notify_as_a_close() {
    let gateway = Gateway::new();

    let (client, endpoint) = secure_websocket(&gateway);
    reset(endpoint);
    assert_eq!(ending(client), Err(ErrorKind::ConnectionReset));

    let (client, endpoint) = secure_websocket(&gateway);
    reset(client.into_inner().sock);
    assert_eq!(ending(endpoint), Err(ErrorKind::ConnectionReset));

    let (client, endpoint) = secure_websocket(&gateway);
    client.get_ref().sock.shutdown(Shutdown::Write).unwrap();
    assert_eq!(ending(endpoint), Ok(String::new()));
}
