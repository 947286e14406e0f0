//! Mounts a Pod's CSI volumes. One task per Pod runs for as long as the volumes are needed.
//!
//! Failures are reported as Events and retried with backoff. Volumes are republished periodically
//! if the driver requires it. The task never cancels a driver call in progress; it exits after the
//! call.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_csi::{Driver, Mount, PluginError};
use knarr_csi_core::{
    CsiDriver, LifecycleMode, MountContext, MountRequest, PodInfo, Token, Volume, credentials,
};
use knarr_kubelet_core::Rejection;
use knarr_kubelet_core::tokens::Token as CachedToken;
use knarr_kubelet_core::volumes::{Need, fs_group, group_change, pod_info};
use knarr_typed_core::Pod;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::allocatable::wait_for_attach_limit;
use super::attachment::wait_for_attachment;
use super::expansion::Growth;
use crate::agent::{Node, blocking};
use crate::secret_configmap_manager::{SECRETS, request_token, seed};
use crate::{files, metrics, node_status, now, stamp};

pub(super) const DRIVERS: Resource = Resource::new("storage.k8s.io/v1", "csidrivers");
/// The first retry delay; it doubles each time.
const FIRST_RETRY: Duration = Duration::from_millis(500);
const LAST_RETRY: Duration = Duration::from_secs(122);
/// The republish interval for drivers with `requiresRepublish`.
const REPUBLISH: Duration = Duration::from_secs(60);
/// The interval of checks for expansion. Upstream's kubelet checks at each Pod sync.
pub(crate) const GROWTH: Duration = Duration::from_secs(30);
/// The default lifetime of a driver's token.
const TOKEN_SECONDS: i64 = 3600;

type Texts = BTreeMap<String, String>;
/// Host paths by volume name.
type Paths = BTreeMap<String, String>;

/// The task that mounts a Pod's CSI volumes.
pub(crate) struct PodMounts {
    mounted: watch::Receiver<Paths>,
    pub(crate) wanted: usize,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl PodMounts {
    /// `rejection` is set if the node cannot attach a volume.
    pub(crate) fn start(
        node: &Arc<Node>,
        pod: &Pod,
        volumes: Vec<Volume>,
        rejection: &Arc<OnceLock<Rejection>>,
    ) -> Self {
        let wanted = volumes.len();
        let (sender, mounted) = watch::channel(Paths::new());
        let stop = watch::Sender::new(false);

        let mounters = volumes.into_iter().map(|volume| VolumeMounter {
            node: node.clone(),
            pod: pod.clone(),
            info: pod_info(pod),
            volume,
            mounted: sender.clone(),
            rejection: rejection.clone(),
            stop: stop.subscribe(),
            tokens: BTreeMap::new(),
            growth: Growth::default(),
        });

        let running = join_all(mounters.map(VolumeMounter::run));
        let task = tokio::spawn(async move { drop(running.await) });
        Self { mounted, wanted, stop, task }
    }

    /// The host paths, once all volumes are mounted.
    pub(crate) fn paths(&self) -> Option<Paths> {
        let mounted = self.mounted.borrow();
        (mounted.len() == self.wanted).then(|| mounted.clone())
    }

    /// Waits until another volume is mounted. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.mounted.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Stops the task, after its driver calls have returned.
    pub(crate) async fn end(self) {
        self.stop.send_replace(true);
        self.task.await.ok();
    }
}

/// One volume of a Pod.
pub(super) struct VolumeMounter {
    pub(super) node: Arc<Node>,
    pub(super) pod: Pod,
    pub(super) info: PodInfo,
    pub(super) volume: Volume,
    mounted: watch::Sender<Paths>,
    rejection: Arc<OnceLock<Rejection>>,
    stop: watch::Receiver<bool>,
    tokens: BTreeMap<Need, CachedToken>,
    pub(super) growth: Growth,
}

async fn stopped(stop: &watch::Receiver<bool>) {
    stop.clone().wait_for(|stop| *stop).await.ok();
}

impl VolumeMounter {
    async fn run(mut self) {
        let mut retry_delay = FIRST_RETRY;
        let mut next = Next::Again;
        loop {
            let result = match next {
                Next::Again => self.mount().await,
                Next::Done => Ok(Next::Done),
            };

            let wait = match result {
                Ok(after_mount) => {
                    next = after_mount;
                    retry_delay = FIRST_RETRY;

                    let may_grow = self.grow().await;
                    match next {
                        Next::Again => REPUBLISH,
                        Next::Done if may_grow => GROWTH,
                        Next::Done => return,
                    }
                }
                Err(error) => {
                    node_status::event(&self.node, &self.pod, true, "FailedMount", &error.message);
                    let wait = retry_delay;
                    retry_delay = (retry_delay * 2).min(LAST_RETRY);
                    wait
                }
            };

            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = stopped(&self.stop) => return,
            }
        }
    }

