//! Runs exec, HTTP, TCP and gRPC probes, and lifecycle hooks. Error messages match those of Go's
//! clients, because people and tools search for them.
//!
//! A probe that the kubelet cannot send, for lack of descriptors or memory, has no result: it says
//! nothing about the container.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use knarr_cri::Code;
use knarr_kubelet_core::handlers::{Check, HttpGet, Scheme, probe_user_agent};
use knarr_kubelet_core::probes::Outcome;
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::agent::Node;
use crate::probe_tls;

/// The interval of a probe while its Pod is paused.
const PAUSED_RETRY: Duration = Duration::from_millis(100);
/// The most bytes read of a response body or a command's output.
const MAX_OUTPUT: usize = 10 * 1024;
const MAX_REDIRECTS: u32 = 10;
const HEALTH: &str = "/grpc.health.v1.Health/Check";

/// Why a request got no response.
#[derive(Debug, PartialEq, Eq)]
enum RequestError {
    /// The container did not answer.
    Failed(String),
    /// The kubelet lacks the resources for a connection.
    NotSent(String),
}

impl RequestError {
    fn context(self, context: &str) -> Self {
        match self {
            Self::Failed(why) => Self::Failed(format!("{context}: {why}")),
            Self::NotSent(why) => Self::NotSent(format!("{context}: {why}")),
        }
    }
}

impl From<RequestError> for Outcome {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Failed(why) => Outcome::Failure(why),
            RequestError::NotSent(why) => Outcome::Error(why),
        }
    }
}

/// Runs a probe with a timeout. One that fails while a snapshot pauses its Pod runs again.
pub(crate) async fn probe(node: &Arc<Node>, id: &str, check: &Check, within: Duration) -> Outcome {
    loop {
        let began = std::time::Instant::now();
        let outcome = probe_once(node, id, check, within).await;

        let was_paused = node.runtime.pause_end(id).is_some_and(|end| end >= began);
        if !was_paused || matches!(outcome, Outcome::Success | Outcome::Warning(_)) {
            return outcome;
        }
        tokio::time::sleep(PAUSED_RETRY).await;
    }
}

async fn probe_once(node: &Arc<Node>, id: &str, check: &Check, within: Duration) -> Outcome {
    let limit = format!("{}s", within.as_secs());
    match check {
        Check::Exec(command) => exec(node, id, command, within).await,
        Check::Http(get) => match timeout(within, http_probe(get)).await {
            Ok(outcome) => outcome,
            Err(_) => Outcome::Failure(format!(
                "Get {:?}: context deadline exceeded (Client.Timeout exceeded while awaiting \
                 headers)",
                url(get)
            )),
        },
        Check::Tcp { host, port } => match timeout(within, connect(host, *port)).await {
            Ok(Ok(_)) => Outcome::Success,
            Ok(Err(error)) => error.into(),
            Err(_) => Outcome::Failure(format!("dial tcp {}: i/o timeout", joined(host, *port))),
        },
        Check::Grpc { host, port, service } => {
            let agent = probe_user_agent(node.config.features.version());
            match timeout(within, grpc_probe(host, *port, service, &agent)).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    let address = joined(host, *port);
                    let cause =
                        format!("timeout: failed to connect service {address:?} within {limit}");
                    Outcome::Failure(format!("{cause}: context deadline exceeded"))
                }
            }
        }
        Check::Sleep(seconds) => {
            tokio::time::sleep(Duration::from_secs(*seconds)).await;
            Outcome::Success
        }
    }
}

/// Runs a lifecycle hook to its end.
pub(crate) async fn hook(node: &Arc<Node>, id: &str, check: &Check) -> Result<(), String> {
    match check {
        Check::Http(get) => http_hook(get).await,
        other => hook_result(probe(node, id, other, Duration::ZERO).await),
    }
}

/// Sends the request of a lifecycle hook. Its HTTP status is ignored.
///
/// # Errors
/// There is no response.
pub async fn http_hook(get: &HttpGet) -> Result<(), String> {
    hook_result(follow_redirects(get).await.map_or_else(Outcome::from, |_| Outcome::Success))
}

