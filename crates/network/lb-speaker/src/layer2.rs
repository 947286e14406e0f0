//! Layer 2 mode: announces addresses by ARP and NDP, and sends heartbeats to the nodes that would
//! take over.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use knarr_lb_speaker_core::{Cluster, Duties, Heartbeat, INTERVAL, Peer, Peers, Time};
use knarr_net::{EthernetLink, NearSocket, NetError, Network};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::port::{Frame, Port};

/// The capacity of the queue of received frames.
const MAX_FRAMES: usize = 256;
/// The interval at which links and their addresses are read again.
const LOOK: Duration = Duration::from_secs(5);

/// An input of the announcer.
pub(crate) enum Event {
    /// A frame was received.
    Frame(Frame),
    /// A node's heartbeat.
    Heartbeat(IpAddr, Heartbeat),
    /// The next reconciliation is due.
    Tick,
}

/// The addresses that a node announces on its links.
pub(crate) struct Announcer {
    began: Instant,
    network: Network,
    peers: Peers,
    duties: Duties,
    ports: BTreeMap<u32, Port>,
    frames: (mpsc::Sender<Frame>, mpsc::Receiver<Frame>),
    heartbeats: Option<(Peer, NearSocket)>,
    /// The time of the next reconciliation.
    next: Option<Instant>,
    /// When links were last read.
    links_read_at: Option<Instant>,
}

impl Announcer {
    pub(crate) fn new() -> Result<Self, NetError> {
        Ok(Self {
            began: Instant::now(),
            network: Network::open()?,
            peers: Peers::default(),
            duties: Duties::default(),
            ports: BTreeMap::new(),
            frames: mpsc::channel(MAX_FRAMES),
            heartbeats: None,
            next: None,
            links_read_at: None,
        })
    }

    fn now(&self) -> Time {
        self.began.elapsed()
    }

    /// Schedules a reconciliation now, because the cluster has changed.
    pub(crate) fn schedule_reconcile(&mut self) {
        self.next = Some(Instant::now());
    }

