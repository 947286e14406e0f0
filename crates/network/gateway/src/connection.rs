//! A client connection: TLS termination if the port uses it, then HTTP/1.1 or HTTP/2; or
//! passthrough of the whole stream to an endpoint.

use std::net::{SocketAddr, TcpStream as StdStream};
use std::sync::Arc;
use std::time::Duration;

use knarr_gateway_core::{Backend, LocalPort, Protocol, Rule};
use knarr_http_client::{Filtered, UncleanClose};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tracing::debug;

use crate::Current;
use crate::accept::{ConnectionSlot, holder};
use crate::headers::Forwarded;
use crate::hold::Hold;
use crate::http_server::HttpServer;
use crate::keys::Tls;
use crate::pool::{EndpointStream, Pool};
use crate::preread::{Opening, Replayed};
use crate::proxy::{Handshake, Proxy};
use crate::quotas::{Holder, Slot};
use crate::resets::ResetOnDrop;
use crate::retransmissions::Acknowledged;
use crate::stalls::{LONG_STALL, WriteTimeout};
use crate::tls_writes::TlsWrites;

/// The timeout for the TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// The lifetime of a connection that only gets status 503.
const OVERFLOW: Duration = Duration::from_secs(10);

/// A connection to an endpoint, with its slot.
type Connected = (Acknowledged<EndpointStream>, Slot);

pub(crate) struct AcceptedConnection {
    pub(crate) port: LocalPort,
    pub(crate) client: SocketAddr,
    /// Whether the connection starts with a PROXY protocol header.
    pub(crate) is_balanced: bool,
    pub(crate) current: Current,
    pub(crate) pool: Arc<Pool>,
    pub(crate) open: Open,
}

/// A guard that counts a connection as open.
#[derive(Clone)]
pub(crate) struct Open {
    pub(crate) drain: watch::Receiver<bool>,
    /// Notified whenever the router is replaced.
    pub(crate) routed: watch::Receiver<()>,
    pub(crate) slot: Arc<ConnectionSlot>,
}

impl AcceptedConnection {
    /// Serves a connection to its end.
    pub(crate) async fn serve(mut self, stream: StdStream, tls: Option<Arc<Tls>>) {
        let Ok(stream) = TcpStream::from_std(stream) else { return };
        let mut opening = Opening::new(stream);
        if self.is_balanced {
            let header = tokio::time::timeout(HANDSHAKE, opening.balanced_client()).await;
            let Ok(Some(original_client)) = header else {
                return debug!(balancer = %self.client, "connection has no PROXY protocol header");
            };
            self.client = original_client.unwrap_or(self.client);

            // From here on, the connection counts towards its client's share.
            drop(self.open.slot);
            let holder = holder(&self.current, self.client.ip());
            let Some(slot) = ConnectionSlot::take(&self.pool.quotas, holder) else { return };
            self.open.slot = slot;
        }

        let is_overflow = self.open.slot.is_overflow;
        tokio::select! {
            () = self.serve_protocol(opening, tls) => {}
            () = tokio::time::sleep(OVERFLOW), if is_overflow => {}
        }
    }

    async fn serve_protocol(self, opening: Opening, tls: Option<Arc<Tls>>) {
        let client = self.client;
        let reset = opening.reset.clone();
        match (self.port.1.1, tls) {
            (Protocol::Tls, Some(tls)) => {
                // Boxed, so that an open connection does not keep the memory of this future.
                let handshake = Box::pin(self.begin_tls(opening, &tls));
                match tokio::time::timeout(HANDSHAKE, handshake).await {
                    Ok(Some(route)) => self.serve_tls(route, reset).await,
                    Ok(None) => debug!(%client, "TLS handshake failed"),
                    Err(_) => debug!(%client, "TLS handshake timed out"),
                }
            }
            (Protocol::Http, _) => self.http(opening.replay(), "http", None, reset).await,
            _ => self.join("", opening.replay(), reset).await,
        }
    }

    async fn begin_tls(&self, mut opening: Opening, tls: &Tls) -> Option<TlsRoute> {
        let name = opening.server_name().await?;
        let router = self.current.load_full();
        if !router.has_host(self.port, &name) {
            return None;
        }
        if router.stream(self.port, &name).is_some_and(|(_, is_passthrough)| is_passthrough) {
            return Some(TlsRoute::Passthrough(name, opening.replay()));
        }

        let clients = router.clients(self.port, &name).cloned();
        let config = tls.with(router.certificate(self.port, &name), clients.as_ref());
        let config = config
            .inspect_err(|error| {
                debug!(name, why = error, "failed to configure client certificate validation")
            })
            .ok()?;

        let stream = TlsAcceptor::from(config).accept(opening.replay()).await.ok()?;
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().into();
        let stream = TlsWrites::new(stream, self.pool.quotas.buffered_bytes.clone());
        Some(TlsRoute::Terminated(Handshake { name, clients, certificates }, Box::new(stream)))
    }

