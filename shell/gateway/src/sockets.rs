//! Listening sockets for the ports that the rules use. A port that cannot be bound is retried,
//! unless it is optional: the gateway would take it from a program that restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_gateway_core::{Capacity, LocalPort, Protocol};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::accept::ListeningPort;
use crate::keys::Tls;
use crate::quotas::Quotas;
use crate::workers::Workers;
use crate::{Current, datagrams};

/// The delay after a failed bind.
const RETRY: Duration = Duration::from_secs(5);
/// How long requests in flight may take at shutdown.
const DRAIN: Duration = Duration::from_secs(10);

/// The gateway's listening sockets.
pub struct Sockets {
    current: Current,
    balancers: Arc<[Cidr]>,
    workers: Option<Arc<Workers>>,
    /// The listener tasks of each port. Dropping them closes it.
    open: BTreeMap<LocalPort, JoinSet<()>>,
    taken: BTreeSet<LocalPort>,
    retry: Option<Instant>,
    drain: watch::Sender<bool>,
    routed: watch::Sender<()>,
    quotas: Arc<Quotas>,
}

impl Sockets {
    /// Starts without sockets. Connections from `balancers` begin with a PROXY protocol header.
    pub fn new(current: Current, balancers: &[Cidr], capacity: Capacity) -> Self {
        let ((drain, _), (routed, _)) = (watch::channel(false), watch::channel(()));
        Self {
            current,
            balancers: balancers.into(),
            workers: None,
            open: BTreeMap::new(),
            taken: BTreeSet::new(),
            retry: None,
            drain,
            routed,
            quotas: Quotas::new(capacity),
        }
    }

    /// Waits until a failed bind is due for a retry.
    pub(crate) async fn retry(&self) {
        match self.retry {
            Some(at) => tokio::time::sleep_until(at).await,
            None => std::future::pending().await,
        }
    }

    /// Opens and closes sockets to match the router; returns the ports that cannot be bound.
    pub async fn follow(&mut self) -> BTreeSet<LocalPort> {
        self.routed.send_replace(());
        let router = self.current.load_full();
        let (wanted, optional) = (router.ports(), router.optional_port());
        self.open.retain(|port, _| wanted.contains(port));
        self.taken.retain(|port| wanted.contains(port));
        self.retry = None;
        for port in wanted {
            let is_optional = optional == Some(port);
            if self.open.contains_key(&port) || is_optional && self.taken.contains(&port) {
                continue;
            }
            let (address, (number, protocol)) = port;
            let address = address.map(tracing::field::display);
            match self.listen(port).await {
                Ok(open) => {
                    info!(port = number, ?protocol, address, "gateway is listening");
                    self.taken.remove(&port);
                    self.open.insert(port, open);
                }
                Err(error) if is_optional => {
                    warn!(
                        port = number, %error,
                        "failed to bind the HTTPS port; serving only HTTP until an Ingress has TLS"
                    );
                    self.taken.insert(port);
                }
                Err(error) => {
                    if self.taken.insert(port) {
                        warn!(
                            port = number, ?protocol, address, %error,
                            "failed to bind a gateway port; will retry"
                        );
                    }
                    self.retry = Some(Instant::now() + RETRY);
                }
            }
        }
        self.taken.clone()
    }

    async fn listen(&mut self, port: LocalPort) -> Result<JoinSet<()>, String> {
        let mut acceptor = JoinSet::new();
        let (address, (number, protocol)) = port;
        if protocol == Protocol::Udp {
            let socket =
                bind(address, number, UdpSocket::bind).await.map_err(|error| error.to_string())?;
            acceptor.spawn(datagrams::serve(
                socket,
                port,
                self.current.clone(),
                self.quotas.clone(),
            ));
            return Ok(acceptor);
        }
        let listener =
            bind(None, number, TcpListener::bind).await.map_err(|error| error.to_string())?;
        let tls = (protocol == Protocol::Tls).then(Tls::new).transpose()?;
        let workers = match &self.workers {
            Some(workers) => workers.clone(),
            None => {
                let workers = Workers::start(&self.quotas).map_err(|error| error.to_string())?;
                self.workers.insert(Arc::new(workers)).clone()
            }
        };
        let place = ListeningPort {
            port: port.1,
            tls,
            current: self.current.clone(),
            balancers: self.balancers.clone(),
            drain: self.drain.subscribe(),
            routed: self.routed.subscribe(),
            quotas: self.quotas.clone(),
        };
        acceptor.spawn(place.accept(listener, workers));
        Ok(acceptor)
    }

    /// Stops accepting connections, and waits for requests in flight.
    pub async fn drain(mut self) {
        self.open.clear();
        self.drain.send_replace(true);
        tokio::time::timeout(DRAIN, self.drain.closed()).await.ok();
        if let Some(workers) = self.workers.and_then(Arc::into_inner) {
            tokio::task::spawn_blocking(|| workers.end()).await.ok();
        }
    }
}

/// Binds an address, or else the dual-stack wildcard, falling back to IPv4.
async fn bind<T>(
    address: Option<IpAddr>,
    port: u16,
    bind: impl AsyncFn(SocketAddr) -> std::io::Result<T>,
) -> std::io::Result<T> {
    if let Some(address) = address {
        return bind((address, port).into()).await;
    }
    match bind((Ipv6Addr::UNSPECIFIED, port).into()).await {
        Err(error) if error.kind() != std::io::ErrorKind::AddrInUse => {
            bind((Ipv4Addr::UNSPECIFIED, port).into()).await
        }
        other => other,
    }
}
