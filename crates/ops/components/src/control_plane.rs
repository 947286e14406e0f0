//! Starts a control plane: store, API server, controller manager, scheduler and gateway.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_apiserver::{Credentials, Server, ServerConfig};
use knarr_apiserver_core::User;
use knarr_apiserver_core::bootstrap::AddOn;
use knarr_backup::in_place::RestoreTarget;
use knarr_client::Client;
use knarr_config::control_plane::{ControlPlaneConfig, ControllersConfig, HostTasks};
use knarr_config::gateway::GatewaySettings;
use knarr_config::monitoring::{ListenAddress, MetricsAccess};
use knarr_config::ranges::{self, Ranges};
use knarr_config::storage::Backend;
use knarr_controller_manager::{Gauges, Lease, Peers, SERVER_PREFIX};
use knarr_membership::group::OpenStore;
use knarr_membership::socket;
use knarr_pki::Authority;
use knarr_pki::rotation::{self, Phase};
use knarr_process::address::host_name;
use knarr_process::fatal::Fatal;
use knarr_process::kubeconfig::{self, KubeconfigOwner};
use knarr_process::output::print_line;
use knarr_process::process::{self, ShutdownSignal};
use knarr_process::{pid_file, sd_notify, state_file, version_skew};
use knarr_reconcile_core::Config;
use knarr_simulation_core::Settings;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{IpFreebind, Ipv6V6Only};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::bootstrap::{self, NodeSettings};
use crate::certificates::{self, Certificates, LocalNodes, Urls};
use crate::cluster_info::{ClusterInfo, DOMAIN, server_ports};
use crate::cluster_version::VersionCoordinator;
use crate::credentials::CredentialSources;
use crate::data_plane::DataPlane;
use crate::kubelet::optional;
use crate::{
    backup_schedule, connection, controller_manager, etcd, gateway, health, history_purge, ip_pool,
    migrations, missed_rotation, recovery, restored_copy, scheduler, storage, virtual_ip,
};

/// The prefix of the line that a server prints once it serves. Scripts wait for it.
pub const READY: &str = "Ready";
const SUPERSEDED: &str =
    "this server is superseded by a newer epoch of its group: start it again to join that";
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(10);

/// A running control plane.
pub struct ControlPlane {
    pub server: Arc<Server>,
    /// `None` in an existing cluster.
    authority: Option<Arc<Authority>>,
    /// The `pki` directory, and the phase of its CA rotation that `authority` has.
    ca_rotation: (PathBuf, Phase),
    disabled: Vec<AddOn>,
    pub kubeconfig: PathBuf,
    /// This server's own address.
    pub url: String,
    /// The URL for clients on this machine: loopback where possible, which never changes.
    pub local_url: String,
    /// A URL at which this server listens. The advertised address may be that of a NAT.
    listen_url: String,
    /// The advertised address, if it was detected and may change. A group member's never does.
    pub detected_address: Option<IpAddr>,
    /// The URL for nodes: the virtual IP if there is one.
    pub endpoint: String,
    /// The URL in the admin kubeconfig: `endpoint`, or the host's address without root.
    pub admin_url: String,
    pub cluster_cidrs: Vec<Cidr>,
    internal: InternalScope,
    has_gateway_started: watch::Receiver<bool>,
    tasks: JoinSet<()>,
    /// Notified after an in-place restore.
    restored: watch::Receiver<()>,
    /// True while this cluster is a restored copy whose original answers.
    is_held: watch::Receiver<bool>,
    /// The tasks that serve the store's Raft peers.
    others: JoinSet<()>,
}

/// The server's settings that decide what its gateway treats as internal.
struct InternalScope {
    cluster_domain: String,
    is_rootless: bool,
}

impl InternalScope {
    fn new(config: &ControlPlaneConfig, local_nodes: &LocalNodes) -> Self {
        Self {
            cluster_domain: local_nodes.domain.as_deref().unwrap_or(DOMAIN).to_owned(),
            is_rootless: config.host_address.is_some(),
        }
    }
}

