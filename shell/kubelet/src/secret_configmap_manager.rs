//! The watch-based cache of the ConfigMaps and Secrets that Pods reference, service account tokens,
//! and the volumes that project them.
//!
//! Each ConfigMap and Secret has one watch, by name, shared by all Pods of the node that reference
//! it; the watch ends with the last of them. Nothing is polled: a token carries its own refresh
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::select_all;
use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{Feature, ObjectKey, Resource};
use knarr_client::{Backoff, Client, ClientError, EventType, StreamItem, WatchStream};
use knarr_csi::CLAIMS_DIR;
use knarr_csi_core::pod_volumes_dir;
use knarr_kubelet_core::config::Paths;
use knarr_kubelet_core::env::{DownwardContext, Sources};
use knarr_kubelet_core::pod_certificates::{self, Credential};
use knarr_kubelet_core::tokens::Token;
use knarr_kubelet_core::trust_bundles::TrustBundles;
use knarr_kubelet_core::volume_plugins::{LOCAL_VOLUMES, directories};
use knarr_kubelet_core::volumes::{
    Content, Need, check_modes, csi_volumes, each_content, ephemeral_claims, fs_group, needs,
    shown, single_pod_volumes,
};
use knarr_kubelet_core::{DriverMounts, Rejection};
use knarr_sync::lock;
use knarr_typed_core::{Container, Pod};
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::agent::{Node, blocking};
use crate::csi::{self, PodMounts};
use crate::dra::PodClaims;
use crate::trust_bundles::{self, BUNDLES};
use crate::{files, node_status, now, single_pod_volumes as single_pod, volume_dirs, worker};

const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
pub(crate) const SECRETS: Resource = Resource::new("v1", "secrets");
const CLAIMS: Resource = Resource::new("v1", "persistentvolumeclaims");
const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
pub(crate) const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");

const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(10);
/// How long a Pod waits for a referenced object. A timeout is reported differently from NotFound.
const PATIENCE: Duration = Duration::from_secs(10);
/// The retry delay of a refused token request.
const TOKEN_RETRY: SignedDuration = SignedDuration::from_secs(10);

/// The cached state of an object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum CachedObject {
    /// Not fetched yet.
    Unknown,
    /// The API server does not let the node see it.
    Refused(String),
    /// It does not exist.
    Absent,
    /// Its newest version.
    Here(Arc<Value>),
    /// All ClusterTrustBundles.
    TrustBundles(TrustBundles),
    /// The newest credential of a `podCertificate` source.
    Certificate(Credential),
}

/// The objects that the node's Pods refer to, by namespace and name.
#[derive(Default)]
pub(crate) struct ObjectCache(Mutex<BTreeMap<(String, Need), watch::Sender<CachedObject>>>);

impl ObjectCache {
    /// Subscribes to an object. Its watch ends with the last subscriber.
    fn follow(
        self: &Arc<Self>,
        client: &Client,
        key: (String, Need),
    ) -> watch::Receiver<CachedObject> {
        let mut all = lock(&self.0);
        if let Some(known) = all.get(&key) {
            return known.subscribe();
        }
        let (send, receive) = watch::channel(CachedObject::Unknown);
        all.insert(key.clone(), send.clone());
        tokio::spawn(self.clone().run_watch(client.clone(), key, send));
        receive
    }

    async fn run_watch(
        self: Arc<Self>,
        client: Client,
        key: (String, Need),
        send: watch::Sender<CachedObject>,
    ) {
        loop {
            tokio::select! {
                () = send.closed() => {}
                never = watch_one(&client, &key, &send) => match never {},
            }
            let mut all = lock(&self.0);
            if send.receiver_count() == 0 {
                all.remove(&key);
                return;
            }
        }
    }
}

async fn watch_one(
    client: &Client,
    (namespace, need): &(String, Need),
    send: &watch::Sender<CachedObject>,
) -> std::convert::Infallible {
    let (resource, fields) = match need {
        Need::Secret(name) => (SECRETS, format!("metadata.name%3D{name}")),
        Need::ConfigMap(name) => (CONFIG_MAPS, format!("metadata.name%3D{name}")),
        Need::TrustBundles => (BUNDLES, String::new()),
        Need::Token(..) | Need::Volume(_) | Need::Certificate(..) => {
            return std::future::pending().await;
        }
    };
    watch_selected(client, (resource, namespace), &fields, send).await
}

