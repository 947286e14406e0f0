//! Opens a control plane's storage backend: the embedded store, standalone or in a Raft group, or
//! an external etcd.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use knarr_api_core::Catalog;
use knarr_backup::in_place::RestoreTarget;
use knarr_config::storage::{Backend, ExternalEtcd, Membership};
use knarr_membership::group::{OpenStore, Opened};
use knarr_membership::server_token::KeyScope;
use knarr_process::fatal::Fatal;
use knarr_process::process::{self, ShutdownSignal};
use knarr_process::state_file;
use knarr_schema_core::Schema;
use knarr_store::external::ExternalConfig;
use knarr_store::external::wire::{Canonical, Scope};
use knarr_store::group::consensus::Role;
use knarr_store::group::{GroupStatus, Owner, owner};
use knarr_store::{
    HistoryCache, Identity, OpenError, RealDisk, Store, StoreConfig, StoreError, SystemClock,
};
use tracing::warn;

/// How long startup waits for etcd, as upstream.
const ETCD_CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The key prefix used in-process; `--etcd-prefix` maps it to another in etcd.
const KEYS: &str = "/registry/";

/// Opens the store in the data directory, or connects to etcd.
pub async fn open(
    backend: &Backend,
    data: &Path,
    address: IpAddr,
    target: RestoreTarget,
) -> Result<OpenStore, Fatal> {
    match backend {
        Backend::Embedded { store, membership } => {
            let opened = open_log(data, store, membership, address, target).await;
            opened.map_err(|error| with_remedy_for_damage(error, data))
        }
        Backend::Etcd(etcd) => {
            let store = connect(etcd).await?;
            refuse_emptied_etcd(&store, data, &etcd.prefix)?;
            Ok(OpenStore::alone(store))
        }
    }
}

/// The file that records under which prefix an external etcd has held this server's cluster.
fn etcd_marker(data: &Path) -> std::path::PathBuf {
    data.join("etcd-prefix")
}

/// Records that the external etcd, if there is one, has been bootstrapped.
pub(crate) fn record_etcd(backend: &Backend, data: &Path) -> Result<(), Fatal> {
    if let Backend::Etcd(etcd) = backend {
        state_file::update_public(&etcd_marker(data), etcd.prefix.as_bytes())?;
    }
    Ok(())
}

/// Bootstrapping an etcd that has lost the cluster would make every node stop its Pods.
fn refuse_emptied_etcd(store: &Store, data: &Path, prefix: &str) -> Result<(), Fatal> {
    let marker = etcd_marker(data);
    let namespace = format!("{KEYS}namespaces/default");
    let has_state =
        store.read(|keys, now| matches!(keys.get(namespace.as_bytes(), now), Ok(Some(_))));
    let was_used = knarr_membership::is_blank(&marker)
        || std::fs::read_to_string(&marker).is_ok_and(|used| used == prefix);
    if has_state || !was_used {
        return Ok(());
    }

    Err(Fatal(format!(
        "etcd has lost the cluster's state: restore it from a snapshot, or delete {} to start an \
         empty cluster, which stops all Pods",
        marker.display()
    )))
}

/// Creates the configuration of `--secrets-encryption`. Servers with different keys could not read
/// each other's Secrets, so only a single server does.
pub(crate) fn create_encryption_file(file: &Path, store: &Store) -> Result<(), Fatal> {
    let is_only_server = match store.group() {
        Some(group) => group.borrow().members.len() == 1,
        None => !store.is_shared(),
    };
    if !is_only_server {
        return Err(Fatal(format!(
            "--secrets-encryption: {} is missing, and all servers need the same key: copy it from \
             another server, or use --encryption-provider-config",
            file.display()
        )));
    }

    let secrets = knarr_store::mvcc::KeyRange::prefix(format!("{KEYS}secrets/"));
    let is_encrypted = |value: &[u8]| value.starts_with(knarr_backup::in_place::ENCRYPTED);
    let has_encrypted = store.read(|keys, now| {
        keys.iter(&secrets, now).is_ok_and(|mut entries| entries.any(|kv| is_encrypted(&kv.value)))
    });
    if has_encrypted {
        return Err(Fatal(format!(
            "--secrets-encryption: {} is missing, but Secrets are encrypted: restore it from a \
             backup, or start with --forget secrets-encryption in place of the flag \
             and delete those Secrets",
            file.display()
        )));
    }

    let now = knarr_os::clock::now().as_second();
    let config = knarr_encryption_core::rotation::initial(now, &random_bytes()?);
    Ok(knarr_pki::write_private(file, format!("{config:#}\n").as_bytes())?)
}

