//! Where a control plane keeps its state: a log in its data directory, which it may share with
//! other control planes, or an etcd.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use knarr_api_core::Catalog;
use knarr_apiserver::EncryptionConfig;
use knarr_schema_core::Schema;
use knarr_store::external::wire::{Canonical, Scope};
use knarr_store::external::{ExternalConfig, Tls};
use knarr_store::group::consensus::Role;
use knarr_store::group::{GroupStatus, Owner, owner};
use knarr_store::{Identity, OpenError, RealDisk, Store, StoreConfig, StoreError, SystemClock};
use tracing::warn;

use crate::flags::{ServerFlags, duration};
use crate::group::{EtcdGroupFlags, Joined, Opened};
use crate::in_place::Plane;
use crate::keep::KeepFlags;
use crate::process::{Fatal, ShutdownSignal};
use crate::server_token::{self, Wanted};
use crate::token::TokenSource;
use crate::{lifecycle, paths, process, upgrade};

/// How long a start waits for etcd to answer, as upstream's does.
const ETCD_PATIENCE: Duration = Duration::from_secs(60);
/// The layout of keys, upstream's; etcd may have it elsewhere.
const KEYS: &str = "/registry/";

/// An etcd to keep the state in, with upstream's names.
#[derive(Clone, Debug, Args)]
pub(crate) struct BackendFlags {
    /// Keep the state in this etcd, https://HOST:PORT of each member, instead of DATA_DIR. Several
    /// servers may share it; they need the same DATA_DIR/pki.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    #[arg(conflicts_with = "etcd_listen_client_urls")]
    etcd_servers: Vec<String>,
    /// The authority that signed etcd's certificates [default: those the system trusts].
    #[arg(long, value_name = "FILE", requires = "etcd_servers")]
    etcd_cafile: Option<PathBuf>,
    /// The certificate to show to etcd.
    #[arg(long, value_name = "FILE", requires = "etcd_keyfile", requires = "etcd_servers")]
    etcd_certfile: Option<PathBuf>,
    /// The key of that certificate.
    #[arg(long, value_name = "FILE", requires = "etcd_certfile")]
    etcd_keyfile: Option<PathBuf>,
    /// What the keys in etcd begin with.
    #[arg(long, default_value = "/registry", value_name = "PREFIX")]
    etcd_prefix: String,
    /// How often etcd's history before the last interval is let go, such as 5m; 0 is never.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = duration_or_never)]
    etcd_compaction_interval: Duration,
    /// What is encrypted in the store, and with which keys (`EncryptionConfiguration`).
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Takes up changes of that file without a restart.
    #[arg(long, requires = "encryption_provider_config")]
    encryption_provider_config_automatic_reload: bool,
    /// Join the control plane of these servers, with their keys, as one more member of their
    /// store's group.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["etcd_servers", "initial_cluster"])]
    join: Vec<String>,
    /// The server token. Other users can read command lines: prefer --token-file.
    #[arg(long, value_name = "TOKEN", requires = "join")]
    token: Option<String>,
    /// A file with the server token: DATA_DIR/server-token of a server in the group, or the output
    /// of `knarr token create --role server`. Needed only for the first start.
    #[arg(long, value_name = "FILE", requires = "join", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    group: EtcdGroupFlags,
}

impl BackendFlags {
    /// Whether there is only to be a vote here, and no control plane.
    pub(crate) fn is_witness(&self) -> bool {
        self.group.witness
    }

    /// The URLs of an external etcd.
    pub(crate) fn etcd_servers(&self) -> &[String] {
        &self.etcd_servers
    }

    /// The URLs at which this member listens for its peers, and those that they dial.
    pub(crate) fn peer_urls(&self) -> impl Iterator<Item = String> {
        let listened = self.group.listen_peer_urls.iter().map(ToString::to_string);
        listened.chain(self.group.initial_advertise_peer_urls.clone())
    }

    /// Runs nothing but a vote.
    pub(crate) async fn run_witness(
        &self,
        data: &Path,
        address: IpAddr,
        drain: ShutdownSignal,
    ) -> Result<(), Fatal> {
        lifecycle::refuse_second(data)?;
        upgrade::format::check(data)?;
        lifecycle::write_pid(data)?;
        upgrade::format::write(data)?;
        let made = paths::pki(data).join("peers");
        let superseded = self.group.take_superseded(data)?;
        let owner = owner(&RealDisk::open(paths::store(data))?)?;
        let is_new = owner == Owner::Nobody && superseded.is_none();
        let missing = is_new.then_some(Wanted::Peers);
        let group = self.group(data, address, missing).await?;
        let name = group.own_name()?;
        group.run_witness(&name, data, Some(&made), superseded, drain).await
    }