/// Publishes the object that a percent-encoded field selector names, or all ClusterTrustBundles.
pub(crate) async fn watch_selected(
    client: &Client,
    (resource, namespace): (Resource, &str),
    fields: &str,
    send: &watch::Sender<CachedObject>,
) -> std::convert::Infallible {
    let query = format!(
        "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true\
         &fieldSelector={fields}"
    );
    let first = Backoff::new(FIRST_RETRY, LAST_RETRY);
    let mut backoff = first.clone();
    loop {
        match client.watch(resource, namespace, &query).await {
            Ok(stream) => {
                backoff = first.clone();
                match resource == BUNDLES {
                    true => trust_bundles::follow(stream, send).await,
                    false => follow_one(stream, send).await,
                }
            }
            Err(error) => {
                debug!(%resource, namespace, fields, %error, "failed to start a watch");
                publish(send, CachedObject::Refused(error.to_string()));
            }
        }
        backoff.sleep().await;
    }
}

/// Publishes a watch's events until it ends. An immutable object needs no further watch.
async fn follow_one(mut stream: WatchStream, send: &watch::Sender<CachedObject>) {
    let mut found = false;
    while let Ok(item) = stream.next().await {
        match item {
            StreamItem::Event { event: EventType::Deleted, .. } => {
                publish(send, CachedObject::Absent)
            }
            StreamItem::Event { object, .. } => {
                found = true;
                let object: Value = serde_json::from_slice(&object).unwrap_or_default();
                let immutable = object["immutable"] == true;
                publish(send, CachedObject::Here(Arc::new(object)));
                if immutable {
                    drop(stream);
                    return std::future::pending().await;
                }
            }
            StreamItem::Bookmark { initial_end: true, .. } if !found => {
                publish(send, CachedObject::Absent)
            }
            StreamItem::Bookmark { .. } => {}
        }
    }
}

/// The cached version stays while the API server is unreachable.
pub(crate) fn publish(send: &watch::Sender<CachedObject>, now: CachedObject) {
    send.send_if_modified(|seen| {
        let news = match (&*seen, &now) {
            (CachedObject::Unknown | CachedObject::Refused(_), now) => *seen != *now,
            (_, CachedObject::Refused(_)) => false,
            (seen, now) => *seen != *now,
        };
        if news {
            *seen = now;
        }
        news
    });
}

/// A Pod's volumes, and the objects that they and its environment variables reference.
#[derive(Default)]
pub(crate) struct PodVolumes {
    followed: BTreeMap<Need, watch::Receiver<CachedObject>>,
    news: bool,
    tokens: BTreeMap<Need, Token>,
    /// When to retry a refused token request.
    ask_again: Option<Timestamp>,
    shown: [BTreeMap<String, String>; 2],
    /// The Pod's references at the last [`Self::gather`].
    needs: BTreeSet<Need>,
    sources: Sources,
    paths: BTreeMap<String, String>,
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
    pub(crate) fn rest(&mut self) {
        self.followed.clear();
        self.tokens.clear();
        (self.news, self.ask_again) = (false, None);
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
        self.news = true;
    }

    /// The state of the Pod's CSI mounts and DRA devices, including an earlier agent's.
    /// Local and ReadWriteOncePod volumes are released with them.
    pub(crate) fn driver_mounts(&self, paths: &Paths) -> DriverMounts {
        // If the check fails, assume that it exists.
        let is_there = |dir: &str| Path::new(&paths.pod).join(dir).try_exists().unwrap_or(true);
        let volumes = pod_volumes_dir();
        let dirs = [&*volumes, CLAIMS_DIR, LOCAL_VOLUMES, single_pod::DIR];
        let mounts = self.driver_mounts.as_ref().map(|mounts| mounts.paths().is_some());
        let claims = self.claims.as_ref().map(PodClaims::is_done);
        match (mounts, claims) {
            (Some(false), _) | (_, Some(false)) => DriverMounts::Pending,
            (None, None) if !dirs.into_iter().any(is_there) => DriverMounts::None,
            _ => DriverMounts::Present,
        }
    }

