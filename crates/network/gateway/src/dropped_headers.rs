//! Logs the response headers that the `http` crate cannot hold, and that hyper therefore drops.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use knarr_gateway_core::ResponseScanner;
use knarr_http_client::ReadFilter;
use knarr_os::sync::lock;
use tokio::io::{AsyncRead, ReadBuf};
use tracing::warn;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);

/// The read side of an HTTP/1 connection to an endpoint.
pub(crate) struct DroppedHeaders {
    endpoint: SocketAddr,
    scanner: ResponseScanner,
}

impl DroppedHeaders {
    pub(crate) fn new(endpoint: SocketAddr) -> Self {
        Self { endpoint, scanner: ResponseScanner::default() }
    }

    fn report(&self, header: &str) {
        let mut warned_at = lock(&WARNED_AT);
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            let endpoint = self.endpoint;
            warn!(%endpoint, header, "dropped a response header with an invalid name; rename it");
        }
    }
}

impl<S: AsyncRead> ReadFilter<S> for DroppedHeaders {
    fn poll_read(
        &mut self,
        stream: Pin<&mut S>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(stream.poll_read(cx, buffer))?;

        if let Some(header) = self.scanner.scan(&buffer.filled()[start..]) {
            self.report(&header);
        }
        Poll::Ready(Ok(()))
    }
}
