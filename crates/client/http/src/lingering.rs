//! Discards an unread HTTP/2 request body before the response is sent.
//!
//! A server that responds before it has read the request body resets the stream (RFC 9113 §8.1).
//! Some clients, such as curl 7.88, then drop the response and report a stream error instead of,
//! say, status 401. Discarding the body after the response is no remedy: that curl can hang.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::EXPECT;
use http::{Request, Version};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::oneshot;

/// The largest body that is discarded; the API server's limit for a request body.
const MAX_BYTES: u64 = 3 << 20;
/// The longest delay of the response; the default of nginx's `lingering_timeout`.
const MAX_TIME: Duration = Duration::from_secs(5);

/// A body that passes its unread rest to an [`Unread`] when it is dropped.
pub struct LingeringBody {
    /// `None` only while it is dropped.
    body: Option<Incoming>,
    unread: Option<oneshot::Sender<Incoming>>,
}

/// Receives the rest of a request body that the handler dropped.
pub struct Unread(Option<oneshot::Receiver<Incoming>>);

impl LingeringBody {
    /// Wraps the body of a client's request.
    pub fn wrap(request: Request<Incoming>) -> (Request<Self>, Unread) {
        // A client that streams, or expects 100 Continue, may be waiting for the response.
        let lingers = request.version() == Version::HTTP_2
            && request.body().size_hint().exact().is_some_and(|n| (1..=MAX_BYTES).contains(&n))
            && !request.headers().contains_key(EXPECT);
        let (unread, receiver) = lingers.then(oneshot::channel).unzip();
        (request.map(|body| Self { body: Some(body), unread }), Unread(receiver))
    }

    /// Wraps a body that does not linger, such as that of a response.
    pub fn disabled(body: Incoming) -> Self {
        Self { body: Some(body), unread: None }
    }
}

impl Unread {
    /// Discards the rest of the body, unless the handler has kept it.
    pub async fn discard(self) {
        let Some(mut body) = self.0.and_then(|mut body| body.try_recv().ok()) else { return };
        let read = async { while let Some(Ok(_)) = body.frame().await {} };
        tokio::time::timeout(MAX_TIME, read).await.ok();
    }
}

impl Body for LingeringBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for LingeringBody {
    fn drop(&mut self) {
        if let Some(unread) = self.unread.take()
            && let Some(body) = self.body.take_if(|body| !body.is_end_stream())
        {
            unread.send(body).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use h2::SendStream;
    use h2::client::ResponseFuture;
    use http::Response;
    use http_body_util::Empty;
    use tokio::time::timeout;

    use super::*;

    /// Sends the headers of a request to a server that reads no body.
    async fn post(headers: &[(&str, &str)]) -> (ResponseFuture, SendStream<Bytes>) {
        let (client, server) = tokio::io::duplex(1 << 16);
        let handle = |_| async { Response::new(Empty::new()) };
        tokio::spawn(crate::serve_connection(server, handle, pending()));
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let request = Request::post("http://node/");
        let request =
            headers.iter().fold(request, |builder, (name, value)| builder.header(*name, *value));
        sender.send_request(request.body(()).unwrap(), false).unwrap()
    }

    #[tokio::test]
    async fn response_waits_for_the_end_of_the_request_body() {
        let (mut response, mut upload) = post(&[("content-length", "2")]).await;
        for is_last in [false, true] {
            assert!(timeout(MAX_TIME / 50, &mut response).await.is_err());
            upload.send_data("x".into(), is_last).unwrap();
        }
        timeout(MAX_TIME / 2, response).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn stalled_body_delays_the_response_for_a_limited_time() {
        let (mut response, _upload) = post(&[("content-length", "3145728")]).await;
        assert!(timeout(MAX_TIME / 50, &mut response).await.is_err());
        timeout(MAX_TIME * 4, response).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn streams_large_bodies_and_expect_do_not_delay_the_response() {
        let expects = [("content-length", "1"), ("expect", "100-continue")];
        for headers in [&[], &[("content-length", "3145729")][..], &expects] {
            let (response, _upload) = post(headers).await;
            timeout(MAX_TIME / 2, response).await.unwrap().unwrap();
        }
    }
}