    /// The group that a store belongs to. One that is to join others gets what it is `missing`.
    async fn group(
        &self,
        data: &Path,
        address: IpAddr,
        missing: Option<Wanted>,
    ) -> Result<EtcdGroupFlags, Fatal> {
        let mut group = self.group.clone();
        group.be_found_at(address);
        if let Some(wanted) = missing.filter(|_| !self.join.is_empty()) {
            let token = TokenSource { text: self.token.clone(), file: self.token_file.clone() };
            group.join_members(&server_token::join(&self.join, &token, data, wanted).await?);
        }
        Ok(group)
    }

    /// Has the store begin a group, or go on with its own.
    pub(crate) fn begin_group(&mut self, site: &str) {
        self.group.stand_at(site);
    }

    /// Has the store be a member of the group of a server, whose token this is.
    pub(crate) fn join_group(&mut self, site: &str, server: String, token: String) {
        self.group.stand_at(site);
        (self.join, self.token, self.token_file) = (vec![server], Some(token), None);
    }

    /// What is encrypted, if anything.
    pub(crate) fn encryption(&self) -> Option<EncryptionConfig> {
        let reload = self.encryption_provider_config_automatic_reload;
        self.encryption_provider_config.clone().map(|file| EncryptionConfig { file, reload })
    }
}

fn duration_or_never(text: &str) -> Result<Duration, String> {
    if ["0", "0s"].contains(&text) { Ok(Duration::ZERO) } else { duration(text) }
}

/// Opens the store in the data directory, or connects to etcd.
pub(crate) async fn open(
    ServerFlags { data_dir, backend: flags, keep, .. }: &ServerFlags,
    address: IpAddr,
    plane: Plane,
) -> Result<Joined, Fatal> {
    match flags.etcd_servers.is_empty() {
        true => open_log(data_dir, flags, keep, address, plane).await,
        false => Ok(Joined::alone(connect(flags).await?)),
    }
}

/// Waits until a member's group has a majority. Without one nothing can be read.
pub(crate) async fn wait_for_group(store: &Store, data: &Path, mut drain: ShutdownSignal) {
    let majority = async {
        while store.group().is_some() && store.fresh().await.is_err() {
            if store.is_corrupt() {
                // The store has logged why. Meanwhile this member votes.
                store.until_not_corrupt().await;
                continue;
            }
            let pki = paths::pki(data).display().to_string();
            match paths::server_token(data).exists() {
                true => warn!("no majority of the members answers: see `knarr sites`"),
                false => warn!("no majority of the members yet; each needs a copy of {pki}"),
            }
        }
    };
    tokio::select! {
        () = majority => {}
        _ = drain.wait_for(|drain| *drain) => {}
    }
}

/// Waits until this member votes. Controllers beside a follower would wait for another city with
/// each write, and keep those beside the leader from their work.
pub(crate) async fn until_voter(store: &Store, mut drain: ShutdownSignal) {
    let Some(mut group) = store.group() else { return };
    let own = store.identity().member;
    let is_voter = |group: &GroupStatus| {
        group.members.get(&own).is_some_and(|member| member.role == Role::Voter)
    };
    tokio::select! {
        _ = group.wait_for(is_voter) => {}
        _ = drain.wait_for(|drain| *drain) => {}
    }
}

/// A new store gets an identity of its own; an existing one keeps what it has.
pub(crate) fn new_store() -> Result<StoreConfig, Fatal> {
    let identity = Identity { cluster: random()?, member: 1 };
    Ok(StoreConfig { identity, ..StoreConfig::default() })
}

fn random() -> Result<u64, Fatal> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(|error| Fatal(format!("no randomness: {error}")))?;
    Ok(u64::from_le_bytes(bytes))
}

