//! Starts a control plane: store, API server, controller manager, scheduler and gateway.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use knarr_api_core::Reason;
use knarr_api_core::ip::Cidr;
use knarr_api_core::ip_pool::AddressRange;
use knarr_api_core::reserved_ports::ReservedPorts;
use knarr_apiserver::{Server, ServerConfig};
use knarr_apiserver_core::User;
use knarr_backup::in_place::RestoreTarget;
use knarr_client::Client;
use knarr_controller_manager::{Gauges, Lease};
use knarr_membership::token::{self, TokenDetails};
use knarr_membership::{server_token, socket};
use knarr_pki::Authority;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpFreebind;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::base::address;
use crate::base::fatal::Fatal;
use crate::base::kubeconfig::{self, KubeconfigOwner};
use crate::base::output::print_line;
use crate::base::process::{self, ShutdownSignal};
use crate::base::{pid_file, sd_notify, state_format, version_skew};
use crate::components::certificates::{Certificates, LocalNodes, Urls};
use crate::components::cluster_info::{ClusterInfo, server_ports};
use crate::components::virtual_ip::VirtualIpHolder;
use crate::components::{
    connection, controller_manager, etcd, gateway, health, ip_pool, scheduler, storage,
};
use crate::config::control_plane::{ControlPlaneConfig, ControllersConfig};
use crate::config::gateway::GatewaySettings;
use crate::config::monitoring::ListenAddress;
use crate::config::ranges::Ranges;

/// The prefix of the line that a server prints once it serves. Scripts wait for it.
pub(crate) const READY: &str = "Ready";
/// The listen backlog of the virtual IP's socket.
const BACKLOG: u32 = 1024;

/// A running control plane.
pub(crate) struct ControlPlane {
    pub(crate) server: Arc<Server>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) kubeconfig: PathBuf,
    /// This server's own address.
    pub(crate) url: String,
    /// The URL for clients on this machine: loopback where possible, which never changes.
    pub(crate) local_url: String,
    /// The advertised address, if it was detected and may change. A group member's never does.
    pub(crate) detected_address: Option<IpAddr>,
    /// The URL in the admin kubeconfig: the virtual IP if there is one.
    pub(crate) endpoint: String,
    pub(crate) cluster_cidrs: Vec<Cidr>,
    tasks: JoinSet<()>,
    /// Notified after an in-place restore.
    restored: watch::Receiver<()>,
    /// The tasks that serve the store's Raft peers.
    others: JoinSet<()>,
}

impl ControlPlane {
    /// Opens the store and starts the API server.
    pub(crate) async fn start(
        config: &ControlPlaneConfig,
        local_nodes: &LocalNodes,
        mut shutdown: ShutdownSignal,
    ) -> Result<Self, Fatal> {
        let mut store = None;
        let started = Self::start_with(config, local_nodes, shutdown.clone(), &mut store).await;
        // A corrupt member still votes and reports its hash. The next start waits for the alarm's
        // end before it writes anything.
        if let Err(error) = &started
            && store.is_some_and(|store| store.is_corrupt())
        {
            warn!(%error, "failed to start on a corrupt store; restarting");
            process::restart();
            shutdown.wait_for(|shutdown| *shutdown).await.ok();
        }
        started
    }

