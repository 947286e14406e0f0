//! Layer 2 mode: announces addresses by ARP and NDP, and sends heartbeats to the other candidates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use knarr_lb_speaker_core::{
    Cluster, Contact, Duties, Health, HealthCheck, Heartbeat, Host, INTERVAL, Liveness,
    MAX_HEARTBEAT, Peer, Peers, Report, SpeakerStatus, Standing, Time,
};
use knarr_net::{EthernetLink, NearSocket, NetError, Network};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::bgp::FailedSessions;
use crate::pod_routes::RouteCheck;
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
    health_check: HealthCheck,
    /// The health of the last report.
    health: Health,
    are_rules_failing: watch::Receiver<bool>,
    route_check: RouteCheck,
    /// The input and the output of [`crate::api_check`].
    pub(crate) needs_api_check: watch::Sender<bool>,
    pub(crate) reaches_api: watch::Sender<Option<bool>>,
    /// For the status.
    pub(crate) failed_sessions: FailedSessions,
    duties: Duties,
    /// The addresses that it answers for.
    announced: BTreeSet<IpAddr>,
    /// Also changes at the first reconciliation, since the Node may have an outdated one.
    pub(crate) status: watch::Sender<Option<SpeakerStatus>>,
    /// The links that have a subnet, or one of the node's addresses.
    links: Vec<EthernetLink>,
    ports: BTreeMap<u32, Port>,
    frames: (mpsc::Sender<Frame>, mpsc::Receiver<Frame>),
    heartbeats: Option<(Peer, NearSocket)>,
    /// The time of the next reconciliation.
    next: Option<Instant>,
    /// When links were last read.
    links_read_at: Option<Instant>,
}

