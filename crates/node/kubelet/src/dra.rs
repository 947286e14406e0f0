//! Dynamic Resource Allocation (DRA): calls drivers to prepare the ResourceClaims of the node's
//! Pods.
//!
//! A Pod's claims have their own task ([`PodClaims`]), which wakes the Pod worker when it finishes.
//! Failures are reported as Events, and retried with backoff and when a driver registers.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use knarr_api_core::{Method, ObjectKey, Resource, encoded};
use knarr_csi::{ClaimRecord, Claims, DraDriver, Drivers, PluginError};
use knarr_dra_core::{
    ClaimName, EXTENDED_CLAIM, HealthInfo, PreparedDevice, claim_names, drivers_to_prepare,
    extended_claim_name,
};
use knarr_json_core::Value;
use knarr_os::sync::lock;
use knarr_typed_core::{Container, ContainerExtendedResourceRequest, Pod};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::agent::Node;
use crate::{PODS, node_status};

const RESOURCE_CLAIMS: Resource = Resource::new("resource.k8s.io/v1", "resourceclaims");
const RESOURCE_SLICES: Resource = Resource::new("resource.k8s.io/v1", "resourceslices");
const FIRST_RETRY: Duration = Duration::from_millis(500);
const LAST_RETRY: Duration = Duration::from_secs(32);
/// How long a driver may be gone before its ResourceSlices are deleted.
const WIPING_DELAY: Duration = Duration::from_secs(30);

/// A Pod's prepared devices, by the names in its `spec.resourceClaims`.
type Prepared = BTreeMap<String, Vec<PreparedDevice>>;

/// The node's DRA state.
pub(crate) struct Dra {
    pub(crate) drivers: Drivers<DraDriver>,
    pub(crate) claims: Claims,
    /// Prepared devices, by Pod UID.
    prepared: Mutex<BTreeMap<String, PodDevices>>,
    health: Mutex<HealthInfo>,
    began: Instant,
}

/// A Pod's prepared devices.
#[derive(Clone, Default)]
pub(crate) struct PodDevices {
    /// The ResourceClaim names, by their names in the Pod's `spec.resourceClaims`.
    pub(crate) claims: BTreeMap<String, String>,
    pub(crate) devices: Prepared,
}

impl Dra {
    /// `dir` is the kubelet's directory.
    pub(crate) fn new(dir: &Path) -> Self {
        let drivers = Drivers::default();
        Self {
            claims: Claims::new(dir.to_owned(), drivers.clone()),
            drivers,
            prepared: Mutex::default(),
            health: Mutex::default(),
            began: Instant::now(),
        }
    }

    fn prepared(&self) -> MutexGuard<'_, BTreeMap<String, PodDevices>> {
        lock(&self.prepared)
    }

    pub(crate) fn health(&self) -> MutexGuard<'_, HealthInfo> {
        lock(&self.health)
    }

    /// The monotonic time for device health timeouts.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn of_pod(&self, uid: &str) -> PodDevices {
        self.prepared().get(uid).cloned().unwrap_or_default()
    }

    /// Forgets a terminated Pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.prepared().remove(uid);
    }

    /// The UIDs of the Pods that use any of these devices, given as (pool, name).
    pub(crate) fn users(&self, driver: &str, devices: &BTreeSet<(String, String)>) -> Vec<String> {
        let is_affected = |it: &PreparedDevice| {
            it.driver == driver && devices.contains(&(it.pool.clone(), it.device.clone()))
        };
        let prepared = self.prepared();
        let users =
            prepared.iter().filter(|(_, it)| it.devices.values().flatten().any(is_affected));
        users.map(|(uid, _)| uid.clone()).collect()
    }

    /// The health of a Pod's claimed devices, by container name.
    pub(crate) fn health_of(&self, pod: &Pod) -> BTreeMap<String, Vec<Value>> {
        let prepared = self.of_pod(pod.metadata.uid.as_deref().unwrap_or_default());
        if prepared.devices.is_empty() {
            return BTreeMap::new();
        }

        let health = self.health();
        let now = self.now();
        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        let health_entry = |container: &Container| {
            (container.name.clone(), health.of_container(&prepared.devices, uses(container), now))
        };
        containers.map(health_entry).filter(|(_, statuses)| !statuses.is_empty()).collect()
    }
}

