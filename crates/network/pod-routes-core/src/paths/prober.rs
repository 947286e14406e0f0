//! Schedules probes, and selects each path's transport from the replies.
//!
//! Invariant: a path changes its transport only after a reply over the other one. Silence changes
//! nothing, because the peer's knarr may be restarting while its Pods run, and a firewall may block
//! the tunnel. A new path starts with a direct route, as in releases without probes.
//!
//! Times are durations since any fixed instant.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::net::IpAddr;
use core::time::Duration;

use knarr_api_core::ip::Cidr;

use super::{Path, PathReport, PathState, PodRouting, Probe, ProbeKind, Transport};

/// The time between attempts while a path is in doubt.
const RETRY: Duration = Duration::from_millis(300);
/// The interval of routine attempts in a small cluster.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// With many paths the interval grows, so that routine probes do not fill the neighbour table.
const INTERVAL_PER_PATH: Duration = Duration::from_millis(200);
/// At most this many attempts are made per [`BATCH_INTERVAL`].
const BATCH_SIZE: usize = 10;
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// The attempts that only the fallback must answer before a path uses it.
const FALLBACK_THRESHOLD: u32 = 3;
/// The same once the preferred transport has worked, so that packet loss moves no route.
const CONFIRMED_FALLBACK_THRESHOLD: u32 = 10;
/// The consecutive replies over the preferred transport before a path leaves a working fallback.
const RECOVERY_THRESHOLD: u32 = 3;
/// The unanswered attempts after which a path counts as down.
const DOWN_THRESHOLD: u32 = 10;

/// The prober's input to the route plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The Pod CIDRs to route through the tunnel.
    pub tunnelled: BTreeSet<Cidr>,
    /// Whether probes need the tunnel's link.
    pub probes_tunnel: bool,
}

impl Selection {
    pub(crate) fn transport(&self, pods: Cidr) -> Transport {
        if self.tunnelled.contains(&pods) { Transport::Tunnel } else { Transport::Direct }
    }
}

/// The probe state of one path.
#[derive(Debug)]
struct Session {
    path: Path,
    transport: Transport,
    due: Duration,
    /// The offset of its routine attempts within the interval, which spreads them evenly.
    phase: Duration,
    /// Whether the preferred transport has ever answered.
    is_confirmed: bool,
    /// Attempts since the last reply over the preferred transport, with the one in flight.
    preferred_misses: u32,
    /// Consecutive replies over the preferred transport, while the fallback is in use.
    recovery_replies: u32,
    /// The fallback's replies since the preferred transport was last selected.
    fallback_replies: u32,
    /// Attempts since the last reply of any kind, with the one in flight.
    misses: u32,
}

impl Session {
    fn new(path: Path, transport: Transport, now: Duration) -> Self {
        Self {
            transport: path.routing.transport(transport),
            path,
            due: now,
            phase: Duration::ZERO,
            is_confirmed: false,
            preferred_misses: 0,
            recovery_replies: 0,
            fallback_replies: 0,
            misses: 0,
        }
    }

    /// The time of the next routine attempt.
    fn next_turn(&self, now: Duration, interval: Duration) -> Duration {
        let since_last = (now + interval - self.phase).as_nanos() % interval.as_nanos();
        now + interval - Duration::from_nanos(since_last as u64)
    }

    fn is_down(&self) -> bool {
        self.misses > DOWN_THRESHOLD
    }

    /// The transports to probe, the preferred one first.
    fn probed_transports(&self) -> impl Iterator<Item = Transport> {
        let fallback = self.path.routing.fallback().filter(|_| self.preferred_misses > 1);
        [self.path.routing.preferred()].into_iter().chain(fallback)
    }

    /// Behind a router, the peer may lose its session at any time, and says so through the tunnel.
    fn probes_tunnel(&self) -> bool {
        self.path.router.is_some()
            || self.probed_transports().any(|transport| transport == Transport::Tunnel)
    }