    async fn serve_tls(self, begun: TlsRoute, reset: ResetOnDrop) {
        match begun {
            TlsRoute::Passthrough(name, stream) => self.join(&name, stream, reset).await,
            TlsRoute::Terminated(handshake, stream) => {
                let is_stream = self.current.load().stream(self.port, &handshake.name).is_some();
                match is_stream {
                    true => self.join(&handshake.name, stream, reset).await,
                    false => self.http(stream, "https", Some(handshake), reset).await,
                }
            }
        }
    }

    /// Proxies the whole connection to an endpoint, chosen by the port and the SNI server name.
    /// A drain does not end it. Each peer gets a reset unless the other has closed its side.
    async fn join<S>(self, name: &str, stream: S, reset: ResetOnDrop)
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        if self.open.slot.is_overflow {
            return;
        }
        let quotas = &self.pool.quotas;
        let Ok(_request) = quotas.client_requests.acquire(self.open.slot.holder) else { return };
        let Some((rule, index, backend, turn)) = self.backend(name) else { return };
        let chosen = &rule.backends[index].name;
        let Ok(_slot) = quotas.backend_requests.acquire(Holder::Backend(chosen)) else { return };
        let _open = self.pool.traffic.count(&backend);

        let connected = match backend.wakes {
            true => {
                let hold = Hold::new(&self.pool, chosen, &rule, self.client.ip(), 0);
                Box::pin(self.connect_when_awake(hold, turn)).await
            }
            false => self.connect(&backend, turn).await,
        };
        let Some((endpoint, _connection)) = connected else { return };

        reset.arm();
        let mut client = WriteTimeout::new(Filtered(stream, UncleanClose), LONG_STALL);
        let mut endpoint = WriteTimeout::new(endpoint, LONG_STALL);
        if let Err(error) = copy_bidirectional(&mut client, &mut endpoint).await {
            debug!(client = %self.client, %error, "connection ended");
        }
    }

    /// The rule for a whole connection, the chosen backend with its index, and the connection's
    /// turn among the endpoints.
    fn backend(&self, name: &str) -> Option<(Arc<Rule>, usize, Arc<Backend>, u32)> {
        let router = self.current.load();
        let is_admitted = router.admits(self.port, name, self.client.ip());
        let (rule, _) = router.stream(self.port, name).filter(|_| is_admitted)?;
        let (share, turn) = self.pool.next_sample();
        let index = rule.backend(share)?;
        let backend = router.backend(&rule.backends[index].name)?;

        Some((rule.clone(), index, backend.clone(), turn))
    }

    async fn connect(&self, backend: &Backend, turn: u32) -> Option<Connected> {
        for (target, timeout) in self.pool.reachability.attempts(backend, turn, None) {
            let holder = Holder::Endpoint(target.address);
            let Ok(slot) = self.pool.quotas.backend_connections.acquire(holder) else { continue };
            if let Ok(endpoint) = self.pool.connect_stream(target, timeout).await {
                return Some((endpoint, slot));
            }
        }
        None
    }

    async fn connect_when_awake(&self, mut hold: Hold<'_>, turn: u32) -> Option<Connected> {
        loop {
            let backend = hold.backend().await.ok()?;
            if let Some(connected) = self.connect(&backend, turn).await {
                return Some(connected);
            }
            hold.pause(&backend).await.ok()?;
        }
    }

    async fn http<S>(
        self,
        stream: S,
        scheme: &'static str,
        handshake: Option<Handshake>,
        reset: ResetOnDrop,
    ) where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let Self { port, client, current, pool, open, .. } = self;
        let client = client.ip();
        let forwarded = Forwarded::new(client, port.1.0, scheme);
        let outdated = Arc::default();
        let proxy = Proxy { current, port, client, handshake, outdated, forwarded, pool, open };

        if let Err(error) = HttpServer::new(proxy, reset).serve(stream).await {
            debug!(%client, %error, "connection ended");
        }
    }
}

/// A connection to a TLS port, after its SNI was read.
enum TlsRoute {
    /// TLS passthrough.
    Passthrough(String, Replayed),
    Terminated(Handshake, Box<TlsWrites>),
}