async fn open_log(
    data: &Path,
    flags: &BackendFlags,
    keep: &KeepFlags,
    address: IpAddr,
    plane: Plane,
) -> Result<Joined, Fatal> {
    let refused = |error: OpenError| match error {
        OpenError::Locked { pid, .. } => Fatal(format!(
            "another knarr{} is running on {}: stop it, or use another --data-dir",
            pid.map_or(String::new(), |pid| format!(" (process {pid})")),
            data.display()
        )),
        error @ OpenError::TooLarge { .. } => {
            Fatal(format!("cannot start on {}: {error} (--store-memory)", data.display()))
        }
        error => Fatal(format!("cannot use --data-dir {}: {error}", data.display())),
    };
    let config = keep.over(new_store()?);
    let superseded = flags.group.take_superseded(data)?;
    let disk = RealDisk::open(paths::store(data)).map_err(refused)?;
    let missing = match owner(&disk).map_err(refused)? {
        Owner::Nobody if superseded.is_none() => {
            let is_told = !flags.join.is_empty() || flags.group.names_members();
            if !is_told && paths::server_token(data).exists() {
                return Err(Fatal(format!(
                    "this server was one of a group, and its state is gone from {}: --join the \
                     others, or begin a new cluster in another --data-dir",
                    paths::store(data).display()
                )));
            }
            Some(Wanted::All)
        }
        Owner::Store if !flags.join.is_empty() => {
            return Err(Fatal(
                "--join: there is a state already in --data-dir; start without --join, and have \
                 the others join this server"
                    .to_owned(),
            ));
        }
        _ => None,
    };
    let group = flags.group(data, address, missing).await?;
    let name = group.own_name()?;
    group.check(&name)?;
    let made = paths::pki(data).join("peers");
    match group.open(&name, Some(&made), disk, config, superseded).await? {
        Opened::Member(joined) => joined.take_part(name, data, plane),
        Opened::Alone(disk, config) => {
            let clock = Arc::new(SystemClock::default());
            Joined::alone_on(Store::open(disk, clock, config).map_err(refused)?, data, plane)
        }
    }
}

/// Connects to etcd, which may be starting at the same time.
async fn connect(flags: &BackendFlags) -> Result<Store, Fatal> {
    let external = config(flags);
    // The cluster is etcd's; this process is a member of its own, whatever directory it shares.
    let identity = Identity { cluster: 0, member: random()? };
    let config = StoreConfig { identity, ..StoreConfig::default() };
    let start = Instant::now();
    loop {
        match Store::connect(external.clone(), config.clone()).await {
            Ok(store) => {
                tokio::spawn(restart_after_restore(store.rolled_back()));
                return Ok(store);
            }
            Err(error @ StoreError::Unreachable(_)) if start.elapsed() < ETCD_PATIENCE => {
                warn!(%error, "trying again");
            }
            Err(error) => return Err(Fatal(format!("cannot use --etcd-servers: {error}"))),
        }
    }
}

/// Every cache in the process has revisions of the lost history.
async fn restart_after_restore(rolled_back: impl Future<Output = bool>) {
    if rolled_back.await {
        warn!("etcd was restored from a snapshot; restarting to load it");
        process::restart();
    }
}

fn config(flags: &BackendFlags) -> ExternalConfig {
    let client = flags.etcd_certfile.clone().zip(flags.etcd_keyfile.clone());
    let theirs = format!("/{}/", flags.etcd_prefix.trim_matches('/'));
    let schema = Arc::new(Schema::builtin());
    let (canonical, outgoing) = (canonical(schema.clone()), outgoing(schema));
    ExternalConfig {
        endpoints: flags.etcd_servers.clone(),
        tls: Tls { authority: flags.etcd_cafile.clone(), client },
        scope: Scope { ours: KEYS.into(), theirs: theirs.into(), canonical, outgoing },
        compact_every: flags.etcd_compaction_interval,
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

/// Reads what upstream's API server writes, which is protobuf.
fn canonical(schema: Arc<Schema>) -> Canonical {
    let catalog = Catalog::builtin();
    Arc::new(move |key, value| {
        if !value.starts_with(b"k8s\0") {
            return value;
        }
        let key = String::from_utf8_lossy(key);
        match knarr_apiserver_core::canonical(&catalog, &schema, &key, &value) {
            Ok(stored) => stored.value,
            Err(why) => {
                warn!(%key, %why, "what another server wrote cannot be read");
                value
            }
        }
    })
}
