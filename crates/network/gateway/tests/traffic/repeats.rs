//! Which requests without a response are sent again (RFC 9110, 9.2.2, and RFC 9113, 8.7).

use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;

use h2::Reason;
use http::{Request, Response};
use knarr_test_runner::wait::eventually;
use tokio::runtime::Runtime;

use super::TO_ECHO;
use super::requests::{gateway, h2c_gateway};
use crate::world::{
    Gateway, PATIENCE, free_port, http2_client, http2_endpoint, read_answer, read_head,
};

fn request(line: &str, body: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn send(gateway: &Gateway, request: &str) -> String {
    let mut client = gateway.connect();
    client.write_all(request.as_bytes()).unwrap();
    read_answer(&mut BufReader::new(client))
}

/// An HTTP/2 endpoint that resets its first `resets` streams after `bytes` of their bodies, and
/// echoes the body of later ones. Also returns the number of its streams.
fn resetting(reason: Reason, resets: usize, bytes: usize) -> (SocketAddr, Arc<AtomicUsize>) {
    let streams = Arc::new(AtomicUsize::new(0));
    let counter = streams.clone();

    let address = http2_endpoint(move |request, mut respond| {
        let must_reset = counter.fetch_add(1, Ordering::SeqCst) < resets;
        async move {
            let mut body = request.into_body();
            let mut received = Vec::new();
            while !(must_reset && received.len() >= bytes)
                && let Some(Ok(chunk)) = body.data().await
            {
                body.flow_control().release_capacity(chunk.len()).unwrap();
                received.extend(chunk);
            }
            if must_reset {
                return respond.send_reset(reason);
            }

            let response = Response::builder().header("content-length", received.len());
            let mut echo = respond.send_response(response.body(()).unwrap(), false).unwrap();
            echo.send_data(received.into(), true).unwrap();
        }
    });
    (address, streams)
}

#[test]
fn refused_post_is_repeated_with_up_to_64_kib_of_its_body() {
    for (length, is_repeated) in [(0, true), (3, true), (65_536, true), (65_537, false)] {
        let (address, streams) = resetting(Reason::REFUSED_STREAM, 2, length);
        let body: String = ('a'..='z').cycle().take(length).collect();

        let answer = send(&h2c_gateway(address), &request("POST /", &body));
        assert_eq!(&answer[9..12], if is_repeated { "200" } else { "502" }, "{length}");
        assert_eq!(answer.ends_with(&format!("\r\n\r\n{body}")), is_repeated, "{length}");
        assert_eq!(streams.load(Ordering::SeqCst), if is_repeated { 3 } else { 1 });
    }
}

#[test]
fn refused_stream_continues_with_the_rest_of_its_body() {
    let (address, streams) = resetting(Reason::REFUSED_STREAM, 1, 5);
    let gateway = h2c_gateway(address);

    let mut client = gateway.connect();
    let head = "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";
    write!(client, "{head}5\r\nfirst\r\n").unwrap();
    eventually(PATIENCE, "the second stream", || streams.load(Ordering::SeqCst) == 2);

    let rest = "x".repeat(100_000);
    write!(client, "{:x}\r\n{rest}\r\n0\r\n\r\n", rest.len()).unwrap();
    assert!(read_answer(&mut BufReader::new(client)).ends_with(&format!("\r\n\r\nfirst{rest}")));
}

#[test]
fn post_gets_502_after_another_reset_or_three_refusals() {
    for (reason, expected) in [(Reason::INTERNAL_ERROR, 1), (Reason::REFUSED_STREAM, 3)] {
        let (address, streams) = resetting(reason, usize::MAX, 3);
        let answer = send(&h2c_gateway(address), &request("POST /", "abc"));
        assert!(answer.starts_with("HTTP/1.1 502"), "{answer}");
        assert_eq!(streams.load(Ordering::SeqCst), expected);
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
fn no_post_fails_while_nginx_ends_its_connections_with_goaway() {
    let dir = tempfile::tempdir().unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path .;"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid pid; events {{}}
        http {{ access_log off; {paths} keepalive_requests 20;
            server {{ listen {address} http2; return 200 ok; }} }}"
    );
    std::fs::write(dir.path().join("conf"), config).unwrap();

    let mut nginx = Command::new("/usr/sbin/nginx");
    let _nginx = KillOnDrop(nginx.args(["-c", "conf", "-p"]).arg(dir.path()).spawn().unwrap());
    eventually(PATIENCE, "nginx listens", || TcpStream::connect(address).is_ok());

    let gateway = h2c_gateway(address);
    thread::scope(|threads| {
        for mut client in [(); 16].map(|()| BufReader::new(gateway.connect())) {
            threads.spawn(move || {
                for _ in 0..100 {
                    client.get_mut().write_all(request("POST /", "abc").as_bytes()).unwrap();
                    let answer = read_answer(&mut client);
                    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
                }
            });
        }
    });
}

/// The number of idle connections, each of which could get a repeat.
const IDLE: usize = 4;

/// A gateway whose HTTP/1 endpoint answers [`IDLE`] requests for `/warm` together. It answers any
/// other with `last_words` and closes, and the receiver gets that request's body.
fn closing(last_words: &'static str) -> (Gateway, mpsc::Receiver<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = gateway(TO_ECHO, &[listener.local_addr().unwrap()]);
    let (report, bodies) = mpsc::channel();

    thread::spawn(move || {
        let all_open = Arc::new(Barrier::new(IDLE));
        for mut stream in listener.incoming().map(Result::unwrap) {
            let (report, all_open) = (report.clone(), all_open.clone());
            thread::spawn(move || {
                let mut head = read_head(&mut stream);
                while head.starts_with("GET /warm") {
                    all_open.wait();
                    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
                    head = read_head(&mut stream);
                }

                let mut body = vec![0; if head.contains("ength: 3") { 3 } else { 0 }];
                stream.read_exact(&mut body).unwrap();
                report.send(body).ok();
                stream.write_all(last_words.as_bytes()).ok();
            });
        }
    });
    (gateway, bodies)
}

#[test]
fn idempotent_request_is_repeated_once_and_only_before_its_response() {
    for (method, body, last_words, expected) in [
        ("GET", "", "", 2),
        ("PUT", "abc", "", 2),
        ("POST", "abc", "", 1),
        ("DELETE", "", "HTTP/1.1 2", 1),
    ] {
        let (gateway, bodies) = closing(last_words);
        Runtime::new().unwrap().block_on(async {
            // The streams of one client connection share a worker's pool.
            let mut client = http2_client(&gateway).await;
            let mut begin = |method: &str, url: &str, body: &'static str| {
                let request = Request::builder().method(method).uri(url);
                let request = request.header("content-length", body.len()).body(()).unwrap();
                let (response, mut upload) = client.send_request(request, body.is_empty()).unwrap();
                if !body.is_empty() {
                    upload.send_data(body.into(), true).unwrap();
                }
                response
            };

            for response in [(); IDLE].map(|()| begin("GET", "http://h/warm", "")) {
                assert_eq!(response.await.unwrap().status(), 204);
            }
            assert_eq!(begin(method, "http://h/", body).await.unwrap().status(), 502);
        });

        assert_eq!(Vec::from_iter(bodies.try_iter()), vec![body.as_bytes(); expected], "{method}");
    }
}
