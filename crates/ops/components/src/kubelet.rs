//! Starts a node: the kubelet, its container runtime, and the network components that run with it.

use std::fs;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::ip::{Cidr, Family};
use knarr_apiserver_core::bootstrap::AddOn;
use knarr_client::Client;
use knarr_config::container_runtime::RuntimeConfig;
use knarr_config::monitoring::ComponentAddresses;
use knarr_config::node::{KubeletSettings, NodeSettings};
use knarr_config::{kubelet_config, ranges};
use knarr_data_plane::{Credentials, Desired, ServiceRules, Settings, without_reused_addresses};
use knarr_dns::DnsConfig;
use knarr_host_network::HostNetworkConfig;
use knarr_host_network::exposure::{self, ExposureConfig, ExposureError};
use knarr_host_network::routes::{Encryption, RoutesConfig};
use knarr_images::Peers;
use knarr_informer::Informers;
use knarr_kube_proxy::{ProxyConfig, ProxyListeners, loopback};
use knarr_kube_proxy_core::sets::TableKind;
use knarr_kubelet::{Certificates, FactSources, ImagePeers, NodeConfig};
use knarr_kubelet_core::dns_config::ClusterDns;
use knarr_net::{HostNetwork, Network, Table};
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_network_policy::{DropLog, PoliciesConfig};
use knarr_node_identity::Identity;
use knarr_os::paths::NodePaths;
use knarr_pod_routes_core::paths::PodRouting;
use knarr_process::address::{default_source, default_sources, host_name, source_for};
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;
use knarr_process::version::git_version;
use knarr_process::{pid_file, state_format};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::cluster_info::{self, ClusterInfo};
use crate::container_runtime::{ContainerRuntime, Nodes, PodCgroups};
use crate::data_plane::DataPlane;
use crate::migrations;
use crate::node_identity::follow_cluster;
use crate::node_shutdown::StopPods;
use crate::{dns, health, kubelet_offline, preflight, published_ports, service_route};

/// Capacity of the channel of sandbox events from the kubelet to network policies.
const MAX_SANDBOX_EVENTS: usize = 64;

/// The inputs for starting a node.
pub struct NodeBootstrap {
    pub settings: NodeSettings,
    /// Pod ranges; if empty, they are read from the cluster.
    pub cluster_cidrs: Vec<Cidr>,
    pub identity: Identity,
    pub data_plane: DataPlane,
    /// Whether the node restarts when the cluster's settings change. A node in a server's process
    /// uses that server's settings instead.
    pub follows_cluster: bool,
    /// Interval of certificate expiry checks.
    pub check_interval: Duration,
    pub stop_pods: StopPods,
    pub monitoring: ComponentAddresses,
}

impl NodeBootstrap {
    /// The node's addresses, unless they were configured.
    pub fn detected_addresses(&self, node: &PreparedNode) -> Vec<IpAddr> {
        if self.settings.addresses.is_empty() { node.addresses() } else { Vec::new() }
    }

    /// Runs the node, with certificate rotation and API server discovery in the background.
    pub async fn run_with_cert_rotation(
        self,
        mut node: PreparedNode,
        shutdown: ShutdownSignal,
    ) -> Result<(), Fatal> {
        let client = node.informers.client().clone();
        let certificates = node.certificates.clone();
        let mut tasks = JoinSet::new();
        let servers = self.identity.known_servers();
        node.config.tunnel_servers = Some(servers.subscribe());

        let ca = self.identity.ca.clone();
        let access = follow_access(ca, certificates.subscribe(), servers.subscribe(), &mut tasks);
        let exposure = node.start_exposure(&shutdown).await?;
        self.data_plane.supervise(node.desired_data_plane(access))?;

        tasks.spawn(servers.follow_shared(node.informers.clone()));
        let disabled = self.follows_cluster.then(|| node.disabled.clone());
        tasks.spawn(async move {
            tokio::select! {
                () = self.identity.rotate(&client, certificates, self.check_interval) => {}
                () = follow_cluster(&self.identity, &client, disabled, self.check_interval) => {}
            }
        });
        node.run(exposure, shutdown).await
    }
}