/// Waits until the group has quorum. Without it nothing can be read.
pub(crate) async fn wait_for_group(store: &Store, data: &Path) {
    while store.group().is_some() && store.fresh().await.is_err() {
        if store.is_corrupt() {
            // The store has logged the corruption. The member keeps voting while it waits.
            store.until_not_corrupt().await;
            continue;
        }

        let pki = knarr_os::paths::pki(data).display().to_string();
        match knarr_os::paths::server_token(data).exists() {
            true => warn!("waiting for quorum: see `knarr sites`"),
            false => warn!("waiting for quorum; each member needs a copy of {pki}"),
        }

        // A store that has stopped fails at once, and shutdown must be noticed.
        tokio::task::yield_now().await;
    }
}

/// Waits until this member is a voter. Controllers on a follower would wait for a remote leader
/// with each write, while holding the lease that those near the leader need.
pub(crate) async fn until_voter(store: &Store, mut shutdown: ShutdownSignal) {
    let Some(mut group) = store.group() else { return };
    let member_id = store.identity().member;
    let is_voter = |group: &GroupStatus| {
        group.members.get(&member_id).is_some_and(|member| member.role == Role::Voter)
    };

    tokio::select! {
        _ = group.wait_for(is_voter) => {}
        _ = shutdown.wait_for(|shutdown| *shutdown) => {}
    }
}

/// A configuration with a random identity, which an existing store ignores.
pub fn new_store() -> Result<StoreConfig, Fatal> {
    let identity = Identity { cluster: random()?, member: 1 };
    Ok(StoreConfig { identity, ..StoreConfig::default() })
}

fn random() -> Result<u64, Fatal> {
    random_bytes().map(u64::from_le_bytes)
}

pub fn random_bytes<const N: usize>() -> Result<[u8; N], Fatal> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| Fatal(format!("failed to get random bytes: {error}")))?;
    Ok(bytes)
}

async fn open_log(
    data: &Path,
    config: &StoreConfig,
    membership: &Membership,
    address: IpAddr,
    target: RestoreTarget,
) -> Result<OpenStore, Fatal> {
    let refused = |error| open_error(error, data);
    let config = StoreConfig { identity: new_store()?.identity, ..config.clone() };
    let member = membership.configured()?;
    let superseded = member.take_superseded(data)?;
    let disk = RealDisk::open(knarr_os::paths::store(data)).map_err(refused)?;
    let owner = owner(&disk).map_err(refused)?;

    let missing_keys = match owner {
        Owner::Nobody if superseded.is_none() => {
            refuse_lost_state(data, membership.joins() || member.names_members())?;
            Some(KeyScope::All)
        }
        Owner::Store if membership.joins() => {
            return Err(Fatal(
                "--join: --data-dir already holds a cluster; start without --join, and join the \
                 other servers to this one"
                    .to_owned(),
            ));
        }
        _ => None,
    };

    let mut group = membership.resolve(data, address, missing_keys).await?;
    group.persist_site(data, owner);
    let name = group.own_name()?;
    group.check(&name)?;

    let peer_pki = knarr_os::paths::pki(data).join("peers");
    match group.open(&name, Some(&peer_pki), disk, config, superseded).await? {
        Opened::Member(joined) => Ok(joined.start_member(name, data, target)?),
        Opened::Alone(disk, config) => {
            let clock = Arc::new(SystemClock::default());
            let store = Store::open(disk, clock, config).map_err(refused)?;
            Ok(OpenStore::alone_on(store, data, target)?)
        }
    }
}

/// Keeps a former member whose store is missing from founding a new cluster.
fn refuse_lost_state(data: &Path, has_members: bool) -> Result<(), Fatal> {
    if !has_members && knarr_os::paths::server_token(data).exists() {
        return Err(Fatal(format!(
            "this server was a member of a group, but its state is missing from {}: \
             rejoin with --join, or create a new cluster in another --data-dir",
            knarr_os::paths::store(data).display()
        )));
    }
    Ok(())
}

/// Adds the way out to the error of a store that does not open, if it is damaged.
fn with_remedy_for_damage(Fatal(error): Fatal, data: &Path) -> Fatal {
    if !knarr_backup::history::is_damaged(data) {
        return Fatal(error);
    }

    let backup = match crate::backup_schedule::newest(data) {
        Ok(Some(location)) => format!("its newest scheduled backup: knarr restore {location}"),
        Ok(None) => "a backup: knarr restore FILE".to_owned(),
        Err(error) => format!("a backup ({error}): knarr restore FILE"),
    };
    let restore = format!("restore {backup} --data-dir {}", data.display());
    Fatal(match knarr_os::paths::server_token(data).exists() {
        true => format!(
            "{error}\nIf other servers have the cluster, move {} away and join them again. \
             Otherwise, {restore}",
            knarr_os::paths::store(data).display()
        ),
        false => format!("{error}\nTo recover this server, {restore}"),
    })
}

