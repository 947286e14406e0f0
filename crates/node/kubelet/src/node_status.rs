//! Node registration, status updates, lease heartbeats and Events.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use knarr_api_core::{Feature, Features, ObjectKey, Reason, node_key};
use knarr_client::{ClientError, PatchType, is_transient};
use knarr_cri::CriError;
use knarr_cri_core::{
    NETWORK_READY, NetworkConfig, RUNTIME_READY, RuntimeConfig, RuntimeHandler,
    RuntimeHandlerFeatures, StatusResponse,
};
use knarr_informer::Scope;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::cloud_provider::PROVIDED_NODE_IP;
use knarr_kubelet_core::eviction::node_conditions;
use knarr_kubelet_core::image_gc::reported;
use knarr_kubelet_core::node_resources::{PIDS, ResourceList};
use knarr_kubelet_core::registration::unapplied_labels;
use knarr_kubelet_core::{PodEvent, field_path};
use knarr_mount::UserNamespace;
use knarr_network_api_core::reserved_ports::LISTENING_PORTS;
use knarr_node_identity::{claim_name, is_name_taken};
use knarr_pod_api_core::volume_transfers::SITE_LABEL;
use knarr_reconcile_core::{Change, Event, EventKind, EventSource};
use knarr_typed_core::Pod;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tracing::warn;

use crate::agent::Node;
use crate::logs::watch_folder;
use crate::{LEASES, NODES, csi, host_ports, local_volumes, now, stamp};

const LEASE_SECONDS: u64 = 40;
/// The interval of status checks. It is a quarter of the lease, at which upstream renews that.
pub const HEARTBEAT: Duration = Duration::from_secs(10);
/// If a renewal is this late, the node may have been marked NotReady.
const LATE_RENEWAL: Duration = Duration::from_secs(5);
/// The lease is renewed between status updates, so a slow disk must not hold those up.
const LIST_IMAGES_TIMEOUT: Duration = Duration::from_secs(10);
/// An unchanged status is reported again after this many heartbeats.
const REPORT_EVERY: u32 = 30;

pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn resources(list: &ResourceList, devices: &BTreeMap<String, usize>) -> Value {
    let reported = list.iter().filter(|(name, _)| *name != PIDS);
    let reported = reported.map(|(name, amount)| (name.clone(), amount.to_string()));
    let devices = devices.iter().map(|(name, count)| (name.clone(), count.to_string()));
    reported.chain(devices).map(|(name, amount)| (name, Value::from(amount))).collect()
}

fn first_line(path: &str) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().next().unwrap_or_default().trim().to_owned()
}

pub(crate) fn kernel_version() -> String {
    first_line("/proc/sys/kernel/osrelease")
}