/// The node's credentials and servers, as they change.
fn follow_access(
    ca: String,
    mut certificates: watch::Receiver<Certificates>,
    mut servers: watch::Receiver<String>,
    tasks: &mut JoinSet<()>,
) -> watch::Receiver<Credentials> {
    let access = move |Certificates { client, .. }: &Certificates, servers: &str| Credentials {
        servers: servers.to_owned(),
        ca: ca.clone(),
        clients: vec![(client.certificate.clone(), client.key.clone())],
    };
    let (sender, current) = watch::channel(access(&certificates.borrow(), &servers.borrow()));

    tasks.spawn(async move {
        loop {
            tokio::select! {
                Ok(()) = certificates.changed() => {}
                Ok(()) = servers.changed() => {}
                else => return,
            }
            sender.send_replace(access(&certificates.borrow(), &servers.borrow()));
        }
    });
    current
}

/// A node that has its certificates, its addresses and the cluster's settings.
pub struct JoinedNode {
    client: Client,
    certificates: watch::Sender<Certificates>,
    cluster: ClusterInfo,
    address: IpAddr,
    second_address: Option<IpAddr>,
    dns: DnsConfig,
    published: loopback::Config,
}

impl JoinedNode {
    pub fn client(&self) -> &Client {
        &self.client
    }
}

/// A node that has its certificates and configuration, and is not running yet.
pub struct PreparedNode {
    pub config: NodeConfig,
    runtime: ContainerRuntime,
    data_plane: DataPlane,
    informers: Informers,
    certificates: watch::Sender<Certificates>,
    cluster_cidrs: Vec<Cidr>,
    service_cidrs: Vec<Cidr>,
    local_node_cidrs: Vec<Cidr>,
    dns: DnsConfig,
    published: loopback::Config,
    reserved: ReservedPorts,
    encryption: Encryption,
    pod_routing: Option<PodRouting>,
    routed_clients: Vec<Cidr>,
    host_network: HostNetworkConfig,
    /// `None` if kube-proxy is disabled.
    proxy_listeners: Option<ProxyListeners>,
    disabled: Vec<AddOn>,
}

impl PreparedNode {
    fn addresses(&self) -> Vec<IpAddr> {
        [self.config.address].into_iter().chain(self.config.second_address).collect()
    }

    /// Empty for all of the machine's addresses.
    fn node_port_addresses(&self) -> Vec<Cidr> {
        let addresses = if self.config.is_private { self.addresses() } else { Vec::new() };
        addresses.into_iter().filter_map(|ip| Cidr::new(ip, Family::of(ip).bits())).collect()
    }

    /// Removes the kernel state of disabled add-ons, which would shadow their replacements. The
    /// data plane removes the Service rules, because its predecessor would restore them.
    async fn remove_disabled(&self) -> Result<(), Fatal> {
        let instance = &self.config.instance;
        for add_on in &self.disabled {
            match add_on {
                AddOn::NetworkPolicy => {
                    warn!("network policies are not enforced by knarr: --disable network-policy");
                    Table::open(instance, TableKind::Policies)?.remove()?;
                }
                AddOn::Dns => knarr_dns::remove_link(&Network::open()?, instance).await?,
                _ => {}
            }
        }
        Ok(())
    }

    fn serves_dns(&self) -> bool {
        !self.disabled.contains(&AddOn::Dns) && !self.dns.addresses.is_empty()
    }

