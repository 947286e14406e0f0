//! Keeps a restored cluster from the addresses and backups of its original, while that answers.
//! [`knarr_backup::original`] has the decisions.
//!
//! The leader probes and records the outcome in the store, and all servers follow that record. One
//! whose virtual IP is withheld runs as if it had none, so that its own kubeconfig and nodes never
//! reach the original. It restarts when that changes.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::json::text;
use knarr_api_core::{ObjectKey, Reason};
use knarr_apiserver::Server;
use knarr_backup::original::{Original, Reply, SETTING, State};
use knarr_client::{Client, ClientError, PatchType, discovery};
use knarr_config::control_plane::ControlPlaneConfig;
use knarr_diagnosis_core::server_status::ORIGINAL;
use knarr_json_core::json;
use knarr_kubeconfig::Kubeconfig;
use knarr_lb_speaker::WITHHELD;
use knarr_network_api_core::bgp_peer::BGP_PEERS;
use knarr_network_api_core::ip_pool::IP_POOLS;
use knarr_pki::{Authority, Identity, Usage};
use knarr_process::fatal::Fatal;
use knarr_process::process;
use knarr_store::Store;
use knarr_store::mvcc::{Change, Command};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::control_plane::bootstrap_client;
use crate::server_status;

const INTERVAL: Duration = Duration::from_secs(5);
/// A start waits this long for a machine that is off.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The user in the original's audit log.
const USER: &str = "system:knarr:restored-copy";

/// A server of a restored cluster.
pub(crate) struct RestoredCopy {
    store: Store,
    original: Original,
    /// The credentials of probes, without a server.
    credentials: Arc<Kubeconfig>,
    /// This server's API port, and its configured virtual IP.
    port: u16,
    virtual_ip: Option<IpAddr>,
    /// When the original last answered, or else since when this server has asked.
    heard_at: Instant,
}

/// Asks the original once, if the cluster remembers one. Returns the virtual IP that this server
/// may use.
pub(crate) async fn check(
    config: &ControlPlaneConfig,
    store: &Store,
    authority: &Option<Arc<Authority>>,
    port: u16,
) -> Result<(Option<RestoredCopy>, Option<IpAddr>), Fatal> {
    let virtual_ip = config.virtual_ip;
    let Some((original, authority)) = read(store)?.zip(authority.as_ref()) else {
        return Ok((None, virtual_ip));
    };

    let identity = Identity {
        name: USER.into(),
        groups: vec!["system:masters".into()],
        ..Identity::default()
    };
    let client = Some(authority.issue(&identity, Usage::Client)?);
    let credentials = Arc::new(Kubeconfig { client, ..Kubeconfig::new("", authority.bundle()) });

    let store = store.clone();
    let mut copy =
        RestoredCopy { store, original, credentials, port, virtual_ip, heard_at: Instant::now() };
    if let Err(error) = copy.probe().await {
        warn!(%error, "failed to probe the original cluster; will retry");
    }

    let usable = virtual_ip.filter(|_| !copy.withholds_virtual_ip());
    Ok((Some(copy), usable))
}

/// Marks the pools, and returns whether the cluster holds back, now and later. Call it before any
/// node can connect.
pub(crate) async fn start(
    copy: Option<RestoredCopy>,
    server: &Arc<Server>,
    shutdown: &process::ShutdownSignal,
) -> Result<watch::Receiver<bool>, Fatal> {
    let Some(copy) = copy else { return Ok(watch::channel(false).1) };

    let client = bootstrap_client(server.clone());
    if copy.original.is_held() {
        copy.publish(&client).await.map_err(|error| {
            Fatal(format!("failed to withhold the original cluster's addresses: {error}"))
        })?;
    }

    let (sender, is_held) = watch::channel(copy.original.is_held());
    tokio::spawn(process::unless_shutdown(shutdown.clone(), copy.follow(client, sender)));
    Ok(is_held)
}

impl RestoredCopy {
    fn withholds_virtual_ip(&self) -> bool {
        self.virtual_ip.is_some_and(|ip| self.original.withholds(ip))
    }