pub(crate) fn os_image() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or("Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}

fn conditions(node: &Node, not_ready_reason: Option<&str>) -> Value {
    let at = stamp(now());
    let condition = |kind: &str, is_true: bool, reason: &str, message: &str| {
        let status = if is_true { "True" } else { "False" };
        json!({"type": kind, "status": status, "reason": reason, "message": message,
            "lastHeartbeatTime": at, "lastTransitionTime": at})
    };

    let pressure = node_conditions(&node.pressure.borrow());
    let pressure = pressure.iter().map(|it| condition(it.name, it.holds, it.reason, it.message));
    let ready = match not_ready_reason {
        None => condition("Ready", true, "KubeletReady", "kubelet is posting ready status"),
        Some(message) => condition("Ready", false, "KubeletNotReady", message),
    };
    pressure.chain([ready]).collect()
}

/// Why the node is not ready, in upstream's wording.
fn not_ready_reason(node: &Node, runtime: &Result<StatusResponse, CriError>) -> Option<String> {
    let conditions = match runtime {
        Ok(StatusResponse { conditions, .. }) => conditions,
        Err(error) => return Some(format!("container runtime is down: {error}")),
    };

    let required =
        [(RUNTIME_READY, "container runtime"), (NETWORK_READY, "container runtime network")];
    let mut unmet = Vec::new();
    for (kind, subject) in required {
        let condition = conditions.iter().find(|condition| condition.r#type == kind);
        if let Some(condition) = condition
            && !condition.status
        {
            unmet.push(format!(
                "{subject} not ready: {kind}=false reason:{} message:{}",
                condition.reason, condition.message
            ));
        }
    }

    if *node.shuts_down.borrow() {
        unmet.push("node is shutting down".to_owned());
    }
    unmet.extend(node.disk_failure.borrow().clone());
    (!unmet.is_empty()).then(|| unmet.join(", "))
}

/// The runtime's features as Node status fields.
fn features(runtime: &StatusResponse) -> [(&'static str, Value); 2] {
    let handler = |it: &RuntimeHandler| {
        let RuntimeHandlerFeatures { recursive_read_only_mounts, user_namespaces } = it.features;
        json!({"name": it.name, "features": {
            "recursiveReadOnlyMounts": recursive_read_only_mounts,
            "userNamespaces": user_namespaces,
        }})
    };

    let groups = runtime.features.supplemental_groups_policy;
    [
        ("features", json!({"supplementalGroupsPolicy": groups})),
        ("runtimeHandlers", runtime.runtime_handlers.iter().map(handler).collect()),
    ]
}

/// Upstream's scheduler and API server allow these features only on a node that declares them.
/// Sorted.
const DECLARED_FEATURES: [&str; 3] = [
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];

fn status(node: &Node, not_ready_reason: Option<&str>) -> Value {
    let config = &node.config;
    let runtime = &node.runtime_version;
    let runtime = format!("{}://{}", runtime.runtime_name, runtime.runtime_version);
    let devices = node.devices.counts.borrow();
    let swap = Some(crate::swap_capacity()).filter(|bytes| *bytes > 0);

    let mut status = json!({
        "capacity": resources(&node.capacity, &devices.capacity),
        "allocatable": resources(&node.allocatable, &devices.allocatable),
        "conditions": conditions(node, not_ready_reason),
        "daemonEndpoints": {"kubeletEndpoint": {"Port": config.port}},
        "declaredFeatures": DECLARED_FEATURES,
        "nodeInfo": {
            "machineID": first_line("/etc/machine-id"),
            "systemUUID": first_line("/etc/machine-id"),
            "bootID": first_line("/proc/sys/kernel/random/boot_id"),
            "kernelVersion": kernel_version(),
            "osImage": os_image(),
            "containerRuntimeVersion": runtime,
            "kubeletVersion": config.version, "kubeProxyVersion": "",
            "operatingSystem": "linux", "architecture": architecture(),
            "swap": swap.map(|bytes| json!({"capacity": bytes})),
        },
    });
    report_user_namespace(&mut status, config.features, UserNamespace::current().is_some());
    status
}

/// Sets `runningInUserNamespace` if the Node has that field. Without its gate, null removes it.
fn report_user_namespace(status: &mut Value, features: Features, is_inside: bool) {
    if features.has(Feature::NodeUserNamespaceStatus) {
        let reported = features.has(Feature::KubeletInUserNamespace).then_some(is_inside);
        status["nodeInfo"]["runningInUserNamespace"] = reported.into();
    }
}

pub(crate) fn own_key(node: &Node) -> ObjectKey {
    ObjectKey::new("", &node.config.name)
}

/// Creates the Node, or takes it over after a restart. Returns whether all writes succeeded.
///
/// Once the Node exists, a refused write does not keep Pods from starting, as one of them may serve
/// the webhook that refused it: [`complete_registration`] repeats those writes.
pub(crate) async fn register(node: &Arc<Node>) -> Result<bool, ClientError> {
    let live = match node.client.get(NODES, &own_key(node)).await {
        Err(error) if error.is(Reason::NotFound) => create(node).await?,
        live => live?,
    };
    let is_complete = match publish(node).await {
        Err(error) if is_transient(&error) || is_name_taken(&error, &node.config.name) => {
            return Err(error);
        }
        result => result.is_ok(),
    };

    let labels = node.config.labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let labels = labels.filter(|(key, _)| *key != SITE_LABEL);
    if let Some(warning) = unapplied_labels(knarr_views_core::Node(&live), labels) {
        warn!("{warning}");
    }

    update_pod_cidr(node, &live).await;
    // `csi::correct` repeats its write.
    if let Err(error) = csi::adopt(node, &live).await {
        warn!(%error, "failed to report the volumes in use");
    }
    Ok(is_complete)
}

/// Repeats the writes of [`register`] until they are accepted.
pub(crate) async fn complete_registration(node: Arc<Node>) {
    while let Err(error) = publish(&node).await {
        warn!(%error, "failed to complete the node's registration; will retry");
        tokio::time::sleep(HEARTBEAT).await;
    }
}

/// Updates an existing Node: writes its public key annotation, its status and its CSINode.
async fn publish(node: &Arc<Node>) -> Result<(), ClientError> {
    let claimed = match &node.config.node_key {
        Some(key) => claim_name(&node.client, &node.config.name, key).await,
        None => Ok(()),
    };
    // Continue after other errors: a webhook that rejects Node updates may still allow status
    // updates.
    if claimed.as_ref().is_err_and(|error| is_name_taken(error, &node.config.name)) {
        return claimed;
    }
    let live = update_node_status(node).await?;
    claimed.and(csi::register(node, &live).await)
}

async fn create(node: &Node) -> Result<Value, ClientError> {
    let name = &node.config.name;
    let mut labels = json!({"kubernetes.io/hostname": name});
    for prefix in ["kubernetes.io", "beta.kubernetes.io"] {
        labels[format!("{prefix}/os")] = "linux".into();
        labels[format!("{prefix}/arch")] = architecture().into();
    }
    for (key, value) in &node.config.labels {
        labels[key] = value.as_str().into();
    }

    let spec = node.config.cloud.node_spec(&node.config.taints);
    let annotations = node.config.node_key.as_ref().map(node_key::NodeKey::annotations);
    let object = json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": labels, "annotations": annotations}, "spec": spec});

    match node.client.create(NODES, "", &object).await {
        Err(error) if error.is(Reason::AlreadyExists) => {
            node.client.get(NODES, &own_key(node)).await
        }
        created => created,
    }
}

/// Reports the whole status. Unchanged conditions keep their transition times.
async fn update_node_status(node: &Arc<Node>) -> Result<Value, ClientError> {
    let live = node.client.get(NODES, &own_key(node)).await?;
    let runtime = node.runtime.status().await;
    if let Ok(runtime) = &runtime {
        *knarr_os::sync::lock(&node.runtime_features) = runtime.features;
    }

    let mut status = status(node, not_ready_reason(node, &runtime).as_deref());
    if let Ok(runtime) = &runtime {
        for (name, value) in features(runtime) {
            status[name] = value;
        }
    }
    match tokio::time::timeout(LIST_IMAGES_TIMEOUT, node.images.list_images()).await {
        Ok(Ok(images)) => status["images"] = reported(images),
        Ok(Err(error)) => warn!(%error, "failed to list images"),
        Err(_) => warn!("timed out listing images"),
    }

    track_transitions(node, &live, &mut status);

    let config = &node.config;
    let mut annotations = local_volumes::annotations(config);
    annotations[PROVIDED_NODE_IP] = config.cloud.provided_node_ip().into();
    match host_ports::annotation(node).await {
        Ok(ports) => annotations[LISTENING_PORTS] = (!ports.is_empty()).then_some(ports).into(),
        Err(error) => warn!(%error, "failed to read the node's sockets"),
    }
    // Conditions merge by type, so that those of other components stay; addresses are replaced.
    if let Some(mut addresses) = config.cloud.addresses(&live, &config.name, config.addresses()) {
        addresses.push(json!({"$patch": "replace"}));
        status["addresses"] = addresses.into();
    }

    let mut patch = json!({"metadata": {"annotations": annotations}, "status": status});
    // Unlike the other labels, the site is also set on a Node that exists.
    if let Some((_, site)) = config.labels.iter().rfind(|(key, _)| key == SITE_LABEL) {
        patch["metadata"]["labels"][SITE_LABEL] = site.as_str().into();
    }
    node.client.patch(NODES, &own_key(node), "status", PatchType::Strategic, &patch).await
}

/// Keeps the transition time of each unchanged condition, and reports the others' transitions.
fn track_transitions(node: &Arc<Node>, live: &Value, status: &mut Value) {
    let old = live.pointer("/status/conditions").and_then(Value::as_array);
    for condition in status["conditions"].as_array_mut().into_iter().flatten() {
        let same =
            |old: &&Value| old["type"] == condition["type"] && old["status"] == condition["status"];
        match old.into_iter().flatten().find(same) {
            Some(old) => condition["lastTransitionTime"] = old["lastTransitionTime"].clone(),
            None => transition_event(node, condition),
        }
    }
}

/// Records an Event for a change of a pressure condition.
fn transition_event(node: &Node, condition: &Value) {
    let reason = condition["reason"].as_str().unwrap_or_default();
    if condition["type"] != "Ready" {
        let reason = reason.replace("Kubelet", "Node");
        let text = format!("Node {} status is now: {reason}", node.config.name);
        node_event(node, false, &reason, &text);
    }
}

/// Sends the node's Pod CIDRs to the runtime, and returns whether it has them.
async fn update_pod_cidr(node: &Node, live: &Value) -> bool {
    let ranges = live.pointer("/spec/podCIDRs").and_then(Value::as_array);
    let ranges: Vec<&str> = ranges.into_iter().flatten().filter_map(Value::as_str).collect();
    let pod_cidr = ranges.join(",");
    if pod_cidr.is_empty() {
        return false;
    }

    let config = RuntimeConfig { network_config: NetworkConfig { pod_cidr } };
    let updated = node.runtime.update_runtime_config(&config).await;
    if let Err(error) = &updated {
        warn!(?ranges, %error, "failed to apply the Pod CIDR");
    }
    updated.is_ok()
}

/// Renews the lease, reports the status, and follows the Node object.
pub(crate) async fn heartbeat(node: Arc<Node>) {
    let is_cached_not_ready = AtomicBool::new(false);
    let readiness = follow_readiness(&node, &is_cached_not_ready);
    tokio::join!(
        follow_node(&node),
        readiness,
        report_status(&node, &is_cached_not_ready),
        local_volumes::maintain(&node)
    );
}

/// Applies the Pod CIDR once it is assigned, and corrects the CSI drivers' labels.
async fn follow_node(node: &Node) {
    let mut has_range = false;
    let (send, mut items) = mpsc::channel(1);
    let scope = Scope::with_field(NODES, "metadata.name", &node.config.name);
    let watching = node.informers.subscribe(scope, send);

    let handling = async {
        while let Some((_, change)) = items.recv().await {
            let Change::Put(object, _) = change else { continue };
            let live = serde_json::from_slice(&object).unwrap_or_default();
            node.csi.node_changes.send_modify(|count| *count += 1);
            has_range = has_range || update_pod_cidr(node, &live).await;
            csi::correct(node, &live).await;
        }
    };

    tokio::select! {
        () = watching => {}
        () = handling => {}
    }
}

/// Also reports the Node's deletion or replacement. Has its own subscription, so that slow volume
/// operations do not delay it.
async fn follow_readiness(node: &Node, is_cached_not_ready: &AtomicBool) {
    let (send, mut items) = mpsc::channel(1);
    let scope = Scope::with_field(NODES, "metadata.name", &node.config.name);
    tokio::join!(node.informers.subscribe(scope, send), async {
        let mut is_seen_since_relist = false;
        while let Some((_, change)) = items.recv().await {
            // A relist reports no deletion: the Node is just missing from it.
            if matches!(change, Change::Deleted(..))
                || matches!(change, Change::Synced(_)) && !is_seen_since_relist
            {
                warn!(
                    node = node.config.name,
                    "the Node was deleted, and its Pods will stop; restart knarr to register again"
                );
                node.owns_node.send_replace(false);
            }
            is_seen_since_relist = !matches!(change, Change::Restarted(_));

            let Change::Put(object, _) = change else { continue };
            let live: Value = serde_json::from_slice(&object).unwrap_or_default();
            is_cached_not_ready.store(is_not_ready(&live), Ordering::Relaxed);

            let key = node.config.node_key.as_ref().map(|key| key.public_key.as_str());
            let annotations = &live["metadata"]["annotations"];
            if key.is_some_and(|key| node_key::requires_other(annotations, key)) {
                node.replaced.notify_one();
            }
            node.owns_node
                .send_replace(key.is_none_or(|key| !node_key::is_bound_to_other(&live, key)));
        }
    });
}

async fn report_status(node: &Arc<Node>, is_cached_not_ready: &AtomicBool) {
    let mut images = watch_images(node).await;
    if let Err(error) = &images {
        warn!(%error, "failed to watch images; reporting them periodically");
    }

    let mut reported = (None, None);
    let mut pressure = node.pressure.subscribe();
    let mut shuts_down = node.shuts_down.subscribe();
    let mut disk_failure = node.disk_failure.subscribe();
    let mut devices = node.devices.counts.subscribe();
    let mut renewed_at = Instant::now();
    let interval = node.config.lease_interval;

    for beat in 0_u32.. {
        let previously_renewed_at = renewed_at;
        if beat == 0 || renewed_at.elapsed() >= interval {
            match renew_lease(node).await {
                Ok(()) => renewed_at = Instant::now(),
                Err(error) => warn!(%error, "failed to renew the node lease"),
            }
        }

        // After a late renewal the watch may be stale too.
        let must_recheck = is_cached_not_ready.load(Ordering::Relaxed)
            || previously_renewed_at.elapsed() > interval + LATE_RENEWAL;
        let reason = not_ready_reason(node, &node.runtime.status().await);
        // A failure is logged with the update that it causes.
        let current = (reason, host_ports::annotation(node).await.ok());
        let is_due = current != reported || beat % REPORT_EVERY == 0;
        if is_due || (must_recheck && fetch_is_not_ready(node).await) {
            if let (Some(why), _) = &current {
                warn!(why, "node is not ready");
            }
            try_update_node_status(node).await;
            reported = current;
        }

        // Until the next heartbeat, report each change at once.
        let next = tokio::time::sleep(HEARTBEAT);
        tokio::pin!(next);
        loop {
            tokio::select! {
                () = &mut next => break,
                () = next_inotify_event(&mut images) => try_update_node_status(node).await,
                Ok(()) = pressure.changed() => try_update_node_status(node).await,
                Ok(()) = shuts_down.changed() => try_update_node_status(node).await,
                Ok(()) = disk_failure.changed() => try_update_node_status(node).await,
                Ok(()) = devices.changed() => try_update_node_status(node).await,
            }
        }
    }
}

/// An inotify watch for added and removed images.
async fn watch_images(node: &Node) -> io::Result<pipe::Receiver> {
    let info = node.images.image_fs_info().await.map_err(io::Error::other)?;
    watch_folder(info.images_dir())
}

/// Waits for an inotify event.
async fn next_inotify_event(folder: &mut io::Result<pipe::Receiver>) {
    let mut events = [0; 4096];
    let read = match folder {
        Ok(receiver) => receiver.read(&mut events).await.is_ok(),
        Err(_) => false,
    };
    if !read {
        std::future::pending().await
    }
}

/// Whether the Node is marked NotReady, as after missed heartbeats.
async fn fetch_is_not_ready(node: &Node) -> bool {
    is_not_ready(&node.client.get(NODES, &own_key(node)).await.unwrap_or_default())
}

fn is_not_ready(live: &Value) -> bool {
    let conditions = live.pointer("/status/conditions").and_then(Value::as_array);
    conditions.into_iter().flatten().any(|c| c["type"] == "Ready" && c["status"] != "True")
}

async fn try_update_node_status(node: &Arc<Node>) {
    if let Err(error) = update_node_status(node).await {
        warn!(%error, "failed to update the node status");
    }
}

async fn renew_lease(node: &Node) -> Result<(), ClientError> {
    const NAMESPACE: &str = "kube-node-lease";
    let name = &node.config.name;
    let renew_time = now().strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
    let patch = json!({"spec": {"holderIdentity": name, "leaseDurationSeconds": LEASE_SECONDS,
        "renewTime": renew_time}});

    let key = ObjectKey::new(NAMESPACE, name);
    let lease = match node.client.patch(LEASES, &key, "", PatchType::Merge, &patch).await {
        Err(error) if error.is(Reason::NotFound) => {
            let mut object = patch;
            object["apiVersion"] = "coordination.k8s.io/v1".into();
            object["kind"] = "Lease".into();
            object["metadata"] = json!({"name": name, "namespace": NAMESPACE});
            node.client.create(LEASES, NAMESPACE, &object).await?
        }
        other => other?,
    };

    // The Lease is garbage collected with its Node. After a failure the next renewal tries again.
    if lease["metadata"]["ownerReferences"].is_null()
        && let Ok(live) = node.client.get(NODES, &own_key(node)).await
    {
        let uid = &live["metadata"]["uid"];
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
        let patch = json!({"metadata": {"ownerReferences": [owner]}});
        node.client.patch(LEASES, &key, "", PatchType::Merge, &patch).await.ok();
    }
    Ok(())
}

/// Records a decision's Event.
pub(crate) fn pod_event(node: &Node, pod: &Pod, event: &PodEvent) {
    let regarding = about(pod, event.container.as_deref());
    record_event(node, regarding, (event.warning, &event.reason), &event.message);
}

/// Records an Event about the node itself.
pub(crate) fn node_event(node: &Node, warning: bool, reason: &str, message: &str) {
    let name = &node.config.name;
    let about = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": name});
    record_event(node, about, (warning, reason), message);
}

/// Records an Event about a Pod.
pub(crate) fn event(node: &Node, pod: &Pod, warning: bool, reason: &str, message: &str) {
    record_event(node, about(pod, None), (warning, reason), message);
}

/// Records a Pod's progress: one Event, whose message is replaced.
pub(crate) fn progress_event(node: &Node, pod: &Pod, event: &PodEvent) {
    let regarding = about(pod, event.container.as_deref());
    let event = new_event(regarding, (event.warning, &event.reason), &event.message);
    node.events.record_progress(&node.client, event_source(node), event);
}

/// Records a warning about a Pod with annotations for programs.
pub(crate) fn annotated_event(
    node: &Node,
    pod: &Pod,
    reason: &str,
    message: &str,
    annotations: BTreeMap<String, String>,
) {
    let event = new_event(about(pod, None), (true, reason), message);
    node.events.record_annotated(&node.client, event_source(node), event, annotations);
}

/// Records an Event about a PersistentVolumeClaim.
pub(crate) fn claim_event(node: &Node, claim: &Value, warning: bool, reason: &str, message: &str) {
    let word = |name: &str| claim["metadata"][name].as_str().unwrap_or_default();
    let about = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": word("name"),
        "namespace": word("namespace"), "uid": word("uid")});
    record_event(node, about, (warning, reason), message);
}

fn about(pod: &Pod, container: Option<&str>) -> Value {
    let key = crate::key(pod);
    let mut about = json!({"apiVersion": "v1", "kind": "Pod", "name": key.name,
        "namespace": key.namespace, "uid": pod.metadata.uid});
    if let Some(path) = container.and_then(|name| field_path(pod, name)) {
        about["fieldPath"] = path.into();
    }
    about
}

fn record_event(node: &Node, about: Value, kind: (bool, &str), message: &str) {
    node.events.record(&node.client, event_source(node), new_event(about, kind, message));
}

fn new_event(regarding: Value, (warning, reason): (bool, &str), message: &str) -> Event {
    let kind = if warning { EventKind::Warning } else { EventKind::Normal };
    Event { kind, reason: reason.to_owned().into(), message: message.to_owned(), regarding }
}

fn event_source(node: &Node) -> EventSource {
    EventSource { component: "kubelet", host: node.config.name.clone() }
}

#[cfg(test)]
mod tests {
    use knarr_api_core::KubernetesVersion::{V1_36, V1_37};

    use super::*;

    #[test]
    fn user_namespace_is_reported_where_the_node_has_the_field() {
        let reported = |features, is_inside| {
            let mut status = json!({});
            report_user_namespace(&mut status, features, is_inside);
            status.pointer("/nodeInfo/runningInUserNamespace").cloned()
        };
        let with_gate = |version, is_enabled| {
            Features::of(version).with(Feature::KubeletInUserNamespace, is_enabled)
        };

        assert_eq!(reported(Features::of(V1_37), true), Some(Value::from(true)));
        assert_eq!(reported(Features::of(V1_37), false), Some(Value::from(false)));
        assert_eq!(reported(with_gate(V1_37, false), true), Some(Value::Null));
        assert_eq!(reported(with_gate(V1_36, true), true), None);
    }
}