    fn desired_data_plane(&self, credentials: watch::Receiver<Credentials>) -> Desired {
        let service_rules = ServiceRules {
            proxy: ProxyConfig {
                node_name: self.config.name.clone(),
                instance: self.config.instance.clone(),
                node_port_addresses: self.node_port_addresses(),
                cluster_cidrs: self.cluster_cidrs.clone(),
                local_node_cidrs: self.local_node_cidrs.clone(),
            },
            is_enabled: self.proxy_listeners.is_some(),
            resync_period: HostNetwork::current().resync_period(),
        };

        let settings = Settings::Node(knarr_data_plane::NodeSettings {
            service_rules: Some(service_rules),
            node_name: self.config.name.clone(),
            dns: self.serves_dns().then(|| self.dns.clone()),
            ports: self.published.clone(),
        });
        Desired {
            settings,
            credentials,
            informers: Some(self.informers.clone()),
            api_state: None,
            is_offline: false,
        }
    }

    /// The configuration of network policies, and the records that they and DNS keep if they run.
    fn policies_and_facts(&self) -> (PoliciesConfig, FactSources) {
        let runs = |add_on| !self.disabled.contains(&add_on);
        let node_name = self.config.name.clone();
        let instance = self.config.instance.clone();
        let drops = DropLog::new(&instance);
        let facts = FactSources {
            pods: Some(self.data_plane.pods.clone()),
            lookups: self.serves_dns().then(|| self.data_plane.lookups()),
            drops: runs(AddOn::NetworkPolicy).then(|| drops.clone()),
            cluster_ranges: self.dns.ranges.clone(),
        };
        (PoliciesConfig { node_name, instance, drops }, facts)
    }

    /// Returns once Services and Pods can publish no port against the host's firewall.
    async fn start_exposure(
        &self,
        shutdown: &ShutdownSignal,
    ) -> Result<JoinSet<Result<(), ExposureError>>, Fatal> {
        let (ready, is_ready) = oneshot::channel();
        let (config, informers) = (self.exposure_config(), self.informers.clone());
        let mut task =
            JoinSet::from_iter([exposure::run(config, informers, ready, shutdown.clone())]);

        if is_ready.await.is_err() {
            task.join_next().await.expect("it has a task")??;
        }
        Ok(task)
    }

    /// Runs the kubelet, routes and network policies, all with the node's credentials and the same
    /// informers.
    async fn run(
        self,
        mut exposure: JoinSet<Result<(), ExposureError>>,
        shutdown: ShutdownSignal,
    ) -> Result<(), Fatal> {
        self.remove_disabled().await?;
        let (policy_config, facts) = self.policies_and_facts();
        let serves_dns = self.serves_dns();
        let runs_policies = !self.disabled.contains(&AddOn::NetworkPolicy);
        let instance = self.config.instance.clone();
        let services = self.service_cidrs.clone();
        let informers = self.informers.clone();

        let mut tasks = JoinSet::new();
        tasks.spawn(service_route::route_services(instance, services, self.addresses()));

        let routes_config = self.routes_config();
        knarr_host_network::routes::prepare(&routes_config).await?;
        let routes =
            knarr_host_network::routes::run(routes_config, informers.clone(), shutdown.clone());

        let runs_proxy = self.proxy_listeners.is_some();
        let reports = self.data_plane.proxy_reports();
        let _pages = self.proxy_listeners.map(|it| knarr_kube_proxy::serve_pages(it, &reports));

        let (sandbox_events, sandboxes) =
            runs_policies.then(|| mpsc::channel(MAX_SANDBOX_EVENTS)).unzip();
        let filters_traffic = runs_policies || runs_proxy;
        let policies = optional(filters_traffic.then(|| {
            filter_pod_traffic(policy_config, sandboxes, informers.clone(), shutdown.clone())
        }));

        let config = NodeConfig { sandbox_events, facts, ..self.config };
        let pod_cgroups = PodCgroups { root: config.cgroup_root(), assumes_systemd: false };
        let (cri, cgroups) =
            self.runtime.open(pod_cgroups, self.reserved, shutdown.clone()).await?;
        let kubelet = knarr_kubelet::run(config, cri, cgroups, informers.clone(), shutdown.clone());

        let routes = async { routes.await.map_err(Fatal::from) };
        // It has no task after a shutdown during its start.
        let exposure =
            async { exposure.join_next().await.transpose()?.transpose().map_err(Fatal::from) };
        let kubelet = async { kubelet.await.map_err(Fatal::from) };

        let host_network = knarr_host_network::run(
            self.host_network,
            informers.client().clone(),
            shutdown.clone(),
        );
        let host_network = async { host_network.await.map_err(Fatal::from) };

        let data_plane = async {
            self.data_plane.started().await?;
            // An adopted process does not repair its link.
            if serves_dns
                && !*shutdown.borrow()
                && let Some(link) = &self.dns.link
            {
                Network::open()?.anchor(link, &self.dns.addresses).await?;
            }
            Ok(())
        };

        tokio::try_join!(exposure, host_network, kubelet, routes, policies, data_plane)?;
        Ok(())
    }

