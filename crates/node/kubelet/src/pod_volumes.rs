//! Sets up, refreshes and releases a Pod's volumes and DRA devices.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::select_all;
use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{Feature, ObjectKey, Resource};
use knarr_client::ClientError;
use knarr_csi::{CLAIMS_DIR, PluginError};
use knarr_csi_core::pod_volumes_dir;
use knarr_json_core::Value;
use knarr_kubelet_core::config::Paths;
use knarr_kubelet_core::env::{DownwardContext, Sources};
use knarr_kubelet_core::mount_checks::NewVolumes;
use knarr_kubelet_core::pod_certificates;
use knarr_kubelet_core::tokens::Token;
use knarr_kubelet_core::volume_plugins::{
    LOCAL_DEVICES, LOCAL_VOLUMES, directories, local_devices,
};
use knarr_kubelet_core::volumes::{
    Content, GroupChange, Need, check_modes, csi_volumes, each_content, ephemeral_claims, fs_group,
    needs, shown, single_pod_volumes,
};
use knarr_kubelet_core::{
    DriverMounts, FailureReason, OrFail, Rejection, StepError, node_mounts, used_volumes,
};
use knarr_os::sync::lock;
use knarr_pod_api_core::local_volumes::is_local_path;
use knarr_typed_core::{Container, Pod};
use knarr_views_core::{PersistentVolume, PersistentVolumeClaim};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::agent::{Node, blocking};
use crate::csi::{self, PodMounts};
use crate::dra::PodClaims;
use crate::log_tails::LogTails;
use crate::secret_configmap_manager::{CachedObject, request_token, seed};
use crate::{
    NODES, files, local_volumes, node_status, now, single_pod_volumes as single_pod, volume_dirs,
};

const CLAIMS: Resource = Resource::new("v1", "persistentvolumeclaims");
const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// How long a Pod waits for a referenced object. A timeout is reported differently from NotFound.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// The retry delay of a refused token request.
const TOKEN_RETRY: SignedDuration = SignedDuration::from_secs(10);

/// A Pod's volumes, and the objects that they and its environment variables reference.
#[derive(Default)]
pub(crate) struct PodVolumes {
    /// The volumes below a read-only `--mount`, and read-only `local` volumes.
    read_only: Vec<String>,
    followed: BTreeMap<Need, watch::Receiver<CachedObject>>,
    has_changes: bool,
    tokens: BTreeMap<Need, Token>,
    /// When to retry a refused token request.
    token_retry: Option<Timestamp>,
    shown: [BTreeMap<String, String>; 2],
    /// The Pod's references at the last [`Self::gather`].
    needs: BTreeSet<Need>,
    sources: Sources,
    paths: BTreeMap<String, String>,
    /// The number of volumes in use when all were last ready. That number can only grow.
    prepared: Option<usize>,
    /// The volumes that CSI drivers mount.
    driver_mounts: Option<PodMounts>,
    rejection: Arc<OnceLock<Rejection>>,
    /// Devices that drivers prepare.
    claims: Option<PodClaims>,
    last_errors: Vec<String>,
}

impl PodVolumes {
    /// The objects that the Pod refers to.
    pub(crate) fn sources(&self) -> &Sources {
        &self.sources
    }

    /// Why the Pod fails, if the node has reached a driver's volume limit.
    pub(crate) fn rejection(&self) -> Option<Rejection> {
        self.rejection.get().cloned()
    }

    /// Host paths by the volumes' names.
    pub(crate) fn paths(&self) -> BTreeMap<String, String> {
        self.paths.clone()
    }

    /// Drops all subscriptions and tokens of a Pod that needs no more updates.
    pub(crate) fn stop_updates(&mut self) {
        self.followed.clear();
        self.tokens.clear();
        (self.has_changes, self.token_retry) = (false, None);
    }

    /// A container's CDI device names.
    pub(crate) fn cdi_devices(&self, container: &Container) -> Vec<String> {
        self.claims.as_ref().map(|claims| claims.cdi_devices(container)).unwrap_or_default()
    }

