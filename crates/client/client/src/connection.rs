//! The client's one HTTP/2 connection.
//!
//! Concurrent requests share one dial and its outcome. hyper-util's pool does not: it either dials
//! once per request or, after a failure, lets the waiting requests dial one after another, which
//! delays failover by a connect timeout each.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::{Either, Full};
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::client::legacy::connect::Connection as _;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use knarr_http_client::{BoxError, Connector, Options, Pool, with_causes};
use knarr_kubeconfig::TransportOptions;
use knarr_os::sync::lock;
use knarr_pki::PkiError;
use tokio::sync::{mpsc, watch};

use crate::{ClientError, Method, http_options};

/// The timeouts that detect an unreachable server.
pub(crate) struct Timeouts {
    pub(crate) connect: Duration,
    /// The time without a frame after which the server is pinged.
    pub(crate) read_idle: Duration,
    pub(crate) ping: Duration,
}

/// Why a request has no response.
pub(crate) enum SendError {
    /// The server has not received it.
    NotSent(String),
    /// The server may have received it.
    Interrupted(String),
    /// The client gave up: the request is invalid, has no credentials, or ran out of time.
    Aborted(String),
}

impl SendError {
    /// Whether the request may be repeated on another server.
    pub(crate) fn allows_failover(&self, method: Method) -> bool {
        match self {
            Self::NotSent(_) => true,
            Self::Interrupted(_) => method == Method::Get,
            Self::Aborted(_) => false,
        }
    }
}

impl From<SendError> for ClientError {
    fn from(error: SendError) -> Self {
        let (SendError::NotSent(why) | SendError::Interrupted(why) | SendError::Aborted(why)) =
            error;
        Self::Unknown(why)
    }
}

/// The body of a request.
pub(crate) type Payload = Either<Full<Bytes>, Upload>;

/// A body that is written while the response is read. It ends when its sender is dropped. Clones
/// share the chunks, so that a request which was not sent can go to another server.
#[derive(Clone)]
pub(crate) struct Upload(Arc<Mutex<mpsc::UnboundedReceiver<Bytes>>>);

impl Upload {
    pub(crate) fn new() -> (mpsc::UnboundedSender<Bytes>, Self) {
        let (sender, chunks) = mpsc::unbounded_channel();
        (sender, Self(Arc::new(Mutex::new(chunks))))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        lock(&self.0).poll_recv(cx).map(|chunk| Some(Ok(Frame::data(chunk?))))
    }
}

#[derive(Clone)]
enum Sender {
    Http2(SendRequest<Payload>),
    /// For a proxy that does not negotiate HTTP/2: a connection per concurrent request.
    Http1(Box<Pool>),
}

/// The outcome of a dial; `None` while it is in progress.
type Dial = watch::Receiver<Option<Result<Sender, String>>>;

/// The connection to the server that was used last. It is dialled on demand.
pub(crate) struct Connection {
    connector: Connector,
    timeouts: &'static Timeouts,
    current: Mutex<Option<(String, Dial)>>,
}

impl Connection {
    pub(crate) fn new(
        tls: &rustls::ClientConfig,
        options: &TransportOptions,
        timeouts: &'static Timeouts,
    ) -> Result<Self, PkiError> {
        let alpn = &["h2", "http/1.1"];
        let options =
            Options { connect_timeout: Some(timeouts.connect), alpn, ..http_options(options)? };
        let connector = Connector::new(tls.clone().into(), options);
        Ok(Self { connector, timeouts, current: Mutex::new(None) })
    }

    /// Sends a request to the server at `url`, and waits for the head of the response. Over HTTP/1,
    /// an [`Upload`] is sent as an empty body.
    pub(crate) async fn send(
        &self,
        url: &str,
        mut request: Request<Payload>,
    ) -> Result<Response<Incoming>, SendError> {
        let mut may_redial = true;
        loop {
            let mut sender = match self.sender(url).await? {
                Sender::Http2(sender) => sender,
                Sender::Http1(pool) => {
                    let request = request.map(|body| match body {
                        Either::Left(whole) => whole,
                        Either::Right(_) => Full::default(),
                    });
                    return pool.request(request).await.map_err(|error| match error.is_connect() {
                        true => SendError::NotSent(with_causes(&error)),
                        false => SendError::Interrupted(with_causes(&error)),
                    });
                }
            };

            let mut error = match sender.try_send_request(request).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let Some(unsent) = error.take_message() else {
                return Err(SendError::Interrupted(with_causes(&error.into_error())));
            };

            // The connection closed before the request was written: redial once.
            if !may_redial {
                return Err(SendError::NotSent(with_causes(&error.into_error())));
            }
            may_redial = false;
            request = unsent;
        }
    }

