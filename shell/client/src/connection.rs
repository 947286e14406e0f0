//! The client's one HTTP/2 connection.
//!
//! Concurrent requests share one dial and its outcome. hyper-util's pool does not: it either dials
//! once per request or, after a failure, lets the waiting requests dial one after another, which
//! delays failover by a connect timeout each.

use std::error::Error;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use knarr_sync::lock;
use tokio::sync::watch;
use tower_service::Service;

/// When a silent server counts as gone.
pub(crate) struct Timeouts {
    pub(crate) connect: Duration,
    /// A connection that is quiet for so long is pinged.
    pub(crate) read_idle: Duration,
    pub(crate) ping: Duration,
}

/// Why a request has no response.
pub(crate) enum SendError {
    /// The server has not received it.
    NotSent(String),
    /// The server may have received it.
    Interrupted(String),
}

type Sender = SendRequest<Full<Bytes>>;
/// The outcome of a dial; `None` while it is in progress.
type Dial = watch::Receiver<Option<Result<Sender, String>>>;

/// The connection to the server that was used last. It is dialled on demand.
pub(crate) struct Connection {
    connector: HttpsConnector<HttpConnector>,
    timeouts: &'static Timeouts,
    current: Mutex<Option<(String, Dial)>>,
}

impl Connection {
    pub(crate) fn new(tls: &rustls::ClientConfig, timeouts: &'static Timeouts) -> Self {
        let mut tcp = HttpConnector::new();
        // Requests are small and somebody waits for each: never hold one back for the next.
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(timeouts.connect));
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls.clone())
            .https_only()
            .enable_http2()
            .wrap_connector(tcp);
        Self { connector, timeouts, current: Mutex::new(None) }
    }

    /// Sends a request to the server at `url`, and waits for the head of the response.
    pub(crate) async fn send(
        &self,
        url: &str,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, SendError> {
        let mut may_redial = true;
        loop {
            let mut sender = self.sender(url).await.map_err(SendError::NotSent)?;
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            request = match error.take_message() {
                // The connection closed before the request was written.
                Some(unsent) if std::mem::take(&mut may_redial) => unsent,
                Some(_) => return Err(SendError::NotSent(with_causes(&error.into_error()))),
                None => return Err(SendError::Interrupted(with_causes(&error.into_error()))),
            };
        }
    }

    async fn sender(&self, url: &str) -> Result<Sender, String> {
        let mut dial = self.current_dial(url);
        let outcome = dial.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let outcome = outcome.unwrap_or_else(|| Err("the runtime is shutting down".to_owned()));
        outcome.map_err(|error| format!("failed to connect: {error}"))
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
        // The kernel of a server that hangs still accepts connections, so this includes TLS.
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
        Some(outcome) => outcome.as_ref().is_ok_and(|sender| !sender.is_closed()),
    }
}

async fn dial(
    mut connector: HttpsConnector<HttpConnector>,
    url: String,
    timeouts: &Timeouts,
) -> Result<Sender, Box<dyn Error + Send + Sync>> {
    let uri: Uri = url.parse()?;
    std::future::poll_fn(|cx| connector.poll_ready(cx)).await?;
    let stream = connector.call(uri).await?;
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(timeouts.read_idle)
        .keep_alive_timeout(timeouts.ping)
        .keep_alive_while_idle(true);
    let (sender, connection) = builder.handshake(stream).await?;
    // Its error reaches the requests on it.
    tokio::spawn(connection);
    Ok(sender)
}

fn with_causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| (*error).source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const TIMEOUTS: Timeouts = {
        let minute = Duration::from_mins(1);
        Timeouts { connect: minute, read_idle: minute, ping: minute }
    };

    #[tokio::test]
    async fn concurrent_requests_share_a_dial_and_its_failure() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let (tls, _) = knarr_pki::pinned_config("").unwrap();
        let connection = Connection::new(&tls, &TIMEOUTS);
        // A second dial in a round would not be accepted, and would wait for its timeout.
        for _ in 0..2 {
            let send = || connection.send(&url, Request::default());
            let hang_up = async { drop(listener.accept().await.unwrap()) };
            let round = async { tokio::join!(send(), send(), send(), hang_up) };
            let (a, b, c, ()) = tokio::time::timeout(TIMEOUTS.connect, round).await.unwrap();
            assert!([a, b, c].iter().all(|sent| matches!(sent, Err(SendError::NotSent(_)))));
        }
    }
}