    fn exposure_config(&self) -> ExposureConfig {
        ExposureConfig {
            node_name: self.config.name.clone(),
            instance: self.config.instance.clone(),
            cluster_cidrs: self.cluster_cidrs.clone(),
            service_cidrs: self.service_cidrs.clone(),
            local_node_cidrs: self.local_node_cidrs.clone(),
            routed_clients: self.pod_routing.map(|_| self.routed_clients.clone()),
            pod_routers: self.data_plane.pod_routers.subscribe(),
            kept_ports_file: migrations::kept_ports_file(&self.config.state_dir),
        }
    }

    fn routes_config(&self) -> RoutesConfig {
        RoutesConfig {
            pod_routers: self.data_plane.pod_routers.subscribe(),
            node_name: self.config.name.clone(),
            instance: self.config.instance.clone(),
            encryption: self.encryption,
            routing: self.pod_routing,
            external_ips: self.config.cloud.external_ips.clone(),
            cluster_cidrs: self.cluster_cidrs.clone(),
        }
    }
}

/// `None` if a CNI provider owns the Pod network.
fn own_pod_routing(
    settings: &NodeSettings,
    runtime: &RuntimeConfig,
) -> Result<Option<PodRouting>, Fatal> {
    let routing = settings.pod_routing.or(runtime.default_pod_routing());
    if routing.is_none() && !settings.routed_clients.is_empty() {
        return Err(Fatal(
            "--routed-clients applies only to knarr's own Pod network: remove it, and use the CNI \
             provider's policies"
                .into(),
        ));
    }
    Ok(routing)
}

/// Enforces network policies or, without `sandboxes`, only what Services need on a bridge.
async fn filter_pod_traffic(
    config: PoliciesConfig,
    sandboxes: Option<mpsc::Receiver<knarr_network_policy::SandboxEvent>>,
    informers: Informers,
    shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    let bridges = knarr_net::BridgeFilter::open()?;
    let Some(sandboxes) = sandboxes else {
        knarr_network_policy::filter_bridges(&config.node_name, bridges, informers, shutdown).await;
        return Ok(());
    };
    let ended = knarr_network_policy::run(config, bridges, informers, sandboxes, shutdown).await;
    ended.map_err(|error| Fatal(format!("network policies need nftables: {error}")))
}

/// Runs a component or a step, if there is one.
pub(super) async fn optional<E>(
    component: Option<impl Future<Output = Result<(), E>>>,
) -> Result<(), E> {
    match component {
        Some(component) => component.await,
        None => Ok(()),
    }
}