    /// Waits until a referenced object changes or a driver finishes. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let followed = async {
            if self.followed.is_empty() {
                return std::future::pending().await;
            }
            let changes = self.followed.values_mut().map(|seen| Box::pin(seen.changed()));
            select_all(changes).await.0.ok();
        };
        let mounted = async {
            match &mut self.driver_mounts {
                Some(mounts) => mounts.changed().await,
                None => std::future::pending().await,
            }
        };
        let prepared = async {
            match &mut self.claims {
                Some(claims) => claims.changed().await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            () = followed => {}
            () = mounted => {}
            () = prepared => {}
        }
        self.has_changes = true;
    }

    /// The state of the Pod's CSI mounts and DRA devices, including an earlier agent's.
    /// Local and ReadWriteOncePod volumes are released with them.
    pub(crate) fn driver_mounts(&self, paths: &Paths) -> DriverMounts {
        // If the check fails, assume that it exists.
        let is_there = |dir: &str| Path::new(&paths.pod).join(dir).try_exists().unwrap_or(true);
        let volumes = pod_volumes_dir();
        let dirs = [&*volumes, CLAIMS_DIR, LOCAL_VOLUMES, LOCAL_DEVICES, single_pod::DIR];
        let mounts = self.driver_mounts.as_ref().map(|mounts| mounts.paths().is_some());
        let claims = self.claims.as_ref().map(PodClaims::is_done);
        match (mounts, claims) {
            (Some(false), _) | (_, Some(false)) => DriverMounts::Pending,
            (None, None) if !dirs.into_iter().any(is_there) => DriverMounts::None,
            _ => DriverMounts::Present,
        }
    }

    /// Unmounts the Pod's volumes and unprepares its devices.
    ///
    /// # Errors
    /// Some may remain; the call can be repeated.
    pub(crate) async fn unmount(&mut self, node: &Node, pod: &Pod) -> Result<(), PluginError> {
        self.prepared = None;
        if let Some(mounts) = self.driver_mounts.take() {
            mounts.end().await;
        }
        if let Some(claims) = self.claims.take() {
            claims.end().await;
        }

        release_volumes(node, Path::new(&node.paths(pod).pod)).await?;

        // A static Pod has no attached volumes, and must be able to terminate without an API
        // server.
        if knarr_kubelet_core::static_pods::is_static(pod) {
            return Ok(());
        }
        match csi::release(node, pod.metadata.uid.as_deref().unwrap_or_default()).await {
            // An orphan may have been a static Pod. The next heartbeat corrects the Node.
            Err(_) if crate::pod_workers::is_orphan(pod) => Ok(()),
            released => released.map_err(PluginError::api),
        }
    }

    /// When a token is to be replaced.
    pub(crate) fn wake(&self, pod: &Pod) -> Option<Timestamp> {
        let renewals = self.tokens.values().map(|token| token.renew_at(seed(pod)));
        match self.token_retry {
            Some(again) => Some(again),
            None => renewals.min(),
        }
    }

    /// Whether the volumes' contents need a refresh.
    pub(crate) fn is_stale(&self, pod: &Pod) -> bool {
        self.has_changes
            || self.followed.values().any(|seen| seen.has_changed().unwrap_or(false))
            || self.shown != shown(pod)
            || self.needs != needs(pod)
            || self.wake(pod).is_some_and(|at| at <= now())
    }

    /// Removes the volumes that remain after [`Self::unmount`].
    pub(crate) async fn remove(&mut self, node: &Node, pod: &Pod) -> Result<(), StepError> {
        (self.prepared, self.paths) = (None, BTreeMap::new());
        let paths = node.paths(pod);
        blocking(move || volume_dirs::remove(&paths)).await.or_fail(FailureReason::FailedKillPod)
    }

    /// Unmounts everything, then removes the Pod's directories and logs.
    pub(crate) async fn clean_up(&mut self, node: &Node, pod: &Pod) -> Result<(), StepError> {
        self.unmount(node, pod).await.or_fail(FailureReason::FailedKillPod)?;
        node.usage.forget(pod.metadata.uid.as_deref().unwrap_or_default());
        let paths = node.paths(pod);
        let tails = LogTails::of(&node.config);
        let removal = blocking(move || {
            tails.save_all(paths.logs.as_ref());
            files::remove_pod(&paths)
        });
        removal.await.or_fail(FailureReason::FailedKillPod)
    }

    /// Whether all volumes and devices are ready.
    pub(crate) fn is_prepared(&self, pod: &Pod) -> bool {
        self.prepared == Some(used_volumes(pod).count())
    }

    /// Whether the volumes were ready once. They are then refreshed even while a new one fails.
    pub(crate) fn was_prepared(&self) -> bool {
        self.prepared.is_some()
    }

    /// Sets up the volumes, of which the Pod had those in `mounted` before. Drivers may still be
    /// mounting some afterwards.
    pub(crate) async fn prepare(
        &mut self,
        node: &Arc<Node>,
        pod: &Pod,
        mounted: &BTreeSet<String>,
    ) -> Result<(), StepError> {
        let is_ready = self.set_up(node, pod, mounted).await.map_err(|mut errors| {
            // A local volume may change its owner before the next attempt.
            if !self.was_prepared() {
                self.sources.volumes.retain(|_, volume| !is_local_path(PersistentVolume(volume)));
            }
            // The last error is recorded as the step's failure.
            let last = errors.pop().unwrap_or_default();
            errors.iter().for_each(|why| node_status::event(node, pod, true, "FailedMount", why));
            FailureReason::FailedMount.because(last)
        })?;
        if is_ready {
            self.prepared = Some(used_volumes(pod).count());
        }
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        node.usage.register_volumes(uid, self.paths(), &csi_volumes(pod, &self.sources));
        Ok(())
    }

    /// Returns whether all volumes and devices are ready.
    ///
    /// # Errors
    /// The message of a FailedMount Event for each volume that failed.
    async fn set_up(
        &mut self,
        node: &Arc<Node>,
        pod: &Pod,
        mounted: &BTreeSet<String>,
    ) -> Result<bool, Vec<String>> {
        self.gather(node, pod).await;
        check_modes(pod, &self.sources).map_err(|error| vec![error.message])?;
        let new_volumes = NewVolumes::new(pod, &self.sources, mounted);
        check_new_volumes(node, pod, &new_volumes).await.map_err(|error| vec![error])?;

        let mut errors = Vec::new();
        let downward = downward_context(node, Vec::new());
        let mut contents = Vec::new();
        for result in each_content(pod, &self.sources, &downward) {
            match result {
                Ok(content) => contents.push(content),
                Err(error) => errors.push(error.message),
            }
        }

        self.read_only = self.translate_host_paths(node, pod, &mut contents);
        for (name, content) in contents.iter().filter(|(name, _)| new_volumes.contains(name)) {
            errors.extend(check_local_path(name, content).await.err());
        }

        let paths = node.paths(pod);
        let group = fs_group(pod);
        let shared_node = node.clone();
        let mut single_pod = single_pod_volumes(pod, &self.sources);
        let mut devices = local_devices(pod, &self.sources);
        if !errors.is_empty() {
            // A Pod that cannot start must not acquire volumes or change their ownership at each
            // retry.
            contents.retain(|(_, content)| matches!(content, Content::Host(..)));
            single_pod.clear();
            devices.clear();
        }

        let dirs = directories(pod, &self.sources);
        let owned = local_volumes::ownerships(self.sources.volumes.values());
        let began = std::time::Instant::now();
        let prepared = blocking(move || {
            let check_owner =
                || local_volumes::check_owner(&shared_node.config, &owned).map_err(|why| vec![why]);
            check_owner()?;
            shared_node
                .single_pod_volumes
                .acquire(Path::new(&paths.pod), &single_pod)
                .map_err(|error| vec![error.message])?;
            let host_paths = files::prepare_pod(&paths, dirs, &contents, group)?;
            // A move that has begun meanwhile may not have seen the mounts.
            check_owner()?;
            local_volumes::adopt(&shared_node.config, &contents);
            local_volumes::note_mounts(&shared_node, &contents);

            match volume_dirs::link_local_devices(Path::new(&paths.pod), &devices) {
                Ok(()) => Ok(host_paths),
                Err(error) => Err(vec![format!("failed to link a device: {error}")]),
            }
        });

        let prepared = prepared.await;
        crate::metrics::mounted(crate::metrics::UNKNOWN_PLUGIN, began, prepared.is_ok());
        match prepared {
            Ok(paths) if errors.is_empty() => self.paths = paths,
            Ok(_) => return Err(errors),
            Err(setup_errors) => return Err([errors, setup_errors].concat()),
        }

        Ok(self.start_drivers(node, pod).await)
    }

    /// Applies the node's `--mount` flags, and returns the volumes that are read-only.
    fn translate_host_paths(
        &self,
        node: &Node,
        pod: &Pod,
        contents: &mut [(String, Content)],
    ) -> Vec<String> {
        let mut read_only = Vec::new();
        for (name, content) in contents {
            if !self.was_prepared() {
                for warning in
                    node_mounts::hidden_mount_warnings(name, content, &node.config.mounts)
                {
                    node_status::event(node, pod, true, "NodeMountHidden", &warning);
                }
            }
            let is_read_only = matches!(content, Content::Local { change: GroupChange::Never, .. });
            if node_mounts::translate(content, &node.config.mounts) || is_read_only {
                read_only.push(name.clone());
            }
        }
        read_only
    }

    /// Starts preparing the Pod's DRA claims and mounting its CSI volumes, unless that has begun.
    /// Returns whether both are done.
    async fn start_drivers(&mut self, node: &Arc<Node>, pod: &Pod) -> bool {
        if self.claims.is_none() {
            self.claims = PodClaims::start(node, pod);
        }
        let has_devices = self.claims.as_ref().is_none_or(PodClaims::is_done);

        let volumes = csi_volumes(pod, &self.sources);
        if volumes.is_empty() {
            return has_devices;
        }
        // An ephemeral container has added a volume. Mounting the others again is idempotent.
        if let Some(mounts) = self.driver_mounts.take_if(|it| it.wanted != volumes.len()) {
            mounts.end().await;
        }

        let start = || PodMounts::start(node, pod, volumes, &self.rejection);
        let Some(mounted) = self.driver_mounts.get_or_insert_with(start).paths() else {
            return false;
        };
        self.paths.extend(mounted);
        has_devices
    }

    /// Whether a volume's path on the host may only be mounted read-only.
    pub(crate) fn is_read_only(&self, path: &str) -> bool {
        self.read_only
            .iter()
            .any(|name| self.paths.get(name).is_some_and(|host_path| host_path == path))
    }

    /// Updates the volumes' contents. A volume whose source is missing stays as it is, with an
    /// Event.
    pub(crate) async fn refresh(&mut self, node: &Arc<Node>, pod: &Pod) {
        self.gather(node, pod).await;

        let mut errors = Vec::new();
        let downward = downward_context(node, Vec::new());
        let mut contents = Vec::new();
        for result in each_content(pod, &self.sources, &downward) {
            match result {
                Ok(content) => contents.push(content),
                Err(error) => errors.push(error.message),
            }
        }
        // A volume that is not set up yet has no tmpfs to write to.
        contents.retain(|(name, _)| self.paths.contains_key(name));

        let paths = node.paths(pod);
        let group = fs_group(pod);
        let dirs = directories(pod, &self.sources);
        let written = blocking(move || files::rewrite(&paths, dirs, &contents, group)).await;
        match written {
            Ok(changed) if changed.is_empty() => {}
            Ok(changed) => info!(pod = %crate::key(pod), ?changed, "updated volume contents"),
            Err(error) => errors.push(error.message),
        }

        for message in errors.iter().filter(|message| !self.last_errors.contains(message)) {
            node_status::event(node, pod, true, "FailedMount", message);
        }
        self.last_errors = errors;
    }

    /// Collects the objects that the Pod references; missing ones are left out.
    async fn gather(&mut self, node: &Arc<Node>, pod: &Pod) {
        let needs = needs(pod);
        self.watch_objects(node, pod, &needs).await;

        self.has_changes = false;
        self.shown = shown(pod);
        self.needs.clone_from(&needs);

        let mut sources = Sources::default();
        for (need, cached) in &mut self.followed {
            add_source(&mut sources, need, cached.borrow_and_update().clone());
        }

        self.request_tokens_and_claims(node, pod, needs, &mut sources).await;
        self.sources = sources;
    }

    /// Watches all needed objects but tokens and claims, and waits briefly for their first state.
    async fn watch_objects(&mut self, node: &Arc<Node>, pod: &Pod, needs: &BTreeSet<Need>) {
        for need in needs.iter().filter(|need| !matches!(need, Need::Token(..) | Need::Volume(_))) {
            if disabled_gate(node, need).is_none() && !self.followed.contains_key(need) {
                self.followed
                    .extend(subscribe(node, pod, need).map(|cached| (need.clone(), cached)));
            }
        }

        let synced = async {
            for cached in self.followed.values_mut() {
                cached.wait_for(|cached| *cached != CachedObject::Unknown).await.ok();
            }
        };
        tokio::time::timeout(SYNC_TIMEOUT, synced).await.ok();
    }

    /// Also marks every need as unknown whose feature gate is disabled.
    async fn request_tokens_and_claims(
        &mut self,
        node: &Arc<Node>,
        pod: &Pod,
        needs: BTreeSet<Need>,
        sources: &mut Sources,
    ) {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        self.token_retry = None;

        for need in needs {
            if let Some(gate) = disabled_gate(node, &need) {
                let message = format!("the feature gate {gate:?} is disabled on this node");
                sources.unknown.insert(need, message);
                continue;
            }
            if let Need::Volume(claim) = &need {
                match self.volume(node, pod, ObjectKey::new(&*namespace, &**claim)).await {
                    Ok(volume) => drop(sources.volumes.insert(claim.clone(), volume)),
                    Err(message) => drop(sources.unknown.insert(need, message)),
                }
                continue;
            }
            if let Need::Token(audience, seconds) = &need {
                match self.token(node, pod, &need).await {
                    Ok(text) => drop(sources.tokens.insert((audience.clone(), *seconds), text)),
                    Err(message) => drop(sources.unknown.insert(need, message)),
                }
            }
        }
    }

    /// A claim's bound volume, cached for the Pod's lifetime.
    async fn volume(&mut self, node: &Node, pod: &Pod, claim: ObjectKey) -> Result<Value, String> {
        if let Some(cached) = self.sources.volumes.get(&claim.name) {
            return Ok(cached.clone());
        }

        let failed = |error: ClientError| format!("failed to fetch PVC from API server: {error}");
        let pvc = node.client.get(CLAIMS, &claim).await.map_err(failed)?;
        let pvc = PersistentVolumeClaim(&pvc);
        // The finalizer holds a terminating claim for as long as a Pod on a node uses it.
        let is_protected = pvc.metadata().has_finalizer(CLAIM_PROTECTION);
        if pvc.metadata().is_terminating() && !is_protected {
            return Err("can't start pod because PVC is being deleted".to_owned());
        }
        if ephemeral_claims(pod).contains(&claim.name) && !is_controlled_by(pvc, pod) {
            let ObjectKey { namespace, name } = claim;
            let pod = pod.metadata.name.as_deref().unwrap_or_default();
            return Err(format!(
                "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not \
                 owner)"
            ));
        }
        if !pvc.is_bound() {
            return Err("PVC is not bound".to_owned());
        }

        let name = pvc.spec().volume_name();
        let volume = node.client.get(VOLUMES, &ObjectKey::new("", name)).await;
        let volume = volume.map_err(|error| format!("failed to get PV {name}: {error}"))?;
        if PersistentVolume(&volume).spec().claim_ref().uid() != pvc.metadata().uid() {
            return Err(format!("PV {name} is bound to another claim"));
        }
        Ok(volume)
    }

    /// A token, renewed when it is due. The last one is kept while renewal fails.
    async fn token(&mut self, node: &Node, pod: &Pod, need: &Need) -> Result<String, String> {
        let last = self.tokens.get(need);
        if let Some(last) = last.filter(|last| now() < last.renew_at(seed(pod))) {
            return Ok(last.text.clone());
        }

        match request_token(node, pod, need).await {
            Ok(token) => {
                let text = token.text.clone();
                self.tokens.insert(need.clone(), token);
                Ok(text)
            }
            Err(error) => {
                self.token_retry = Some(now() + TOKEN_RETRY);
                warn!(pod = %crate::key(pod), %error, "failed to get a service account token");
                match last {
                    Some(last) if last.is_good(now()) => Ok(last.text.clone()),
                    Some(_) => Err(format!("token expired and refresh failed: {error}")),
                    None => Err(format!("failed to fetch token: {error}")),
                }
            }
        }
    }
}