    async fn follow(mut self, client: Client, is_held: watch::Sender<bool>) {
        let withheld_virtual_ip = self.withholds_virtual_ip();
        let mut published = None;
        loop {
            let state = self.original.state;
            // Repeated while it holds back: an in-place restore removes the marks.
            if self.store.is_leader() && (self.original.is_held() || published != Some(state)) {
                match self.publish(&client).await {
                    Ok(()) => published = Some(state),
                    Err(error) => {
                        warn!(%error, "failed to update the IPPools; will retry")
                    }
                }
            }
            is_held.send_replace(self.original.is_held());
            if self.withholds_virtual_ip() != withheld_virtual_ip {
                info!("restarting to take or leave the original cluster's virtual IP");
                return process::restart();
            }

            sleep(INTERVAL).await;
            match self.refresh().await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    warn!(%error, "failed to probe the original cluster; will retry")
                }
            }
        }
    }

    /// Returns whether the cluster still remembers its original.
    async fn refresh(&mut self) -> Result<bool, Fatal> {
        let Some(original) = read(&self.store)? else { return Ok(false) };
        self.original = original;

        match self.store.is_leader() {
            true => self.probe().await?,
            false => self.heard_at = Instant::now(),
        }
        Ok(true)
    }

    /// Asks all of the original's addresses, and records a change of its state.
    async fn probe(&mut self) -> Result<(), Fatal> {
        let expect = self.store.settings_version();
        let mut addresses = self.original.servers.clone();
        addresses.extend(self.virtual_ip.map(|ip| SocketAddr::new(ip, self.port)));
        addresses.retain(|address| address.port() != self.port || !is_local(*address));

        let probes = addresses.into_iter().map(|address| {
            let credentials = self.credentials.clone();
            async move { (address, ask(address, &credentials).await) }
        });
        let mut replies = JoinSet::from_iter(probes).join_all().await;
        replies.sort_by_key(|(address, _)| (Some(address.ip()) != self.virtual_ip, *address));

        let answering = self.original.answering(&replies, self.virtual_ip);
        if answering.is_some() {
            self.heard_at = Instant::now();
        }
        let state = answering
            .map(State::Answering)
            .or_else(|| self.original.after_silence(self.heard_at.elapsed()));
        if state == Some(self.original.state) {
            return Ok(());
        }

        let next = state.map(|state| Original { state, ..self.original.clone() });
        let value = next.as_ref().map(|it| serde_json::json!(it).to_string().into());
        let entries = vec![(SETTING.into(), value)];
        self.store.command(Command::Settings(Change { expect, entries })).await?;

        match state {
            Some(State::Answering(address)) => warn!(
                %address,
                "the original cluster answers; leaving its addresses and backups to it"
            ),
            Some(_) => info!("the original cluster does not answer; taking over"),
            None => {}
        }
        if let Some(next) = next {
            self.original = next;
        }
        Ok(())
    }

    /// Tells the nodes' speakers and `knarr why`.
    async fn publish(&self, client: &Client) -> Result<(), ClientError> {
        let original = match self.original.state {
            State::Unchecked => Some("an unknown address".to_owned()),
            State::Answering(address) => Some(address.to_string()),
            State::Silent => None,
        };

        let patch = json!({"metadata": {"annotations": {WITHHELD: original}}});
        let pools = self.original.pools.iter().map(|name| (IP_POOLS, name));
        for (resource, name) in
            pools.chain(self.original.routers.iter().map(|name| (BGP_PEERS, name)))
        {
            match client
                .patch(resource, &ObjectKey::new("", name), "", PatchType::Merge, &patch)
                .await
            {
                Err(error) if !error.is(Reason::NotFound) => return Err(error),
                _ => {}
            }
        }
        server_status::set(client, ORIGINAL, original.as_deref()).await
    }
}

fn read(store: &Store) -> Result<Option<Original>, Fatal> {
    let stored = store.read(|state, _| state.settings().get(SETTING.as_bytes()).cloned());
    let original = stored.map(|bytes| serde_json::from_slice(&bytes)).transpose();
    original.map_err(|error| Fatal(format!("the store's setting {SETTING} is damaged: {error}")))
}

/// Whether this machine has an address: its route then has the address itself as its source.
fn is_local(address: SocketAddr) -> bool {
    let any: IpAddr = if address.is_ipv4() { [0_u8; 4].into() } else { [0_u8; 16].into() };
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(address)?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == address.ip())
}

async fn ask(address: SocketAddr, credentials: &Kubeconfig) -> Reply {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            return Reply::Unidentified;
        }
        _ => return Reply::None,
    }

    let revision = async {
        let config = Kubeconfig { server: format!("https://{address}"), ..credentials.clone() };
        let list = discovery::get(&Client::connect(&config).ok()?, "/api/v1/namespaces?limit=1")
            .await
            .ok()?;
        text(&list, "/metadata/resourceVersion").parse().ok()
    };
    timeout(REQUEST_TIMEOUT, revision)
        .await
        .ok()
        .flatten()
        .map_or(Reply::Unidentified, Reply::Revision)
}
