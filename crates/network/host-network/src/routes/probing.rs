//! Runs the [`Prober`]. It is a task of its own, so that probes are answered while the route loop
//! waits for the API server.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use knarr_api_core::ip::Family;
use knarr_net::{HostNetwork, PathSocket, ProbeSources};
use knarr_pod_routes_core::paths::{Path, PathReport, PathState, Probe, Prober, Selection};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

use crate::routes::send_if_changed;

/// How much each path delays the next result, which costs a pass over all paths and routes.
const RESULT_DELAY_PER_PATH: Duration = Duration::from_micros(200);

/// What to probe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Targets {
    pub(crate) paths: Vec<Path>,
    pub(crate) sources: ProbeSources,
}

/// Probes until `targets` is closed. `results` starts with the routes that the kernel has.
pub(crate) async fn run(
    mut targets: watch::Receiver<Option<Targets>>,
    results: watch::Sender<(Selection, PathReport)>,
) {
    // The standard library keys its hashers from the kernel's random source.
    let token = RandomState::new().hash_one(());
    let mut prober = Prober::new(token, results.borrow().0.clone());
    let mut sockets = Sockets::default();
    let mut current = Targets::default();
    let started = Instant::now();
    let mut next_result = started;

    loop {
        let is_result_due = next_result <= Instant::now();
        if is_result_due && let Some(result) = prober.poll_change() {
            log_changes(&results.borrow().1, &result.1);
            send_if_changed(&results, result);
            next_result = Instant::now() + RESULT_DELAY_PER_PATH * current.paths.len() as u32;
        }

        let deadline = prober.deadline();
        tokio::select! {
            changed = targets.changed() => {
                if changed.is_err() {
                    return;
                }
                current = targets.borrow_and_update().clone().unwrap_or_default();
                prober.set_paths(&current.paths, started.elapsed());
                sockets.update(&current);
            }
            received = sockets.receive() => match received {
                Ok(probe) => sockets.send(prober.handle_probe(&probe, started.elapsed())),
                Err(error) => debug!(%error, "failed to receive a path probe"),
            },
            () = sleep_until(started + deadline.unwrap_or_default()), if deadline.is_some() => {
                if sockets.has_failed {
                    sockets.update(&current);
                }
                sockets.send(prober.handle_timeout(started.elapsed()));
            }
            () = sleep_until(next_result), if !is_result_due => {}
        }
    }
}

fn log_changes(before: &PathReport, after: &PathReport) {
    let known: BTreeSet<_> = before.iter().collect();

    for (state, node, family) in after.iter().filter(|path| !known.contains(path)) {
        let family = family.word();
        let cause = state.cause();
        match state {
            PathState::Tunnel | PathState::TunnelFallback => {
                info!(node, family, "tunnelling Pod traffic: {cause}");
            }
            PathState::DirectFallback => warn!(node, family, "using a direct route: {cause}"),
            PathState::Down | PathState::DirectDown | PathState::TunnelDown => {
                info!(node, family, "no reply to path probes; keeping the route");
            }
        }
    }
}

/// The sockets of the IP families that have paths.
#[derive(Default)]
struct Sockets {
    open: BTreeMap<Family, PathSocket>,
    /// Whether the last update failed, and must be repeated.
    has_failed: bool,
}

impl Sockets {
    fn update(&mut self, targets: &Targets) {
        let updated = self.try_update(targets);

        if let (Err(error), false) = (&updated, self.has_failed) {
            let message =
                format!("failed to open a packet socket to probe other nodes: {error}; will retry");
            HostNetwork::current().warn("PathProbeFailed", message);
        }
        self.has_failed = updated.is_err();
    }

    fn try_update(&mut self, targets: &Targets) -> io::Result<()> {
        let families: BTreeSet<_> = targets.paths.iter().map(|path| path.pods.family()).collect();
        self.open.retain(|family, _| families.contains(family));

        for family in families {
            match self.open.entry(family) {
                Entry::Occupied(entry) => entry.get().set_sources(&targets.sources)?,
                Entry::Vacant(entry) => {
                    entry.insert(PathSocket::open(family, &targets.sources)?);
                }
            }
        }
        Ok(())
    }

    async fn receive(&self) -> io::Result<Probe> {
        tokio::select! {
            received = self.receive_family(Family::V4) => received,
            received = self.receive_family(Family::V6) => received,
        }
    }

    async fn receive_family(&self, family: Family) -> io::Result<Probe> {
        match self.open.get(&family) {
            Some(socket) => socket.receive().await,
            None => std::future::pending().await,
        }
    }

    /// Sends probes until one fails, as [`Prober::handle_timeout`] requires.
    fn send(&self, probes: impl IntoIterator<Item = (IpAddr, Probe)>) {
        for (next_hop, probe) in probes {
            let Some(socket) = self.open.get(&Family::of(probe.source)) else { continue };
            if let Err(error) = socket.send(next_hop, &probe) {
                debug!(%error, %next_hop, "failed to send a path probe");
                return;
            }
        }
    }
}