async fn check_new_volumes(node: &Node, pod: &Pod, volumes: &NewVolumes<'_>) -> Result<(), String> {
    let mut own_node = Value::Null;
    if volumes.needs_node() {
        own_node = node.client.get(NODES, &node_status::own_key(node)).await.map_err(|error| {
            format!("MountVolume.NodeAffinity check failed: failed to get the Node: {error}")
        })?;
    }
    volumes.check(&own_node).map_err(|error| error.message)?;
    if let Some(why) = volumes.names().find_map(|name| lock(&node.overgrowth).refusal(pod, name)) {
        return Err(why);
    }

    for warning in volumes.warnings() {
        node_status::event(node, pod, true, "MountOptionsIgnored", &warning);
    }
    Ok(())
}

/// Refuses a `local` file system volume whose path is a file or a device. Its setup reports a path
/// that is missing or cannot be read.
async fn check_local_path(name: &str, content: &Content) -> Result<(), String> {
    let Content::Local { path, .. } = content else { return Ok(()) };
    if tokio::fs::metadata(path).await.is_ok_and(|found| !found.is_dir()) {
        return Err(format!(
            "MountVolume.SetUp failed for volume {name:?} : path {path:?} is not a directory; \
             mount a device on the node and give its mount point, or use volumeMode: Block"
        ));
    }
    Ok(())
}

