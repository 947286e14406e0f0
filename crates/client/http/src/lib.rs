//! Serves one HTTP/1 or HTTP/2 connection, with timeouts so that an unauthenticated client cannot
//! hold it open. As upstream, the API server and the kubelet use the same timeouts.

mod delegated_auth;
pub mod gzip;
mod lingering;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Either, Empty};
use hyper::body::{Body, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

pub use delegated_auth::{Authorizer, Refusal};
pub use lingering::{LingeringBody, Unread};

/// Time for the first request, and for the headers of each; upstream's value.
const HEADER_TIMEOUT: Duration = Duration::from_secs(32);
/// Time without a request before a connection is closed; upstream's value.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for a client to acknowledge the close of an idle connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of an HTTP/2 request's headers. A token may list hundreds of groups. Upstream allows
/// 1 MiB, but h2 decodes this much for each stream before a request can be refused.
const MAX_HEADER_BYTES: u32 = 256 << 10;
/// The size of the headers of all open requests of a connection.
const CONNECTION_HEADER_BYTES: usize = 16 << 20;
/// The size of a header besides its name and value (RFC 9113, section 6.5.2).
const HEADER_OVERHEAD: usize = 32;
/// The number of a request's headers. With HPACK, each can cost the client as little as one byte.
const MAX_HEADERS: usize = 1024;

/// A response extension: the connection accepts no further requests (GOAWAY in HTTP/2), and closes
/// once the open ones are answered.
#[derive(Clone, Copy, Debug)]
pub struct CloseConnection;

/// Serves a connection until it ends, is idle, or `drain` completes and its requests are answered.
///
/// # Errors
/// The connection failed.
pub async fn serve_connection<F, B>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    handle: impl Fn(Request<LingeringBody>) -> F,
    drain: impl Future<Output = ()>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>>
where
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes, Error = Infallible> + Send + 'static,
{
    let requests = Requests::default();
    let activity = requests.clone();
    let close_sender = Arc::new(Notify::new());
    let close_requested = close_sender.clone();
    let header_budget = Arc::new(Semaphore::new(CONNECTION_HEADER_BYTES));

    let service = service_fn(move |request: Request<Incoming>| {
        let is_http2_head =
            request.method() == Method::HEAD && request.version() == Version::HTTP_2;
        let reservation = reserve_headers(&header_budget, &request);
        let (request, unread) = LingeringBody::wrap(request);
        let open_request = requests.open();
        // Boxed, so that a watch's task does not keep the handler's memory until it ends.
        let response = reservation.is_some().then(|| Box::pin(handle(request)));
        let close_sender = close_sender.clone();

        async move {
            let Some(response) = response else {
                close_sender.notify_one();
                return Ok(too_many_headers().map(Either::Right));
            };
            let response = response.await;
            if response.extensions().get::<CloseConnection>().is_some() {
                close_sender.notify_one();
            }
            unread.discard().await;
            if is_http2_head {
                return Ok(without_body(response).map(Either::Right));
            }

            // The request is open until its response is sent or dropped.
            let until_sent = move |frame| {
                let _open = (&open_request, &reservation);
                frame
            };
            Ok::<_, Infallible>(response.map(|body| Either::Left(body.map_frame(until_sent))))
        }
    });

    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder.http2().timer(TokioTimer::new()).max_concurrent_streams(1000);
    builder.http2().max_header_list_size(MAX_HEADER_BYTES);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);

    tokio::select! {
        result = connection.as_mut() => result,
        () = activity.until_idle(HEADER_TIMEOUT, IDLE_TIMEOUT) => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(CLOSE_TIMEOUT, connection).await.unwrap_or(Ok(()))
        }
        () = close_requested.notified() => {
            connection.as_mut().graceful_shutdown();
            tokio::select! {
                result = connection => result,
                // GOAWAY takes effect only once the client acknowledges it.
                () = activity.opened_after(CLOSE_TIMEOUT) => Ok(()),
                () = activity.until_idle(CLOSE_TIMEOUT, CLOSE_TIMEOUT) => Ok(()),
            }
        }
        () = drain => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}

/// Charges a request's path and headers to its connection; `None` if they exceed a limit.
fn reserve_headers<B>(
    budget: &Arc<Semaphore>,
    request: &Request<B>,
) -> Option<OwnedSemaphorePermit> {
    if request.headers().len() > MAX_HEADERS {
        return None;
    }

    let mut size = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
    for (name, value) in request.headers() {
        size += name.as_str().len() + value.len() + HEADER_OVERHEAD;
    }
    budget.clone().try_acquire_many_owned(u32::try_from(size).ok()?).ok()
}

fn too_many_headers() -> Response<Empty<Bytes>> {
    let mut response = Response::new(Empty::new());
    *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
    response
}

/// The response to HEAD. hyper drops its body in HTTP/1 only; in HTTP/2 it is a protocol error.
fn without_body(response: Response<impl Body>) -> Response<Empty<Bytes>> {
    let (mut head, body) = response.into_parts();
    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
        head.headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    Response::from_parts(head, Empty::new())
}

/// How many requests of a connection are open.
#[derive(Clone, Default)]
struct Requests(Arc<watch::Sender<usize>>);

/// Counts one request as open until it is dropped.
struct RequestGuard(Requests);