    /// Has drivers let go of the Pod's volumes and devices.
    ///
    /// # Errors
    /// They may have some still; the text is for people.
    pub(crate) async fn unmount(&mut self, node: &Node, pod: &Pod) -> Result<(), String> {
        if let Some(mounts) = self.driver_mounts.take() {
            mounts.end().await;
        }
        if let Some(claims) = self.claims.take() {
            claims.end().await;
        }
        let_go(node, Path::new(&node.paths(pod).pod)).await?;
        // It has no attached volumes, and must be able to end without an API server.
        if knarr_kubelet_core::static_pods::is_static(pod) {
            return Ok(());
        }
        csi::release(node, pod.metadata.uid.as_deref().unwrap_or_default()).await
    }

    /// When a token is to be replaced.
    pub(crate) fn wake(&self, pod: &Pod) -> Option<Timestamp> {
        let renewals = self.tokens.values().map(|token| token.renew_at(seed(pod)));
        match self.ask_again {
            Some(again) => Some(again),
            None => renewals.min(),
        }
    }

    /// Whether the volumes' contents need a refresh.
    pub(crate) fn stale(&self, pod: &Pod) -> bool {
        self.news
            || self.followed.values().any(|seen| seen.has_changed().unwrap_or(false))
            || self.shown != shown(pod)
            || self.needs != needs(pod)
            || self.wake(pod).is_some_and(|at| at <= now())
    }

    /// Makes the volumes; whether all are there, or drivers still mount some.
    ///
    /// # Errors
    /// The message of a FailedMount Event for each volume that failed.
    pub(crate) async fn prepare(
        &mut self,
        node: &Arc<Node>,
        pod: &Pod,
        downward: &DownwardContext,
    ) -> Result<bool, Vec<String>> {
        self.gather(node, pod).await;
        check_modes(pod, &self.sources).map_err(|why| vec![why])?;
        let mut errors = Vec::new();
        let each = each_content(pod, &self.sources, downward).into_iter();
        let mut contents: Vec<_> =
            each.filter_map(|it| it.map_err(|why| errors.push(why)).ok()).collect();
        let (paths, group) = (node.paths(pod), fs_group(pod));
        let (own, mut single) = (node.clone(), single_pod_volumes(pod, &self.sources));
        if !errors.is_empty() {
            // A Pod that cannot start takes no volume and changes no ownership at each retry.
            contents.retain(|(_, content)| matches!(content, Content::Host(..)));
            single.clear();
        }
        let (dirs, began) = (directories(pod, &self.sources), std::time::Instant::now());
        let made = blocking(move || {
            own.single_pod_volumes.take(Path::new(&paths.pod), &single).map_err(|why| vec![why])?;
            files::prepare_pod(&paths, dirs, &contents, group)
        });
        let made = made.await;
        crate::metrics::mounted(crate::metrics::UNKNOWN_PLUGIN, began, made.is_ok());
        match made {
            Ok(paths) if errors.is_empty() => self.paths = paths,
            made => return Err([errors, made.err().unwrap_or_default()].concat()),
        }
        if self.claims.is_none() {
            self.claims = PodClaims::start(node, pod);
        }
        let has_devices = self.claims.as_ref().is_none_or(PodClaims::is_done);
        let volumes = csi_volumes(pod, &self.sources);
        if volumes.is_empty() {
            return Ok(has_devices);
        }
        let start = || PodMounts::start(node, pod, volumes, &self.rejection);
        let mounted = self.driver_mounts.get_or_insert_with(start).paths();
        let is_done = has_devices && mounted.is_some();
        self.paths.extend(mounted.into_iter().flatten());
        Ok(is_done)
    }