/// The node's name: the configured one, else that of the last start, else the host name. Volumes
/// and Pods are bound to a Node, so a new host name must not create a second Node.
///
/// For the same reason, a node keeps the name that an earlier release parsed from the configuration
/// (`former`), if it registered under that.
pub fn node_name(
    configured: Option<&str>,
    former: Option<&str>,
    state: &Path,
) -> Result<String, Fatal> {
    // Under another name, the node would stop the Pods of its former one.
    // So a stored name that cannot be read is an error.
    knarr_process::parse::read_optional(&knarr_node_identity::file(state, "for"))?;

    let stored = knarr_node_identity::stored_name(state);
    let name = match (configured, stored) {
        (Some(configured), Some(stored)) if former == Some(&stored) => {
            tracing::warn!(
                "keeping the node name {stored}, which an earlier release made of `node-name: \
                 {configured}`; set node-name to \"{stored}\", or to \"{configured}\" to register \
                 a new Node"
            );
            stored
        }
        (configured, stored) => configured.map(str::to_owned).or(stored).unwrap_or_else(host_name),
    };

    if configured.is_none() && name != host_name() {
        info!(
            name,
            host = host_name(),
            "using the previous node name; set --node-name to change it"
        );
    }

    knarr_api_core::names::dns1123_subdomain(&name).map_err(|reason| {
        Fatal(format!("invalid node name {name:?}: {reason}; use --node-name"))
    })?;
    Ok(name)
}

/// The node's primary and secondary address. An IP family without a Pod range is omitted unless
/// configured: no Pod could reach it, and no Service uses it.
pub fn addresses(
    given: &[IpAddr],
    pods: &[Cidr],
    server: &str,
) -> Result<(IpAddr, Option<IpAddr>), Fatal> {
    match given {
        [] => detect_addresses(pods, server),
        [primary] => Ok((*primary, None)),
        [primary, secondary] if primary.is_ipv4() != secondary.is_ipv4() => {
            Ok((*primary, Some(*secondary)))
        }
        _ => Err(Fatal("--node-ip takes one address, or one of each IP family".to_owned())),
    }
}

/// The source addresses of the default routes, or else that of the route to the server.
fn detect_addresses(pods: &[Cidr], server: &str) -> Result<(IpAddr, Option<IpAddr>), Fatal> {
    let mut sources = default_sources(pods.iter().map(Cidr::family)).into_iter();
    let primary =
        sources.next().or_else(|| default_source(Family::V4)).or_else(|| source_towards(server));
    let Some(primary) = primary else {
        let message =
            "failed to detect the node's address, as there is no default route: set --node-ip";
        return Err(Fatal(message.to_owned()));
    };
    Ok((primary, sources.next()))
}

/// The source address of connections to the first of the comma-separated server URLs.
fn source_towards(servers: &str) -> Option<IpAddr> {
    let url = servers.split(',').next().unwrap_or_default();
    let host = url.trim_start_matches("https://").trim_end_matches('/');
    let resolved = host.to_socket_addrs().or_else(|_| (host, 443).to_socket_addrs());
    resolved.ok()?.find_map(|server| source_for(server.ip()))
}

impl NodeBootstrap {
    /// Loads the node's certificates, or joins to get them, and reads the cluster's settings.
    pub async fn join(&self) -> Result<JoinedNode, Fatal> {
        let Self { settings, identity, .. } = self;
        let paths = &settings.paths;
        ranges::node_ips(&settings.addresses)?;
        published_ports::check(settings, &self.data_plane)?;
        claim_dirs(paths)?;

        let (client, certificates) = identity.connect().await?;
        let cluster = self.cluster_info(&client).await?;
        let dns_servers = dns::addresses(&settings.dns, &cluster, &client).await?;
        let (address, second_address) =
            addresses(&settings.addresses, &cluster.cluster_cidrs, &identity.server)?;
        preflight::warn_of_overlaps(paths, &cluster).await;

        let dns = dns::config(&settings.dns, dns_servers, &cluster, &paths.instance);
        let gateway = (!self.follows_cluster).then_some(std::net::Ipv4Addr::LOCALHOST.into());
        let published = published_ports::config(settings, address, gateway);
        Ok(JoinedNode { client, certificates, cluster, address, second_address, dns, published })
    }

    async fn proxy_listeners(&self, disabled: &[AddOn]) -> Result<Option<ProxyListeners>, Fatal> {
        if disabled.contains(&AddOn::KubeProxy) {
            return Ok(None);
        }
        Ok(Some(ProxyListeners {
            healthz: health::listen(self.monitoring.proxy_health).await?,
            metrics: health::listen(self.monitoring.proxy_metrics).await?,
        }))
    }