fn hook_result(outcome: Outcome) -> Result<(), String> {
    match outcome {
        Outcome::Success | Outcome::Warning(_) => Ok(()),
        Outcome::Failure(why) | Outcome::Error(why) => Err(why),
    }
}

/// Runs a command. A zero timeout means no limit.
async fn exec(node: &Arc<Node>, id: &str, command: &[String], within: Duration) -> Outcome {
    match node.runtime.exec_sync(id, command, within).await {
        Ok(answer) => {
            let mut output = answer.stdout;
            output.extend(answer.stderr);
            output.truncate(MAX_OUTPUT);
            match answer.exit_code {
                0 => Outcome::Success,
                _ => Outcome::Failure(String::from_utf8_lossy(&output).into_owned()),
            }
        }
        Err(error) if error.code == Code::DeadlineExceeded => {
            let words = command.join(" ");
            let seconds = within.as_secs();
            let message = format!("command timed out: {words:?} timed out after {seconds}s");
            Outcome::Failure(message)
        }
        Err(error) => Outcome::Error(error.to_string()),
    }
}

fn joined(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn url(get: &HttpGet) -> String {
    let scheme = match get.scheme {
        Scheme::Http => "http",
        Scheme::Https => "https",
    };
    format!("{scheme}://{}{}", joined(&get.host, get.port), get.path)
}

async fn connect(host: &str, port: u16) -> Result<TcpStream, RequestError> {
    use std::io::ErrorKind;
    TcpStream::connect((host, port)).await.map_err(|error| {
        let why = match error.kind() {
            ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
            ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
            ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
            _ => error.to_string(),
        };
        let message = format!("dial tcp {}: {why}", joined(host, port));

        match Errno::from_io_error(&error) {
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::NOBUFS) => {
                RequestError::NotSent(message)
            }
            _ => RequestError::Failed(message),
        }
    })
}

/// Runs an HTTP probe.
async fn http_probe(get: &HttpGet) -> Outcome {
    let answer = match follow_redirects(get).await {
        Ok(answer) => answer,
        Err(error) => return error.into(),
    };

    match answer.status() {
        status if status.is_success() => Outcome::Success,
        status if status.is_redirection() => {
            let output = text(answer).await;
            Outcome::Warning(format!("Probe terminated redirects, Response body: {output}"))
        }
        status => {
            Outcome::Failure(format!("HTTP probe failed with statuscode: {}", status.as_u16()))
        }
    }
}

/// Sends a request, and follows redirects as long as they stay on the host.
async fn follow_redirects(first: &HttpGet) -> Result<Response<Incoming>, RequestError> {
    let has_referer = first.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("Referer"));
    let mut get = first.clone();

    for _ in 0..MAX_REDIRECTS {
        let answer =
            send(&get).await.map_err(|error| error.context(&format!("Get {:?}", url(&get))))?;
        let Some(mut next) = redirected(&get, &answer) else { return Ok(answer) };
        next.headers.clone_from(&first.headers);
        // As in Go, an HTTPS URL is not revealed over HTTP.
        if !has_referer && (get.scheme, next.scheme) != (Scheme::Https, Scheme::Http) {
            next.headers.push(("Referer".to_owned(), url(&get)));
        }
        get = next;
    }

    let message = format!("Get {:?}: stopped after {MAX_REDIRECTS} redirects", url(&get));
    Err(RequestError::Failed(message))
}