/// The claims that a container uses, each with a request name, which may be empty.
pub(crate) fn uses(container: &Container) -> impl Iterator<Item = (&str, &str)> + Clone {
    let claims = container.resources.iter().flat_map(|claim| claim.claims.iter().flatten());
    claims.map(|claim| (&*claim.name, claim.request.as_deref().unwrap_or_default()))
}

/// As [`uses`], plus the claim for extended resources.
pub(crate) fn all_uses<'a>(
    extended: &'a [ContainerExtendedResourceRequest],
    container: &'a Container,
) -> impl Iterator<Item = (&'a str, &'a str)> + Clone {
    let extended = extended.iter().filter(|mapping| mapping.container_name == container.name);
    let extended = extended.map(|mapping| (EXTENDED_CLAIM, &*mapping.request_name));
    uses(container).chain(extended)
}

/// The task that prepares a Pod's claims.
pub(crate) struct PodClaims {
    prepared: watch::Receiver<Option<Prepared>>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
    /// The containers' requests in the claim for extended resources.
    extended: Vec<ContainerExtendedResourceRequest>,
}

impl PodClaims {
    /// Starts the task, if the Pod has claims.
    pub(crate) fn start(node: &Arc<Node>, pod: &Pod) -> Option<Self> {
        let claims = pod.spec.as_ref()?.resource_claims.iter().flatten();
        let extended =
            pod.status.as_ref().and_then(|it| it.extended_resource_claim_status.as_ref());
        let extended = extended.map(|it| it.request_mappings.clone());
        if claims.count() == 0 && extended.is_none() {
            return None;
        }

        let extended = extended.unwrap_or_default();
        let (sender, prepared) = watch::channel(None);
        let stop = watch::Sender::new(false);
        let task = tokio::spawn(run(node.clone(), pod.clone(), sender, stop.subscribe()));
        Some(Self { prepared, stop, task, extended })
    }

    /// Whether all claims are prepared.
    pub(crate) fn is_done(&self) -> bool {
        self.prepared.borrow().is_some()
    }

    /// A container's CDI device names.
    pub(crate) fn cdi_devices(&self, container: &Container) -> Vec<String> {
        let uses = all_uses(&self.extended, container);
        let prepared = self.prepared.borrow();
        prepared
            .iter()
            .flat_map(|devices| knarr_dra_core::cdi_devices(devices, uses.clone()))
            .collect()
    }

    /// Waits until all claims are prepared. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.prepared.changed().await.is_err() {
            pending().await
        }
    }

    /// Stops the task, after its driver calls have returned.
    pub(crate) async fn end(self) {
        self.stop.send_replace(true);
        self.task.await.ok();
    }
}

