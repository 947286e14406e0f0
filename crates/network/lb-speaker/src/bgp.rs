//! BGP speakers: one task per router, which advertises addresses and reconnects when needed.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::{ObjectKey, Resource};
use knarr_client::Client;
use knarr_lb_speaker_core::Cluster;
use knarr_lb_speaker_core::bgp::{Ended, Problem, Routes, Session, Speaker};
use knarr_net::{HostNetwork, NetError, Network, sign_segments};
use knarr_network_api_core::bgp_peer::{BgpPeer, PASSWORDS};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

/// The timeout for connecting and writing to a router.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a router has to close the connection after a NOTIFICATION.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before reconnecting to a router.
const RETRY: Duration = Duration::from_secs(5);

/// The graceful restart time: how long a router keeps a restarting node's routes.
const RESTART_SECONDS: u16 = 120;
const SECRETS: Resource = Resource::new("v1", "secrets");

/// A command for a router's session.
#[derive(Clone, Debug, PartialEq)]
enum Directive {
    Routes {
        routes: Routes,
        is_last_resort: bool,
    },
    /// End the session, so that the router drops the routes at once.
    Shutdown,
    /// This node is stopping. With graceful restart, the router keeps the routes for a while.
    Restart,
}

impl Directive {
    fn is_last(&self) -> bool {
        !matches!(self, Self::Routes { .. })
    }
}

/// The source of BGP passwords.
#[derive(Clone)]
pub(crate) struct Passwords {
    pub(crate) client: Client,
    /// The runtime that the client runs on.
    pub(crate) runtime: Handle,
}

impl Passwords {
    /// Reads the current password under a key.
    async fn get(&self, key: String) -> io::Result<Vec<u8>> {
        let client = self.client.clone();
        let read = async move {
            let secret = client.get(SECRETS, &ObjectKey::new("kube-system", PASSWORDS)).await;
            let secret = secret.map_err(io::Error::other)?;
            let value = secret["data"][&key].as_str().and_then(|text| STANDARD.decode(text).ok());
            value.ok_or_else(|| io::Error::other(format!("Secret {PASSWORDS} has no key {key:?}")))
        };
        self.runtime.spawn(read).await?
    }
}

/// The routers, by name, to which this node's Pod CIDRs are advertised over an established session.
pub type PodRouters = watch::Sender<BTreeMap<String, IpAddr>>;

/// See [`knarr_lb_speaker_core::SpeakerStatus::failed_sessions`].
pub(crate) type FailedSessions = watch::Sender<BTreeMap<String, String>>;

/// This node's BGP sessions.
pub(crate) struct Speakers {
    passwords: Passwords,
    pod_routers: PodRouters,
    failed_sessions: FailedSessions,
    speakers: BTreeMap<String, SessionHandle>,
    /// The sessions that are closing, by router name.
    leaving: BTreeMap<String, SessionHandle>,
}

/// The task of one router's session.
struct SessionHandle {
    router: Router,
    directive: watch::Sender<Directive>,
    task: JoinSet<()>,
}

/// A router, and this node's settings for it.
#[derive(Clone, Debug)]
struct Router {
    name: String,
    peer: BgpPeer,
    node_addresses: Vec<IpAddr>,
    pod_routers: PodRouters,
    failed_sessions: FailedSessions,
}

impl Speakers {
    pub(crate) fn new(
        passwords: Passwords,
        pod_routers: PodRouters,
        failed_sessions: FailedSessions,
    ) -> Self {
        let (speakers, leaving) = Default::default();
        Self { passwords, pod_routers, failed_sessions, speakers, leaving }
    }