impl Announcer {
    pub(crate) fn new(
        are_rules_failing: watch::Receiver<bool>,
        route_check: RouteCheck,
    ) -> Result<Self, NetError> {
        Ok(Self {
            began: Instant::now(),
            network: Network::open()?,
            peers: Peers::default(),
            health_check: HealthCheck::default(),
            health: Health::Healthy,
            are_rules_failing,
            route_check,
            needs_api_check: watch::Sender::default(),
            reaches_api: watch::Sender::default(),
            failed_sessions: FailedSessions::default(),
            duties: Duties::default(),
            announced: BTreeSet::new(),
            status: watch::Sender::default(),
            links: Vec::new(),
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
        let has_changed = match event {
            Event::Frame((link, frame)) => {
                self.ports.get_mut(&link).is_some_and(|port| port.handle(&frame, now))
            }
            Event::Heartbeat(from, heartbeat) => {
                let is_candidate = self.duties.peers().any(|peer| peer.address == from);
                self.peers.receive_heartbeat(from, heartbeat, now) && is_candidate
            }
            Event::Tick => return self.reconcile(cluster).await,
        };
        if has_changed {
            self.schedule_reconcile();
        }
    }

    /// Whether BGP routers should prefer other nodes.
    pub(crate) fn is_last_resort(&self) -> bool {
        self.health_check.is_last_resort() || *self.are_rules_failing.borrow()
    }

    /// Tells the other candidates that this node is leaving.
    pub(crate) fn leave(&self) {
        self.send(&Heartbeat::Leaving, self.duties.peers());
    }

    fn send<'a>(&self, heartbeat: &Heartbeat, peers: impl Iterator<Item = &'a Peer>) {
        let Some((_, socket)) = &self.heartbeats else { return };
        let datagram = heartbeat.encode();
        for peer in peers {
            // An unreachable peer is not an error: its Node's status shows that.
            socket.send(&datagram, SocketAddr::new(peer.address, peer.port)).ok();
        }
    }

    fn send_heartbeats(&self, report: Report, now: Time) {
        self.send(&Heartbeat::Report(report), self.duties.peers());

        let may_be_earlier_release = |peer: &&Peer| {
            !matches!(self.peers.liveness(peer.address, now), Liveness::Reporting(_))
        };
        self.send(&Heartbeat::Alive, self.duties.successors.iter().filter(may_be_earlier_release));
    }

    /// Reconciles the announcements, and schedules the next run.
    async fn reconcile(&mut self, cluster: &Cluster) {
        self.next = None;
        if !cluster.is_synced() {
            return;
        }
        if !cluster.is_ready(cluster.node_name()) {
            // Stop announcing and tell the other nodes, which wait for this node's heartbeats to
            // end.
            self.leave();
        }

        let is_first = self.links_read_at.is_none();
        let have_links_changed = self.refresh_links(cluster).await;
        self.catch_up();
        let now = self.now();
        let (report, contact) = self.report(cluster, now);

        let duties = Duties::of(cluster, &self.peers, &report, contact, now);
        let has_changed = duties != self.duties;
        self.duties = duties;
        self.peers.retain(|ip| self.duties.peers().any(|peer| peer.address == ip));

        if has_changed || have_links_changed {
            self.assign_ports(cluster, now);
        }
        self.announce(now);

        let has_duties = self.duties != Duties::default();
        let failed_sessions = self.failed_sessions.borrow().clone();
        let status = (has_duties || !failed_sessions.is_empty())
            .then(|| SpeakerStatus::new(&self.announced, &report, failed_sessions));
        self.status.send_if_modified(|old| std::mem::replace(old, status) != *old || is_first);

        if !has_duties {
            self.heartbeats = None;
            // A node that comes back must not take the time away for a silence of its peers.
            self.health_check = HealthCheck::default();
            self.needs_api_check.send_replace(false);
            return;
        }
        if has_changed || have_links_changed {
            self.listen(cluster.peer(cluster.node_name()));
        }
        self.send_heartbeats(report, now);
        self.next = Some(Instant::now() + self.pause(now));
    }

    fn report(&mut self, cluster: &Cluster, now: Time) -> (Report, Contact) {
        let live = self.links.iter().filter(|link| link.has_carrier);
        let host = Host {
            live_networks: &Vec::from_iter(live.flat_map(EthernetLink::networks)),
            are_rules_failing: *self.are_rules_failing.borrow(),
            lacks_route: self.route_check.lacks_route(cluster),
            reaches_api: *self.reaches_api.borrow(),
        };

        let (report, contact) = self.health_check.report(cluster, &self.peers, host, now);
        let is_needed = self.health_check.needs_api_check();
        self.needs_api_check.send_if_modified(|old| std::mem::replace(old, is_needed) != is_needed);
        if std::mem::replace(&mut self.health, report.health) != report.health {
            info!(health = ?report.health, "this node's rank for load balancer addresses changed");
        }
        (report, contact)
    }

    /// Sends the announcements and probes that are due.
    fn announce(&mut self, now: Time) {
        for port in self.ports.values_mut() {
            let due = port.layer2.due(now);
            port.send_all(due);
        }

        let announced = self.ports.values().flat_map(|port| port.layer2.addresses()).collect();
        let before = std::mem::replace(&mut self.announced, announced);
        for address in self.announced.difference(&before) {
            info!(%address, "started announcing the address");
        }
        for address in before.difference(&self.announced) {
            info!(%address, "stopped announcing the address");
        }
    }

    /// The time until the next reconciliation without an event.
    fn pause(&self, now: Time) -> Duration {
        let is_alone = self.duties.peers().next().is_none();
        let due = self.ports.values().filter_map(Port::deadline).min();
        let due = due.map_or(LOOK, |due| due.saturating_sub(now));
        if is_alone { due.min(LOOK) } else { due.min(INTERVAL) }
    }

    /// Reads the queued heartbeats first, so that this process's own delay does not make peers seem
    /// dead.
    fn catch_up(&mut self) {
        let now = self.now();
        let mut buffer = [0; MAX_HEARTBEAT];
        while let Some((_, socket)) = &self.heartbeats
            && let Some((length, from)) = socket.try_receive(&mut buffer)
        {
            if let Some(heartbeat) = Heartbeat::decode(&buffer[..length]) {
                self.peers.receive_heartbeat(from, heartbeat, now);
            }
        }
    }

    /// Reads the links if one has changed, or after [`LOOK`]. Returns whether it has.
    async fn refresh_links(&mut self, cluster: &Cluster) -> bool {
        let mut is_current = self.links_read_at.is_some_and(|read_at| read_at.elapsed() < LOOK);
        for link in &self.links {
            is_current = is_current && self.network.is_unchanged(link).await.unwrap_or(false);
        }
        if is_current {
            return false;
        }

        match self.network.ethernet_links().await {
            Ok(mut links) => {
                let is_own =
                    |link: &EthernetLink| cluster.addresses().iter().any(|it| link.has(*it));
                links.retain(|link| link.networks().next().is_some() || is_own(link));
                self.links = links;
                self.links_read_at = Some(Instant::now());
                true
            }
            Err(error) => {
                warn!(%error, "failed to list network interfaces");
                false
            }
        }
    }

    /// Assigns the addresses to their links.
    fn assign_ports(&mut self, cluster: &Cluster, now: Time) {
        let mut wanted = BTreeMap::<u32, BTreeMap<IpAddr, Standing>>::new();
        for (address, standing) in &self.duties.addresses {
            match link_for(&self.links, cluster.addresses(), *address) {
                Some(link) => _ = wanted.entry(link.index).or_default().insert(*address, *standing),
                None => warn!(%address, "no interface to announce the address on"),
            }
        }

        // A new port announces its addresses again, as a link that regains its carrier needs.
        let is_same = |port: &Port| self.links.contains(&port.link);
        self.ports.retain(|index, port| wanted.contains_key(index) && is_same(port));
        for link in &self.links {
            let Some(addresses) = wanted.get(&link.index) else { continue };
            if !self.ports.contains_key(&link.index)
                && let Err(error) = self.network.forward_from(&link.name)
            {
                warn!(%error, "failed to enable forwarding; external traffic may not reach Pods");
            }

            let port = self.ports.entry(link.index).or_insert_with(|| Port::new(link.clone()));
            if let Err(error) = port.set(addresses, now, &self.frames.0) {
                warn!(link = link.name, %error, "failed to announce addresses on an interface");
            }
        }
    }

    /// Listens for heartbeats on this node's peer address.
    fn listen(&mut self, local: Option<Peer>) {
        if self.heartbeats.as_ref().map(|(peer, _)| *peer) == local {
            return;
        }
        self.heartbeats = None;
        let Some(local) = local else { return };
        let Some(link) = self.links.iter().find(|link| link.has(local.address)) else { return };
        match NearSocket::bind(SocketAddr::new(local.address, local.port), &link.name) {
            Ok(socket) => self.heartbeats = Some((local, socket)),
            Err(error) => warn!(%error, "failed to start heartbeats; failover will be slow"),
        }
    }
}

async fn receive_heartbeat(socket: Option<&(Peer, NearSocket)>) -> (IpAddr, Heartbeat) {
    let Some((_, socket)) = socket else { return std::future::pending().await };
    let mut buffer = [0; MAX_HEARTBEAT];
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