async fn run(
    node: Arc<Node>,
    pod: Pod,
    sender: watch::Sender<Option<Prepared>>,
    mut stop: watch::Receiver<bool>,
) {
    let mut drivers = node.dra.drivers.subscribe();
    let mut wait = FIRST_RETRY;
    loop {
        drivers.borrow_and_update();
        match prepare(&node, &pod).await {
            Ok(prepared) => {
                let uid = pod.metadata.uid.clone().unwrap_or_default();
                node.dra.prepared().insert(uid, prepared.clone());
                return drop(sender.send_replace(Some(prepared.devices)));
            }
            Err(error) => {
                let message = format!(
                    "Failed to prepare dynamic resources: prepare dynamic resources: {error}"
                );
                node_status::event(&node, &pod, true, "FailedPrepareDynamicResources", &message);
            }
        }

        tokio::select! {
            () = sleep(wait) => wait = (wait * 2).min(LAST_RETRY),
            Ok(()) = drivers.changed() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

/// Checks all claims before calling the first driver. Reads the Pod again, since its status may
/// name newly generated claims.
async fn prepare(node: &Node, pod: &Pod) -> Result<PodDevices, PluginError> {
    let records = checked_claims(node, pod).await?;

    let pod_dir = node.paths(pod).pod;
    let mut prepared = PodDevices::default();
    for (entry, record) in records {
        let devices = node.dra.claims.prepare(Path::new(&pod_dir), &record).await?;
        prepared.claims.insert(entry.clone(), record.name);
        prepared.devices.insert(entry, devices);
    }
    Ok(prepared)
}

/// Each entry of the Pod's claims, with its ResourceClaim. Fails if the Pod may not use one.
async fn checked_claims(node: &Node, pod: &Pod) -> Result<Vec<(String, ClaimRecord)>, PluginError> {
    let key = crate::key(pod);
    let object = node.client.get(PODS, &key).await.map_err(PluginError::api)?;
    if object["metadata"]["uid"].as_str() != pod.metadata.uid.as_deref() {
        return Err(PluginError::spec(format!("pod {key} has been replaced")));
    }

    let ObjectKey { namespace, name: pod_name } = key;
    let mut records = Vec::new();
    for (entry, name) in claim_names(&object).chain(extended_claim_name(&object)) {
        let (name, is_generated) = match name {
            ClaimName::Given(name) => (name, false),
            ClaimName::Generated(name) => (name, true),
            ClaimName::Nothing => continue,
            ClaimName::Pending => {
                let message =
                    format!("pod \"{namespace}/{pod_name}\": ResourceClaim not created yet");
                return Err(PluginError::spec(message));
            }
        };

        let claim = node.client.get(RESOURCE_CLAIMS, &ObjectKey::new(&*namespace, name)).await;
        let claim = claim
            .map_err(|error| PluginError::api(format!("fetch ResourceClaim {name}: {error}")))?;
        let drivers =
            drivers_to_prepare(&object, &claim, is_generated).map_err(PluginError::spec)?;
        let record = ClaimRecord {
            namespace: namespace.clone(),
            name: name.to_owned(),
            uid: claim["metadata"]["uid"].as_str().unwrap_or_default().to_owned(),
            drivers: drivers.into_iter().collect(),
        };
        records.push((entry.to_owned(), record));
    }
    Ok(records)
}

/// Deletes the ResourceSlices of drivers that left this node, so that no Pod is scheduled for their
/// devices. At startup it deletes all; drivers that still run publish theirs again.
pub(crate) async fn wipe_resource_slices(node: Arc<Node>) {
    let mut drivers = node.dra.drivers.subscribe();
    let mut previous = BTreeSet::new();
    // An empty name means all drivers.
    let mut due = BTreeMap::from([(String::new(), Instant::now())]);

    loop {
        let registered: BTreeSet<String> = drivers.borrow_and_update().keys().cloned().collect();
        for gone in previous.difference(&registered) {
            due.insert(String::clone(gone), Instant::now() + WIPING_DELAY);
        }
        due.retain(|name, _| !registered.contains(name));
        previous = registered;

        let next = due.iter().min_by_key(|(_, at)| **at);
        let next = next.map(|(name, at)| (name.clone(), *at));
        let wait = async {
            match next {
                Some((name, at)) => {
                    sleep_until(at).await;
                    name
                }
                None => pending().await,
            }
        };
        let driver = tokio::select! {
            driver = wait => driver,
            changed = drivers.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
        };

        match wipe(&node, &driver).await {
            Ok(()) => drop(due.remove(&driver)),
            Err(error) => {
                warn!(
                    driver,
                    %error,
                    "failed to delete the ResourceSlices of an unregistered driver"
                );
                due.insert(driver, Instant::now() + LAST_RETRY);
            }
        }
    }
}

async fn wipe(node: &Node, driver: &str) -> Result<(), knarr_client::ClientError> {
    let mut selector = format!("spec.nodeName={}", node.config.name);
    if !driver.is_empty() {
        selector += &format!(",spec.driver={driver}");
        info!(driver, "deleted the ResourceSlices of an unregistered driver");
    }
    let target = format!("{}?fieldSelector={}", RESOURCE_SLICES.path(""), encoded(&selector));
    let wiped = node.client.send(Method::Delete, &target, "application/json", Bytes::new()).await;
    wiped.map(drop)
}
