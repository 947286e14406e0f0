//! Serves the traffic of the listening sockets.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_gateway_core::{Capacity, LocalPort, Protocol};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::accept::ListeningPort;
use crate::keys::Tls;
use crate::listeners::Bound;
use crate::quotas::Quotas;
use crate::workers::Workers;
use crate::{Current, datagrams};

/// The proxy's acceptors and workers.
pub struct Sockets {
    current: Current,
    balancers: Arc<[Cidr]>,
    workers: Option<Arc<Workers>>,
    acceptors: BTreeMap<LocalPort, JoinSet<()>>,
    drain: watch::Sender<bool>,
    routed: watch::Sender<()>,
    quotas: Arc<Quotas>,
}

impl Sockets {
    /// Starts without sockets. Connections from `balancers` begin with a PROXY protocol header.
    pub fn new(current: Current, balancers: &[Cidr], capacity: Capacity) -> Self {
        Self {
            current,
            balancers: balancers.into(),
            workers: None,
            acceptors: BTreeMap::new(),
            drain: watch::Sender::default(),
            routed: watch::Sender::default(),
            quotas: Quotas::new(capacity),
        }
    }

    /// Accepts from these sockets, and no others. Call it after each change of the router.
    pub async fn serve(&mut self, bound: &Bound) -> io::Result<()> {
        self.routed.send_replace(());
        self.close_except(bound).await;

        for (port, socket) in bound {
            if !self.acceptors.contains_key(port) {
                let acceptor = self.accept(*port, socket.try_clone()?)?;
                self.acceptors.insert(*port, acceptor);
            }
        }
        Ok(())
    }

    async fn close_except(&mut self, kept: &Bound) {
        let closed = self.acceptors.extract_if(.., |port, _| !kept.contains_key(port));
        for (_, mut acceptor) in Vec::from_iter(closed) {
            acceptor.shutdown().await;
        }
    }

    fn accept(&mut self, port: LocalPort, socket: OwnedFd) -> io::Result<JoinSet<()>> {
        let (_, (_, protocol)) = port;
        let current = self.current.clone();
        let quotas = self.quotas.clone();
        if protocol == Protocol::Udp {
            let socket = UdpSocket::from_std(socket.into())?;
            return Ok(JoinSet::from_iter([datagrams::serve(socket, port, current, quotas)]));
        }

        let workers = match &self.workers {
            Some(workers) => workers.clone(),
            None => self.workers.insert(Arc::new(Workers::start(&quotas)?)).clone(),
        };
        let listening = ListeningPort {
            port: port.1,
            tls: (protocol == Protocol::Tls)
                .then(Tls::new)
                .transpose()
                .map_err(io::Error::other)?,
            current,
            balancers: self.balancers.clone(),
            drain: self.drain.subscribe(),
            routed: self.routed.subscribe(),
            quotas,
        };
        Ok(JoinSet::from_iter([listening.accept(TcpListener::from_std(socket.into())?, workers)]))
    }

    /// Returns once each worker has run. Fails if an acceptor or a worker has died.
    pub(crate) async fn probe(&mut self) -> io::Result<()> {
        for acceptor in self.acceptors.values_mut() {
            acceptor.try_join_next().transpose()?;
        }

        match &self.workers {
            Some(workers) => workers.probe().await,
            None => Ok(()),
        }
    }

    pub(crate) async fn stop_accepting(&mut self) {
        self.close_except(&Bound::new()).await;
    }

    /// Stops accepting connections, and waits for requests in flight.
    pub async fn drain(mut self, timeout: Duration) {
        self.stop_accepting().await;
        self.drain.send_replace(true);
        tokio::time::timeout(timeout, self.drain.closed()).await.ok();

        if let Some(workers) = self.workers.and_then(Arc::into_inner) {
            tokio::task::spawn_blocking(|| workers.end()).await.ok();
        }
    }
}