async fn text(answer: Response<Incoming>) -> String {
    let body = Limited::new(answer.into_body(), MAX_OUTPUT).collect().await;
    let bytes = body.map(|body| body.to_bytes()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The target of a redirect, if it is on the same host.
fn redirected(get: &HttpGet, answer: &Response<Incoming>) -> Option<HttpGet> {
    const FOLLOWED: [StatusCode; 5] = [
        StatusCode::MOVED_PERMANENTLY,
        StatusCode::FOUND,
        StatusCode::SEE_OTHER,
        StatusCode::TEMPORARY_REDIRECT,
        StatusCode::PERMANENT_REDIRECT,
    ];
    if !FOLLOWED.contains(&answer.status()) {
        return None;
    }

    let location = answer.headers().get(http::header::LOCATION)?.to_str().ok()?;
    let to: Uri = location.parse().ok()?;
    let path = to.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let Some(host) = to.host() else { return Some(HttpGet { path, ..get.clone() }) };
    if host.trim_matches(['[', ']']) != get.host {
        return None;
    }

    let (scheme, default) = match to.scheme_str() {
        Some("https") => (Scheme::Https, 443),
        _ => (Scheme::Http, 80),
    };
    let port = to.port_u16().unwrap_or(default);
    Some(HttpGet { scheme, port, path, ..get.clone() })
}

/// Sends the GET request, over TLS for HTTPS.
async fn send(get: &HttpGet) -> Result<Response<Incoming>, RequestError> {
    let request = request(get).map_err(RequestError::Failed)?;
    let socket = connect(&get.host, get.port).await?;

    let response = match get.scheme {
        Scheme::Http => send_on(socket, request).await,
        Scheme::Https => match probe_tls::connect(&get.host, socket).await {
            Ok(socket) => send_on(socket, request).await,
            Err(error) => Err(error.to_string()),
        },
    };
    response.map_err(RequestError::Failed)
}

fn request(get: &HttpGet) -> Result<Request<Empty<Bytes>>, String> {
    let mut request = Request::get(get.path.as_str());
    let default = joined(&get.host, get.port);
    let host = get.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("Host"));
    request = request.header("Host", host.map_or(&default, |(_, value)| value).as_bytes());
    for (name, value) in get.headers.iter().filter(|(name, _)| !name.eq_ignore_ascii_case("Host")) {
        let name = HeaderName::try_from(name.as_str()).map_err(|error| error.to_string())?;
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|error| error.to_string())?;
        request = request.header(name, value);
    }
    request.body(Empty::new()).map_err(|error| error.to_string())
}

/// One request on a connection of its own.
async fn send_on(
    socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Empty<Bytes>>,
) -> Result<Response<Incoming>, String> {
    let mut client = hyper::client::conn::http1::Builder::new();
    let connected = client.title_case_headers(true).handshake(TokioIo::new(socket)).await;
    let (mut sender, connection) = connected.map_err(|error| error.to_string())?;
    // The connection task ends when the response is dropped.
    tokio::spawn(connection);
    sender.send_request(request).await.map_err(|error| error.to_string())
}

/// Asks the gRPC health service.
async fn grpc_probe(host: &str, port: u16, service: &str, user_agent: &str) -> Outcome {
    let address = joined(host, port);
    let socket = match connect(host, port).await {
        Ok(socket) => socket,
        Err(error) => {
            return error
                .context(&format!("error: failed to connect service at {address:?}"))
                .into();
        }
    };

    match ask_health(&address, socket, service, user_agent).await {
        // SERVING
        Ok(1) => Outcome::Success,
        Ok(status) => {
            let names = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];
            let name = usize::try_from(status).ok().and_then(|index| names.get(index)).copied();
            let name = name.map_or_else(|| status.to_string(), str::to_owned);
            Outcome::Failure(format!("service unhealthy (responded with {name:?})"))
        }
        // UNIMPLEMENTED
        Err(Refusal::Code(12, message)) => Outcome::Failure(format!(
            "error: this server does not implement the grpc health protocol \
             (grpc.health.v1.Health): {message}"
        )),
        Err(Refusal::Code(code, message)) => Outcome::Failure(format!(
            "error: health rpc probe failed: rpc error: code = {} desc = {message}",
            code_name(code)
        )),
        Err(Refusal::Broken(message)) => {
            Outcome::Failure(format!("error: health rpc probe failed: {message}"))
        }
    }
}

/// Why a health service gave no answer.
enum Refusal {
    /// A gRPC status.
    Code(u32, String),
    /// A failure below the gRPC layer.
    Broken(String),
}