    /// Updates the volumes' contents. A volume whose source is missing stays as it is, with an
    /// Event.
    pub(crate) async fn refresh(
        &mut self,
        node: &Arc<Node>,
        pod: &Pod,
        downward: &DownwardContext,
    ) {
        self.gather(node, pod).await;
        let mut errors = Vec::new();
        let each = each_content(pod, &self.sources, downward).into_iter();
        let contents: Vec<_> =
            each.filter_map(|it| it.map_err(|why| errors.push(why)).ok()).collect();
        let (paths, group) = (node.paths(pod), fs_group(pod));
        let dirs = directories(pod, &self.sources);
        let written = blocking(move || files::rewrite(&paths, dirs, &contents, group)).await;
        match written {
            Ok(changed) if changed.is_empty() => {}
            Ok(changed) => info!(pod = %worker::key(pod), ?changed, "updated volume contents"),
            Err(error) => errors.push(error),
        }
        for why in errors.iter().filter(|why| !self.last_errors.contains(why)) {
            node_status::event(node, pod, true, "FailedMount", why);
        }
        self.last_errors = errors;
    }

    /// Collects the objects that the Pod references; missing ones are left out.
    async fn gather(&mut self, node: &Arc<Node>, pod: &Pod) {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let needs = needs(pod);
        for need in needs.iter().filter(|need| !matches!(need, Need::Token(..) | Need::Volume(_))) {
            if disabled_gate(node, need).is_none() && !self.followed.contains_key(need) {
                self.followed.extend(follow(node, pod, need).map(|seen| (need.clone(), seen)));
            }
        }
        let known = async {
            for seen in self.followed.values_mut() {
                seen.wait_for(|seen| *seen != CachedObject::Unknown).await.ok();
            }
        };
        tokio::time::timeout(PATIENCE, known).await.ok();
        self.news = false;
        self.shown = shown(pod);
        self.needs.clone_from(&needs);
        let mut sources = Sources::default();
        for (need, seen) in &mut self.followed {
            take(&mut sources, need, seen.borrow_and_update().clone());
        }
        self.ask_again = None;
        for need in needs {
            if let Some(gate) = disabled_gate(node, &need) {
                let why = format!("the feature gate {gate:?} is disabled on this node");
                sources.unknown.insert(need, why);
                continue;
            }
            if let Need::Volume(claim) = &need {
                match self.volume(node, pod, ObjectKey::new(&*namespace, &**claim)).await {
                    Ok(volume) => drop(sources.volumes.insert(claim.clone(), volume)),
                    Err(why) => drop(sources.unknown.insert(need, why)),
                }
                continue;
            }
            if let Need::Token(audience, seconds) = &need {
                match self.token(node, pod, &need).await {
                    Ok(text) => drop(sources.tokens.insert((audience.clone(), *seconds), text)),
                    Err(why) => drop(sources.unknown.insert(need, why)),
                }
            }
        }
        self.sources = sources;
    }

    /// A claim's bound volume, cached for the Pod's lifetime.
    async fn volume(&mut self, node: &Node, pod: &Pod, claim: ObjectKey) -> Result<Value, String> {
        if let Some(known) = self.sources.volumes.get(&claim.name) {
            return Ok(known.clone());
        }
        let failed = |error: ClientError| format!("failed to fetch PVC from API server: {error}");
        let found = node.client.get(CLAIMS, &claim).await.map_err(failed)?;
        if found["metadata"]["deletionTimestamp"].is_string() {
            return Err("can't start pod because PVC is being deleted".to_owned());
        }
        if ephemeral_claims(pod).contains(&claim.name) && !is_controlled_by(&found, pod) {
            let ObjectKey { namespace, name } = claim;
            let pod = pod.metadata.name.as_deref().unwrap_or_default();
            return Err(format!(
                "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not \
                 owner)"
            ));
        }
        if found["status"]["phase"] != "Bound" {
            return Err("PVC is not bound".to_owned());
        }
        let name = found["spec"]["volumeName"].as_str().unwrap_or_default();
        let volume = node.client.get(VOLUMES, &ObjectKey::new("", name)).await;
        let volume = volume.map_err(|error| format!("failed to get PV {name}: {error}"))?;
        if volume["spec"]["claimRef"]["uid"] != found["metadata"]["uid"] {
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
                self.ask_again = Some(now() + TOKEN_RETRY);
                warn!(pod = %worker::key(pod), %error, "failed to get a service account token");
                match last {
                    Some(last) if last.is_good(now()) => Ok(last.text.clone()),
                    Some(_) => Err(format!("token expired and refresh failed: {error}")),
                    None => Err(format!("failed to fetch token: {error}")),
                }
            }
        }
    }
}

