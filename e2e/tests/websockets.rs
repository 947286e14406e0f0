//! Streaming over plain WebSockets, as upstream's conformance tests and older clients use them.

use std::io::{Read, Write};
use std::net::TcpStream;

use knarr_e2e::{PATIENCE, Running, alone};

use crate::manifests::busybox;

/// The messages of a WebSocket until its other side closes it, (is text, bytes), by way of a
/// `kubectl proxy`.
fn messages(proxy: &str, path: &str, protocol: Option<&str>) -> Vec<(bool, Vec<u8>)> {
    let mut stream = TcpStream::connect(proxy).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let protocol = protocol.map(|name| format!("Sec-WebSocket-Protocol: {name}\r\n"));
    let protocol = protocol.unwrap_or_default();
    write!(
        stream,
        "GET /api/v1/namespaces/default/pods/box/{path} HTTP/1.1\r\nHost: {proxy}\r\n\
         Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{protocol}\r\n"
    )
    .unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    let head = String::from_utf8(head).unwrap();
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");
    assert!(head.to_lowercase().contains(&protocol.trim().to_lowercase()), "{head}");
    let mut messages = Vec::new();
    loop {
        let mut start = [0; 2];
        stream.read_exact(&mut start).unwrap();
        let [kind, length] = start;
        assert!(length < 126, "a short message");
        let mut data = vec![0; length.into()];
        stream.read_exact(&mut data).unwrap();
        match kind {
            0x81 | 0x82 => messages.push((kind == 0x81, data)),
            0x88 => return messages,
            other => panic!("a frame that nobody expects: {other:#x}"),
        }
    }
}

#[test]
fn commands_and_logs_come_over_plain_websockets() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(&busybox("box", "echo alive; sleep 1000000"));
        machine.wait("pod/box", "condition=Ready");
        let mut command = machine.kubectl_command("proxy --port=0 --reject-paths=^$");
        let proxy = Running::start("kubectl proxy", &mut command);
        let line = proxy.line("an address", |line| line.starts_with("Starting to serve on "));
        let at = line.rsplit(' ').next().unwrap();

        let exec = "exec?stdout=1&stderr=1&container=main&command=echo&command=a%20test";
        let bytes = |list: &[&[u8]]| -> Vec<(bool, Vec<u8>)> {
            list.iter().map(|data| (false, data.to_vec())).collect()
        };
        for protocol in [Some("channel.k8s.io"), None] {
            assert_eq!(messages(at, exec, protocol), bytes(&[b"\x01", b"\x01a test\n"]));
        }
        let told = messages(at, exec, Some("v4.channel.k8s.io"));
        assert!(told.last().unwrap().1.ends_with(br#""status":"Success"}"#), "{told:?}");
        let text = messages(at, exec, Some("base64.channel.k8s.io"));
        assert_eq!(text, [(true, b"1".to_vec()), (true, b"1YSB0ZXN0Cg==".to_vec())]);
        let failing = "exec?stderr=1&container=main&command=false";
        let why = b"\x03command terminated with non-zero exit code: command terminated with exit \
                    code 1";
        assert_eq!(messages(at, failing, Some("channel.k8s.io")), bytes(&[b"\x03", why]));

        for protocol in [Some("binary.k8s.io"), None] {
            assert_eq!(messages(at, "log", protocol), bytes(&[b"", b"alive\n"]));
        }
        let text = messages(at, "log", Some("base64.binary.k8s.io"));
        assert_eq!(text, [(true, Vec::new()), (true, b"YWxpdmUK".to_vec())]);
    });
}