    /// Builds the components' configuration.
    pub async fn prepare(
        &self,
        node: JoinedNode,
        kubelet: KubeletSettings,
    ) -> Result<PreparedNode, Fatal> {
        let Self { settings, identity, .. } = self;
        let JoinedNode { client, certificates, cluster, dns, .. } = node;
        let paths = settings.paths.clone();
        let peers = kubelet.images.are_shared.then(|| self.image_peers(&client, &certificates));

        let servers = dns.addresses.iter().map(ToString::to_string).collect();
        let facts = NodeFacts {
            name: identity.name.clone(),
            address: node.address,
            second_address: node.second_address,
            cluster_dns: ClusterDns { servers, domain: cluster.domain },
            resolv_conf: dns.resolv_conf.clone(),
            ca: watch::channel(identity.ca.clone()).1,
            certificates: certificates.subscribe(),
        };

        let (mut config, mut runtime) = node_config(kubelet, paths.clone(), facts);
        if let RuntimeConfig::Embedded(runtime) = &mut runtime {
            runtime.cni.wait_for_config |= cluster.disabled.contains(&AddOn::PodNetwork);
        }
        let pod_routing = own_pod_routing(settings, &runtime)?;
        config.stop_pods = Some(self.stop_pods.clone());
        // The static memory manager needs reservations that match `--reserved-memory`.
        config.reservations.has_default = config.memory_manager.reserved.is_empty()
            && !migrations::unreserved_marker(&paths.state).try_exists()?;
        config.log_tail_retention = cluster.history_retention;
        config.node_key = Some(identity.node_key()?);
        config.guards_host_ports = !settings.is_private && !knarr_process::selection::is_rootless();
        config.published_ports = settings.published.iter().map(|it| it.host_port).collect();
        let runtime = ContainerRuntime::new(runtime, paths, peers);

        // All of the node's network components share this setting.
        HostNetwork::current().set_resync_period(settings.resync_period);
        let watches = Informers::reflectors(client.clone());
        let pods = self.data_plane.pods.subscribe();
        let source = without_reused_addresses(watches, identity.name.clone(), pods);

        let reserved = cluster_info::node_ports(&client, config.port).await?;
        kubelet_offline::store_reserved_ports(&config.state_dir, &reserved);

        Ok(PreparedNode {
            data_plane: self.data_plane.clone(),
            host_network: HostNetworkConfig {
                node_name: config.name.clone(),
                instance: config.instance.clone(),
                firewall: settings.firewall,
            },
            reserved,
            config,
            runtime,
            informers: Informers::with_source(client, source),
            certificates,
            cluster_cidrs: cluster.cluster_cidrs,
            service_cidrs: cluster.service_cidrs,
            local_node_cidrs: settings.local_node_cidrs.clone(),
            dns,
            published: node.published,
            encryption: settings.encryption,
            pod_routing,
            routed_clients: settings.routed_clients.clone(),
            proxy_listeners: self.proxy_listeners(&cluster.disabled).await?,
            disabled: cluster.disabled,
        })
    }

    /// Fetches the cluster's ranges and domain; this node's settings override them.
    async fn cluster_info(&self, client: &Client) -> Result<ClusterInfo, Fatal> {
        let mut cluster = ClusterInfo::fetch(client).await?;
        if !self.cluster_cidrs.is_empty() {
            cluster.cluster_cidrs.clone_from(&self.cluster_cidrs);
        }
        cluster.domain = self.settings.dns.domain.clone().unwrap_or(cluster.domain);
        Ok(cluster)
    }

    fn image_peers(
        &self,
        client: &Client,
        certificates: &watch::Sender<Certificates>,
    ) -> Arc<dyn Peers> {
        let Identity { name, ca, .. } = &self.identity;
        let peers = ImagePeers::new(name, ca, certificates.subscribe(), client.clone());
        Arc::new(Nodes(peers))
    }
}

/// Upstream's `podAttachAndMountTimeout`.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(123);