/// Unmounts a Pod's CSI volumes, unprepares its devices and releases its ReadWriteOncePod volumes,
/// including an earlier agent's.
pub(crate) async fn release_volumes(node: &Node, pod_dir: &Path) -> Result<(), PluginError> {
    node.csi.volumes.unmount(pod_dir).await?;
    node.dra.claims.unprepare(pod_dir).await?;
    let dir = pod_dir.to_owned();
    let release = move || volume_dirs::unbind_local(&dir).and_then(|()| single_pod::release(&dir));
    blocking(release).await.map_err(PluginError::node)
}

fn disabled_gate(node: &Node, need: &Need) -> Option<Feature> {
    need.gate().filter(|gate| !node.config.features.has(*gate))
}

/// Subscribes to something that a Pod refers to.
fn subscribe(node: &Arc<Node>, pod: &Pod, need: &Need) -> Option<watch::Receiver<CachedObject>> {
    let namespace = match need {
        Need::Certificate(volume, at) => {
            let source = pod_certificates::source(pod, volume, *at)?;
            return Some(crate::pod_certificates::start(node, pod, source.clone()));
        }
        Need::TrustBundles => String::new(),
        _ => pod.metadata.namespace.clone().unwrap_or_default(),
    };
    Some(node.objects.subscribe(node, (namespace, need.clone())))
}