    async fn sender(&self, url: &str) -> Result<Sender, SendError> {
        let mut dial = self.current_dial(url);
        let outcome = dial.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let outcome = outcome.unwrap_or_else(|| Err("the runtime is shutting down".to_owned()));
        outcome.map_err(|error| SendError::NotSent(format!("failed to connect: {error}")))
    }

    /// The dial that is in progress or whose connection is open; otherwise a new one.
    fn current_dial(&self, url: &str) -> Dial {
        let mut current = lock(&self.current);
        match &*current {
            Some((dialled, dial)) if dialled == url && is_usable(dial) => dial.clone(),
            _ => current.insert((url.to_owned(), self.start_dial(url))).1.clone(),
        }
    }

    /// Dials in a task, so that the dial does not depend on the request that started it.
    fn start_dial(&self, url: &str) -> Dial {
        let (send, outcome) = watch::channel(None);
        let dialling = dial(self.connector.clone(), url.to_owned(), self.timeouts);
        // The timeout covers the TLS handshake, because a hung server's kernel still accepts
        // connections.
        let limit = self.timeouts.connect + self.timeouts.ping;
        tokio::spawn(async move {
            let dialled = tokio::time::timeout(limit, dialling).await;
            let dialled = dialled.unwrap_or_else(|elapsed| Err(elapsed.into()));
            send.send_replace(Some(dialled.map_err(|error| with_causes(&*error))));
        });
        outcome
    }
}

fn is_usable(dial: &Dial) -> bool {
    match &*dial.borrow() {
        None => dial.has_changed().is_ok(),
        Some(Ok(Sender::Http2(sender))) => !sender.is_closed(),
        Some(outcome) => outcome.is_ok(),
    }
}

async fn dial(connector: Connector, url: String, timeouts: &Timeouts) -> Result<Sender, BoxError> {
    let uri: Uri = url.parse()?;
    let stream = connector.clone().connect(uri).await?;
    if !stream.connected().is_negotiated_h2() {
        return Ok(Sender::Http1(Box::new(connector.into_pool())));
    }

    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(timeouts.read_idle)
        .keep_alive_timeout(timeouts.ping)
        .keep_alive_while_idle(true);

    let (sender, connection) = builder.handshake(stream).await?;
    // A connection error is reported to the requests on it.
    tokio::spawn(connection);
    Ok(Sender::Http2(sender))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};

    use knarr_pki::{Authority, Clients, Trust, Usage};
    use tokio::net::TcpListener;

    use super::*;

    const TIMEOUTS: Timeouts = {
        let minute = Duration::from_mins(1);
        Timeouts { connect: minute, read_idle: minute, ping: minute }
    };

    #[tokio::test]
    async fn server_without_alpn_is_reached_over_http1() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::load_or_create(dir.path()).unwrap();
        let signed = authority.issue(&Default::default(), Usage::Server).unwrap();
        let mut config = (*knarr_pki::server_config(&signed, Clients::Anyone).unwrap()).clone();
        config.alpn_protocols.clear();

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let tls = rustls::ServerConnection::new(config.clone().into()).unwrap();
                let mut stream = BufReader::new(rustls::StreamOwned::new(tls, socket));
                if (&mut stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                    stream.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
                }
            }
        });

        let tls = knarr_pki::client_config(Trust::Anyone, None).unwrap();
        let mut tls = (*tls).clone();
        tls.alpn_protocols.clear();

        let request = Request::get(&url).body(Either::Left(Full::default())).unwrap();
        let connection = Connection::new(&tls, &Default::default(), &TIMEOUTS).unwrap();
        let response = connection.send(&url, request).await;
        assert!(response.is_ok_and(|response| response.status() == 204));
    }

    #[tokio::test]
    async fn concurrent_requests_share_a_dial_and_its_failure() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let (tls, _) = knarr_pki::pinned_config("").unwrap();
        let connection = Connection::new(&tls, &Default::default(), &TIMEOUTS).unwrap();
        // Only one dial per round is accepted, so a second would run into its timeout.
        for _ in 0..2 {
            let send = || connection.send(&url, Request::new(Either::Left(Full::default())));
            let hang_up = async { drop(listener.accept().await.unwrap()) };
            let round = async { tokio::join!(send(), send(), send(), hang_up) };
            let (a, b, c, ()) = tokio::time::timeout(TIMEOUTS.connect, round).await.unwrap();
            assert!([a, b, c].iter().all(|sent| matches!(sent, Err(SendError::NotSent(_)))));
        }
    }
}
