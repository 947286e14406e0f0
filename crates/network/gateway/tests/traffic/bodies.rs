//! A body that is cut off never ends cleanly, and a complete one keeps its trailers.

use std::io::{self, BufReader, ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use h2::Reason;
use http::{HeaderMap, Request, Response};
use socket2::SockRef;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::TO_ECHO;
use super::requests::{gateway, h2c_gateway};
use crate::world::{
    Gateway, PATIENCE, endpoint, http2_client, http2_endpoint, read_answer, read_head,
};

const CHUNKED_POST: &str = "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n";

fn trailer(name: &'static str) -> HeaderMap {
    HeaderMap::from_iter([(name.parse().unwrap(), "7".parse().unwrap())])
}

/// An HTTP/1.0 endpoint that sends `half`, and resets the connection when it is told to.
fn resetting() -> (SocketAddr, mpsc::Sender<()>) {
    let (reset, must_reset) = mpsc::channel();
    let address = endpoint(move |stream| {
        read_head(stream);
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nhalf").unwrap();
        must_reset.recv().ok();
        SockRef::from(&*stream).set_linger(Some(Duration::ZERO)).unwrap();
    });
    (address, reset)
}

/// Sends a GET, and reads the response's head.
fn begin(gateway: &Gateway, version: &str) -> (TcpStream, String) {
    let mut client = gateway.connect();
    write!(client, "GET / {version}\r\nHost: h\r\n\r\n").unwrap();
    let head = read_head(&mut client);
    (client, head)
}

#[test]
fn cut_response_of_an_http10_endpoint_lacks_its_last_chunk() {
    let (address, reset) = resetting();
    let gateway = gateway(TO_ECHO, &[address]);

    let (client, head) = begin(&gateway, "HTTP/1.1");
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("chunked"), "{head}");

    reset.send(()).unwrap();
    assert!(!io::read_to_string(client).unwrap().ends_with("0\r\n\r\n"));
}

#[test]
fn http10_endpoint_does_not_cost_the_client_its_connection() {
    let old = endpoint(|stream| {
        read_head(stream);
        stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok").unwrap();
    });
    let gateway = gateway(TO_ECHO, &[old]);

    let mut client = BufReader::new(gateway.connect());
    for _ in 0..3 {
        client.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").unwrap();
        assert!(read_answer(&mut client).starts_with("HTTP/1.1 200"));
    }
}

#[test]
fn http10_client_gets_a_reset_only_for_a_cut_response() {
    let ending = |client: TcpStream| io::read_to_string(client).map_err(|error| error.kind());

    let (address, reset) = resetting();
    let cut = gateway(TO_ECHO, &[address]);
    let (client, _) = begin(&cut, "HTTP/1.0");
    reset.send(()).unwrap();
    assert_eq!(ending(client), Err(ErrorKind::ConnectionReset));

    let complete = endpoint(|stream| {
        read_head(stream);
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nall").unwrap();
    });
    let complete = gateway(TO_ECHO, &[complete]);
    assert_eq!(ending(begin(&complete, "HTTP/1.0").0), Ok("all".to_owned()));
}

#[test]
fn any_reset_of_an_unfinished_http2_response_becomes_an_internal_error() {
    for reason in [Reason::NO_ERROR, Reason::CANCEL, Reason::REFUSED_STREAM] {
        let (reset, must_reset) = watch::channel(false);
        let gateway = h2c_gateway(http2_endpoint(move |_, mut respond| {
            let mut must_reset = must_reset.clone();
            async move {
                let mut body = respond.send_response(Response::new(()), false).unwrap();
                body.send_data("half".into(), false).unwrap();
                must_reset.changed().await.unwrap();
                body.send_reset(reason);
            }
        }));

        Runtime::new().unwrap().block_on(async {
            let request = Request::get("http://h/").body(()).unwrap();
            let (response, _) = http2_client(&gateway).await.send_request(request, true).unwrap();
            let mut body = response.await.unwrap().into_body();
            assert_eq!(body.data().await.unwrap().unwrap(), "half");

            reset.send_replace(true);
            let error = body.data().await.unwrap().unwrap_err();
            assert_eq!(error.reason(), Some(Reason::INTERNAL_ERROR), "{reason:?}");
        });
    }
}

#[test]
fn upload_that_its_client_resets_without_an_error_is_an_error_at_the_endpoint() {
    let (report, reports) = mpsc::channel();
    let gateway = h2c_gateway(http2_endpoint(move |request, respond| {
        let report = report.clone();
        async move {
            let _respond = respond;
            let mut body = request.into_body();
            body.data().await;
            report.send(None).unwrap();
            report.send(body.data().await.unwrap().unwrap_err().reason()).unwrap();
        }
    }));

    let runtime = Runtime::new().unwrap();
    let mut client = runtime.block_on(http2_client(&gateway));
    let request = Request::post("http://h/").body(()).unwrap();
    let (_response, mut upload) = client.send_request(request, false).unwrap();
    upload.send_data("half".into(), false).unwrap();
    reports.recv_timeout(PATIENCE).unwrap();

    upload.send_reset(Reason::NO_ERROR);
    let reason = reports.recv_timeout(PATIENCE).unwrap();
    assert!(matches!(reason, Some(Reason::CANCEL | Reason::INTERNAL_ERROR)), "{reason:?}");
}

