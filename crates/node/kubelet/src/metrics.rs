//! The kubelet's own metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::SignedDuration;
use knarr_json_core::Value;
use knarr_kubelet_core::static_pods::is_static;
use knarr_kubelet_core::stats::{self, NodeStats, StartLatency};
use knarr_metrics::{Page, component_page, count, kubelet, observe};
use knarr_typed_core::k8s_openapi::api::core::v1::Volume;
use knarr_typed_core::{Pod, Typed};

use crate::agent::Node;
use crate::now;
use crate::pod_workers::LocalPod;
use knarr_typed_core::has_ended;

/// Upstream's label for a volume plugin that is not known.
pub(crate) const UNKNOWN_PLUGIN: &str = "N/A";

/// The `/metrics` page.
pub(crate) fn page(node: &Node, pods: &[LocalPod], stats: &NodeStats) -> String {
    let mut page = Page::default();
    let certificates = node.config.certificates.borrow().clone();
    for (metric, signed) in [
        (kubelet::kubelet_certificate_manager_client_ttl_seconds, &certificates.client),
        (kubelet::kubelet_certificate_manager_server_ttl_seconds, &certificates.serving),
    ] {
        if let Some(end) = knarr_pki::ends_at(&signed.certificate) {
            page.sample(metric, &[], end - now().as_second());
        }
    }

    write_pod_counts(&mut page, pods);
    write_volume_counts(&mut page, node, pods);
    write_standby_ages(&mut page, node);
    component_page(stats::kubelet(stats) + &page.into_text(), kubelet::ALL)
}

fn write_standby_ages(page: &mut Page, node: &Node) {
    let copies = crate::local_volumes::standby_times(&node.config);
    let copies =
        copies.inspect_err(|error| tracing::warn!(%error, "failed to read the standby copies"));
    for (volume, copied_at) in copies.unwrap_or_default() {
        let age = copied_at.map_or("+Inf".to_owned(), |time| {
            now().duration_since(time).as_secs().max(0).to_string()
        });
        page.sample(kubelet::knarr_volume_standby_age_seconds, &[&volume], age);
    }
}

fn write_pod_counts(page: &mut Page, pods: &[LocalPod]) {
    // By the value of the `static` label.
    let mut counts = [("", 0_usize, 0_usize), ("true", 0, 0)];
    for pod in pods.iter().map(LocalPod::pod) {
        let (_, desired, active) = &mut counts[usize::from(is_static(&pod))];
        *desired += 1;
        *active += usize::from(!has_ended(&pod));
    }

    for (label, desired, _) in counts {
        page.sample(kubelet::kubelet_desired_pods, &[label], desired);
    }
    for (label, _, active) in counts {
        page.sample(kubelet::kubelet_active_pods, &[label], active);
    }

    for lifecycle in ["sync", "terminating", "terminated"] {
        for (label, wanted) in [("", false), ("true", true)] {
            let is_counted = |pod: &Arc<Pod>| is_static(pod) == wanted && state(pod) == lifecycle;
            let count = pods.iter().map(LocalPod::pod).filter(is_counted).count();
            page.sample(kubelet::kubelet_working_pods, &["desired", lifecycle, label], count);
        }
    }
}

fn write_volume_counts(page: &mut Page, node: &Node, pods: &[LocalPod]) {
    let mut volumes = BTreeMap::<&str, [usize; 2]>::new();
    for pod in pods.iter().map(LocalPod::pod).filter(|pod| !has_ended(pod)) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let [desired, actual] = volumes.entry(plugin(volume)).or_default();
            *desired += 1;
            *actual += usize::from(node.usage.has_volume(uid, &volume.name));
        }
    }

    for (plugin, [desired, actual]) in volumes {
        let metric = kubelet::volume_manager_total_volumes;
        page.sample(metric, &[plugin, "desired_state_of_world"], desired);
        page.sample(metric, &[plugin, "actual_state_of_world"], actual);
    }
}

/// The state of a Pod's worker, in upstream's terms.
fn state(pod: &Pod) -> &'static str {
    match (has_ended(pod), &pod.metadata.deletion_timestamp) {
        (true, _) => "terminated",
        (false, Some(_)) => "terminating",
        (false, None) => "sync",
    }
}

