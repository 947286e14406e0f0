//! The control plane: store, API server, controllers, scheduler.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use knarr_api_core::ip::{Cidr, Family};
use knarr_api_core::reserved_ports::ReservedPorts;
use knarr_apiserver::{Server, ServerConfig};
use knarr_apiserver_core::{Config, ExternalIps, User};
use knarr_client::Client;
use knarr_controller_manager::Lease;
use knarr_pki::{Authority, Signed};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpFreebind;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::address::{Follow, own_address};
use crate::certificates::{Certificates, Urls};
use crate::cluster::Facts;
use crate::flags::ServerFlags;
use crate::gateway::{self, GatewayFlags};
use crate::in_place::Plane;
use crate::kubeconfig::{self, Person};
use crate::process::{Fatal, ShutdownSignal, say};
use crate::ranges::Ranges;
use crate::virtual_ip::Holder;
use crate::{
    admission, backend, cluster, etcd, lifecycle, notify, paths, rings, server_token, sites, token,
    upgrade,
};

/// What `/version` calls us.
pub(crate) const VERSION: &str = concat!("v1.36.2+knarr", env!("CARGO_PKG_VERSION"));

/// Who issues the tokens of service accounts.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// What a server's first line begins with once it serves.
pub(crate) const READY: &str = "Ready";
/// Connections that wait to be taken, as everywhere else.
const BACKLOG: u32 = 1024;

/// A control plane that serves.
pub(crate) struct ControlPlane {
    pub(crate) server: Arc<Server>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) kubeconfig: PathBuf,
    /// This server's own address.
    pub(crate) url: String,
    /// The same for clients on this machine: loopback where possible, which never changes.
    pub(crate) local_url: String,
    /// The advertised address, if it was detected and may change: a member of a group keeps its.
    pub(crate) detected_address: Option<IpAddr>,
    /// Where people find the control plane: kubeconfigs name it.
    pub(crate) endpoint: String,
    pub(crate) cluster_cidrs: Vec<Cidr>,
    tasks: JoinSet<()>,
    /// Changes when the state has gone back to an earlier one.
    went_back: watch::Receiver<()>,
    /// What serves the other members of the store's group.
    others: JoinSet<()>,
}

/// What a control plane is told by the nodes beside it.
#[derive(Debug, Default)]
pub(crate) struct Beside {
    /// More addresses to listen on.
    pub(crate) addresses: Vec<IpAddr>,
    /// The domain of cluster names, where it is not the usual one.
    pub(crate) domain: Option<String>,
}

impl ControlPlane {
    /// Opens the state and begins to serve.
    pub(crate) async fn start(
        flags: &ServerFlags,
        beside: &Beside,
        mut drain: ShutdownSignal,
    ) -> Result<Self, Fatal> {
        let mut store = None;
        let started = Self::start_with(flags, beside, drain.clone(), &mut store).await;
        // A corrupt member still votes and reports its hash. The next start waits for the alarm's
        // end before it writes anything.
        if started.is_err() && store.is_some_and(|store| store.is_corrupt()) {
            crate::process::restart();
            drain.wait_for(|drain| *drain).await.ok();
        }
        started
    }