    /// Starts and stops sessions to match the routers, and updates their routes.
    pub(crate) fn reconcile(&mut self, cluster: &Cluster, is_last_resort: bool) {
        if !cluster.is_synced() {
            return;
        }

        let wanted: BTreeMap<&str, &BgpPeer> = cluster.routers().collect();
        // A changed router gets a new session. The old one ends, and its routes with it.
        let outdated = self.speakers.extract_if(.., |name, session| {
            wanted.get(&**name).is_none_or(|peer| **peer != session.router.peer)
                || session.router.node_addresses != cluster.addresses()
        });
        for (name, session) in outdated {
            session.directive.send_replace(Directive::Shutdown);
            self.leaving.insert(name, session);
        }
        self.leaving.retain(|_, session| session.task.try_join_next().is_none());

        let routes = cluster.routes();
        for (name, peer) in wanted {
            let session = self.speakers.entry(name.to_owned()).or_insert_with(|| {
                let node_addresses = cluster.addresses().to_vec();
                let router = Router {
                    name: name.to_owned(),
                    peer: peer.clone(),
                    node_addresses,
                    pod_routers: self.pod_routers.clone(),
                    failed_sessions: self.failed_sessions.clone(),
                };
                router.start(self.leaving.remove(name), self.passwords.clone())
            });

            let routes = routes.clone().into_iter().chain(cluster.pod_routes(peer)).collect();
            let directive = Directive::Routes { routes, is_last_resort };
            session.directive.send_if_modified(|current| {
                let differs = *current != directive;
                *current = directive;
                differs
            });
        }
    }

    /// Ends all sessions.
    pub(crate) async fn finish(self) {
        for speaking in self.speakers.values() {
            speaking.directive.send_replace(Directive::Restart);
        }
        for mut speaking in self.speakers.into_values().chain(self.leaving.into_values()) {
            speaking.task.join_next().await;
        }
    }
}