/// Unmounts a Pod's CSI volumes, unprepares its devices and releases its ReadWriteOncePod volumes,
/// including an earlier agent's.
pub(crate) async fn let_go(node: &Node, pod_dir: &Path) -> Result<(), String> {
    node.csi.volumes.unmount(pod_dir).await?;
    node.dra.claims.unprepare(pod_dir).await?;
    let dir = pod_dir.to_owned();
    let release = move || volume_dirs::unbind_local(&dir).and_then(|()| single_pod::release(&dir));
    blocking(release).await.map_err(|error| error.to_string())
}

fn disabled_gate(node: &Node, need: &Need) -> Option<Feature> {
    need.gate().filter(|gate| !node.config.features.has(*gate))
}

/// Subscribes to something that a Pod refers to.
fn follow(node: &Arc<Node>, pod: &Pod, need: &Need) -> Option<watch::Receiver<CachedObject>> {
    let namespace = match need {
        Need::Certificate(volume, at) => {
            let source = pod_certificates::source(pod, volume, *at)?;
            return Some(crate::pod_certificates::start(node, pod, source.clone()));
        }
        Need::TrustBundles => String::new(),
        _ => pod.metadata.namespace.clone().unwrap_or_default(),
    };
    Some(node.objects.follow(&node.client, (namespace, need.clone())))
}

fn take(sources: &mut Sources, need: &Need, seen: CachedObject) {
    let why = match (need, seen) {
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
        (_, CachedObject::Refused(why)) => why,
        (Need::ConfigMap(_), CachedObject::Unknown) => {
            "failed to sync configmap cache: timed out waiting for the condition".to_owned()
        }
        (Need::Secret(_), CachedObject::Unknown) => {
            "failed to sync secret cache: timed out waiting for the condition".to_owned()
        }
        _ => return,
    };
    sources.unknown.insert(need.clone(), why);
}

/// A per-Pod jitter seed, so that renewals are spread out.
pub(crate) fn seed(pod: &Pod) -> u64 {
    pod.metadata.uid.iter().flat_map(|uid| uid.bytes()).map(u64::from).sum()
}

fn is_controlled_by(object: &Value, pod: &Pod) -> bool {
    let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    owners.any(|owner| {
        owner["controller"] == true && owner["uid"].as_str() == pod.metadata.uid.as_deref()
    })
}

/// Asks for a service account token.
pub(crate) async fn request_token(
    node: &Node,
    pod: &Pod,
    need: &Need,
) -> Result<Token, ClientError> {
    let (Need::Token(audience, seconds), spec) = (need, pod.spec.as_ref()) else {
        return Err(ClientError::Unknown("no token is needed".to_owned()));
    };
    let account = spec.and_then(|spec| spec.service_account_name.clone());
    let key = worker::key(pod);
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": key.name,
        "uid": pod.metadata.uid});
    let audiences: Vec<&str> = [audience.as_str()].into_iter().filter(|a| !a.is_empty()).collect();
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"audiences": audiences, "expirationSeconds": seconds, "boundObjectRef": bound}});
    let account = ObjectKey::new(key.namespace, account.unwrap_or("default".to_owned()));
    let answer = node.client.create_sub(ACCOUNTS, &account, "token", &request).await?;
    let word = |at: &str| answer.pointer(at).and_then(Value::as_str).unwrap_or_default().to_owned();
    let expires = word("/status/expirationTimestamp").parse();
    let expires = expires.map_err(|error| ClientError::Unknown(format!("{error}")))?;
    Ok(Token { text: word("/status/token"), granted: now(), expires, seconds: *seconds })
}