    /// Puts the store into `opened` once it has quorum.
    async fn start_with(
        config: &ControlPlaneConfig,
        local_nodes: &LocalNodes,
        shutdown: ShutdownSignal,
        opened: &mut Option<knarr_store::Store>,
    ) -> Result<Self, Fatal> {
        let (listeners, port) = listen(config, local_nodes).await?;
        let (advertise, data) = (config.advertise, config.data_dir.as_path());
        let url = format!("https://{}", SocketAddr::new(advertise, port));
        let ranges = Ranges::check(&config.service_cidrs, &config.cluster_cidrs, advertise)?;
        version_skew::check(data, &ranges.services)?;
        let (restored_sender, restored) = watch::channel(());
        let target = RestoreTarget::new(config.apiserver.encrypts(), restored_sender);
        let joined = storage::open(&config.backend, data, advertise, target.clone()).await?;
        let store = joined.store.clone();
        pid_file::write_pid(data)?;
        state_format::write(data)?;
        let dir = knarr_paths::pki(data);
        let authority = Arc::new(Authority::load_or_create(&dir)?);
        storage::wait_for_group(&store, data, shutdown.clone()).await?;
        *opened = Some(store.clone());
        let shared = config.virtual_ip.map(|ip| format!("https://{}", SocketAddr::new(ip, port)));
        let endpoint = shared.unwrap_or_else(|| url.clone());
        let urls = Urls { own: url.clone(), endpoint: endpoint.clone() };
        let certificates = Certificates::new(authority.clone(), config, urls, local_nodes, &ranges);
        let node_client = certificates.node_client()?;
        let loaded =
            config.apiserver.load(SocketAddr::new(advertise, port), &ranges, node_client)?;
        let sites = joined.local_store.clone().map(socket::page);
        let server = Server::new(store, &authority, ServerConfig { sites, ..loaded }).await?;
        target.attach(&server);
        let (renewed, tls) = watch::channel(certificates.tls()?);
        let mut tasks = serve(&server, config, listeners, &tls, &shutdown).await?;
        let reserved = server_ports(config, port, &joined.known_urls().concat());
        let info = (cluster_info(&ranges, local_nodes), reserved);
        ensure_bootstrap_objects(&server, &info).await?;
        tokio::spawn(bootstrap_after_restores(Arc::downgrade(&server), info, restored.clone()));
        storage::record_etcd(&config.backend, data)?;
        tokio::spawn(
            ensure_pool(Arc::downgrade(&server), config.load_balancer_ranges.clone()).await?,
        );
        if server.store().is_shared() {
            tasks.spawn(server.clone().stay_announced(shutdown.clone()));
        }
        tasks.spawn(server.clone().check_api_services(shutdown.clone()));
        tasks.spawn(server.clone().register_api_services(shutdown.clone()));
        tasks.spawn(server.clone().keep_flow_control(shutdown.clone()));
        ensure_tokens(&server, data, authority.certificate(), joined.known_urls()).await?;
        let kubeconfig = knarr_paths::kubeconfig(data);
        kubeconfig::reinstall_if_changed(data, || certificates.write_kubeconfigs())?;
        let interval = config.certificate_check_interval;
        tokio::spawn(certificates.run_rotation(server.clone(), renewed, interval));
        tokio::spawn(config.apiserver.follow(Arc::downgrade(&server)));
        version_skew::record_start(data, &ranges.services, &config.apiserver.files())?;
        info!(url, "API server ready");
        Ok(Self {
            local_url: local_url(config.bind.ip(), port).unwrap_or_else(|| url.clone()),
            detected_address: detects_address(config, &server).then_some(advertise),
            server,
            authority,
            kubeconfig,
            url,
            endpoint,
            cluster_cidrs: ranges.pods,
            tasks,
            restored,
            others: joined.served,
        })
    }

    /// Merges the admin credentials into `wanted`, or into the invoking user's kubeconfig. A
    /// failure is only logged.
    pub(crate) fn install_kubeconfig(&mut self, wanted: Option<&Path>) {
        let owner = wanted.map(KubeconfigOwner::with).or_else(KubeconfigOwner::of_this_process);
        let dir = self.kubeconfig.parent().expect("it lies in the data directory");
        match owner.map(|owner| kubeconfig::install(&owner, dir)) {
            Some(Ok(file)) => self.kubeconfig = file,
            Some(Err(why)) => warn!("{why}"),
            None => {}
        }
    }

    /// Starts the controller manager and the scheduler in this process. The lease holder is the
    /// data directory, so that a restart need not wait for the old lease to expire; with a shared
    /// etcd it is this process.
    pub(crate) async fn start_controllers(
        &mut self,
        ControllersConfig { controllers, scheduling, addresses }: ControllersConfig,
        shutdown: &ShutdownSignal,
    ) -> Result<(), Fatal> {
        let identity = self.server.store().identity();
        let holder = format!("knarr_{:016x}_{:x}", identity.cluster, identity.member);
        let config = controller_manager::config(&self.authority, &self.cluster_cidrs, controllers);
        let (server, authority) = (self.server.clone(), self.authority.clone());
        let lease = Lease { name: "kube-controller-manager", holder: holder.clone() };
        let client = server.clone().client(connection::user(controller_manager::USER));
        let client = client.named(lease.name);
        let address = addresses.controller_manager;
        let gauges = self.serve_metrics(address, &lease, &client, shutdown).await?;
        let manager = move || {
            controller_manager::in_process(&server, authority.clone(), config.clone(), &gauges)
        };
        let (store, end) = (self.server.store().clone(), shutdown.clone());
        self.tasks.spawn(async move {
            storage::until_voter(&store, end.clone()).await;
            controller_manager::run_leading(client, lease, end, manager).await;
        });
        let lease = Lease { name: "kube-scheduler", holder };
        let client = self.server.clone().client(connection::user(scheduler::USER));
        let client = client.named(lease.name);
        let address = addresses.scheduler;
        let gauges = self.serve_metrics(address, &lease, &client, shutdown).await?;
        let shutdown = shutdown.clone();
        let store = self.server.store().clone();
        self.tasks.spawn(async move {
            storage::until_voter(&store, shutdown.clone()).await;
            scheduler::run_leading(client, scheduling, lease, shutdown, gauges).await;
        });
        Ok(())
    }