    /// Puts the store into `opened` as soon as there is one.
    async fn start_with(
        flags: &ServerFlags,
        beside: &Beside,
        drain: ShutdownSignal,
        opened: &mut Option<knarr_store::Store>,
    ) -> Result<Self, Fatal> {
        if flags.backend.is_witness() {
            return Err(Fatal("--witness: a witness runs nothing else; use `knarr server`".into()));
        }
        let (listeners, port) = listen(flags, beside).await?;
        let advertise = flags.advertise_address.unwrap_or_else(|| own_address(flags.bind_address));
        let url = format!("https://{}", SocketAddr::new(advertise, port));
        let ranges = Ranges::check(flags, advertise)?;
        upgrade::check(&flags.data_dir, &ranges.services)?;
        let (told, went_back) = watch::channel(());
        let plane = Plane::new(flags.backend.encryption().is_some(), told);
        let joined = backend::open(flags, advertise, plane.clone()).await?;
        let store = opened.insert(joined.store.clone()).clone();
        lifecycle::write_pid(&flags.data_dir)?;
        upgrade::format::write(&flags.data_dir)?;
        let dir = paths::pki(&flags.data_dir);
        let authority = Arc::new(Authority::load_or_create(&dir)?);
        backend::wait_for_group(&store, &flags.data_dir, drain.clone()).await;
        let shared = flags.virtual_ip.map(|ip| format!("https://{}", SocketAddr::new(ip, port)));
        let endpoint = shared.unwrap_or_else(|| url.clone());
        let near = (advertise, beside);
        let urls = Urls { own: url.clone(), endpoint: endpoint.clone() };
        let certificates = Certificates::new(authority.clone(), flags, urls, near, &ranges);
        let node_client = certificates.node_client()?;
        let config = config(flags, SocketAddr::new(advertise, port), &ranges, node_client)?;
        let sites = joined.answering.clone().map(sites::page);
        let server = Server::new(store, &authority, ServerConfig { sites, ..config }).await?;
        plane.attach(&server);
        let (renewed, tls) = watch::channel(certificates.tls()?);
        let mut tasks = serve(&server, flags, listeners, &tls, &drain).await?;
        let reserved = cluster::server_ports(flags, port, &joined.known_urls().concat());
        let facts = (facts(&ranges, beside), reserved);
        furnish(&server, &facts).await?;
        tokio::spawn(keep_furnished(Arc::downgrade(&server), facts, went_back.clone()));
        flags.service_addresses.write_pool(&client_of(server.clone())).await?;
        if server.store().is_shared() {
            tasks.spawn(server.clone().stay_announced(drain.clone()));
        }
        tasks.spawn(server.clone().check_api_services(drain.clone()));
        tasks.spawn(server.clone().keep_flow_control(drain.clone()));
        let (client, ca) = (client_of(server.clone()), authority.certificate());
        token::ensure_default(&client, &paths::token(&flags.data_dir), ca).await?;
        if server.store().group().is_some() {
            server_token::offer(&client, &flags.data_dir, ca, joined.known_urls()).await?;
        }
        let kubeconfig = paths::kubeconfig(&flags.data_dir);
        kubeconfig::hand_out_changes(&flags.data_dir, || certificates.write_kubeconfigs())?;
        tokio::spawn(certificates.keep(server.clone(), renewed, flags.certificate_check_interval));
        tokio::spawn(flags.access.clone().follow(ISSUER, Arc::downgrade(&server)));
        upgrade::note(&flags.data_dir, &ranges.services, &configuration_files(flags))?;
        info!(url, "API server ready");
        Ok(Self {
            local_url: local_url(flags, port).unwrap_or_else(|| url.clone()),
            detected_address: detects_address(flags, &server).then_some(advertise),
            server,
            authority,
            kubeconfig,
            url,
            endpoint,
            cluster_cidrs: ranges.pods,
            tasks,
            went_back,
            others: joined.served,
        })
    }

    /// Gives the administrator's entries to whoever works with this cluster, too: into the file
    /// that was asked for, or that of the person who starts it. One that cannot be written keeps
    /// nobody from starting.
    pub(crate) fn hand_out_kubeconfig(&mut self, wanted: Option<&Path>) {
        let person = wanted.map(Person::with).or_else(Person::of_this_process);
        let dir = self.kubeconfig.parent().expect("it lies in the data directory");
        match person.map(|person| kubeconfig::hand_out(&person, dir)) {
            Some(Ok(file)) => self.kubeconfig = file,
            Some(Err(why)) => warn!("{why}"),
            None => {}
        }
    }

