//! Delivers a proxy's reports to the API. [`Reporter`] decides the writes.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::Reason;
use knarr_client::{Client, ClientError};
use knarr_gateway_core::Reporter;
use knarr_gateway_core::registration::{Instance, LEASES};
use knarr_informer::{Scope, reflect};
use knarr_network_api_core::traffic::{
    GatewayLease, LEASE, Loads, MAX_REPORT_BYTES, NAMESPACE, Report,
};
use knarr_reconcile_core::Change;
use serde::Deserialize as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::pod_routes::PodRoutes;
use crate::registration::within;
use crate::{Controller, TrafficLink};

const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The least time between two writes. The changes meanwhile share one.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The pause after a write grows with the report, which bounds the load on the store.
const BYTES_PER_MILLISECOND: usize = 256;
const RETRY: Duration = Duration::from_millis(100);
/// The delay once writes have failed for [`CUT_OFF_AFTER`].
const SLOW_RETRY: Duration = Duration::from_secs(1);
/// A restart of knarr or an election takes less.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);
/// While requests wait, the report is sent again at this interval, to notice an outage.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 16;

/// The ports of a gateway.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Ports {
    /// It needs none, and has no report.
    #[default]
    None,
    Unbound,
    Bound,
}

fn size(report: &Report) -> usize {
    serde_json::to_vec(report).expect("its keys are strings").len()
}

pub(crate) struct Reports {
    client: Client,
    link: TrafficLink,
    ports: watch::Receiver<Ports>,
    /// The report without its loads.
    header: Report,
    reporter: Reporter,
    pod_routes: PodRoutes,
    began: Instant,
    /// That of the Lease as last seen. Watch events from before a write are outdated.
    revision: u64,
    failing_since: Option<Instant>,
}

impl Reports {
    pub(crate) fn new(
        controller: &Controller,
        link: TrafficLink,
        ports: watch::Receiver<Ports>,
    ) -> Self {
        let Controller { config, client, may_have_predecessor, .. } = controller;
        let process = RandomState::new().hash_one(());
        let gateway = Instance::new(config).id();

        let pod_routes = PodRoutes::new(config);
        let mut reporter = Reporter::new(gateway.clone(), process, *may_have_predecessor);
        reporter.set_pod_routes(!pod_routes.are_missing());

        Self {
            client: client.clone(),
            link,
            ports,
            reporter,
            pod_routes,
            header: Report { gateway, node: config.identity.node_name.clone(), loads: None },
            began: Instant::now(),
            revision: 0,
            failing_since: None,
        }
    }

    /// Keeps the report current. Never returns.
    pub(crate) async fn run(&mut self) {
        self.ports.wait_for(|ports| *ports != Ports::None).await.ok();
        let (send, mut events) = mpsc::channel(MAX_ITEMS);
        let scope = Scope::object(LEASES, NAMESPACE, LEASE);
        let _watch =
            JoinSet::from_iter([reflect(self.client.clone(), scope, Arc::default(), send)]);

        let mut loads = self.link.loads.subscribe();
        let mut probe_at = None;
        loop {
            let report = self.report(&loads.borrow_and_update());
            let is_probe_due = probe_at.is_some_and(|at| at <= Instant::now());
            if is_probe_due || self.reporter.is_outdated(report.as_ref(), self.began.elapsed()) {
                let written = self.write(report.as_ref()).await;
                let has_waiting = loads.borrow().services.values().any(|load| load.waits);
                let next_probe = if written.is_ok() { PROBE_INTERVAL } else { Duration::ZERO };
                probe_at = (has_waiting || written.is_err()).then(|| Instant::now() + next_probe);
                let pacing = report.as_ref().map_or(0, size) / BYTES_PER_MILLISECOND;
                sleep(self.record(written).max(Duration::from_millis(pacing as u64))).await;
            }

            let removal_at = self.reporter.deadline().map(|deadline| self.began + deadline);
            let deadline = probe_at.into_iter().chain(removal_at).min();
            tokio::select! {
                Some((_, change)) = events.recv() => self.observe(&change),
                Ok(()) = loads.changed() => {}
                Ok(()) = self.ports.changed() => {}
                () = self.pod_routes.appeared() => self.reporter.set_pod_routes(true),
                () = sleep_until(deadline.unwrap_or(self.began)), if deadline.is_some() => {}
            }
        }
    }

    /// Removes the report, once the proxy has no requests left.
    pub(crate) async fn withdraw(mut self) {
        let has_report = *self.ports.borrow() != Ports::None
            || self.reporter.is_outdated(None, self.began.elapsed());
        if has_report && let Err(error) = self.write(None).await {
            // Without another server, the API has ended by now.
            info!(%error, "the gateway's report stays until its next start");
        }
    }

    fn report(&self, loads: &Loads) -> Option<Report> {
        let loads = match *self.ports.borrow() {
            Ports::None => return None,
            Ports::Unbound => None,
            Ports::Bound => Some(loads.clone()),
        };

        // The proxy is not trusted, and all gateways share the Lease's size limit.
        let mut report = Report { loads, ..self.header.clone() };
        if size(&report) > MAX_REPORT_BYTES {
            report.loads = Some(Loads { is_truncated: true, ..Loads::default() });
        }
        Some(report)
    }

    fn observe(&mut self, change: &Change) {
        let stored = match change {
            // A restored store has earlier revisions, and may lack the Lease.
            Change::Restarted(_) => return self.revision = 0,
            Change::Synced(_) if self.revision == 0 => None,
            Change::Put(lease, at) if *at >= self.revision => {
                self.revision = *at;
                serde_json::from_slice(lease).ok()
            }
            Change::Deleted(_, at) if *at >= self.revision => None,
            _ => return,
        };
        self.reporter.observe(stored, self.began.elapsed());
    }

    async fn write(&mut self, report: Option<&Report>) -> Result<(), ClientError> {
        let mut written = self.send(report).await;
        // The watch has not shown yet that the Lease exists, or that it does not.
        for (reason, stored) in
            [(Reason::NotFound, None), (Reason::AlreadyExists, Some(GatewayLease::default()))]
        {
            if written.as_ref().is_err_and(|error| error.is(reason)) {
                self.reporter.observe(stored, self.began.elapsed());
                written = self.send(report).await;
            }
        }
        written
    }

    async fn send(&mut self, report: Option<&Report>) -> Result<(), ClientError> {
        let request = self.reporter.request(report, self.began.elapsed());
        let lease = within(WRITE_TIMEOUT, self.client.request(&request)).await?;

        let revision = lease["metadata"]["resourceVersion"].as_str().and_then(|it| it.parse().ok());
        self.revision = revision.unwrap_or(0);
        self.reporter.observe(GatewayLease::deserialize(&lease).ok(), self.began.elapsed());
        Ok(())
    }

    /// Updates whether the gateway is cut off, and returns the time until the next write.
    fn record(&mut self, written: Result<(), ClientError>) -> Duration {
        let Err(error) = written else {
            self.failing_since = None;
            self.link.is_cut_off.send_if_modified(std::mem::take);
            return MIN_INTERVAL;
        };

        if self.failing_since.get_or_insert_with(Instant::now).elapsed() < CUT_OFF_AFTER {
            return RETRY;
        }
        if !self.link.is_cut_off.send_replace(true) {
            warn!(
                %error,
                "failed to report the gateway's traffic in the Lease {NAMESPACE}/{LEASE}; \
                 requests for sleeping Services get status 503; will retry"
            );
        }
        SLOW_RETRY
    }
}
