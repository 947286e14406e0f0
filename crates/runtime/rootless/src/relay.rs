//! Relays the cluster's outbound TCP and UDP through ordinary sockets of the host.
//!
//! They follow the host's routes and name servers, also when a VPN or another network changes them.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use knarr_net::{Handshake, Uplink};
use knarr_os::sync::lock;
use knarr_rootless_core::network::{DNS_PORT, Host, OFFLINE_HOST, destinations};
use knarr_rootless_core::syn::Syn;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::timeout;

use crate::machine::Machine;

/// The most TCP connections, and the most UDP flows. Further ones are dropped, and clients retry.
const MAX_FLOWS: usize = 4096;
/// How many more UDP flows there may be for DNS, so that other traffic cannot stop it.
const DNS_RESERVE: usize = 1024;
/// How long an attempt to connect lasts. A waiting client's next SYN starts another.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a client has to complete its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// conntrack's timeout for a UDP stream, and one that suffices for a DNS response.
const UDP_IDLE: Duration = Duration::from_secs(120);
const DNS_IDLE: Duration = Duration::from_secs(10);
/// The idle time before probes, which detect a deleted Pod or a lost network.
const KEEPALIVE: Duration = Duration::from_secs(60);
const MAX_DATAGRAM: usize = 1 << 16;
const COPY_BUFFER: usize = 32 << 10;
const MAX_RESOLV_CONF: u64 = 1 << 16;
/// Delay after a failed `accept`, for example when out of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// The host, as the supervisor sees it from inside the cluster's root.
pub(crate) struct LiveHost {
    /// The root directory of the host's mount namespace.
    pub(crate) root: File,
}

impl Host for LiveHost {
    fn resolv_conf(&self) -> String {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let mut text = String::new();
        let open = || {
            rustix::fs::openat2(
                &self.root,
                "etc/resolv.conf",
                flags,
                Mode::empty(),
                ResolveFlags::IN_ROOT,
            )
        };

        // A concurrent mount or rename fails the lookup of a link with `..` (openat2(2)).
        let opened =
            (0..1000).map(|_| open()).find(|it| !matches!(it, Err(rustix::io::Errno::AGAIN)));
        if let Some(Ok(file)) = opened {
            File::from(file).take(MAX_RESOLV_CONF).read_to_string(&mut text).ok();
        }
        text
    }

    fn loopback_ports(&self) -> String {
        fs::read_to_string(Machine::current().loopback_ports_file()).unwrap_or_default()
    }

    /// Connecting a datagram socket sends nothing.
    fn address(&self) -> Option<IpAddr> {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }
}

struct Relay {
    uplink: Uplink,
    host: LiveHost,
    /// The connections between their first SYN and the end of their handshake.
    opening: Mutex<HashMap<[SocketAddrV4; 2], oneshot::Sender<TcpStream>>>,
    /// The UDP flows by peer and destination.
    flows: Mutex<HashMap<(SocketAddr, SocketAddrV4), Arc<Flow>>>,
}

struct Flow {
    socket: UdpSocket,
    sent: Notify,
}

/// Relays forever.
pub(crate) async fn run(uplink: Uplink, host: LiveHost) {
    let relay =
        Arc::new(Relay { uplink, host, opening: Mutex::default(), flows: Mutex::default() });
    tokio::join!(relay.open_connections(), relay.accept_connections(), relay.send_datagrams());
}

/// A socket for a destination. One for the loopback is bound to that interface, by which the local
/// registry tells Pods from the user's own programs.
fn socket_for(to: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), None)?;
    if to.ip().is_loopback() {
        socket.bind_device(Some(b"lo"))?;
    }
    // The default source is 127.0.0.1, which servers trust more than the host's other addresses.
    if to.ip() == OFFLINE_HOST {
        socket.bind(&SocketAddr::new(OFFLINE_HOST, 0).into())?;
    }
    Ok(socket)
}

/// Warns only once, because the supervisor's log is not rotated.
fn warn_of_limit() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| tracing::warn!("dropping outbound traffic beyond {MAX_FLOWS} flows"));
}

async fn connect(destinations: Vec<SocketAddr>) -> Option<TcpStream> {
    for to in destinations {
        let socket = TcpSocket::from_std_stream(socket_for(to, Type::STREAM).ok()?.into());
        if let Ok(stream) = socket.connect(to).await {
            return Some(stream);
        }
    }
    None
}

