//! Health and metrics endpoints of the standalone controller manager and scheduler.
//!
//! They use plain HTTP without authentication, so they listen on loopback by default and expose no
//! secrets. The API server has its own endpoints.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use knarr_controller_manager::{Figures, Gauges};
use knarr_metrics_core::{Page, controllers};
use knarr_scheduler_core::{Attempts, PendingPods};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tracing::debug;

use crate::base::fatal::Fatal;

/// Connections served at the same time; more wait.
const MAX_CONNECTIONS: usize = 16;
/// Connections that send no request within this time are closed, also when idle.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The component that the endpoints report on.
#[derive(Clone)]
pub(crate) struct Subject {
    /// The name of its leader election Lease.
    pub(crate) lease: &'static str,
    /// Its current metrics.
    pub(crate) gauges: Arc<Gauges>,
}

/// A bound health server that is not serving yet.
pub(crate) struct Health {
    listener: Option<TcpListener>,
    subject: Subject,
}

impl Health {
    /// Binds `address`. Port 0 disables the server.
    pub(crate) async fn bind(address: SocketAddr, subject: Subject) -> Result<Self, Fatal> {
        let listener = match address.port() {
            0 => None,
            _ => Some(TcpListener::bind(address).await.map_err(|error| {
                Fatal(format!(
                    "failed to serve health checks on {address}: {error}; choose another \
                     --health-port, or 0 to disable them"
                ))
            })?),
        };
        Ok(Self { listener, subject })
    }

    /// Serves until dropped.
    pub(crate) async fn serve(self) {
        let Some(listener) = self.listener else { return std::future::pending().await };
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                    match accepted {
                        Ok((stream, _)) => {
                            connections.spawn(connection(stream, self.subject.clone()));
                        }
                        Err(error) => {
                            debug!(%error, "failed to accept a connection");
                            tokio::time::sleep(Duration::from_millis(100)).await;
                        }
                    }
                }
                Some(_) = connections.join_next() => {}
            }
        }
    }
}

async fn connection(stream: TcpStream, subject: Subject) {
    let service = service_fn(|request: Request<Incoming>| {
        let (code, text) = page(&subject, request.uri().path());
        let response = Response::builder().status(code);
        let response = response.header("content-type", "text/plain; version=0.0.4; charset=utf-8");
        let response = response.body(Full::new(Bytes::from(text)));
        std::future::ready(Ok::<_, Infallible>(response.expect("code and header are valid")))
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
        debug!(%error, "connection ended");
    }
}

/// The status code and body for a path. A standby without the lease is healthy and ready too.
fn page(subject: &Subject, path: &str) -> (u16, String) {
    match path {
        "/healthz" | "/livez" | "/readyz" => (200, "ok".to_owned()),
        "/metrics" => (200, metrics(subject)),
        _ => (404, "404 page not found\n".to_owned()),
    }
}

/// Renders metrics under upstream's names in the Prometheus text format.
fn metrics(subject: &Subject) -> String {
    let figures = subject.gauges.get();
    let mut page = Page::default();
    let is_leader = u8::from(figures.is_some());
    page.sample(controllers::leader_election_master_status, &[subject.lease], is_leader);
    match figures {
        Some(Figures::Controllers(depths)) => {
            for (name, depth) in depths {
                page.sample(controllers::workqueue_depth, &[name], depth);
            }
        }
        Some(Figures::Scheduler(pending, attempts)) => scheduler(&mut page, pending, attempts),
        None => {}
    }
    if let Some(bytes) = resident_bytes() {
        page.sample(controllers::process_resident_memory_bytes, &[], bytes);
    }
    page.into_text()
}

fn scheduler(page: &mut Page, pending: PendingPods, attempts: Attempts) {
    let PendingPods { active, backoff, unschedulable, gated } = pending;
    let queues = [
        ("active", active),
        ("backoff", backoff),
        ("unschedulable", unschedulable),
        ("gated", gated),
    ];
    for (queue, pods) in queues {
        page.sample(controllers::scheduler_pending_pods, &[queue], pods);
    }
    let Attempts { scheduled, unschedulable, error } = attempts;
    let results = [("scheduled", scheduled), ("unschedulable", unschedulable), ("error", error)];
    for (result, count) in results {
        let labels = ["default-scheduler", result];
        page.sample(controllers::scheduler_schedule_attempts_total, &labels, count);
    }
}

fn resident_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = text.split(' ').nth(1)?.parse().ok()?;
    Some(pages * 4096)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use std::net::IpAddr;

    use super::*;

    fn subject() -> Subject {
        Subject { lease: "kube-scheduler", gauges: Arc::default() }
    }

    #[test]
    fn metrics_tell_who_leads_and_what_waits() {
        let subject = subject();
        let waiting = page(&subject, "/metrics").1;
        assert!(waiting.contains("leader_election_master_status{name=\"kube-scheduler\"} 0\n"));
        assert!(!waiting.contains("workqueue_depth{"), "{waiting}");
        subject.gauges.set(Some(Figures::Controllers(vec![("scheduler", 3)])));
        let leading = page(&subject, "/metrics").1;
        assert!(leading.contains("leader_election_master_status{name=\"kube-scheduler\"} 1\n"));
        assert!(leading.contains("\nworkqueue_depth{name=\"scheduler\"} 3\n"), "{leading}");
        assert!(leading.contains("\nprocess_resident_memory_bytes "), "{leading}");
        assert_eq!(page(&subject, "/debug").0, 404);
        let pending = PendingPods { active: 1, backoff: 2, unschedulable: 3, gated: 4 };
        let attempts = Attempts { scheduled: 5, unschedulable: 6, error: 7 };
        subject.gauges.set(Some(Figures::Scheduler(pending, attempts)));
        let scheduler = page(&subject, "/metrics").1;
        assert!(scheduler.contains("\nscheduler_pending_pods{queue=\"backoff\"} 2\n"));
        let scheduled = "_attempts_total{profile=\"default-scheduler\",result=\"scheduled\"} 5\n";
        assert!(scheduler.contains(scheduled), "{scheduler}");
    }

    #[tokio::test]
    async fn pages_come_over_http_and_a_taken_port_is_said() {
        let ip = IpAddr::from([127, 0, 0, 1]);
        let listener = TcpListener::bind((ip, 0)).await.expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let taken = Health::bind(address, subject()).await;
        assert!(taken.err().expect("the port is taken").0.contains("--health-port"));
        let off = SocketAddr::new(ip, 0);
        let off = Health::bind(off, subject()).await.expect("nothing to bind");
        assert!(off.listener.is_none());
        let health = Health { listener: Some(listener), subject: subject() };
        let ask = async {
            let mut stream = TcpStream::connect(address).await.expect("somebody listens");
            let request = b"GET /healthz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
            stream.write_all(request).await.expect("it is read");
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.expect("it answers");
            answer
        };
        tokio::select! {
            answer = ask => {
                assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
                assert!(answer.ends_with("\r\n\r\nok"), "{answer}");
            }
            () = health.serve() => unreachable!("it serves until dropped"),
        }
    }
}