    fn probe(&self, kind: ProbeKind, transport: Transport, token: u64) -> (IpAddr, Probe) {
        let source = self.path.own_pods.network();
        let destination = self.path.pods.network();
        (self.path.hop(transport), Probe { source, destination, kind, transport, token })
    }

    fn record_reply(&mut self, transport: Transport) {
        if transport == self.path.routing.preferred() {
            self.record_preferred_reply();
        } else if self.path.routing.fallback().is_some() && self.misses > 0 {
            self.fallback_replies = self.fallback_replies.saturating_add(1);
            self.misses = 0;

            let threshold =
                if self.is_confirmed { CONFIRMED_FALLBACK_THRESHOLD } else { FALLBACK_THRESHOLD };
            if self.fallback_replies >= threshold {
                self.transport = transport;
            }
        }
    }

    fn record_preferred_reply(&mut self) {
        let preferred = self.path.routing.preferred();
        let uses_working_fallback = self.transport != preferred
            && self.fallback_replies > 0
            && self.misses <= FALLBACK_THRESHOLD;

        // A duplicate reply does not count.
        self.recovery_replies += u32::from(self.preferred_misses > 0);
        self.preferred_misses = 0;
        self.misses = 0;
        if uses_working_fallback && self.recovery_replies < RECOVERY_THRESHOLD {
            return;
        }

        self.transport = preferred;
        self.is_confirmed = true;
        self.recovery_replies = 0;
        self.fallback_replies = 0;
    }

    /// Whether the next attempt can wait for the routine interval.
    fn is_settled(&self) -> bool {
        match self.transport == self.path.routing.preferred() {
            true => self.preferred_misses == 0 && !self.path.is_session_down,
            false => self.fallback_replies >= FALLBACK_THRESHOLD,
        }
    }

    /// How soon to probe after the peer's request, if that contradicts this end's state. This keeps
    /// the ends in step, however long the interval is.
    fn delay_after_request(&self, transport: Transport) -> Option<Duration> {
        let differs = transport != self.transport;
        if differs && transport == self.path.routing.preferred() {
            return Some(Duration::ZERO);
        }
        (differs || self.is_down()).then_some(RETRY)
    }

    /// `None` for a direct route that needs no explanation.
    fn state(&self) -> Option<PathState> {
        Some(match (self.path.routing, self.transport) {
            (PodRouting::Direct, _) if self.is_down() => PathState::DirectDown,
            (PodRouting::Vxlan, _) if self.is_down() => PathState::TunnelDown,
            _ if self.is_down() => PathState::Down,
            (PodRouting::Auto, Transport::Tunnel) => PathState::TunnelFallback,
            (_, Transport::Tunnel) => PathState::Tunnel,
            (PodRouting::PreferVxlan, _) if self.is_settled() => PathState::DirectFallback,
            _ => return None,
        })
    }

    /// What [`Prober::poll_change`] depends on.
    fn summary(&self) -> (Transport, bool, Option<PathState>) {
        (self.transport, self.probes_tunnel(), self.state())
    }
}

/// Probes all paths of a node. Its methods return probes to send, each with its next hop.
#[derive(Debug)]
pub struct Prober {
    token: u64,
    /// The previous process's selection, until the first paths are set.
    inherited: Selection,
    /// By the network address of the peer's Pod CIDR.
    sessions: BTreeMap<IpAddr, Session>,
    /// The sessions by the time of their next attempt.
    queue: BTreeSet<(Duration, IpAddr)>,
    next_batch: Duration,
    has_changed: bool,
}

impl Prober {
    /// `token` must be unpredictable. `inherited` describes the routes that the kernel has.
    pub fn new(token: u64, inherited: Selection) -> Self {
        Self {
            token,
            inherited,
            sessions: BTreeMap::new(),
            queue: BTreeSet::new(),
            next_batch: Duration::ZERO,
            has_changed: false,
        }
    }

