//! Listening sockets for the ports that the rules use. A port that cannot be bound is retried,
//! unless it is optional: the gateway would take it from a program that restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_gateway_core::{LocalPort, Port, Protocol};
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::connection::{AcceptedConnection, Open};
use crate::keys::Tls;
use crate::workers::Workers;
use crate::{Current, datagrams};

/// The delay after a failed bind.
const RETRY: Duration = Duration::from_secs(5);
/// The pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long requests in flight may take at shutdown.
const DRAIN: Duration = Duration::from_secs(10);
/// The maximum number of connections, if the file limit allows.
const MAX_CONNECTIONS: u64 = 1 << 16;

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
    /// One permit per connection.
    permits: Arc<Semaphore>,
    max_connections: u32,
    /// One permit per UDP flow. UDP sources can be forged, so flows do not use `permits`.
    flows: Arc<Semaphore>,
}

impl Sockets {
    /// Starts without sockets. Connections from `balancers` begin with a PROXY protocol header.
    pub fn new(current: Current, balancers: &[Cidr]) -> Self {
        let ((drain, _), (routed, _)) = (watch::channel(false), watch::channel(()));
        // The API server may be in this process, and needs file descriptors too.
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let max_connections = (files / 4).clamp(1, MAX_CONNECTIONS) as u32;
        let permits = Arc::new(Semaphore::new(max_connections as usize));
        Self {
            current,
            balancers: balancers.into(),
            workers: None,
            open: BTreeMap::new(),
            taken: BTreeSet::new(),
            retry: None,
            drain,
            routed,
            permits,
            max_connections,
            flows: Arc::new(Semaphore::new(max_connections.div_ceil(2) as usize)),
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
                self.flows.clone(),
            ));
            return Ok(acceptor);
        }
        let listener =
            bind(None, number, TcpListener::bind).await.map_err(|error| error.to_string())?;
        let tls = (protocol == Protocol::Tls).then(Tls::new).transpose()?;
        let workers = match &self.workers {
            Some(workers) => workers.clone(),
            None => {
                let workers = Workers::start().map_err(|error| error.to_string())?;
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
            permits: self.permits.clone(),
        };
        acceptor.spawn(place.accept(listener, workers));
        Ok(acceptor)
    }

    /// Stops accepting connections, and waits for requests in flight.
    pub async fn drain(mut self) {
        self.open.clear();
        self.drain.send_replace(true);
        let all = self.permits.acquire_many(self.max_connections);
        tokio::time::timeout(DRAIN, all).await.ok();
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

struct ListeningPort {
    port: Port,
    tls: Option<Arc<Tls>>,
    current: Current,
    balancers: Arc<[Cidr]>,
    drain: watch::Receiver<bool>,
    routed: watch::Receiver<()>,
    permits: Arc<Semaphore>,
}

impl ListeningPort {
    async fn accept(self, listener: TcpListener, workers: Arc<Workers>) {
        loop {
            let Ok(permit) = self.permits.clone().acquire_owned().await else { return };
            let (stream, client) = match listener.accept().await.and_then(|(stream, client)| {
                stream.set_nodelay(true)?;
                // The worker thread that gets the stream has its own reactor.
                Ok((stream.into_std()?, client))
            }) {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Most likely out of file descriptors, so wait for connections to close.
                    warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let client = SocketAddr::new(client.ip().to_canonical(), client.port());
            let local = stream.local_addr().ok().map(|local| local.ip().to_canonical());
            let tls = self.tls.clone();
            let open = Open {
                drain: self.drain.clone(),
                routed: self.routed.clone(),
                _permit: Arc::new(permit),
            };
            workers.spawn(|pool| {
                let arrival = AcceptedConnection {
                    port: (local, self.port),
                    client,
                    is_balanced: self.balancers.iter().any(|range| range.contains(client.ip())),
                    current: self.current.clone(),
                    pool,
                    open,
                };
                arrival.serve(stream, tls)
            });
        }
    }
}