impl Requests {
    fn open(&self) -> RequestGuard {
        self.0.send_modify(|open| *open += 1);
        RequestGuard(self.clone())
    }

    /// Returns when a request arrives later than `grace` from now.
    async fn opened_after(&self, grace: Duration) {
        tokio::time::sleep(grace).await;
        let mut open = self.0.subscribe();
        let mut before = *open.borrow_and_update();
        while open.changed().await.is_ok() {
            let now = *open.borrow_and_update();
            if now >= before {
                return;
            }
            before = now;
        }
    }

    /// Returns if no request arrives within `first`, or after `idle` without an open one.
    async fn until_idle(&self, first: Duration, idle: Duration) {
        let mut open = self.0.subscribe();
        let mut patience = first;
        loop {
            open.wait_for(|open| *open == 0).await.ok();
            // Any change counts: a request may open and close before this is polled again.
            if tokio::time::timeout(patience, open.changed()).await.is_err() {
                return;
            }
            patience = idle;
        }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|open| *open -= 1);
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn http2_response_to_head_has_no_body() {
        let (client, server) = tokio::io::duplex(1 << 16);
        let handle = |_| async { Response::new(Full::new(Bytes::from("ok"))) };
        tokio::spawn(serve_connection(server, handle, std::future::pending()));
        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = Request::head("http://node/").body(Empty::<Bytes>::new()).unwrap();
        let (head, body) = sender.send_request(request).await.unwrap().into_parts();
        assert_eq!(body.collect().await.unwrap().to_bytes(), "");
        assert_eq!(head.headers[CONTENT_LENGTH], "2");
    }

    #[tokio::test]
    async fn close_connection_ends_an_http2_connection_after_the_response() {
        let (client, server) = tokio::io::duplex(1 << 16);
        let handle = |request: Request<LingeringBody>| {
            let mut response = Response::new(Full::new(Bytes::from("ok")));
            if request.uri().path() == "/close" {
                response.extensions_mut().insert(CloseConnection);
            }
            async { response }
        };
        tokio::spawn(serve_connection(server, handle, std::future::pending()));

        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let mut get = async |path: &str| {
            let request = Request::get(format!("http://node{path}")).body(Empty::<Bytes>::new());
            let response = sender.send_request(request.unwrap()).await.ok()?;
            Some(response.into_body().collect().await.ok()?.to_bytes())
        };

        for path in ["/", "/", "/close"] {
            assert_eq!(get(path).await.unwrap(), "ok", "{path}");
        }

        // Requests that cross the GOAWAY are still answered.
        for _ in 0..100 {
            if get("/").await.is_none() {
                return;
            }
        }
        panic!("the connection stays open");
    }

    #[tokio::test]
    async fn only_a_new_request_ends_a_closing_connection() {
        let soon = Duration::from_millis(5);
        let requests = Requests::default();
        let open = requests.open();
        let mut opened = std::pin::pin!(requests.opened_after(Duration::ZERO));
        assert!(tokio::time::timeout(soon, opened.as_mut()).await.is_err());
        drop(open);
        assert!(tokio::time::timeout(soon, opened.as_mut()).await.is_err());
        drop(requests.open());
        opened.await;
    }

    #[tokio::test]
    async fn connection_is_idle_only_without_open_requests() {
        let soon = Duration::from_millis(5);
        let never = Duration::from_secs(3600);
        let requests = Requests::default();
        requests.until_idle(soon, never).await;
        let open = requests.open();
        let rest = tokio::time::timeout(soon * 10, requests.until_idle(soon, soon)).await;
        assert!(rest.is_err(), "what takes long is no idleness");
        drop(open);
        requests.until_idle(soon, never).await;
    }

    #[tokio::test]
    async fn request_that_ends_within_one_poll_counts_as_activity() {
        let soon = Duration::from_millis(5);
        let never = Duration::from_secs(3600);
        let requests = Requests::default();
        let rest = tokio::time::timeout(soon * 10, requests.until_idle(soon, never));
        let (rest, ()) = tokio::join!(biased; rest, async { drop(requests.open()) });
        assert!(rest.is_err(), "the connection was closed as unused");
    }

    /// kube-apiserver 1.34 accepts a token with 500 groups.
    #[tokio::test]
    async fn http2_headers_may_be_long_but_their_number_is_limited() {
        let (client, server) = tokio::io::duplex(1 << 16);
        let handle = |_| async { Response::new(Full::new(Bytes::new())) };
        tokio::spawn(serve_connection(server, handle, std::future::pending()));
        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);

        for (count, length, status) in [(1, 17_000, 200), (1, 200_000, 200), (2_000, 1, 431)] {
            let mut request = Request::get("http://node/");
            for _ in 0..count {
                request = request.header("authorization", "a".repeat(length));
            }
            let response = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await;
            assert_eq!(response.unwrap().status().as_u16(), status);
        }
    }

    #[test]
    fn open_requests_share_the_header_budget() {
        let budget = Arc::new(Semaphore::new(1500));
        let request = Request::get("/").header("a", "a".repeat(1000)).body(()).unwrap();

        let first = reserve_headers(&budget, &request).unwrap();
        assert!(reserve_headers(&budget, &request).is_none());

        drop(first);
        assert!(reserve_headers(&budget, &request).is_some());
    }
}