fn add_source(sources: &mut Sources, need: &Need, cached: CachedObject) {
    let message = match (need, cached) {
        (Need::ConfigMap(name), CachedObject::Here(object)) => {
            sources.config_maps.insert(name.clone(), Value::clone(&object));
            return;
        }
        (Need::Secret(name), CachedObject::Here(object)) => {
            sources.secrets.insert(name.clone(), Value::clone(&object));
            return;
        }
        (_, CachedObject::TrustBundles(bundles)) => {
            sources.trust_bundles = Some(bundles);
            return;
        }
        (_, CachedObject::Certificate(credential)) => {
            sources.certificates.insert(need.clone(), credential);
            return;
        }
        (_, CachedObject::Refused(message)) => message,
        (Need::ConfigMap(_), CachedObject::Unknown) => {
            "failed to sync configmap cache: timed out waiting for the condition".to_owned()
        }
        (Need::Secret(_), CachedObject::Unknown) => {
            "failed to sync secret cache: timed out waiting for the condition".to_owned()
        }
        _ => return,
    };

    sources.unknown.insert(need.clone(), message);
}

fn is_controlled_by(claim: PersistentVolumeClaim<'_>, pod: &Pod) -> bool {
    claim.metadata().controller().is_some_and(|owner| owner.uid() == pod.metadata.uid.as_deref())
}

/// The node's inputs to the downward API, with the Pod's addresses.
pub(crate) fn downward_context(node: &Node, addresses: Vec<String>) -> DownwardContext {
    let storage = node.allocatable.get("ephemeral-storage");
    DownwardContext {
        addresses,
        node_addresses: node.config.addresses().collect(),
        allocatable: node.downward_allocatable(),
        allocatable_storage: storage.map_or(0, |bytes| bytes.value()),
        ..DownwardContext::default()
    }
}
