//! The kubelet's health checks, on its HTTPS port and on the plain HTTP one.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use knarr_http::LingeringBody;
use knarr_os::sync::lock;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::serve::{ACCEPT_PAUSE, Answer, answer};

/// Upstream's limit for one iteration of the sync loop.
const MAX_ITERATION: Duration = Duration::from_secs(300);
/// How long the sync loop may be idle before it reports that it is alive.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(60);

/// When the loop that dispatches Pod changes last began an iteration.
#[derive(Clone, Default)]
pub(crate) struct Health(Arc<Mutex<Option<Instant>>>);

impl Health {
    pub(crate) fn sync_loop_entered(&self) {
        *lock(&self.0) = Some(Instant::now());
    }

    /// The answer for `/healthz` or one of its checks; `None` for any other path.
    pub(crate) fn check(&self, path: &str) -> Option<Answer> {
        self.check_at(path, Instant::now())
    }

    fn check_at(&self, path: &str, now: Instant) -> Option<Answer> {
        let is_stuck = lock(&self.0).is_some_and(|entered| now > entered + MAX_ITERATION);
        match path {
            "/healthz" | "/healthz/syncloop" if is_stuck => {
                Some(answer(500, "internal server error: sync Loop took longer than expected\n"))
            }
            "/healthz" | "/healthz/syncloop" | "/healthz/ping" | "/healthz/log" => {
                Some(answer(200, "ok"))
            }
            _ => None,
        }
    }

    /// Serves the checks over plain HTTP.
    pub(crate) async fn serve(self, listener: TcpListener) {
        let handle = move |request: http::Request<LingeringBody>| {
            let checked = self.check(request.uri().path());
            std::future::ready(checked.unwrap_or_else(|| answer(404, "404 page not found")))
        };

        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let never = std::future::pending();
                    tokio::spawn(knarr_http::serve_connection(stream, handle.clone(), never));
                }
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_sync_loop_is_unhealthy() {
        let health = Health::default();
        let paths = ["/healthz", "/healthz/syncloop", "/healthz/ping"];
        let codes = |now| paths.map(|path| health.check_at(path, now).unwrap().status().as_u16());
        let began = Instant::now();
        health.sync_loop_entered();
        assert_eq!(codes(began + MAX_ITERATION), [200; 3]);
        assert_eq!(codes(Instant::now() + MAX_ITERATION + HEARTBEAT), [500, 500, 200]);
    }
}
