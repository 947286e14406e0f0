//! Streams and watches over plain WebSockets, as browsers and client libraries use them.

use std::io::{Read, Write};
use std::net::TcpStream;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use knarr_e2e::{Machine, PATIENCE, Running, alone, eventually};
use serde_json::Value;

use crate::manifests::busybox;

/// A connection through `kubectl proxy`, and the head of the response to its upgrade request.
struct Socket {
    stream: TcpStream,
    head: String,
}

impl Socket {
    fn open(proxy: &str, path: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(proxy).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        write!(
            stream,
            "GET /api/v1/namespaces/default/{path} HTTP/1.1\r\nHost: {proxy}\r\n\
             Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
        )
        .unwrap();

        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            head.extend(byte);
        }
        Self { stream, head: String::from_utf8(head).unwrap().to_lowercase() }
    }

    /// Asserts that the server upgraded to this subprotocol.
    fn upgraded(self, protocol: Option<&str>) -> Self {
        assert!(self.head.starts_with("http/1.1 101"), "{}", self.head);
        let agreed = self.head.lines().find_map(|it| it.strip_prefix("sec-websocket-protocol: "));
        assert_eq!(agreed, protocol);
        self
    }

    fn read<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes).unwrap();
        bytes
    }

    /// Sends a short text message, with a mask of zeros.
    fn send(&mut self, text: &str) {
        let head = [0x81, 0x80 | u8::try_from(text.len()).unwrap(), 0, 0, 0, 0];
        self.stream.write_all(&[&head, text.as_bytes()].concat()).unwrap();
    }
}

impl Iterator for Socket {
    /// Whether a message is text, and its data.
    type Item = (bool, Vec<u8>);

    fn next(&mut self) -> Option<Self::Item> {
        let [kind, length] = self.read();
        let length = if length == 126 { u16::from_be_bytes(self.read()) } else { length.into() };
        let mut data = vec![0; length.into()];
        self.stream.read_exact(&mut data).unwrap();
        match kind {
            0x81 | 0x82 => Some((kind == 0x81, data)),
            0x88 => None,
            other => panic!("unexpected frame: {other:#x}"),
        }
    }
}

fn offer(protocol: Option<&str>) -> String {
    protocol.map(|name| format!("Sec-WebSocket-Protocol: {name}\r\n")).unwrap_or_default()
}

/// All messages of a stream of the Pod `box`.
fn messages(proxy: &str, path: &str, protocol: Option<&str>) -> Vec<(bool, Vec<u8>)> {
    Socket::open(proxy, &format!("pods/box/{path}"), &offer(protocol)).upgraded(protocol).collect()
}

/// Starts `kubectl proxy`, and returns its address.
fn proxy(machine: &Machine, flags: &str) -> (Running, String) {
    let mut command = machine.kubectl_command(&format!("proxy --port=0 --reject-paths=^$ {flags}"));
    let proxy = Running::start("kubectl proxy", &mut command);
    let line = proxy.line("an address", |line| line.starts_with("Starting to serve on "));
    (proxy, line.rsplit(' ').next().unwrap().to_owned())
}

#[test]
fn websocket_watch_authenticates_with_a_token_subprotocol() {
    alone(|machine| {
        let _server = machine.server();
        machine.kubectl("create serviceaccount reader");
        machine.kubectl("create role reader --verb watch --resource configmaps");
        machine.kubectl("create rolebinding reader --role reader --serviceaccount default:reader");
        machine.kubectl("create configmap a");
        let token = machine.kubectl("create token reader");
        machine.kubectl("config set-credentials nobody --username none");
        let (_proxy, at) = proxy(machine, "--user nobody");
        let open = |token: &str, more: &str| {
            let token = BASE64_URL_SAFE_NO_PAD.encode(token.trim());
            let protocols = format!("base64url.bearer.authorization.k8s.io.{token}, json");
            let path = "configmaps?watch=1&fieldSelector=metadata.name%3Da";
            Socket::open(&at, path, &(offer(Some(&protocols)) + more))
        };
        for wrong in ["wrong", ""] {
            assert!(open(wrong, "").head.starts_with("http/1.1 401"));
        }

        let mut events = open(&token, "").upgraded(Some("json")).map(|(is_text, data)| {
            assert!(is_text);
            serde_json::from_slice::<Value>(&data).unwrap()["type"].take()
        });
        assert_eq!(events.next().unwrap(), "ADDED");
        let protobuf = "Accept: application/vnd.kubernetes.protobuf\r\n";
        let (is_text, data) = open(&token, protobuf).upgraded(Some("json")).next().unwrap();
        assert!(!is_text && data.starts_with(b"\x0a\x05ADDED"), "{data:?}");
        machine.kubectl("delete configmap a");
        assert_eq!(events.next().unwrap(), "DELETED");
    });
}

#[test]
fn exec_logs_and_port_forward_work_over_plain_websockets() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(&busybox("box", "echo alive; nc -ll -p 80 -e cat"));
        machine.wait("pod/box", "condition=Ready");
        let (_proxy, address) = proxy(machine, "");
        let address = address.as_str();

        let exec = "exec?stdout=1&stderr=1&container=main&command=echo&command=a%20test";
        let bytes = |list: &[&[u8]]| -> Vec<(bool, Vec<u8>)> {
            list.iter().map(|data| (false, data.to_vec())).collect()
        };
        for protocol in [Some("channel.k8s.io"), None] {
            assert_eq!(messages(address, exec, protocol), bytes(&[b"\x01", b"\x01a test\n"]));
        }
        let frames = messages(address, exec, Some("v4.channel.k8s.io"));
        assert!(frames.last().unwrap().1.ends_with(br#""status":"Success"}"#), "{frames:?}");
        let text = messages(address, exec, Some("base64.channel.k8s.io"));
        assert_eq!(text, [(true, b"1".to_vec()), (true, b"1YSB0ZXN0Cg==".to_vec())]);

        let failing = "exec?stderr=1&container=main&command=false";
        let error =
            b"\x03command terminated with non-zero exit code: command terminated with exit \
                    code 1";
        assert_eq!(messages(address, failing, Some("channel.k8s.io")), bytes(&[b"\x02", error]));

        for protocol in [Some("binary.k8s.io"), None] {
            assert_eq!(messages(address, "log", protocol), bytes(&[b"", b"alive\n"]));
        }
        let text = messages(address, "log", Some("base64.binary.k8s.io"));
        assert_eq!(text, [(true, Vec::new()), (true, b"YWxpdmUK".to_vec())]);

        let listens = || machine.kubectl("exec box -- netstat -ltn").contains(":80 ");
        eventually(PATIENCE, "the Pod listens", listens);
        let path = "pods/box/portforward?ports=80";
        let protocol = Some("v4.base64.channel.k8s.io");
        let mut socket = Socket::open(address, path, &offer(protocol)).upgraded(protocol);
        let encoded = |channel, data: &[u8]| format!("{channel}{}", BASE64_STANDARD.encode(data));
        socket.send(&encoded(0, b"echo"));
        let expected = [encoded(0, &[80, 0]), encoded(1, &[80, 0]), encoded(0, b"echo")];
        assert_eq!(socket.take(3).collect::<Vec<_>>(), expected.map(|it| (true, it.into_bytes())));
        let mut socket = Socket::open(address, path, "").upgraded(None);
        assert_eq!(socket.next(), Some((false, vec![0, 80, 0])));
    });
}