    /// Starts controllers and scheduler in this process. The lease's holder is this data
    /// directory, so that the next start need not wait for the last one's lease to end; with an
    /// etcd that others use too it is this process.
    pub(crate) fn start_rings(&mut self, flags: &ServerFlags, drain: &ShutdownSignal) {
        let identity = self.server.store().identity();
        let holder = format!("knarr_{:016x}_{:x}", identity.cluster, identity.member);
        let config = rings::config(&self.authority, &self.cluster_cidrs, &flags.controllers);
        let (server, authority) = (self.server.clone(), self.authority.clone());
        let lease = Lease { name: "kube-controller-manager", holder: holder.clone() };
        let client = server.clone().client(rings::user(rings::MANAGER));
        let client = client.named(lease.name);
        let ring = move || rings::manager_in_process(&server, authority.clone(), config.clone());
        let (store, end) = (self.server.store().clone(), drain.clone());
        self.tasks.spawn(async move {
            backend::until_voter(&store, end.clone()).await;
            rings::run_leading(client, lease, end, ring).await;
        });
        let lease = Lease { name: "kube-scheduler", holder };
        let client = self.server.clone().client(rings::user(rings::SCHEDULER));
        let client = client.named(lease.name);
        let (flags, drain) = (flags.scheduler.clone(), drain.clone());
        let store = self.server.store().clone();
        self.tasks.spawn(async move {
            backend::until_voter(&store, drain.clone()).await;
            rings::lead_scheduler(client, &flags, lease, drain, Arc::default()).await;
        });
    }