fn broken(error: impl std::fmt::Display) -> Refusal {
    Refusal::Broken(error.to_string())
}

fn code_name(code: u32) -> String {
    let names = ["OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound"];
    let name = usize::try_from(code).ok().and_then(|at| names.get(at));
    name.map_or_else(|| format!("Code({code})"), |name| (*name).to_owned())
}

async fn ask_health(
    address: &str,
    socket: TcpStream,
    service: &str,
    user_agent: &str,
) -> Result<u64, Refusal> {
    let client = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) = client.handshake(TokioIo::new(socket)).await.map_err(broken)?;
    tokio::spawn(connection);

    let request = Request::post(format!("http://{address}{HEALTH}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", user_agent)
        .body(Full::new(health_request(service)).map_err(|never: Infallible| match never {}))
        .map_err(broken)?;
    let answer = sender.send_request(request).await.map_err(broken)?;

    let status = answer.status();
    let head = answer.headers().clone();
    let body = Limited::new(answer.into_body(), MAX_OUTPUT).collect().await.map_err(broken)?;

    // A gRPC response without a body has its status in the headers.
    let trailers = body.trailers().cloned().unwrap_or(head);
    let trailer = |name: &str| trailers.get(name).and_then(|value| value.to_str().ok());
    match trailer("grpc-status").and_then(|code| code.parse().ok()) {
        Some(0) => Ok(answered(&body.to_bytes())),
        Some(code) => {
            Err(Refusal::Code(code, trailer("grpc-message").unwrap_or_default().to_owned()))
        }
        None => Err(Refusal::Broken(format!("unexpected HTTP status code {status}"))),
    }
}

/// A `HealthCheckRequest` in its frame: the service is field 1.
fn health_request(service: &str) -> Bytes {
    let mut message = Vec::new();
    if !service.is_empty() {
        message.push(0x0a);
        varint(&mut message, service.len() as u64);
        message.extend_from_slice(service.as_bytes());
    }
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    let mut frame = vec![0];
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend(message);
    frame.into()
}

