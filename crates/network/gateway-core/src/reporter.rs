//! Decides the writes that keep a process's report in the gateways' Lease, and that remove those of
//! its predecessors. Times are measured from any fixed origin.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::time::Duration;

use knarr_api_core::{ApiRequest, Method, ObjectKey, PatchType};
use knarr_json_core::{Value, json};
use knarr_network_api_core::traffic::{GatewayLease, LEASE, NAMESPACE, REPORT_PREFIX, Report};

use crate::registration::LEASES;

/// A predecessor drains for at most a minute. One that has not removed its report by now has died.
const PREDECESSOR_LIFETIME: Duration = Duration::from_secs(75);

/// One process's part in the Lease.
pub struct Reporter {
    gateway: String,
    annotation: String,
    /// `None` if the Lease does not exist.
    stored: Option<GatewayLease>,
    /// The annotations of this gateway's other processes, each with the time of its removal.
    predecessors: BTreeMap<String, Duration>,
    /// Whether the reports from before its own are known to be those of ended processes.
    is_alone: bool,
    has_pod_routes: bool,
}

impl Reporter {
    /// A reporter for the gateway with this ID. `process` is random.
    pub fn new(gateway: String, process: u64, may_have_predecessor: bool) -> Self {
        let annotation = format!("{REPORT_PREFIX}{process:016x}");
        let is_alone = !may_have_predecessor;
        Self {
            gateway,
            annotation,
            stored: None,
            predecessors: BTreeMap::new(),
            is_alone,
            has_pod_routes: true,
        }
    }

    /// A gateway without routes to Pods removes no other report. It may be a second server with the
    /// name of a node whose gateway is alive.
    pub fn set_pod_routes(&mut self, has_pod_routes: bool) {
        self.has_pod_routes = has_pod_routes;
    }

    fn removals(&self) -> impl Iterator<Item = (&String, &Duration)> {
        self.predecessors.iter().filter(|_| self.has_pod_routes)
    }

    /// Records the current content of the Lease.
    pub fn observe(&mut self, stored: Option<GatewayLease>, now: Duration) {
        let reports = stored.iter().flat_map(|lease| &lease.reports);
        let others = reports.filter(|it| it.1.gateway == self.gateway && *it.0 != self.annotation);
        let removal = |key| self.predecessors.get(key).copied();

        let end = if self.is_alone { now } else { now + PREDECESSOR_LIFETIME };
        let predecessors = others.map(|(key, _)| (key.clone(), removal(key).unwrap_or(end)));
        self.predecessors = predecessors.collect();

        // A later report can be a successor's.
        self.is_alone &= stored.iter().all(|lease| !lease.reports.contains_key(&self.annotation));
        self.stored = stored;
    }

    /// The time at which a predecessor's report is to be removed.
    pub fn deadline(&self) -> Option<Duration> {
        self.removals().map(|(_, removal)| *removal).min()
    }

    /// Whether the Lease needs the write of [`Self::request`].
    pub fn is_outdated(&self, report: Option<&Report>, now: Duration) -> bool {
        let stored = self.stored.as_ref().and_then(|lease| lease.reports.get(&self.annotation));
        stored != report || self.deadline().is_some_and(|deadline| deadline <= now)
    }

    /// The write of a report, or its removal. A merge patch conflicts with no other gateway's.
    pub fn request(&self, report: Option<&Report>, now: Duration) -> ApiRequest {
        let text =
            report.map(|report| serde_json::to_string(report).expect("its keys are strings"));
        let mut annotations = json!({});
        annotations[&*self.annotation] = text.map_or(Value::Null, Value::from);
        for (key, _) in self.removals().filter(|(_, removal)| **removal <= now) {
            annotations[&**key] = Value::Null;
        }

        if self.stored.is_none() && report.is_some() {
            let metadata =
                json!({"namespace": NAMESPACE, "name": LEASE, "annotations": annotations});
            let lease =
                json!({"apiVersion": LEASES.api_version, "kind": "Lease", "metadata": metadata});
            return ApiRequest::new(Method::Post, LEASES.path(NAMESPACE), Some(lease));
        }
        let patch = json!({"metadata": {"annotations": annotations}});
        ApiRequest::patch(LEASES, &ObjectKey::new(NAMESPACE, LEASE), "", PatchType::Merge, patch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_predecessor_of_the_same_gateway_is_removed_and_only_after_its_drain() {
        let report = |gateway: &str| Report { gateway: gateway.into(), ..Report::default() };
        let reports = [("0000000000000001", "a"), ("old", "a"), ("other", "b")];
        let reports =
            reports.map(|(key, gateway)| (format!("{REPORT_PREFIX}{key}"), report(gateway)));
        let lease = GatewayLease { reports: reports.into(), ..GatewayLease::default() };

        let mut alone = Reporter::new("a".into(), 1, false);
        alone.observe(Some(lease.clone()), Duration::ZERO);
        assert_eq!(alone.deadline(), Some(Duration::ZERO));

        alone.set_pod_routes(false);
        assert_eq!(alone.deadline(), None);
        let patch = alone.request(None, Duration::ZERO).body.unwrap();
        assert!(!format!("{patch}").contains("old"), "{patch}");

        let mut reporter = Reporter::new("a".into(), 1, true);
        for second in [0, 70] {
            reporter.observe(Some(lease.clone()), Duration::from_secs(second));
            assert!(!reporter.is_outdated(Some(&report("a")), Duration::from_secs(second)));
        }

        let later = Duration::from_secs(75);
        assert!(reporter.is_outdated(Some(&report("a")), later));
        let removals =
            json!({"traffic.knarr.io/0000000000000001": null, "traffic.knarr.io/old": null});
        assert_eq!(
            reporter.request(None, later).body.unwrap()["metadata"]["annotations"],
            removals
        );
    }
}