    /// Starts the gateway in this process; `own` are addresses of this machine.
    pub(crate) fn start_gateway(
        &mut self,
        flags: &GatewayFlags,
        own: &[IpAddr],
        drain: &ShutdownSignal,
    ) {
        let client = self.server.clone().client(rings::user(gateway::USER));
        let client = client.named("knarr-gateway");
        let balancers = flags.gateway_proxy_protocol.clone();
        let advertised =
            self.url.trim_start_matches("https://").parse().map(|at: SocketAddr| at.ip());
        let candidates: Vec<IpAddr> = own.iter().copied().chain(advertised).collect();
        let sources = gateway::sources(&self.cluster_cidrs, &candidates);
        let config = knarr_gateway::Config { sources, ..flags.config(own) };
        let run = knarr_gateway::run(config, balancers, client, drain.clone());
        self.tasks.spawn(run);
        let (server, mut went_back) = (Arc::downgrade(&self.server), self.went_back.clone());
        tokio::spawn(async move {
            while let Some(server) = server.upgrade() {
                knarr_gateway::install(client_of(server)).await;
                if went_back.changed().await.is_err() {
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

fn local_url(flags: &ServerFlags, port: u16) -> Option<String> {
    (flags.bind_address == Ipv4Addr::UNSPECIFIED).then(|| format!("https://127.0.0.1:{port}"))
}

fn detects_address(flags: &ServerFlags, server: &Server) -> bool {
    flags.advertise_address.is_none()
        && flags.bind_address.is_unspecified()
        && server.store().group().is_none()
}

fn facts(ranges: &Ranges, beside: &Beside) -> Facts {
    Facts {
        cluster_cidrs: ranges.pods.clone(),
        service_cidrs: ranges.services.clone(),
        domain: beside.domain.clone().unwrap_or(cluster::DOMAIN.to_owned()),
    }
}

/// The pause before settings that admission has refused are written again.
const PUBLISH_RETRY: std::time::Duration = std::time::Duration::from_secs(10);

/// The server as its own client.
pub(crate) fn client_of(server: Arc<Server>) -> Client {
    let user = User::new("system:apiserver", &["system:masters"]);
    server.client(user).named("kube-apiserver")
}

/// Writes the objects that every cluster has, where they are missing.
async fn furnish(server: &Arc<Server>, facts: &(Facts, ReservedPorts)) -> Result<(), Fatal> {
    let mut is_complete = server.bootstrap().await?;
    // These pass admission. A webhook may need a Pod that starts only after this server has.
    if !publish(server, facts).await || !is_complete {
        let (server, facts) = (Arc::downgrade(server), facts.clone());
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(PUBLISH_RETRY).await;
                let Some(server) = server.upgrade() else { return };
                is_complete = is_complete || server.bootstrap().await.unwrap_or(false);
                if publish(&server, &facts).await && is_complete {
                    return;
                }
            }
        });
    }
    Ok(())
}

/// Writes the cluster's ranges and reserved ports for nodes; whether both were accepted.
async fn publish(server: &Arc<Server>, (facts, reserved): &(Facts, ReservedPorts)) -> bool {
    let client = client_of(server.clone());
    let (facts, reserved) =
        (facts.publish(&client).await, cluster::reserve(&client, reserved).await);
    let failed = |error: &_| warn!(%error, "failed to publish settings in kube-system; will retry");
    facts.and(reserved).inspect_err(failed).is_ok()
}

/// Writes them again whenever the state has gone back to one that may not have them.
async fn keep_furnished(
    server: Weak<Server>,
    facts: (Facts, ReservedPorts),
    mut went_back: watch::Receiver<()>,
) {
    while went_back.changed().await.is_ok()
        && let Some(server) = server.upgrade()
    {
        if let Err(Fatal(why)) = furnish(&server, &facts).await {
            warn!("what every cluster has is missing until a server starts: {why}");
        }
    }
}

/// The files that the API server's flags name: a backup has them.
fn configuration_files(flags: &ServerFlags) -> Vec<PathBuf> {
    let encryption = flags.backend.encryption().map(|config| config.file);
    let files = [&encryption, &flags.admission_control_config_file].into_iter();
    let files = files.chain(flags.access.files()).chain(flags.audit.files()).flatten();
    files.flat_map(std::path::absolute).collect()
}

/// What the API server is told.
fn config(
    flags: &ServerFlags,
    advertise: SocketAddr,
    ranges: &Ranges,
    node_client: Signed,
) -> Result<ServerConfig, Fatal> {
    let (access, authentication) = flags.access.read(ISSUER)?;
    let pipeline = Config {
        version: VERSION.to_owned(),
        issuer: ISSUER.to_owned(),
        advertise: advertise.to_string(),
        service_cidrs: ranges.services.clone(),
        node_ports: flags.service_node_port_range.clone(),
        external_ips: ExternalIps {
            allowed: flags.service_addresses.service_external_ip_range.clone(),
            cluster_cidrs: ranges.pods.clone(),
            virtual_ip: flags.virtual_ip,
        },
        plugins: admission::plugins(flags)?,
        pod_security: admission::pod_security(flags.admission_control_config_file.as_deref())?,
        access,
    };
    Ok(ServerConfig {
        pipeline,
        node_client,
        audit: flags.audit.read()?,
        encryption: flags.backend.encryption(),
        authentication,
        max_requests_inflight: flags.max_requests_inflight + flags.max_mutating_requests_inflight,
        cbor: flags.feature_gates.last().is_some_and(|gate| gate.enabled),
        sites: None,
    })
}

/// Runs a control plane until it is told to go down.
pub(crate) async fn run(flags: ServerFlags, drain: ShutdownSignal) -> Result<(), Fatal> {
    if flags.backend.is_witness() {
        let address = flags.advertise_address.unwrap_or_else(|| own_address(flags.bind_address));
        return flags.backend.run_witness(&flags.data_dir, address, drain).await;
    }
    let mut plane = ControlPlane::start(&flags, &Beside::default(), drain.clone()).await?;
    if let Some(file) = &flags.kubeconfig {
        plane.hand_out_kubeconfig(Some(file));
    }
    plane.start_rings(&flags, &drain);
    plane.start_gateway(&flags.gateway, &[], &drain);
    tokio::spawn(match plane.detected_address {
        Some(address) if address.is_loopback() => {
            Follow::Online(vec![Family::of(flags.bind_address)], flags.ranges()).run()
        }
        address => Follow::Replaced(address.into_iter().collect()).run(),
    });
    ready(&plane);
    plane.finish().await;
    Ok(())
}

/// Serves the API, by the address that all servers share, too, and etcd's beside it.
async fn serve(
    server: &Arc<Server>,
    flags: &ServerFlags,
    listeners: Vec<TcpListener>,
    tls: &watch::Receiver<Arc<rustls::ServerConfig>>,
    drain: &ShutdownSignal,
) -> Result<JoinSet<()>, Fatal> {
    let mut tasks = JoinSet::new();
    for listener in listeners {
        let serve = knarr_apiserver::serve(server.clone(), listener, tls.clone(), drain.clone());
        tasks.spawn(serve);
    }
    if let Some(holder) = Holder::open(flags, server.store()).await? {
        tasks.spawn(holder.keep(drain.clone()));
    }
    let face = etcd::serve_beside(&flags.etcd, &flags.data_dir, server.store(), drain.clone());
    let mut faces = face.await?;
    tasks.spawn(async move { while faces.join_next().await.is_some() {} });
    Ok(tasks)
}

/// Runs a further control plane on the machine of another, where the gateway is.
pub(crate) async fn run_beside_first(
    flags: &ServerFlags,
    beside: &Beside,
    drain: ShutdownSignal,
) -> Result<(), Fatal> {
    let mut plane = ControlPlane::start(flags, beside, drain.clone()).await?;
    plane.start_rings(flags, &drain);
    ready(&plane);
    plane.finish().await;
    Ok(())
}

/// Runs store and API server alone.
pub(crate) async fn run_alone(flags: ServerFlags, drain: ShutdownSignal) -> Result<(), Fatal> {
    let mut plane = ControlPlane::start(&flags, &Beside::default(), drain).await?;
    if let Some(file) = &flags.kubeconfig {
        plane.hand_out_kubeconfig(Some(file));
    }
    ready(&plane);
    plane.finish().await;
    Ok(())
}

fn ready(plane: &ControlPlane) {
    say(format_args!("{READY}: {}\nkubeconfig: {}", plane.url, plane.kubeconfig.display()));
    notify::ready(&plane.url);
    tokio::spawn(notify::watchdog(plane.server.clone()));
}

/// Listens at the address of the flags and, unless that is every address, at those beside.
async fn listen(flags: &ServerFlags, beside: &Beside) -> Result<(Vec<TcpListener>, u16), Fatal> {
    let bind = async |ip: IpAddr, port: u16| {
        let address = SocketAddr::new(ip, port);
        TcpListener::bind(address).await.map_err(|error| port_taken(address, &error))
    };
    let first = bind(flags.bind_address, flags.secure_port).await?;
    let port = first.local_addr()?.port();
    let mut listeners = vec![first];
    if !flags.bind_address.is_unspecified() {
        for address in beside.addresses.iter().filter(|ip| **ip != flags.bind_address) {
            listeners.push(bind(*address, port).await?);
        }
    }
    let is_heard = |ip: &IpAddr| {
        flags.bind_address.is_unspecified() && (flags.bind_address.is_ipv6() || ip.is_ipv4())
    };
    if let Some(ip) = flags.virtual_ip.filter(|ip| !is_heard(ip)) {
        let address = SocketAddr::new(ip, port);
        listeners.push(listen_ahead(address).map_err(|error| port_taken(address, &error))?);
    }
    Ok((listeners, port))
}

/// Listens at an address that this machine may not have yet.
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
            "{address} is taken by another process: stop it, or choose another --secure-port"
        ),
        _ => format!("cannot listen on {address}: {error}"),
    })
}