fn varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// The status (field 1) of a framed `HealthCheckResponse`.
fn answered(frame: &[u8]) -> u64 {
    let Some([0x08, rest @ ..]) = frame.get(5..) else { return 0 };
    let mut value = 0;
    for (at, byte) in rest.iter().take(9).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            break;
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_health_request_and_response_are_framed() {
        assert_eq!(&health_request("")[..], [0; 5]);
        assert_eq!(&health_request("ab")[..], [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']);
        assert_eq!(health_request(&"x".repeat(200))[..8], [0, 0, 0, 0, 203, 0x0a, 0xc8, 1]);
        assert_eq!(answered(&[0, 0, 0, 0, 2, 8, 1]), 1);
        assert_eq!(answered(&[0, 0, 0, 0, 3, 8, 0x81, 1]), 129);
        assert_eq!([answered(&[]), answered(&[0; 5])], [0, 0], "nothing is UNKNOWN");
    }

    /// A server that sends one of `answers` on each connection, and returns the requests.
    async fn server(answers: &[&str]) -> (u16, tokio::task::JoinHandle<String>) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let answers: Vec<String> = answers.iter().map(ToString::to_string).collect();

        let serving = tokio::spawn(async move {
            let mut requests = String::new();
            for answer in answers {
                let (mut socket, _) = listener.accept().await.expect("a connection");
                while !requests.ends_with("\r\n\r\n") {
                    let mut some = [0; 4096];
                    let count = socket.read(&mut some).await.expect("a request");
                    requests.push_str(&String::from_utf8_lossy(&some[..count]));
                }

                let head = "content-length: 2\r\nconnection: close\r\n\r\nhi";
                let answer = format!("HTTP/1.1 {answer}\r\n{head}");
                socket.write_all(answer.as_bytes()).await.expect("written");
                requests.push('|');
            }
            requests
        });
        (port, serving)
    }

    fn get(port: u16) -> HttpGet {
        let header = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let headers = vec![header("Host", "me.example"), header("X-A", "1"), header("x-a", "ü")];
        HttpGet {
            scheme: Scheme::Http,
            host: "127.0.0.1".to_owned(),
            port,
            path: "/a?b".to_owned(),
            headers,
        }
    }

    #[tokio::test]
    async fn http_probe_sends_its_headers_and_checks_the_status() {
        let (port, serving) = server(&["204 No Content"]).await;
        assert_eq!(http_probe(&get(port)).await, Outcome::Success);
        let asked = serving.await.expect("served");
        assert_eq!(asked, "GET /a?b HTTP/1.1\r\nHost: me.example\r\nX-A: 1\r\nX-A: ü\r\n\r\n|");
        let (port, _) = server(&["500 No"]).await;
        let why = "HTTP probe failed with statuscode: 500".to_owned();
        assert_eq!(http_probe(&get(port)).await, Outcome::Failure(why));
    }

    #[tokio::test]
    async fn http_probe_follows_only_same_host_redirects() {
        let (port, serving) = server(&["302 Found\r\nlocation: /next", "200 OK"]).await;
        assert_eq!(http_probe(&get(port)).await, Outcome::Success);
        let asked = serving.await.expect("served");
        assert!(asked.contains("|GET /next HTTP/1.1"));
        assert!(asked.contains(&format!("Referer: http://127.0.0.1:{port}/a?b\r\n")), "{asked}");
        let (port, _) = server(&["301 Moved\r\nlocation: http://elsewhere.example/"]).await;
        let why = "Probe terminated redirects, Response body: hi".to_owned();
        assert_eq!(http_probe(&get(port)).await, Outcome::Warning(why));
    }

    #[tokio::test]
    async fn connection_refused_message_matches_go() {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        drop(listener);
        let refused = format!("dial tcp 127.0.0.1:{port}: connect: connection refused");
        let error = connect("127.0.0.1", port).await.unwrap_err();
        assert_eq!(error, RequestError::Failed(refused.clone()));
        let why = format!("Get \"http://127.0.0.1:{port}/a?b\": {refused}");
        assert_eq!(http_probe(&get(port)).await, Outcome::Failure(why));
    }

    /// A gRPC server that knows one service.
    async fn health_server() -> u16 {
        use http::HeaderMap;
        use http_body_util::StreamBody;
        use hyper::body::Frame;

        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let port = listener.local_addr().expect("bound").port();

        let answer = |request: Request<Incoming>| async move {
            assert_eq!(request.uri().path(), HEALTH);
            let asked = request.into_body().collect().await.expect("a body").to_bytes();
            let (code, frame): (&str, &'static [u8]) = match asked.get(7..) {
                Some(b"up") => ("0", &[0, 0, 0, 0, 2, 8, 1]),
                Some(b"down") => ("0", &[0, 0, 0, 0, 2, 8, 2]),
                _ => ("5", &[]),
            };

            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static(code));
            trailers.insert("grpc-message", HeaderValue::from_static("unknown service"));
            let frames = [Frame::data(Bytes::from_static(frame)), Frame::trailers(trailers)];
            let frames = futures_util::stream::iter(frames.map(Ok::<_, Infallible>));
            Ok::<_, Infallible>(Response::new(StreamBody::new(frames)))
        };

        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let service = hyper::service::service_fn(answer);
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(socket), service));
            }
        });
        port
    }

    #[tokio::test]
    async fn grpc_probe_reports_the_serving_status() {
        let port = health_server().await;
        let ask = |service: &'static str| grpc_probe("127.0.0.1", port, service, "kube-probe");

        assert_eq!(ask("up").await, Outcome::Success);
        let why = "service unhealthy (responded with \"NOT_SERVING\")".to_owned();
        assert_eq!(ask("down").await, Outcome::Failure(why));
        let why = "error: health rpc probe failed: rpc error: code = NotFound desc = unknown \
                   service";
        assert_eq!(ask("other").await, Outcome::Failure(why.to_owned()));
    }
}