impl Router {
    /// Starts a session once the previous one has closed, because routers accept one connection per
    /// node.
    fn start(self, previous: Option<SessionHandle>, passwords: Passwords) -> SessionHandle {
        let nothing = Directive::Routes { routes: Routes::new(), is_last_resort: false };
        let (directive, directives) = watch::channel(nothing);
        let router = self.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            if let Some(mut previous) = previous {
                previous.task.join_next().await;
            }
            router.run_session(directives, passwords).await;
            router.clear_failure();
        });
        SessionHandle { router: self, directive, task }
    }

    async fn run_session(&self, mut directives: watch::Receiver<Directive>, passwords: Passwords) {
        while !directives.borrow().is_last() {
            let password = match &self.peer.password_key {
                Some(key) => passwords.get(key.clone()).await.map(Some),
                None => Ok(None),
            };
            let ended = match password {
                Ok(password) => self.run_connection(&mut directives, password.as_deref()).await,
                Err(error) => Err(error),
            };

            // A stopping node no longer changes its routes, so other nodes must not change theirs.
            if *directives.borrow() != Directive::Restart {
                self.pod_routers.send_if_modified(|routers| routers.remove(&self.name).is_some());
            }
            if directives.borrow().is_last() {
                return;
            }

            if let Err(error) = ended {
                self.report_failure(&error);
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY) => {}
                Ok(_) = directives.wait_for(Directive::is_last) => return,
            }
        }
    }

    /// Reports a failure, unless the last attempt ended in the same way.
    fn report_failure(&self, error: &io::Error) {
        let cause = error.to_string();
        let is_new = self.failed_sessions.send_if_modified(|failures| {
            failures.insert(self.name.clone(), cause.clone()).as_ref() != Some(&cause)
        });

        if is_new {
            let (name, address) = (&self.name, self.peer.address);
            let message = format!("BGP session with {name} at {address} failed: {cause}");
            HostNetwork::current().warn("BGPSessionFailed", message);
        }
    }

    fn clear_failure(&self) {
        self.failed_sessions.send_if_modified(|failures| failures.remove(&self.name).is_some());
    }

    /// Runs one connection to its end.
    async fn run_connection(
        &self,
        directives: &mut watch::Receiver<Directive>,
        password: Option<&[u8]>,
    ) -> io::Result<()> {
        let to = SocketAddr::new(self.peer.address, self.peer.port);
        let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if let Some(password) = password {
            sign_segments(&socket, to, password)?;
        }
        let stream = tokio::select! {
            connected = timeout(PATIENCE, socket.connect(to)) => connected??,
            Ok(_) = directives.wait_for(Directive::is_last) => return Ok(()),
        };
        stream.set_nodelay(true)?;

        let began = Instant::now();
        let local = stream.local_addr()?.ip();
        if let Err(error) = enable_forwarding(local).await {
            warn!(%error, "failed to enable forwarding; external traffic may not reach Pods");
        }

        let session = Session::new(self.speaker(local), began.elapsed());
        self.drive_session(stream, session, began, directives).await
    }

    /// Drives a session over its connection. The session's times are relative to `began`.
    async fn drive_session(
        &self,
        mut stream: TcpStream,
        mut session: Session,
        began: Instant,
        directives: &mut watch::Receiver<Directive>,
    ) -> io::Result<()> {
        directives.mark_changed();
        let mut buffer = [0; 4096];
        let mut is_established = false;

        loop {
            timeout(PATIENCE, stream.write_all(&session.take_output())).await??;
            if session.is_established() && !is_established {
                is_established = true;
                self.on_established();
            }

            let deadline = session.deadline().map(|deadline| began + deadline);
            let step = tokio::select! {
                length = stream.read(&mut buffer) => match length? {
                    0 => return Err(io::ErrorKind::ConnectionReset.into()),
                    length => session.receive(&buffer[..length], began.elapsed()),
                },
                Ok(()) = directives.changed() => match &*directives.borrow_and_update() {
                    Directive::Routes { routes, is_last_resort } => {
                        session.set_last_resort(*is_last_resort);
                        session.set_routes(routes);
                        Ok(())
                    }
                    Directive::Shutdown => Err(session.close(Problem::SHUTDOWN)),
                    Directive::Restart => Err(session.leave()),
                },
                () = sleep_until(deadline) => session.handle_timeout(began.elapsed()),
            };

            if let Err(ended) = step {
                let farewell = session.take_output();
                timeout(PATIENCE, stream.write_all(&farewell)).await??;
                if ended == Ended::ByUs(Problem::SHUTDOWN) && !farewell.is_empty() {
                    wait_for_close(&mut stream).await;
                }
                return Err(session_error(ended));
            }
        }
    }

    fn on_established(&self) {
        let name = self.name.clone();
        let address = self.peer.address;
        info!(router = name, %address, "BGP session established");
        self.clear_failure();
        if self.peer.advertise_pod_cidrs {
            self.pod_routers.send_modify(|routers| routers.extend([(name, address)]));
        }
    }

    /// The local BGP speaker for a connection from `local`. The next hop is `local`, or for the
    /// other IP family the node's first address.
    fn speaker(&self, local: IpAddr) -> Speaker {
        let other = self.node_addresses.iter().find(|ip| ip.is_ipv4() != local.is_ipv4());
        let next_hops: Vec<IpAddr> = [local].into_iter().chain(other.copied()).collect();
        let v4 = next_hops.iter().find_map(|ip| match ip {
            IpAddr::V4(v4) => Some(*v4),
            IpAddr::V6(_) => None,
        });

        Speaker {
            asn: self.peer.my_asn,
            peer_asn: self.peer.peer_asn,
            router_id: v4.unwrap_or_else(|| identifier(local)),
            hold_seconds: self.peer.hold_seconds,
            next_hops,
            restart_seconds: self.peer.graceful_restart.then_some(RESTART_SECONDS),
        }
    }
}

/// Lets the router close the connection after a NOTIFICATION. OpenBGPD overlooks one that arrives
/// together with the close, and keeps the routes as for a graceful restart.
async fn wait_for_close(stream: &mut TcpStream) {
    let mut buffer = [0; 4096];
    let closed = async { while let Ok(1..) = stream.read(&mut buffer).await {} };
    // The session is over in any case.
    timeout(CLOSE_TIMEOUT, closed).await.ok();
}

/// Enables forwarding on the link with this address, by which packets from routers arrive.
async fn enable_forwarding(local: IpAddr) -> Result<(), NetError> {
    let network = Network::open()?;
    let links = network.ethernet_links().await?;
    let link = links.iter().find(|link| link.has(local));
    link.map_or(Ok(()), |link| network.forward_from(&link.name))
}

/// The BGP identifier. Without IPv4, it is the end of the IPv6 address.
fn identifier(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(v4) => v4,
        IpAddr::V6(v6) => Ipv4Addr::from_bits((v6.to_bits() as u32).max(1)),
    }
}

fn session_error(ended: Ended) -> io::Error {
    io::Error::other(ended)
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
#[path = "bgp_tests.rs"]
mod tests;