fn plugin(volume: &Volume) -> &'static str {
    let plugins = [
        (volume.config_map.is_some(), "kubernetes.io/configmap"),
        (volume.csi.is_some(), "kubernetes.io/csi"),
        (volume.downward_api.is_some(), "kubernetes.io/downward-api"),
        (volume.empty_dir.is_some(), "kubernetes.io/empty-dir"),
        (volume.host_path.is_some(), "kubernetes.io/host-path"),
        (volume.projected.is_some(), "kubernetes.io/projected"),
        (volume.secret.is_some(), "kubernetes.io/secret"),
    ];
    plugins.into_iter().find(|(is, _)| *is).map_or(UNKNOWN_PLUGIN, |(_, name)| name)
}

/// Records the mounting of a volume.
pub(crate) fn mounted(plugin: &str, began: Instant, is_ok: bool) {
    let labels = [plugin, "volume_mount", if is_ok { "success" } else { "fail-unknown" }, "false"];
    observe(kubelet::storage_operation_duration_seconds, &labels, began.elapsed().as_secs_f64());
}

/// Counts an attempt to create a sandbox.
pub(crate) fn count_sandbox_start(is_ok: bool) {
    count(kubelet::kubelet_started_pods_total, &[]);
    if !is_ok {
        count(kubelet::kubelet_started_pods_errors_total, &[]);
    }
}

/// Counts an attempt to start a container, with the waiting reason if it failed.
pub(crate) fn count_container_start(pod: &Pod, name: &str, failure: Option<&str>) {
    let kind = stats::container_type(pod, name);
    count(kubelet::kubelet_started_containers_total, &[kind]);
    if let Some(code) = failure {
        count(kubelet::kubelet_started_containers_errors_total, &[code, kind]);
    }
}

/// Counts the rejection of a Pod.
pub(crate) fn count_rejection(reason: &str) {
    count(kubelet::kubelet_admission_rejections_total, &[stats::rejection_reason(reason)]);
}

/// Counts the container terminations in a status that was sent. `previous` is the one sent before,
/// or null after a restart of the kubelet.
pub(crate) fn count_terminations(pod: &Pod, previous: &Value, status: &Value) {
    let stored = previous.is_null().then(|| pod.to_tree()["status"].take());
    for labels in stats::new_terminations(stored.as_ref().unwrap_or(previous), status) {
        count(kubelet::kubelet_terminated_containers_total, &labels.each_ref().map(String::as_str));
    }
}

/// Measures the syncs of a Pod, and its start.
#[derive(Default)]
pub(crate) struct PodTimer {
    has_synced: bool,
    /// When the Pod was first seen, while it is pending.
    pending_since: Option<Instant>,
    /// Whether it was first seen pending, and not all its containers have run yet.
    is_starting: bool,
    /// The time spent on image pulls, and the start of the last sync if a pull was running then.
    pulling: Duration,
    pulling_since: Option<Instant>,
}

impl PodTimer {
    /// Records a sync that decided on this status.
    pub(crate) fn record_sync(
        &mut self,
        began: Instant,
        pod: &Pod,
        status: &Value,
        is_pulling: bool,
    ) {
        let is_first = !std::mem::replace(&mut self.has_synced, true);
        let operation = if is_first { "create" } else { "sync" };
        let seconds = began.elapsed().as_secs_f64();
        observe(kubelet::kubelet_pod_worker_duration_seconds, &[operation], seconds);

        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        if is_first && phase.is_none_or(|phase| phase == "Pending") {
            self.pending_since = Some(began);
            self.is_starting = true;
        }
        if let Some(since) = self.pulling_since {
            self.pulling += began - since;
        }
        self.pulling_since = is_pulling.then_some(began);

        if self.is_starting {
            self.record_start_latency(pod, status);
        }

        if status["phase"] == "Running"
            && let Some(since) = self.pending_since.take()
        {
            let seconds = since.elapsed().as_secs_f64();
            observe(kubelet::kubelet_pod_start_duration_seconds, &[], seconds);
        }
    }

    /// Records the start latency once the status shows that the Pod has started.
    fn record_start_latency(&mut self, pod: &Pod, status: &Value) {
        let pulling = self.pulling.try_into().unwrap_or_default();
        let Some(StartLatency { total, sli }) = StartLatency::of(pod, status, pulling, now())
        else {
            return;
        };
        self.is_starting = false;

        let record = |metric, time: SignedDuration| observe(metric, &[], time.as_secs_f64());
        record(kubelet::kubelet_pod_start_total_duration_seconds, total);
        if let Some(sli) = sli {
            record(kubelet::kubelet_pod_start_sli_duration_seconds, sli);
        }
    }
}