/// Copies in both directions. A reset on one side resets the other.
async fn copy(mut inner: TcpStream, mut outer: TcpStream) -> io::Result<()> {
    for stream in [&inner, &outer] {
        stream.set_nodelay(true)?;
        SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    }
    let from = &mut inner;
    let to = &mut outer;
    if tokio::io::copy_bidirectional_with_sizes(from, to, COPY_BUFFER, COPY_BUFFER).await.is_err() {
        [&inner, &outer].into_iter().try_for_each(TcpStream::set_zero_linger)?;
    }
    Ok(())
}

impl Relay {
    async fn open_connections(self: &Arc<Self>) {
        let slots = Arc::new(Semaphore::new(MAX_FLOWS));
        loop {
            let Ok(packet) = self.uplink.next_syn().await else { continue };
            let Some(syn) = Syn::parse(&packet) else { continue };
            let is_retransmission = lock(&self.opening).contains_key(&syn.ends);
            if is_retransmission {
                continue;
            }

            let Ok(slot) = slots.clone().try_acquire_owned() else {
                warn_of_limit();
                continue;
            };

            let (send, accepted) = oneshot::channel();
            let relay = self.clone();
            lock(&self.opening).insert(syn.ends, send);
            tokio::spawn(async move {
                match relay.handshake(&syn, accepted).await {
                    Some((inner, outer)) => drop(copy(inner, outer).await),
                    None => drop(lock(&relay.opening).remove(&syn.ends)),
                }
                drop(slot);
            });
        }
    }

    /// Connects to the destination, and only then lets the client complete its handshake.
    async fn handshake(
        &self,
        syn: &Syn,
        accepted: oneshot::Receiver<TcpStream>,
    ) -> Option<(TcpStream, TcpStream)> {
        let destinations = destinations(syn.ends[1], &self.host);
        let outer = timeout(CONNECT_TIMEOUT, connect(destinations)).await.ok()?;
        let answer = if outer.is_some() { Handshake::Accept } else { Handshake::Refuse };
        self.uplink.answer(&syn.packet, answer).ok()?;
        let outer = outer?;
        Some((timeout(HANDSHAKE_TIMEOUT, accepted).await.ok()?.ok()?, outer))
    }

    async fn accept_connections(&self) {
        loop {
            let Ok((stream, ends)) = self.uplink.accept().await else {
                tokio::time::sleep(ACCEPT_DELAY).await;
                continue;
            };
            match ends.and_then(|ends| lock(&self.opening).remove(&ends)) {
                Some(waiting) => drop(waiting.send(stream)),
                None => drop(stream.set_zero_linger()),
            }
        }
    }

    async fn send_datagrams(self: &Arc<Self>) {
        let mut buffer = vec![0; MAX_DATAGRAM];
        loop {
            if let Ok((length, peer, Some(to))) = self.uplink.receive(&mut buffer).await
                && let Some(flow) = self.flow(peer, to)
            {
                flow.sent.notify_one();
                // As on any network, a datagram that does not fit is lost.
                SockRef::from(&flow.socket).send(&buffer[..length]).ok();
            }
        }
    }

    /// Finds or opens a flow.
    fn flow(self: &Arc<Self>, peer: SocketAddr, wanted: SocketAddrV4) -> Option<Arc<Flow>> {
        let mut flows = lock(&self.flows);
        if let Some(flow) = flows.get(&(peer, wanted)) {
            return Some(flow.clone());
        }
        let limit = if wanted.port() == DNS_PORT { MAX_FLOWS + DNS_RESERVE } else { MAX_FLOWS };
        if flows.len() >= limit {
            warn_of_limit();
            return None;
        }

        let to = *destinations(wanted, &self.host).first()?;
        let socket = socket_for(to, Type::DGRAM).ok()?;
        socket.connect(&to.into()).ok()?;
        let socket = UdpSocket::from_std(socket.into()).ok()?;
        let flow = Arc::new(Flow { socket, sent: Notify::new() });
        flows.insert((peer, wanted), flow.clone());

        let relay = self.clone();
        let task_flow = flow.clone();
        tokio::spawn(async move {
            let idle = if wanted.port() == DNS_PORT { DNS_IDLE } else { UDP_IDLE };
            while timeout(idle, relay.next_activity(&task_flow, peer)).await.is_ok() {}
            lock(&relay.flows).remove(&(peer, wanted));
        });
        Some(flow)
    }

    /// Returns when a flow has sent a datagram, or has received one and passed it to its peer.
    async fn next_activity(&self, flow: &Flow, peer: SocketAddr) {
        tokio::select! {
            () = flow.sent.notified() => return,
            _ = flow.socket.readable() => {}
        }
        let mut buffer = Vec::with_capacity(MAX_DATAGRAM);
        if flow.socket.try_recv_buf(&mut buffer).is_ok() {
            self.uplink.reply(&buffer, peer).await.ok();
        }
    }
}