/// An HTTP/1.1 endpoint that reports the chunked body of each request, and sends a trailer.
fn with_trailers() -> (SocketAddr, mpsc::Receiver<String>) {
    let (report, bodies) = mpsc::channel();
    let address = endpoint(move |stream| {
        let is_chunked = read_head(stream).contains("chunked");
        report.send(if is_chunked { read_head(stream) } else { String::new() }).unwrap();

        let head = "HTTP/1.1 200 OK\r\nTrailer: X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n";
        write!(stream, "{head}1\r\nb\r\n0\r\nX-Sum: 2\r\n\r\n").unwrap();
    });
    (address, bodies)
}

#[test]
fn http1_trailers_pass_in_both_directions_except_for_forwarding_fields() {
    let (address, bodies) = with_trailers();
    let gateway = gateway(TO_ECHO, &[address]);

    let answer = gateway.ask(&format!(
        "{CHUNKED_POST}TE: trailers\r\nConnection: close, TE\r\nTrailer: X-Sum, X-Real-IP\r\n\r\n\
         1\r\na\r\n0\r\nX-Sum: 1\r\nX-Real-IP: 192.0.2.1\r\n\r\n"
    ));
    assert_eq!(bodies.recv_timeout(PATIENCE).unwrap(), "1\r\na\r\n0\r\nx-sum: 1\r\n\r\n");
    assert!(answer.ends_with("0\nx-sum: 2\n\n"), "{answer}");
}

#[test]
fn trailers_of_an_http2_request_with_a_length_reach_an_http1_endpoint() {
    for rule in [TO_ECHO.to_owned(), format!("retry: {{codes: [503], attempts: 1}}, {TO_ECHO}")] {
        let (address, bodies) = with_trailers();
        let gateway = gateway(&rule, &[address]);

        let runtime = Runtime::new().unwrap();
        let mut client = runtime.block_on(http2_client(&gateway));
        let request = Request::post("http://h/").header("content-length", 1);
        let request = request.header("trailer", "x-sum").body(()).unwrap();
        let (_response, mut upload) = client.send_request(request, false).unwrap();
        upload.send_data("a".into(), false).unwrap();
        upload.send_trailers(trailer("x-sum")).unwrap();

        let body = bodies.recv_timeout(PATIENCE).unwrap();
        assert_eq!(body, "1\r\na\r\n0\r\nx-sum: 7\r\n\r\n", "{rule}");
    }
}

#[test]
fn trailers_of_an_http2_endpoint_reach_an_http1_client() {
    for (header, name) in
        [(("trailer", "x-sum"), "x-sum"), (("content-type", "application/grpc"), "grpc-status")]
    {
        let gateway = h2c_gateway(http2_endpoint(move |_, mut respond| async move {
            let response = Response::builder().header(header.0, header.1);
            let response = response.header("content-length", 1).body(()).unwrap();
            let mut body = respond.send_response(response, false).unwrap();
            body.send_data("b".into(), false).unwrap();
            body.send_trailers(trailer(name)).unwrap();
        }));

        let answer = gateway.get("/", "TE: trailers\r\n");
        assert!(answer.ends_with(&format!("b\n0\n{name}: 7\n\n")), "{answer}");
        assert!(gateway.get("/", "").ends_with("\n\nb"));
    }
}

/// As nginx's `grpc_pass` does. The bodies exceed the socket's buffer, and the requests are
/// pipelined.
#[test]
fn http1_client_gets_undeclared_trailers_without_asking() {
    for length in [0, 1, 4 << 20] {
        let gateway = h2c_gateway(http2_endpoint(move |_, mut respond| async move {
            let mut trailers = trailer("x-sum");
            trailers.extend(trailer("set-cookie"));

            let mut body = respond.send_response(Response::new(()), false).unwrap();
            body.send_data(vec![b'z'; length].into(), false).unwrap();
            body.send_trailers(trailers).unwrap();
        }));

        let get = "GET / HTTP/1.1\r\nHost: h\r\n";
        let answers = gateway.ask(&format!("{get}\r\n{get}Connection: close\r\n\r\n"));
        let answers = Vec::from_iter(answers.split("HTTP/1.1 200 OK").skip(1));
        assert_eq!(answers.len(), 2);
        for answer in answers {
            assert!(answer.ends_with("\n0\nx-sum: 7\n\n"), "{length}");
            assert_eq!(answer.matches('z').count(), length);
        }

        let http10 = gateway.ask("GET / HTTP/1.0\r\nHost: h\r\n\r\n");
        assert_eq!(http10.split_once("\n\n").unwrap().1.len(), length);
    }
}