    /// Serves a component's health and metrics until shutdown. Returns where it reports them.
    async fn serve_metrics(
        &mut self,
        address: ListenAddress,
        lease: &Lease,
        client: &Client,
        shutdown: &ShutdownSignal,
    ) -> Result<Arc<Gauges>, Fatal> {
        let gauges = Arc::<Gauges>::default();
        let subject = health::Subject {
            lease: lease.name,
            gauges: gauges.clone(),
            client: client.clone(),
            ca: self.authority.certificate().to_owned(),
            allows_plain_http: false,
        };
        let (serving, mut shutdown) = (health::bind(address, subject).await?, shutdown.clone());
        self.tasks.spawn(async move {
            tokio::select! {
                () = serving => {}
                _ = shutdown.wait_for(|shutdown| *shutdown) => {}
            }
        });
        Ok(gauges)
    }

    /// Starts the gateway in this process.
    pub(crate) fn start_gateway(&mut self, settings: GatewaySettings, shutdown: &ShutdownSignal) {
        let client = self.server.clone().client(connection::user(gateway::USER));
        let client = client.named("knarr-gateway");
        let GatewaySettings { config, balancers, host_addresses } = settings;
        let advertised =
            self.url.trim_start_matches("https://").parse().map(|at: SocketAddr| at.ip());
        let candidates: Vec<IpAddr> = host_addresses.into_iter().chain(advertised).collect();
        let sources = gateway::sources(&self.cluster_cidrs, &candidates);
        let config = knarr_gateway::Config { sources, ..config };
        let run = knarr_gateway::run(config, balancers, client, shutdown.clone());
        self.tasks.spawn(run);
        let (server, mut restored) = (Arc::downgrade(&self.server), self.restored.clone());
        tokio::spawn(async move {
            while let Some(server) = server.upgrade() {
                knarr_gateway::install(client_of(server)).await;
                if restored.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Waits until serving has ended, then closes the store.
    pub(crate) async fn finish(mut self) {
        while self.tasks.join_next().await.is_some() {}
        self.server.finish_audit().await;
        self.server.store().close().await;
        self.others.shutdown().await;
    }
}

/// Creates the default join tokens where they are missing; the server token only in a group.
async fn ensure_tokens(
    server: &Arc<Server>,
    data: &Path,
    ca: &str,
    members: Vec<Vec<String>>,
) -> Result<(), Fatal> {
    let client = client_of(server.clone());
    let details = TokenDetails::of_default_token(&address::host_name());
    token::ensure_default(&client, &knarr_paths::token(data), ca, &details).await?;
    if server.store().group().is_some() {
        match server_token::offer(&client, data, ca, &details, members).await {
            // A webhook on Secrets may need a Pod that starts only after this server has.
            Err(error) if knarr_paths::server_token(data).exists() => {
                warn!(%error, "failed to update the server token; new servers may fail to join");
            }
            result => result?,
        }
    }
    Ok(())
}

fn local_url(bind: IpAddr, port: u16) -> Option<String> {
    (bind == Ipv4Addr::UNSPECIFIED).then(|| format!("https://127.0.0.1:{port}"))
}

fn detects_address(config: &ControlPlaneConfig, server: &Server) -> bool {
    config.is_advertise_detected && server.store().group().is_none()
}

fn cluster_info(ranges: &Ranges, local_nodes: &LocalNodes) -> ClusterInfo {
    ClusterInfo {
        cluster_cidrs: ranges.pods.clone(),
        service_cidrs: ranges.services.clone(),
        domain: local_nodes
            .domain
            .clone()
            .unwrap_or(crate::components::cluster_info::DOMAIN.to_owned()),
    }
}

/// The pause before settings that admission has refused are written again.
const PUBLISH_RETRY: std::time::Duration = std::time::Duration::from_secs(10);

/// An in-process client with full privileges.
pub(crate) fn client_of(server: Arc<Server>) -> Client {
    let user = User::new("system:apiserver", &["system:masters"]);
    server.client(user).named("kube-apiserver")
}

/// Creates the bootstrap objects that are missing, and retries in the background if needed.
async fn ensure_bootstrap_objects(
    server: &Arc<Server>,
    info: &(ClusterInfo, ReservedPorts),
) -> Result<(), Fatal> {
    let mut is_complete = server.bootstrap().await?;
    // These pass admission. A webhook may need a Pod that starts only after this server has.
    if !publish(server, info).await || !is_complete {
        let (server, info) = (Arc::downgrade(server), info.clone());
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(PUBLISH_RETRY).await;
                let Some(server) = server.upgrade() else { return };
                is_complete = is_complete || server.bootstrap().await.unwrap_or(false);
                if publish(&server, &info).await && is_complete {
                    return;
                }
            }
        });
    }
    Ok(())
}

/// Writes the default IPPool. Returns the retries, which a webhook that is down makes necessary.
async fn ensure_pool(
    server: Weak<Server>,
    ranges: Vec<AddressRange>,
) -> Result<impl Future<Output = ()>, Fatal> {
    let write = async move || match server.upgrade() {
        Some(server) => ip_pool::write_default(&ranges, &client_of(server)).await,
        None => Ok(()),
    };
    let mut result = match write().await {
        Err(error) if error.is(Reason::Invalid) => return Err(error.into()),
        result => result,
    };
    Ok(async move {
        while let Err(error) = result {
            warn!(%error, "failed to write the default IPPool; will retry");
            tokio::time::sleep(PUBLISH_RETRY).await;
            result = write().await;
        }
    })
}

/// Writes the cluster's ranges and reserved ports for nodes; whether both were accepted.
async fn publish(server: &Arc<Server>, (info, reserved): &(ClusterInfo, ReservedPorts)) -> bool {
    let client = client_of(server.clone());
    let (info, reserved) = (
        info.publish(&client).await,
        crate::components::cluster_info::reserve(&client, reserved).await,
    );
    let failed = |error: &_| warn!(%error, "failed to publish settings in kube-system; will retry");
    info.and(reserved).inspect_err(failed).is_ok()
}

/// Recreates the bootstrap objects after each in-place restore, which may have removed them.
async fn bootstrap_after_restores(
    server: Weak<Server>,
    info: (ClusterInfo, ReservedPorts),
    mut restored: watch::Receiver<()>,
) {
    while restored.changed().await.is_ok()
        && let Some(server) = server.upgrade()
    {
        if let Err(Fatal(why)) = ensure_bootstrap_objects(&server, &info).await {
            warn!("failed to recreate bootstrap objects; restart a server: {why}");
        }
    }
}

/// Serves the API on all listeners, manages the virtual IP, and serves the optional etcd API.
async fn serve(
    server: &Arc<Server>,
    config: &ControlPlaneConfig,
    listeners: Vec<TcpListener>,
    tls: &watch::Receiver<Arc<rustls::ServerConfig>>,
    shutdown: &ShutdownSignal,
) -> Result<JoinSet<()>, Fatal> {
    let mut tasks = JoinSet::new();
    for listener in listeners {
        let serve = knarr_apiserver::serve(server.clone(), listener, tls.clone(), shutdown.clone());
        tasks.spawn(serve);
    }
    if let Some(address) = config.virtual_ip {
        let holder = VirtualIpHolder::open(address, server.store()).await?;
        tasks.spawn(holder.run(shutdown.clone()));
    }
    let etcd_api = etcd::serve_endpoint(
        &config.etcd_endpoint,
        &config.data_dir,
        server.store(),
        shutdown.clone(),
    );
    let mut etcd_tasks = etcd_api.await?;
    tasks.spawn(async move { while etcd_tasks.join_next().await.is_some() {} });
    Ok(tasks)
}

pub(crate) fn report_ready(plane: &ControlPlane) {
    print_line(format_args!("{READY}: {}\nkubeconfig: {}", plane.url, plane.kubeconfig.display()));
    sd_notify::ready(&plane.url);
    tokio::spawn(sd_notify::watchdog(plane.server.clone()));
}

/// Binds the bind address, plus the local nodes' addresses and the virtual IP unless it covers
/// them.
async fn listen(
    config: &ControlPlaneConfig,
    local_nodes: &LocalNodes,
) -> Result<(Vec<TcpListener>, u16), Fatal> {
    let bind = async |ip: IpAddr, port: u16| {
        let address = SocketAddr::new(ip, port);
        TcpListener::bind(address).await.map_err(|error| port_taken(address, &error))
    };
    let bound = config.bind.ip();
    let first = bind(bound, config.bind.port()).await?;
    let port = first.local_addr()?.port();
    let mut listeners = vec![first];
    if !bound.is_unspecified() {
        for address in local_nodes.addresses.iter().filter(|ip| **ip != bound) {
            listeners.push(bind(*address, port).await?);
        }
    }
    let is_heard = |ip: &IpAddr| bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4());
    if let Some(ip) = config.virtual_ip.filter(|ip| !is_heard(ip)) {
        let address = SocketAddr::new(ip, port);
        listeners.push(listen_ahead(address).map_err(|error| port_taken(address, &error))?);
    }
    Ok((listeners, port))
}

/// Binds an address that this machine may not have yet (`IP_FREEBIND`).
fn listen_ahead(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    setsockopt(&socket, IpFreebind, &true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn port_taken(address: SocketAddr, error: &std::io::Error) -> Fatal {
    Fatal(match error.kind() {
        std::io::ErrorKind::AddrInUse => format!(
            "{address} is in use by another process: stop it, or choose another --secure-port"
        ),
        _ => format!("failed to listen on {address}: {error}"),
    })
}