    /// Names the mount step that failed.
    fn failed(&self, step: &str) -> impl Fn(PluginError) -> PluginError + use<> {
        let step = format!("MountVolume.{step}");
        let name = self.volume.spec_name.clone();
        move |error| error.during(&step, &name)
    }

    async fn mount(&mut self) -> Result<Next, PluginError> {
        let driver = self.driver().await.map_err(self.failed("SetUp"))?;

        let is_persistent = self.volume.mode == LifecycleMode::Persistent;
        let has_mutable_limit = driver.allocatable_update_period().is_some();
        let publish_context = match is_persistent && driver.requires_attach() {
            false => BTreeMap::new(),
            true => tokio::select! {
                context = wait_for_attachment(&self.node, &self.volume, &self.info.uid) => {
                    context.map_err(self.failed("WaitForAttach"))?
                }
                rejection = wait_for_attach_limit(&self.node, &self.volume),
                    if has_mutable_limit =>
                {
                    self.rejection.get_or_init(|| rejection);
                    // Wakes the Pod worker.
                    self.mounted.send_modify(|_| ());
                    return Ok(Next::Done);
                }
                () = stopped(&self.stop) => return Ok(Next::Done),
            },
        };

        let began = std::time::Instant::now();
        let path = self.call_driver(&driver, publish_context).await;
        metrics::mounted(&format!("kubernetes.io/csi:{}", self.volume.driver), began, path.is_ok());

        let name = self.volume.name.clone();
        let path = path?.display().to_string();
        self.mounted.send_if_modified(|mounted| mounted.insert(name, path).is_none());
        Ok(if driver.requires_republish() { Next::Again } else { Next::Done })
    }

    /// The CSIDriver object, checked for this volume's mode.
    async fn driver(&self) -> Result<CsiDriver, PluginError> {
        let found = self.node.client.get(DRIVERS, &ObjectKey::new("", &*self.volume.driver)).await;
        let driver = match found {
            Ok(found) => CsiDriver::deserialize(&found).map_err(PluginError::spec)?,
            Err(error) if error.is(Reason::NotFound) => CsiDriver::default(),
            Err(error) => return Err(PluginError::api(error)),
        };

        let refused = |cause| {
            PluginError::spec(format!(
                "kubernetes.io/csi: mounter.SetupAt failed to check volume lifecycle mode: {cause}"
            ))
        };
        driver.supports(&self.volume).map_err(refused)?;
        Ok(driver)
    }

    /// The driver, if it is registered.
    pub(super) fn client(&self) -> Result<Driver, PluginError> {
        let (step, what) = match self.volume.mode {
            LifecycleMode::Persistent => {
                ("MountDevice", "attacher.MountDevice failed to create newCsiDriverClient")
            }
            LifecycleMode::Ephemeral => ("SetUp", "mounter.SetUpAt failed to get CSI client"),
        };
        let found = self.node.csi.drivers.get(&self.volume.driver);
        found.map_err(|why| self.failed(step)(why.prefixed(format!("kubernetes.io/csi: {what}: "))))
    }

    async fn call_driver(
        &mut self,
        driver: &CsiDriver,
        publish_context: Texts,
    ) -> Result<PathBuf, PluginError> {
        let mut client = self.client()?;
        let capabilities = client.node_get_capabilities().await.map_err(self.failed("SetUp"))?;
        self.growth.capabilities = capabilities;
        let tokens = self.tokens(driver).await.map_err(self.failed("SetUp"))?;

        let Self { node, pod, info, volume, .. } = &*self;
        let fs_group = fs_group(pod);
        let context = MountContext { volume, driver, capabilities, pod: info, fs_group };
        let pod_dir = node.paths(pod).pod;
        let mount = Mount {
            volume,
            pod_dir: Path::new(&pod_dir),
            node: &node.config.name,
            stage: self.stage_request(context, &publish_context).await?,
            publish: self.publish_request(context, &tokens, publish_context).await?,
        };

        let path = node.csi.volumes.mount(client, &mount).await?;
        if let Some(group) = context.group_to_give() {
            self.apply_fs_group(path.clone(), group).await?;
        }
        Ok(path)
    }

