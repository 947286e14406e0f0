//! Keeps a server at the cluster's Kubernetes version, and changes that version on request.
//! [`knarr_apiserver_core::cluster_version`] has the design and the decisions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use knarr_api_core::KubernetesVersion;
use knarr_apiserver::Server;
use knarr_apiserver_core::cluster_version::{Announcement, Member, Record, Servers};
use knarr_config::control_plane::ControlPlaneConfig;
use knarr_process::fatal::Fatal;
use knarr_process::process::{self, ShutdownSignal};
use knarr_store::group::consensus::Role;
use knarr_store::group::{KNOWS_KUBERNETES_VERSION, agreed};
use knarr_store::mvcc::{Compare, KeyValue, LeaseId, Op, Revision, Txn};
use knarr_store::{Store, StoreError};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// How often the record is read. That costs no IO.
const POLL: Duration = Duration::from_secs(1);
/// The pause after an obstacle or an error.
const RETRY: Duration = Duration::from_secs(3);
/// An attempt to go back scans every Pod, so the next one waits this many times as long as it took.
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// How long a start waits for the other servers, so that servers that start together need no
/// restart.
const START_WAIT: Duration = Duration::from_secs(5);
const START_POLL: Duration = Duration::from_millis(100);
/// The pause before a restart. Clients find the previous server again, and a restore answers.
const SETTLE: Duration = Duration::from_secs(2);
/// The TTL of an announcement in seconds, and its renewal interval.
const TTL_SECONDS: i64 = 30;
const RENEW: Duration = Duration::from_secs(10);
/// The TTL while a server starts, which nothing renews. The others wait so long for its return.
const STARTING_TTL_SECONDS: i64 = 120;
/// How long a shutdown tries to remove the announcement, which otherwise expires.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// A server's part in the cluster's version.
pub(crate) struct VersionCoordinator {
    store: Store,
    /// Identifies this server among those of the store, also after a restart.
    id: String,
    announcement: Announcement,
    requested: Option<KubernetesVersion>,
    renewed_at: Option<Instant>,
}

impl VersionCoordinator {
    pub(crate) fn new(store: &Store, config: &ControlPlaneConfig, port: u16) -> Self {
        let id = match store.group() {
            Some(_) => Member::server_id(store.identity().member),
            None => format!("{}:{}:{port}", config.host_name, config.advertise),
        };

        let announcement = Announcement {
            host: config.host_name.clone(),
            address: config.advertise.to_string(),
            supported: KubernetesVersion::ALL.map(KubernetesVersion::minor).into(),
            requested: config.emulated_version.map(KubernetesVersion::minor),
            is_serving: false,
            wakes_workloads: true,
            state_format: knarr_process::state_format::FORMAT,
        };

        let requested = config.emulated_version;
        Self { store: store.clone(), id, announcement, requested, renewed_at: None }
    }

    /// The version to build the API server at. [`Self::confirm`] must follow.
    pub(crate) async fn choose(&mut self) -> Result<KubernetesVersion, Fatal> {
        let recorded = self.record()?.version;
        let Some(requested) = self.requested else { return Ok(recorded) };
        if !self.store.is_shared() {
            return Ok(requested);
        }

        // Going back needs the API server's keys, so it is left to `run`, like any obstacle.
        let began = Instant::now();
        while self.record()?.version < requested && began.elapsed() < START_WAIT {
            if self.announce().await.is_err() || self.change(requested, None).await.is_err() {
                sleep(START_POLL).await;
            }
        }
        Ok(self.record()?.version)
    }

    /// Records the version of a lone server, which must not be serving yet.
    pub(crate) async fn confirm(&self, server: &Arc<Server>) -> Result<(), Fatal> {
        let Some(requested) = self.requested.filter(|_| !self.store.is_shared()) else {
            return Ok(());
        };

        self.change(requested, Some(server)).await.map_err(|why| {
            Fatal(format!(
                "--emulated-version {requested}: {why}; without the flag, the server starts at \
                 the cluster's version"
            ))
        })
    }

    pub(crate) fn record(&self) -> Result<Record, Fatal> {
        self.store.read(|state, _| Record::read(state)).map_err(Fatal)
    }

    /// Runs beside a ready server, until shutdown or until it restarts the process.
    pub(crate) async fn run(mut self, server: Arc<Server>, shutdown: ShutdownSignal) {
        self.announcement.is_serving = true;

        match process::unless_shutdown(shutdown, self.until_restart(&server)).await {
            Some(()) => process::restart(),
            None => {
                if let Some(stored) = self.stored_announcement() {
                    timeout(WITHDRAW_TIMEOUT, self.store.lease_revoke(stored.lease)).await.ok();
                }
            }
        }
    }