impl ControlPlane {
    /// Opens the store and starts the API server. Returns `None` if shutdown comes first: every
    /// step may wait for quorum, and can be repeated after a crash.
    pub async fn start(
        config: &ControlPlaneConfig,
        local_nodes: &LocalNodes,
        mut shutdown: ShutdownSignal,
    ) -> Result<Option<Self>, Fatal> {
        let mut opened_store = None;
        let superseded_marker = knarr_os::paths::superseded(&config.data_dir);
        let is_rejoining = superseded_marker.exists();

        let start = Self::start_with(config, local_nodes, shutdown.clone(), &mut opened_store);
        let Some(result) = process::unless_shutdown(shutdown.clone(), start).await else {
            if superseded_marker.exists() && !is_rejoining {
                return Err(Fatal(SUPERSEDED.to_owned()));
            }
            info!("stopped before the API server was ready");
            return Ok(None);
        };

        // A corrupt member still votes and reports its hash. The next start waits for the alarm to
        // clear before it writes anything.
        if let Err(error) = &result
            && opened_store.is_some_and(|store| store.is_corrupt())
        {
            warn!(%error, "failed to start on a corrupt store; restarting");
            process::restart();
            shutdown.wait_for(|shutdown| *shutdown).await.ok();
        }
        result.map(Some)
    }

    /// Puts the store into `opened` once it has quorum.
    async fn start_with(
        config: &ControlPlaneConfig,
        local_nodes: &LocalNodes,
        shutdown: ShutdownSignal,
        opened: &mut Option<knarr_store::Store>,
    ) -> Result<Self, Fatal> {
        let (listeners, port) = listen(config, local_nodes).await?;
        let advertise = config.advertise;
        let data = config.data_dir.as_path();
        let url_of = |ip: IpAddr| format!("https://{}", SocketAddr::new(ip, port));
        let ranges = Ranges::check(&config.service_cidrs, &config.cluster_cidrs, advertise)?;
        check_data_dir(config, &ranges)?;

        let (restored_sender, restored) = watch::channel(());
        let target = RestoreTarget::new(config.apiserver.encrypts(), restored_sender);
        let joined = storage::open(&config.backend, data, advertise, target.clone()).await?;
        let (store, authority) = (joined.store.clone(), claim_data_dir(config)?);

        sd_notify::waiting("waiting for quorum", storage::wait_for_group(&store, data)).await;
        *opened = Some(store.clone());
        let authority = catch_up(config, &store, authority).await?;
        let ca_rotation = read_ca_rotation(data);

        let (copy, virtual_ip) = restored_copy::check(config, &store, &authority, port).await?;
        let url = url_of(advertise);
        let endpoint = url_of(virtual_ip.unwrap_or(advertise));
        let admin_url = config.host_address.map_or_else(|| endpoint.clone(), url_of);
        let urls = Urls { server: url.clone(), endpoint: admin_url.clone() };

        let certificates =
            authority.clone().map(|ca| Certificates::new(ca, config, urls, local_nodes, &ranges));
        let sources = CredentialSources::new(config.apiserver.pki.clone(), certificates);
        let (credentials, initial_tls) = sources.load()?;

        let (server, versions) =
            new_api_server(config, &joined, credentials, port, &ranges).await?;
        target.attach(&server);
        let is_held = restored_copy::start(copy, &server, &shutdown).await?;
        let (tls_sender, tls) = watch::channel(initial_tls);
        let mut tasks = serve(&server, config, virtual_ip, listeners, &tls, &shutdown).await?;

        let settings = authority.as_ref().map(|authority| NodeSettings {
            info: cluster_info(config, &ranges, local_nodes, authority),
            reserved: server_ports(config, local_nodes, port, &joined.known_urls().concat()),
            discovery: (endpoint.clone(), authority.bundle()),
        });
        create_objects(&server, settings, sources.certificates.clone(), restored.clone()).await?;
        storage::record_etcd(&config.backend, data)?;
        start_reconcilers(&mut tasks, &server, config, &shutdown).await?;
        issue_admin_access(&server, data, authority.as_deref(), &sources, &joined).await?;

        let interval = config.certificate_check_interval;
        tokio::spawn(sources.rotate_certificates(server.clone(), tls_sender, interval));
        tokio::spawn(config.apiserver.follow(Arc::downgrade(&server)));
        tasks.spawn(record_version(versions, &server, config, &ranges, shutdown).await?);

        info!(url, "API server ready");
        Ok(Self {
            local_url: local_url(config.bind.ip(), port).unwrap_or_else(|| url.clone()),
            listen_url: url_of(config.listen_address()),
            detected_address: detects_address(config, &server).then_some(advertise),
            server,
            authority,
            ca_rotation,
            disabled: config.disabled.clone(),
            kubeconfig: knarr_os::paths::kubeconfig(data),
            url,
            endpoint,
            admin_url,
            cluster_cidrs: ranges.pods,
            internal: InternalScope::new(config, local_nodes),
            has_gateway_started: watch::channel(true).1,
            tasks,
            restored,
            is_held,
            others: joined.served,
        })
    }