    /// The next event. Safe to cancel.
    pub(crate) async fn next(&mut self) -> Event {
        let next = self.next;
        let tick = async {
            match next {
                Some(next) => tokio::time::sleep_until(next).await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            Some(frame) = self.frames.1.recv() => Event::Frame(frame),
            (from, heartbeat) = receive_heartbeat(self.heartbeats.as_ref()) => {
                Event::Heartbeat(from, heartbeat)
            }
            () = tick => Event::Tick,
        }
    }

    pub(crate) async fn handle(&mut self, event: Event, cluster: &Cluster) {
        let now = self.now();
        match event {
            Event::Frame((link, frame)) => {
                if let Some(port) = self.ports.get_mut(&link) {
                    port.handle(&frame);
                }
            }
            Event::Heartbeat(from, heartbeat) => {
                let was_alive = self.peers.is_alive(from, now);
                self.peers.receive_heartbeat(from, heartbeat, now);
                if was_alive != self.peers.is_alive(from, now) {
                    self.schedule_reconcile();
                }
            }
            Event::Tick => self.reconcile(cluster).await,
        }
    }

    /// Tells the successors that this node is leaving.
    pub(crate) fn leave(&self) {
        self.send_heartbeat(Heartbeat::Leaving);
    }

    fn send_heartbeat(&self, heartbeat: Heartbeat) {
        let Some((_, socket)) = &self.heartbeats else { return };
        for peer in &self.duties.successors {
            // An unreachable peer is not an error: its Node's status shows that.
            socket.send(&heartbeat.encode(), SocketAddr::new(peer.address, peer.port)).ok();
        }
    }

    /// Reconciles the announcements, and schedules the next run.
    async fn reconcile(&mut self, cluster: &Cluster) {
        self.next = None;
        if !cluster.is_synced() {
            return;
        }

        self.catch_up();
        let now = self.now();
        if !cluster.is_ready(cluster.node_name()) {
            // Stop announcing and tell the other nodes, which wait for this node's heartbeats to
            // end.
            self.leave();
        }

        let duties = Duties::of(cluster, &self.peers, now);
        let has_changed = duties != self.duties;
        for address in duties.addresses.difference(&self.duties.addresses) {
            info!(%address, "started announcing the address");
        }
        for address in self.duties.addresses.difference(&duties.addresses) {
            info!(%address, "stopped announcing the address");
        }
        self.duties = duties;

        if self.duties == Duties::default() {
            self.ports.clear();
            self.heartbeats = None;
            return;
        }

        let expected = |ip| self.duties.predecessors.iter().any(|peer| peer.address == ip);
        self.peers.retain(expected);
        if has_changed || self.links_read_at.is_none_or(|looked| looked.elapsed() >= LOOK) {
            self.refresh_links(cluster, now).await;
        }

        self.send_heartbeat(Heartbeat::Alive);
        self.ports.values_mut().for_each(|port| port.announce(now));
        self.next = Some(Instant::now() + self.pause(now));
    }

    /// The time until the next reconciliation without an event.
    fn pause(&self, now: Time) -> Duration {
        let is_alone = self.duties.successors.is_empty() && self.duties.predecessors.is_empty();
        let due = self.ports.values().filter_map(Port::deadline).min();
        let due = due.map_or(LOOK, |due| due.saturating_sub(now));
        if is_alone { due.min(LOOK) } else { due.min(INTERVAL) }
    }

    /// Reads the queued heartbeats first, so that this process's own delay does not make peers seem
    /// dead.
    fn catch_up(&mut self) {
        let now = self.now();
        let mut buffer = [0; 16];
        while let Some((_, socket)) = &self.heartbeats
            && let Some((length, from)) = socket.try_receive(&mut buffer)
        {
            if let Some(heartbeat) = Heartbeat::decode(&buffer[..length]) {
                self.peers.receive_heartbeat(from, heartbeat, now);
            }
        }
    }

    /// Assigns the addresses to their links.
    async fn refresh_links(&mut self, cluster: &Cluster, now: Time) {
        let links = match self.network.ethernet_links().await {
            Ok(links) => links,
            Err(error) => return warn!(%error, "failed to list network interfaces"),
        };
        self.links_read_at = Some(Instant::now());
        let node_addresses = cluster.addresses();
        self.listen(cluster.peer(cluster.node_name()), &links);

        let mut wanted = BTreeMap::<u32, BTreeSet<IpAddr>>::new();
        for address in &self.duties.addresses {
            match link_for(&links, node_addresses, *address) {
                Some(link) => drop(wanted.entry(link.index).or_default().insert(*address)),
                None => warn!(%address, "no interface to announce the address on"),
            }
        }

        let is_same = |port: &Port| links.contains(&port.link);
        self.ports.retain(|index, port| wanted.contains_key(index) && is_same(port));
        for link in links {
            let Some(addresses) = wanted.get(&link.index) else { continue };
            if !self.ports.contains_key(&link.index)
                && let Err(error) = self.network.forward_from(&link.name)
            {
                warn!(%error, "failed to enable forwarding; external traffic may not reach Pods");
            }

            let name = link.name.clone();
            let port = self.ports.entry(link.index).or_insert_with(|| Port::new(link));
            if let Err(error) = port.set(addresses, now, &self.frames.0) {
                warn!(link = name, %error, "failed to announce addresses on an interface");
            }
        }
    }

    /// Listens for heartbeats on this node's peer address.
    fn listen(&mut self, local: Option<Peer>, links: &[EthernetLink]) {
        if self.heartbeats.as_ref().map(|(peer, _)| *peer) == local {
            return;
        }
        self.heartbeats = None;
        let Some(local) = local else { return };
        let Some(link) = links.iter().find(|link| link.has(local.address)) else { return };
        match NearSocket::bind(SocketAddr::new(local.address, local.port), &link.name) {
            Ok(socket) => self.heartbeats = Some((local, socket)),
            Err(error) => warn!(%error, "failed to start heartbeats; failover will be slow"),
        }
    }
}

async fn receive_heartbeat(socket: Option<&(Peer, NearSocket)>) -> (IpAddr, Heartbeat) {
    let Some((_, socket)) = socket else { return std::future::pending().await };
    let mut buffer = [0; 16];
    loop {
        // An error refers to a datagram that was sent earlier.
        if let Ok((length, from)) = socket.receive(&mut buffer).await
            && let Some(heartbeat) = Heartbeat::decode(&buffer[..length])
        {
            return (from, heartbeat);
        }
    }
}

/// The link whose subnet has an address, or else the link with the node's own address.
fn link_for<'a>(
    links: &'a [EthernetLink],
    node_addresses: &[IpAddr],
    address: IpAddr,
) -> Option<&'a EthernetLink> {
    let near = links.iter().filter_map(|link| Some((link.nearness(address)?, link)));
    let near = near.max_by_key(|(nearness, _)| *nearness).map(|(_, link)| link);
    near.or_else(|| links.iter().find(|link| node_addresses.iter().any(|ip| link.has(*ip))))
}