    /// The NodeStageVolume request, if the volume needs staging.
    async fn stage_request(
        &self,
        context: MountContext<'_>,
        publish_context: &Texts,
    ) -> Result<Option<MountRequest>, PluginError> {
        let is_persistent = self.volume.mode == LifecycleMode::Persistent;
        if !is_persistent || !context.capabilities.stage_unstage_volume {
            return Ok(None);
        }

        let secret = self.volume.stage_secret.as_ref();
        let secrets = self.secrets("NodeStageSecretRef", secret).await;
        let secrets = secrets.map_err(self.failed("MountDevice"))?;
        let publish_context = publish_context.clone();
        Ok(Some(MountRequest { secrets, publish_context, ..context.stage_request() }))
    }

    async fn publish_request(
        &self,
        context: MountContext<'_>,
        tokens: &BTreeMap<String, Token>,
        publish_context: Texts,
    ) -> Result<MountRequest, PluginError> {
        let secret = self.volume.publish_secret.as_ref();
        let secrets = self.secrets("NodePublishSecretRef", secret).await;
        let secrets = secrets.map_err(self.failed("SetUp"))?;
        Ok(MountRequest { publish_context, ..context.publish_request(secrets, tokens) })
    }

    /// Applies the Pod's `fsGroup` to the mounted volume.
    async fn apply_fs_group(&self, path: PathBuf, group: u32) -> Result<(), PluginError> {
        let change = group_change(&self.pod);
        let given = blocking(move || files::apply_fs_group(&path, group, change));
        let handle = &self.volume.handle;
        let failed = |error: std::io::Error| {
            PluginError::node(format!("applyFSGroup failed for vol {handle}: {error}"))
        };
        given.await.map_err(failed).map_err(self.failed("SetUp"))
    }

    /// Reads a Secret that the volume references, if any.
    pub(super) async fn secrets(
        &self,
        field: &str,
        secret: Option<&ObjectKey>,
    ) -> Result<Texts, PluginError> {
        let Some(key) = secret else { return Ok(BTreeMap::new()) };
        let found = self.node.client.get(SECRETS, key).await.map_err(PluginError::api);
        let read = found.and_then(|secret| credentials(&secret).map_err(PluginError::spec));
        read.map_err(|why| why.prefixed(format!("fetching {field} {key} failed: ")))
    }

    /// The tokens that a driver requests, by audience.
    async fn tokens(&mut self, driver: &CsiDriver) -> Result<BTreeMap<String, Token>, PluginError> {
        let mut tokens = BTreeMap::new();
        for wanted in driver.token_requests() {
            let seconds = wanted.expiration_seconds.unwrap_or(TOKEN_SECONDS);
            let need = Need::Token(wanted.audience.clone(), seconds);
            let token = self.token(need).await.map_err(|error| {
                error.prefixed(
                    "kubernetes.io/csi: mounter.SetUpAt failed to get service account token \
                     attributes: ",
                )
            })?;
            tokens.insert(wanted.audience.clone(), token);
        }
        Ok(tokens)
    }

    async fn token(&mut self, need: Need) -> Result<Token, PluginError> {
        let is_fresh = |token: &&CachedToken| now() < token.renew_at(seed(&self.pod));
        let cached = self.tokens.get(&need).filter(is_fresh).cloned();
        let token = match cached {
            Some(cached) => cached,
            None => {
                let granted = request_token(&self.node, &self.pod, &need).await;
                granted.map_err(PluginError::api)?
            }
        };

        let text = token.text.clone();
        let expires = stamp(token.expires);
        self.tokens.insert(need, token);
        Ok(Token { token: text, expiration_timestamp: expires })
    }
}

/// The next step for a mounted volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Done,
    /// Republish the volume later (`requiresRepublish`).
    Again,
}