    /// The cluster's own CA.
    pub fn authority(&self) -> &Authority {
        self.authority.as_ref().expect("only `kube-apiserver` joins an existing cluster")
    }

    /// Applies the manifests, schedules backups, and restarts at each step of a CA rotation.
    pub fn start_host_tasks(&mut self, tasks: HostTasks, shutdown: &ShutdownSignal) {
        let (dir, phase) = self.ca_rotation.clone();
        tokio::spawn(certificates::restart_after_rotation_step(dir, phase));
        if let Some(backups) = tasks.backups {
            backup_schedule::start(backups, &self.server, self.is_held.clone(), shutdown.clone());
        }

        let Some(dir) = tasks.manifests else { return };
        // Manifests act as an administrator's `kubectl apply`, so RBAC does not limit them.
        let client =
            self.server.clone().client(User::new(knarr_manifests::USER, &["system:masters"]));
        let restored = self.restored.clone();
        let mut shutdown = shutdown.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = knarr_manifests::run(dir, client, host_name, restored) => {}
                _ = shutdown.wait_for(|shutdown| *shutdown) => {}
            }
        });
    }

    /// Starts the controllers that upstream's controller manager leaves to the API server, and
    /// those named in `extra`.
    pub fn start_api_controllers(
        &mut self,
        config: Config,
        extra: &[&str],
        shutdown: ShutdownSignal,
    ) {
        let config = Config { features: self.server.features(), ..config };
        let manager =
            controller_manager::of_api_server(client_of(self.server.clone()), config, extra);
        self.tasks.spawn(knarr_controller_manager::run(manager, shutdown));
    }

    /// Merges the admin credentials into `wanted`, or into the invoking user's kubeconfig. A
    /// failure is only logged.
    pub fn install_kubeconfig(&mut self, wanted: Option<&Path>) {
        let owner = KubeconfigOwner::of_flag(wanted);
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
    pub async fn start_controllers(
        &mut self,
        config: ControllersConfig,
        shutdown: &ShutdownSignal,
    ) -> Result<(), Fatal> {
        let ControllersConfig { mut controllers, mut scheduling, scheduler_file, addresses } =
            config;
        let settings = Settings::of(self.server.pipeline(), &controllers, &scheduler_file);
        self.server.settings.get_or_init(|| knarr_json_core::json!(settings));

        controllers.features = self.server.features();
        scheduling.features = self.server.features();

        let identity = self.server.store().identity();
        let holder = format!("{SERVER_PREFIX}{:016x}_{:x}", identity.cluster, identity.member);
        let peers = match (self.server.store().is_shared(), self.server.store().group()) {
            (false, _) => Peers::None,
            (true, Some(_)) => Peers::Group,
            (true, None) => Peers::Unknown,
        };

        let chain = certificates::ca_chain(&self.ca_rotation.0, self.authority());
        let bundle = self.authority().bundle() + &chain;
        let mut config = controller_manager::config(&bundle, &self.cluster_cidrs, controllers);
        if self.server.pipeline().serves_local_storage() {
            config.predefined_kinds = knarr_controllers_core::local_storage_kinds();
        }
        let server = self.server.clone();
        let signer = self.authority().signer();

        let store = self.server.store().clone();
        let blocked_at = Arc::new(move || store.blocked_at().map(|revision| revision.0));
        let base_lease = Lease::new(controller_manager::LEASE, holder.clone());
        let revision = self.server.store().durable().0;
        let restored_after = revision.saturating_sub(knarr_store::mvcc::BUMP);
        let own_server = server.clone();
        let is_eligible = Arc::new(move || !own_server.is_out_of_service());
        let manager_lease =
            Some(Lease { peers, blocked_at, is_eligible, restored_after, ..base_lease });

        // Start the controller manager.
        let client = server.clone().client(connection::user(controller_manager::USER));
        let client = client.named(controller_manager::LEASE);
        let address = addresses.controller_manager;
        let gauges =
            self.serve_metrics(address, controller_manager::LEASE, &client, shutdown).await?;
        let new_manager = move || {
            controller_manager::in_process(&server, signer.clone(), config.clone(), &gauges)
        };

        let store = self.server.store().clone();
        let manager_shutdown = shutdown.clone();
        self.tasks.spawn(async move {
            storage::until_voter(&store, manager_shutdown.clone()).await;
            controller_manager::run_leading(client, manager_lease, manager_shutdown, new_manager)
                .await;
        });

        // Start the scheduler.
        let scheduler_lease =
            Some(Lease { peers, restored_after, ..Lease::new(scheduler::LEASE, holder) });
        let client = self.server.clone().client(connection::user(scheduler::USER));
        let client = client.named(scheduler::LEASE);
        let address = addresses.scheduler;
        let gauges = self.serve_metrics(address, scheduler::LEASE, &client, shutdown).await?;

        let shutdown = shutdown.clone();
        let store = self.server.store().clone();
        self.tasks.spawn(async move {
            storage::until_voter(&store, shutdown.clone()).await;
            scheduler::run_leading(client, scheduling, scheduler_lease, shutdown, gauges).await;
        });
        Ok(())
    }

    /// Serves a component's health and metrics until shutdown. Returns where it reports them.
    async fn serve_metrics(
        &mut self,
        address: ListenAddress,
        lease: &'static str,
        client: &Client,
        shutdown: &ShutdownSignal,
    ) -> Result<Arc<Gauges>, Fatal> {
        let gauges = Arc::<Gauges>::default();
        let access = MetricsAccess { ca: self.authority().for_clients(), ..Default::default() };
        let subject =
            health::Subject { lease, gauges: gauges.clone(), client: client.clone(), access };
        let serving = health::bind(address, subject).await?;

        let mut shutdown = shutdown.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = serving => {}
                _ = shutdown.wait_for(|shutdown| *shutdown) => {}
            }
        });
        Ok(gauges)
    }

    /// Starts the gateway, unless it is disabled.
    pub fn start_gateway(
        &mut self,
        settings: GatewaySettings,
        data_plane: DataPlane,
        shutdown: &ShutdownSignal,
    ) -> Result<(), Fatal> {
        let GatewaySettings { mut gateway, host_addresses, classes, acme } = settings;
        if self.disabled.contains(&AddOn::Gateway) {
            if acme.is_some() {
                warn!("--acme-email has no effect with --disable gateway");
            }
            // It may be left from before the restart.
            tokio::task::block_in_place(|| data_plane.socket.stop(0))?;
            return Ok(());
        }

        let mut candidates: Vec<IpAddr> = host_addresses.into_iter().collect();
        if let Ok(advertised) = self.url.trim_start_matches("https://").parse::<SocketAddr>() {
            candidates.push(advertised.ip());
        }
        gateway.config.sources = gateway::sources(&self.cluster_cidrs, &candidates);
        gateway.config.identity.expects_pod_routes = !self.disabled.contains(&AddOn::PodNetwork)
            && (gateway.config.identity.node_name.is_some()
                || knarr_node_identity::stored_name(&data_plane.socket.dir).is_some());
        gateway.config.identity.is_balancer_disabled = self.disabled.contains(&AddOn::LoadBalancer);
        gateway.config.cluster_domain =
            self.internal.cluster_domain.trim_end_matches('.').to_ascii_lowercase().into();
        // In a rootless cluster, the clients of forwarded ports have the node's address.
        gateway.config.has_internal_nodes = !self.internal.is_rootless;

        let client = self.server.clone().client(connection::user(gateway::USER));
        let has_started = watch::Sender::default();
        self.has_gateway_started = has_started.subscribe();
        let runner = gateway::Gateway {
            settings: knarr_data_plane::GatewaySettings { gateway, agent: None, acme },
            has_started,
            data_plane,
            client: client.named("knarr-gateway"),
            authority: self.authority.clone().expect("`kube-apiserver` has no gateway"),
            url: self.listen_url.clone(),
        };

        let running = process::unless_shutdown(shutdown.clone(), runner.run());
        self.tasks.spawn(async {
            if let Some(Err(error)) = running.await {
                tracing::error!(%error, "failed to run the gateway; restarting");
                process::restart();
            }
        });

        // Installs the gateway's objects now, and again after each restore.
        self.spawn_gateway_installer(classes);
        let class = gateway::maintain_class(bootstrap_client(self.server.clone()));
        tokio::spawn(process::unless_shutdown(shutdown.clone(), class));
        Ok(())
    }

    fn spawn_gateway_installer(&self, classes: Vec<String>) {
        let server = Arc::downgrade(&self.server);
        let mut restored = self.restored.clone();
        tokio::spawn(async move {
            while let Some(server) = server.upgrade() {
                knarr_gateway::serve_classes(&bootstrap_client(server.clone()), &classes).await;
                knarr_gateway::install(bootstrap_client(server)).await;
                if restored.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Waits for the gateway's start, but not for long: its repair may need the API.
    pub async fn wait_for_gateway(&self) {
        let mut has_started = self.has_gateway_started.clone();
        if tokio::time::timeout(GATEWAY_TIMEOUT, has_started.wait_for(|it| *it)).await.is_err() {
            warn!("the gateway has not started yet");
        }
    }

    /// Waits until serving has ended, then closes the store.
    pub async fn finish(mut self, shutdown: ShutdownSignal) {
        tokio::select! {
            () = async { while self.tasks.join_next().await.is_some() {} } => {}
            () = storage::close_without_quorum(self.server.store(), shutdown) => {}
        }
        while self.tasks.join_next().await.is_some() {}

        self.server.finish_audit().await;
        self.server.store().close().await;
        self.others.shutdown().await;
    }
}

/// Creates the join tokens and writes the kubeconfigs, if this server has the cluster's CA.
async fn issue_admin_access(
    server: &Arc<Server>,
    data: &Path,
    authority: Option<&Authority>,
    sources: &CredentialSources,
    opened: &OpenStore,
) -> Result<(), Fatal> {
    let Some((authority, certificates)) = authority.zip(sources.certificates.as_ref()) else {
        return Ok(());
    };

    bootstrap::ensure_tokens(server, data, authority.certificate(), opened.known_urls()).await?;
    kubeconfig::reinstall_if_changed(data, || certificates.write_kubeconfigs())?;
    Ok(())
}

/// Creates the bootstrap objects, and meanwhile the client certificates. Then migrates the store.
async fn create_objects(
    server: &Arc<Server>,
    settings: Option<NodeSettings>,
    certificates: Option<Certificates>,
    restored: watch::Receiver<()>,
) -> Result<(), Fatal> {
    let issue = optional(certificates.map(Certificates::issue_client_certificates));
    let is_new = migrations::store::is_new(server.store());
    tokio::try_join!(issue, bootstrap::maintain_objects(server, settings, restored))?;

    tokio::spawn(migrations::store::start(server, is_new).await);
    Ok(())
}

async fn start_reconcilers(
    tasks: &mut JoinSet<()>,
    server: &Arc<Server>,
    config: &ControlPlaneConfig,
    shutdown: &ShutdownSignal,
) -> Result<(), Fatal> {
    let ranges = config.load_balancer_ranges.clone();
    tokio::spawn(bootstrap::ensure_pool(Arc::downgrade(server), ranges.clone()).await?);

    tasks.spawn(server.clone().maintain_identity(config.host_name.clone(), shutdown.clone()));
    if server.store().is_shared() {
        tasks.spawn(server.clone().stay_announced(shutdown.clone()));

        let client = bootstrap_client(server.clone());
        let publish = missed_rotation::publish_missing_key(server, client, &config.host_name);
        tokio::spawn(process::unless_shutdown(shutdown.clone(), publish));
    }
    tasks.spawn(server.clone().check_api_services(shutdown.clone()));
    tasks.spawn(server.clone().register_api_services(shutdown.clone()));
    tasks.spawn(server.clone().maintain_flow_control(shutdown.clone()));

    let purge = history_purge::finish(client_of(server.clone()), config.data_dir.clone());
    tokio::spawn(process::unless_shutdown(shutdown.clone(), purge));

    let pool = ip_pool::maintain_default(ranges, bootstrap_client(server.clone()));
    tokio::spawn(process::unless_shutdown(shutdown.clone(), pool));
    Ok(())
}

/// Refuses a data directory that this server must not start on. Changes nothing.
fn check_data_dir(config: &ControlPlaneConfig, ranges: &Ranges) -> Result<(), Fatal> {
    let data = &config.data_dir;
    recovery::check_complete(data)?;
    version_skew::check(data, &ranges.services)?;
    ranges.warn_of_other_family(config.bind.ip(), config.advertise);
    if config.apiserver.pki.existing.is_set() { Ok(()) } else { recovery::check_ca(data) }
}

/// Marks the data directory as this process's, and returns its CA.
fn claim_data_dir(config: &ControlPlaneConfig) -> Result<Option<Arc<Authority>>, Fatal> {
    pid_file::write_pid(&config.data_dir)?;
    migrations::migrate_directory(&config.data_dir)?;
    load_authority(config)
}

/// `None` in an existing cluster.
fn load_authority(config: &ControlPlaneConfig) -> Result<Option<Arc<Authority>>, Fatal> {
    let is_own = !config.apiserver.pki.existing.is_set();
    let authority =
        is_own.then(|| Authority::load_or_create(&knarr_os::paths::pki(&config.data_dir)));
    let authority = authority.transpose()?;
    recovery::remove_marker(&config.data_dir, recovery::NEW_CA)?;
    Ok(authority.map(Arc::new))
}

fn read_ca_rotation(data: &Path) -> (PathBuf, Phase) {
    let dir = knarr_os::paths::pki(data);
    let phase = rotation::phase(&dir);
    (dir, phase)
}

/// Catches up with what happened while this server was stopped: a copy of its store, and a CA
/// rotation. Returns the current CA.
async fn catch_up(
    config: &ControlPlaneConfig,
    store: &knarr_store::Store,
    authority: Option<Arc<Authority>>,
) -> Result<Option<Arc<Authority>>, Fatal> {
    if matches!(config.backend, Backend::Embedded { .. }) {
        recovery::advance_if_copied(store, &config.data_dir).await?;
    }
    let pki = knarr_os::paths::pki(&config.data_dir);
    match authority.is_some() && missed_rotation::catch_up_ca(store, &pki)? {
        true => load_authority(config),
        false => Ok(authority),
    }
}

/// Builds the API server at the cluster's Kubernetes version.
async fn new_api_server(
    config: &ControlPlaneConfig,
    opened: &OpenStore,
    credentials: Credentials,
    port: u16,
    ranges: &Ranges,
) -> Result<(Arc<Server>, VersionCoordinator), Fatal> {
    let store = &opened.store;
    recovery::check_service_range(store, &config.data_dir, &ranges.services)?;
    recovery::warn_of_added_range(store, &ranges.services)?;
    if let Some(file) = config.apiserver.missing_encryption_file() {
        storage::create_encryption_file(file, store)?;
    }

    let mut versions = VersionCoordinator::new(store, config, port);
    let version = versions.choose().await?;
    process::export_version(version);

    let loaded = config.apiserver.load(SocketAddr::new(config.advertise, port), ranges, version)?;
    let sites = opened.local_store.clone().map(socket::page);
    let server = Server::new(store.clone(), credentials, ServerConfig { sites, ..loaded }).await?;
    if config.apiserver.encrypts() && store.is_shared() {
        missed_rotation::check_encryption_keys(&server)?;
    }

    versions.confirm(&server).await?;
    Ok((server, versions))
}

/// Completes a start at the served version. Returns the task that follows the cluster's.
async fn record_version(
    versions: VersionCoordinator,
    server: &Arc<Server>,
    config: &ControlPlaneConfig,
    ranges: &Ranges,
    shutdown: ShutdownSignal,
) -> Result<impl Future<Output = ()> + use<>, Fatal> {
    server.remove_surplus_rbac(&versions.record()?).await;

    let version = server.features().version();
    let files = config.apiserver.files();
    // First, because a recorded start without this file stands for a cluster on IPv4 alone.
    if config.is_bind_address_derived {
        state_file::update_private(&ranges::ipv6_marker(&config.data_dir), b"")?;
    }
    version_skew::record_start(&config.data_dir, version, &ranges.services, &files)?;

    Ok(versions.run(server.clone(), shutdown))
}

fn cluster_info(
    config: &ControlPlaneConfig,
    ranges: &Ranges,
    local_nodes: &LocalNodes,
    authority: &Authority,
) -> ClusterInfo {
    ClusterInfo {
        ca_bundle: authority.bundle(),
        history_retention: config.history_retention,
        disabled: config.disabled.clone(),
        cluster_cidrs: ranges.pods.clone(),
        service_cidrs: ranges.services.clone(),
        domain: local_nodes.domain.as_deref().unwrap_or(DOMAIN).to_owned(),
    }
}

fn local_url(bind: IpAddr, port: u16) -> Option<String> {
    (bind == Ipv4Addr::UNSPECIFIED).then(|| format!("https://127.0.0.1:{port}"))
}

fn detects_address(config: &ControlPlaneConfig, server: &Server) -> bool {
    config.is_advertise_detected && server.store().group().is_none()
}

/// An in-process client with full privileges.
pub fn client_of(server: Arc<Server>) -> Client {
    let user = User::new("system:apiserver", &["system:masters"]);
    server.client(user).named("kube-apiserver")
}

/// As [`client_of`], for the objects that a server creates at its start. Its writes skip admission
/// webhooks, admission policies and quotas.
pub fn bootstrap_client(server: Arc<Server>) -> Client {
    server.bootstrap_client().named("kube-apiserver")
}

/// Serves the API on all listeners, manages the virtual IP, and serves the optional etcd API.
async fn serve(
    server: &Arc<Server>,
    config: &ControlPlaneConfig,
    virtual_ip: Option<IpAddr>,
    listeners: Vec<TcpListener>,
    tls: &watch::Receiver<Arc<rustls::ServerConfig>>,
    shutdown: &ShutdownSignal,
) -> Result<JoinSet<()>, Fatal> {
    let mut tasks = JoinSet::new();
    for listener in listeners {
        let serve = knarr_apiserver::serve(server.clone(), listener, tls.clone(), shutdown.clone());
        tasks.spawn(serve);
    }

    virtual_ip::start(config, virtual_ip, server, &mut tasks, shutdown).await?;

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

pub fn report_ready(plane: &ControlPlane) {
    let kubeconfig = plane.authority.as_ref().map(|_| plane.kubeconfig.display());
    let kubeconfig = kubeconfig.map(|path| format!("\nkubeconfig: {path}")).unwrap_or_default();
    print_line(format_args!("{READY}: {}{kubeconfig}", plane.url));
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
        let listener = match ip {
            IpAddr::V6(any) if any.is_unspecified() => listen_on_both_families(address),
            _ => knarr_os::listener::bind(address).await,
        };
        listener.map_err(|error| port_taken(address, &error))
    };

    let bound = config.socket_address();
    let first = bind(bound, config.bind.port()).await?;
    let port = first.local_addr()?.port();
    let mut listeners = vec![first];

    if !bound.is_unspecified() {
        for address in local_nodes.addresses.iter().filter(|ip| **ip != bound) {
            listeners.push(bind(*address, port).await?);
        }
    }

    // The IPv6 wildcard also accepts IPv4.
    let is_covered = |ip: &IpAddr| bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4());
    if let Some(ip) = config.virtual_ip.filter(|ip| !is_covered(ip)) {
        let address = SocketAddr::new(ip, port);
        listeners.push(listen_ahead(address).map_err(|error| port_taken(address, &error))?);
    }

    let host_address = config.host_address.filter(|ip| *ip != bound);
    if let Some(address) = host_address.map(|ip| SocketAddr::new(ip, port)) {
        let listener = knarr_net::listen_on_host(address);
        listeners.push(listener.map_err(|error| port_taken(address, &error))?);
    }
    Ok((listeners, port))
}

/// Binds the IPv6 wildcard for IPv4 too, whatever `net.ipv6.bindv6only` is.
fn listen_on_both_families(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    socket.set_reuseaddr(true)?;
    setsockopt(&socket, Ipv6V6Only, &false)?;
    socket.bind(address)?;
    socket.listen(knarr_os::listener::BACKLOG)
}

/// Binds an address that this machine may not have yet (`IP_FREEBIND`).
fn listen_ahead(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    setsockopt(&socket, IpFreebind, &true)?;
    socket.bind(address)?;
    socket.listen(knarr_os::listener::BACKLOG)
}

fn port_taken(address: SocketAddr, error: &std::io::Error) -> Fatal {
    Fatal(match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            let holder = knarr_check::ports::holder(address.port());
            let cause = knarr_check::ports::in_use(address, holder.as_ref());
            format!("{cause}: stop it, or choose another --secure-port")
        }
        _ => format!("failed to listen on {address}: {error}"),
    })
}