    /// Replaces the set of paths. A path that stays keeps its transport.
    pub fn set_paths(&mut self, paths: &[Path], now: Duration) {
        let inherited = core::mem::take(&mut self.inherited);
        let mut previous = core::mem::take(&mut self.sessions);

        for path in paths {
            let session = match previous.remove(&path.pods.network()) {
                Some(session) if session.path == *path => session,
                Some(session) => Session::new(path.clone(), session.transport, now),
                None => Session::new(path.clone(), inherited.transport(path.pods), now),
            };
            self.sessions.insert(path.pods.network(), session);
        }

        // Spread the paths' probes over time.
        for (session, index) in self.sessions.values_mut().zip(0..) {
            session.phase = INTERVAL_PER_PATH * index;
        }

        self.queue = self.sessions.iter().map(|(key, session)| (session.due, *key)).collect();
        self.has_changed = true;
    }

    /// When to call [`Self::handle_timeout`].
    pub fn deadline(&self) -> Option<Duration> {
        self.queue.first().map(|(due, _)| self.next_batch.max(*due))
    }

    /// Returns the requests that are due. If the caller lacks the buffers for one, it must drop the
    /// rest too, or a fallback would be tested alone.
    pub fn handle_timeout(&mut self, now: Duration) -> Vec<(IpAddr, Probe)> {
        if now < self.next_batch {
            return Vec::new();
        }
        self.next_batch = now + BATCH_INTERVAL;

        let due = self.queue.iter().take(BATCH_SIZE).filter(|(due, _)| *due <= now);
        let keys: Vec<IpAddr> = due.map(|(_, key)| *key).collect();
        let interval = self.interval();
        let token = self.token;

        let mut requests = Vec::new();
        for key in keys {
            self.update(key, |session| {
                // A request counts as a miss until its reply arrives. A miss ends a recovery.
                if session.preferred_misses > 0 {
                    session.recovery_replies = 0;
                }
                session.misses = session.misses.saturating_add(1);
                session.preferred_misses = session.preferred_misses.saturating_add(1);
                session.due =
                    if session.is_down() { session.next_turn(now, interval) } else { now + RETRY };

                let request = |transport| session.probe(ProbeKind::Request, transport, token);
                requests.extend(session.probed_transports().map(request));
            });
        }
        requests
    }

    /// Handles a received probe, and returns the reply to a peer's request.
    pub fn handle_probe(&mut self, probe: &Probe, now: Duration) -> Option<(IpAddr, Probe)> {
        let session = self.sessions.get(&probe.source)?;
        if probe.destination != session.path.own_pods.network() {
            return None;
        }

        if probe.kind == ProbeKind::Request {
            let reply = session.probe(ProbeKind::Reply, probe.transport, probe.token);
            if let Some(delay) = session.delay_after_request(probe.transport) {
                self.update(probe.source, |session| session.due = session.due.min(now + delay));
            }
            return Some(reply);
        }

        if probe.token == self.token {
            let interval = self.interval();
            self.update(probe.source, |session| {
                session.record_reply(probe.transport);
                session.due = if session.is_settled() && session.recovery_replies == 0 {
                    session.next_turn(now, interval)
                } else {
                    now + RETRY
                };
            });
        }
        None
    }

    /// The selection and the report, if they may have changed since the last call.
    pub fn poll_change(&mut self) -> Option<(Selection, PathReport)> {
        if !core::mem::take(&mut self.has_changed) {
            return None;
        }

        let mut selection = Selection::default();
        let mut report = PathReport::default();
        for session in self.sessions.values() {
            selection.probes_tunnel |= session.probes_tunnel();
            if session.transport == Transport::Tunnel {
                selection.tunnelled.insert(session.path.pods);
            }
            if let Some(state) = session.state() {
                report.insert(state, &session.path.node, session.path.pods.family());
            }
        }
        Some((selection, report))
    }

    fn interval(&self) -> Duration {
        MIN_INTERVAL.max(INTERVAL_PER_PATH * self.sessions.len() as u32)
    }

    /// Changes a session, and keeps the queue consistent with it.
    fn update(&mut self, key: IpAddr, change: impl FnOnce(&mut Session)) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let before = session.summary();
        self.queue.remove(&(session.due, key));

        change(session);

        self.queue.insert((session.due, key));
        self.has_changed |= session.summary() != before;
    }
}