    /// Returns when it is this server's turn to restart at another version.
    async fn until_restart(&mut self, server: &Arc<Server>) {
        let served = server.features().version();
        let mut logged = Vec::new();
        let mut obstacle = None;
        let mut next_attempt = Instant::now();

        loop {
            let mut problems = Vec::new();
            if let Err(error) = self.announce().await {
                problems.push(format!("failed to announce this server's versions: {error}"));
            }

            if let Some(requested) = self.requested.filter(|_| Instant::now() >= next_attempt) {
                let began = Instant::now();
                obstacle =
                    self.change(requested, Some(server)).await.err().map(|why| {
                        format!("the change to Kubernetes {requested} is held back: {why}")
                    });
                next_attempt = Instant::now() + (began.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
            }
            problems.extend(obstacle.clone());

            match self.claim_restart(served).await {
                Ok(Some(version)) => {
                    return info!("the cluster has changed to Kubernetes {version}; restarting");
                }
                Ok(None) => {}
                Err(why) => problems.push(format!("still serving Kubernetes {served}: {why}")),
            }

            for problem in problems.iter().filter(|problem| !logged.contains(*problem)) {
                warn!("{problem}");
            }
            sleep(if problems.is_empty() { POLL } else { RETRY }).await;
            logged = problems;
        }
    }

    /// Makes `version` the cluster's, if it is not yet. Going back needs the `server`.
    async fn change(
        &self,
        version: KubernetesVersion,
        server: Option<&Arc<Server>>,
    ) -> Result<(), Fatal> {
        // The record is read before the check for losses, so that a later loss fails the write.
        let record = self.record()?;
        let from = record.version;
        if from == version {
            return Ok(());
        }

        if let Some(servers) = servers(&self.store).await? {
            if let Some(obstacle) = servers.change_obstacle(version) {
                return Err(Fatal(obstacle));
            }
            self.check_group_version()?;
        }

        if version < from {
            let server = server.ok_or_else(|| Fatal("the API server is starting".to_owned()))?;
            let server = server.clone();
            spawn_blocking(move || server.check_going_back(from, version)).await?.map_err(Fatal)?;
        }

        if !self.store.txn(record.change_to(version)).await?.succeeded {
            return Err(Fatal("another server has written in the meantime".to_owned()));
        }
        info!("changed the cluster from Kubernetes {from} to {version}");
        Ok(())
    }

    /// Only this group version keeps releases out that would ignore the record.
    fn check_group_version(&self) -> Result<(), Fatal> {
        let version = self.store.read(|state, _| agreed(state));
        if self.store.group().is_none() || version >= Some(KNOWS_KUBERNETES_VERSION) {
            return Ok(());
        }

        Err(Fatal(format!(
            "the group is not at version {KNOWS_KUBERNETES_VERSION} yet; `knarr sites` lists the \
             members to upgrade"
        )))
    }

    /// The cluster's version, if this server serves another one and may stop now. The others then
    /// wait for its return.
    async fn claim_restart(
        &self,
        served: KubernetesVersion,
    ) -> Result<Option<KubernetesVersion>, Fatal> {
        // A lone server with the flag would start at the same version, or not at all.
        let is_pinned = self.requested.is_some() && !self.store.is_shared();
        let version = self.record()?.version;
        if version == served || is_pinned {
            return Ok(None);
        }

        let before = servers(&self.store).await?;
        sleep(SETTLE).await;
        let Some((before, now)) = before.zip(servers(&self.store).await?) else {
            return Ok(Some(version));
        };
        if let Some(obstacle) = now.restart_obstacle(&self.id) {
            return Err(Fatal(format!("{obstacle}; the restart at {version} waits")));
        }

        let stopping = Announcement { is_serving: false, ..self.announcement.clone() };
        let is_claimed = self.write(&stopping, vec![before.unchanged()]).await?;
        Ok(is_claimed.then_some(version))
    }

    /// Writes or renews this server's announcement, if that is due.
    async fn announce(&mut self) -> Result<(), StoreError> {
        if !self.store.is_shared() {
            return Ok(());
        }

        let current = self.announcement.encode();
        match self.stored_announcement().filter(|stored| stored.value == current) {
            Some(_) if self.renewed_at.is_some_and(|at| at.elapsed() < RENEW) => return Ok(()),
            // If the lease has expired, the key disappears and is written again.
            Some(stored) => {
                self.store.lease_keep_alive(stored.lease).await?;
            }
            None => {
                self.write(&self.announcement, Vec::new()).await?;
            }
        }

        self.renewed_at = Some(Instant::now());
        Ok(())
    }

    fn stored_announcement(&self) -> Option<KeyValue> {
        let key = Announcement::key(&self.id);
        self.store.read(|state, _| state.get(key.as_bytes(), Revision(0)).ok().flatten())
    }

    /// Writes an announcement under a new lease. Returns whether the conditions held.
    async fn write(
        &self,
        announcement: &Announcement,
        compare: Vec<Compare>,
    ) -> Result<bool, StoreError> {
        let ttl = if announcement.is_serving { TTL_SECONDS } else { STARTING_TTL_SECONDS };
        let (lease, _) = self.store.lease_grant(LeaseId(0), ttl).await?;

        let key = Announcement::key(&self.id).into();
        let success = vec![Op::Put { key, value: announcement.encode(), lease }];
        Ok(self.store.txn(Txn { compare, success, ..Txn::default() }).await?.succeeded)
    }
}

/// The servers as they are now; `None` for a lone server.
pub(crate) async fn servers(store: &Store) -> Result<Option<Servers>, StoreError> {
    if !store.is_shared() {
        return Ok(None);
    }

    store.fresh().await?;
    let Some(group) = store.group() else {
        return Ok(Some(store.read(|state, _| Servers::of_etcd(state))));
    };

    let status = store.standing(Vec::new()).await?;
    let is_up =
        |id: u64| id == status.leader || status.members.iter().any(|it| it.id == id && !it.is_late);

    let members = group.borrow().members.clone();
    let members = Vec::from_iter(members.into_iter().map(|(id, member)| Member {
        id,
        is_server: member.role != Role::Witness,
        votes: member.role != Role::Learner,
        is_up: is_up(id),
    }));
    Ok(Some(store.read(|state, _| Servers::of_group(state, members))))
}