fn open_error(error: OpenError, data: &Path) -> Fatal {
    let data = data.display();
    match error {
        OpenError::Locked { pid, .. } => Fatal(format!(
            "another knarr{} is running on {data}: stop it, or use another --data-dir",
            pid.map_or(String::new(), |pid| format!(" (process {pid})")),
        )),
        error @ OpenError::TooLarge { .. } => {
            Fatal(format!("failed to open the store in {data}: {error} (--store-memory)"))
        }
        error => Fatal(format!("failed to open --data-dir {data}: {error}")),
    }
}

/// Connects to etcd, which may be starting at the same time.
async fn connect(etcd: &ExternalEtcd) -> Result<Store, Fatal> {
    let external = config(etcd);
    // The cluster is etcd's. This process gets its own member ID, even if it shares a data
    // directory.
    let identity = Identity { cluster: 0, member: random()? };
    let history_cache = HistoryCache::API_SERVER;
    let config = StoreConfig { identity, history_cache, ..StoreConfig::default() };

    let start = Instant::now();
    loop {
        match Store::connect(external.clone(), config.clone()).await {
            Ok(store) => {
                tokio::spawn(restart_after_restore(store.rolled_back()));
                return Ok(store);
            }
            Err(error @ StoreError::Unreachable(_)) if start.elapsed() < ETCD_CONNECT_TIMEOUT => {
                warn!(%error, "failed to connect to etcd; will retry");
            }
            Err(error) => {
                return Err(Fatal(format!("failed to connect to --etcd-servers: {error}")));
            }
        }
    }
}

/// Restarts the process after etcd was restored: every cache holds revisions of the lost history.
async fn restart_after_restore(rolled_back: impl Future<Output = bool>) {
    if rolled_back.await {
        warn!("etcd was restored from a snapshot; restarting to load it");
        process::restart();
    }
}

fn config(etcd: &ExternalEtcd) -> ExternalConfig {
    let theirs = format!("/{}/", etcd.prefix.trim_matches('/'));
    let schema = Arc::new(Schema::builtin());
    let canonical = canonical(schema.clone());
    let outgoing = outgoing(schema);
    ExternalConfig {
        endpoints: etcd.endpoints.clone(),
        tls: etcd.tls.clone(),
        scope: Scope { ours: KEYS.into(), theirs: theirs.into(), canonical, outgoing },
        compact_every: etcd.compaction_interval,
    }
}

/// Writes large objects as protobuf, as upstream does: escaped as JSON, a ConfigMap that the API
/// accepts may exceed etcd's request limit of 1.5 MiB.
fn outgoing(schema: Arc<Schema>) -> Canonical {
    Arc::new(move |_, value| {
        let protobuf = (value.len() > 1 << 20).then(|| schema.json_to_protobuf(&value).ok());
        protobuf.flatten().map_or(value, Into::into)
    })
}

/// Converts what upstream's API server writes: protobuf, CBOR and earlier storage versions.
fn canonical(schema: Arc<Schema>) -> Canonical {
    let catalog = Catalog::storable();
    Arc::new(move |key, value| {
        if !knarr_apiserver_core::needs_conversion(&catalog, &value) {
            return value;
        }

        let key = String::from_utf8_lossy(key);
        match knarr_apiserver_core::canonical(&catalog, &schema, &key, &value) {
            Ok(stored) => stored.value,
            Err(why) => {
                warn!(%key, %why, "failed to read an object that another API server wrote");
                value
            }
        }
    })
}

/// During shutdown, closes a member's store once its group does not answer. Each write that a
/// stopping component still attempts, such as the release of a lease, would wait for its timeout.
pub(crate) async fn close_without_quorum(store: &Store, mut shutdown: ShutdownSignal) {
    const TIMEOUT: Duration = Duration::from_secs(2);
    const INTERVAL: Duration = Duration::from_millis(500);

    if store.group().is_none() {
        return std::future::pending().await;
    }
    shutdown.wait_for(|shutdown| *shutdown).await.ok();

    while let Ok(Ok(())) = tokio::time::timeout(TIMEOUT, store.fresh()).await {
        tokio::time::sleep(INTERVAL).await;
    }
    tracing::warn!("stopping without quorum; this server's leases are left to expire");
    store.close().await;
}