/// The parts of the kubelet's configuration that depend on the cluster or the machine.
pub(super) struct NodeFacts {
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) second_address: Option<IpAddr>,
    pub(super) cluster_dns: ClusterDns,
    pub(super) resolv_conf: PathBuf,
    pub(super) ca: watch::Receiver<String>,
    pub(super) certificates: watch::Receiver<Certificates>,
}

pub(super) fn node_config(
    kubelet: KubeletSettings,
    paths: NodePaths,
    facts: NodeFacts,
) -> (NodeConfig, RuntimeConfig) {
    let config = NodeConfig {
        sandbox_events: None,
        facts: FactSources::default(),
        stop_pods: None,
        name: facts.name,
        labels: kubelet.labels,
        taints: kubelet.taints,
        sysctls: kubelet.sysctls,
        has_apparmor: knarr_sandbox::has_apparmor(),
        limitations: knarr_check::host::limitations(),
        seccomp_default: kubelet.seccomp_default,
        instance: paths.instance,
        state_dir: paths.state,
        pods_dir: paths.pods,
        logs_dir: paths.logs,
        system_logs_dir: kubelet.system_logs_dir,
        mounts: kubelet.mounts,
        is_private: kubelet.is_private,
        guards_host_ports: false,
        published_ports: Vec::new(),
        configuration: kubelet.configuration,
        images: kubelet.images,
        eviction: kubelet.eviction,
        reservations: kubelet.reservations,
        cpu_manager: kubelet.cpu_manager,
        memory_manager: kubelet.memory_manager,
        topology_manager: kubelet.topology_manager,
        max_pods: kubelet.max_pods,
        static_pod_path: kubelet.static_pod_path,
        pod_pids_limit: kubelet.pod_pids_limit,
        swap: kubelet.swap,
        attach_timeout: ATTACH_TIMEOUT,
        shutdown_grace_periods: kubelet.shutdown_grace_periods,
        lease_interval: kubelet.lease_interval,
        max_restart_period: kubelet.max_restart_period,
        log_rotation: kubelet.log_rotation,
        log_tail_retention: Duration::ZERO,
        cluster_dns: facts.cluster_dns,
        resolv_conf: facts.resolv_conf,
        address: facts.address,
        second_address: facts.second_address,
        port: kubelet.port,
        healthz_port: kubelet_config::healthz_port(kubelet.port),
        ca: facts.ca,
        certificates: facts.certificates,
        tunnel_servers: None,
        node_key: None,
        cloud: kubelet.cloud,
        standalone: None,
        is_offline: false,
        version: git_version(kubelet.features.version()),
        features: kubelet.features,
    };
    (config, kubelet.runtime)
}

/// Creates the node's directories and locks its pid file.
pub(super) fn claim_dirs(paths: &NodePaths) -> Result<(), Fatal> {
    state_format::create_node_state(&paths.state)?;
    let dirs = [(&paths.image_archives, 0o777), (&paths.pods, 0o777), (&paths.logs, 0o750)];
    dirs.into_iter().try_for_each(|(dir, mode)| {
        fs::create_dir_all(dir.parent().unwrap_or(dir))
            .and_then(|()| fs::DirBuilder::new().recursive(true).mode(mode).create(dir))
            .map_err(|error| Fatal(format!("failed to create {}: {error}", dir.display())))
    })?;
    pid_file::write_pid(&paths.pid_dir())?;
    migrations::migrate_directory(&paths.state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registered_node_keeps_its_previously_parsed_name() {
        let state = tempfile::tempdir().unwrap();
        let name = |former| node_name(Some("01"), former, state.path()).unwrap();
        assert_eq!(name(Some("1.0")), "01");
        let file = knarr_node_identity::file(state.path(), "for");
        knarr_pki::write_private(&file, b"1.0 10.0.0.1").unwrap();
        assert_eq!([Some("1.0"), Some("1.1"), None].map(name), ["1.0", "01", "01"]);
    }
}
