//! Starts a node: the kubelet, its container runtime, and the network components that run with it.

use std::fs;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::ip::{Cidr, Family};
use knarr_api_core::reserved_ports::ReservedPorts;
use knarr_client::Client;
use knarr_dns::DnsConfig;
use knarr_images::Peers;
use knarr_kube_proxy::ProxyConfig;
use knarr_kubelet::{
    Certificates, CredentialProviderConfig, ImageConfig, ImageGcPolicy, ImagePeers,
    LogRotationPolicy, NodeConfig, SysctlAllowlist,
};
use knarr_kubelet_core::dns_config::ClusterDns;
use knarr_lb_speaker::{AnnounceConfig, PodRouters};
use knarr_network_policy::PoliciesConfig;
use knarr_oci_core::cri::SecurityProfile;
use knarr_paths::NodePaths;
use knarr_routes::{Encryption, RoutesConfig};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::info;

use crate::base::address::{default_source, host_name, source_for};
use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::base::version::VERSION;
use crate::base::{pid_file, state_format};
use crate::components::cgroups::NodeCgroups;
use crate::components::cluster_info::{self, ClusterInfo};
use crate::components::container_runtime::{ContainerRuntime, Nodes, from_flags};
use crate::components::node_identity::{self, Identity};
use crate::components::node_shutdown::StopPods;
use crate::components::{dns, loopback_proxy, preflight, service_route};
use crate::config::kubelet::NodeFlags;
use crate::config::ranges;
use crate::config::registration::{Label, taints};

/// Capacity of the channel of sandbox events from the kubelet to network policies.
const MAX_SANDBOX_EVENTS: usize = 64;

/// The inputs for starting a node.
pub(crate) struct NodeBootstrap {
    pub(crate) flags: NodeFlags,
    /// Read once, so that later changes to the files cannot stop a running node.
    pub(crate) credential_providers: CredentialProviderConfig,
    /// Pod ranges; if empty, they are read from the cluster.
    pub(crate) cluster_cidrs: Vec<Cidr>,
    pub(crate) identity: Identity,
    /// Interval of certificate expiry checks.
    pub(crate) check_interval: Duration,
    pub(crate) stop_pods: StopPods,
}

impl NodeBootstrap {
    /// The node's addresses, unless they were configured.
    pub(crate) fn detected_addresses(&self, node: &PreparedNode) -> Vec<IpAddr> {
        if self.flags.node_ip.is_empty() { node.addresses() } else { Vec::new() }
    }

    /// Runs the node, with certificate rotation and API server discovery in the background.
    pub(crate) async fn run_with_cert_rotation(
        self,
        node: PreparedNode,
        shutdown: ShutdownSignal,
    ) -> Result<(), Fatal> {
        let (client, certificates) = (node.client.clone(), node.certificates.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(self.identity.known_servers().follow(client.clone()));
        tasks.spawn(async move {
            self.identity.renew(&client, certificates, self.check_interval).await;
        });
        node.run(shutdown).await
    }
}

/// A node that has its certificates and configuration, and is not running yet.
pub(crate) struct PreparedNode {
    pub(crate) config: NodeConfig,
    runtime: ContainerRuntime,
    client: Client,
    certificates: watch::Sender<Certificates>,
    cluster_cidrs: Vec<Cidr>,
    service_cidrs: Vec<Cidr>,
    dns: DnsConfig,
    published: Vec<(TcpListener, u16)>,
    reserved: ReservedPorts,
    encryption: Encryption,
    host_network: knarr_host_network::HostNetworkConfig,
}

impl PreparedNode {
    fn addresses(&self) -> Vec<IpAddr> {
        [self.config.address].into_iter().chain(self.config.second_address).collect()
    }

    /// Runs the kubelet, kube-proxy, routes, network policies, DNS and the load balancer speaker,
    /// all with the node's credentials.
    pub(crate) async fn run(self, shutdown: ShutdownSignal) -> Result<(), Fatal> {
        let (instance, services) = (self.config.instance.clone(), self.service_cidrs.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(service_route::route_services(instance, services, self.addresses()));
        let pod_routers = PodRouters::default();
        let routes = RoutesConfig {
            pod_routers: pod_routers.subscribe(),
            node_name: self.config.name.clone(),
            instance: self.config.instance.clone(),
            encryption: self.encryption,
            cluster_cidrs: self.cluster_cidrs.clone(),
        };
        knarr_routes::prepare(&routes).await?;
        let routes = knarr_routes::run(routes, self.client.clone(), shutdown.clone());
        let proxy = ProxyConfig {
            node_name: self.config.name.clone(),
            instance: self.config.instance.clone(),
            cluster_cidrs: self.cluster_cidrs,
            node_port_addresses: Vec::new(),
            healthz: None,
            metrics: None,
        };
        let proxy = knarr_kube_proxy::run(proxy, self.client.clone(), shutdown.clone());
        let dns = async {
            match self.dns.addresses.is_empty() {
                true => Ok(()),
                false => knarr_dns::run(self.dns, self.client.clone(), shutdown.clone()).await,
            }
        };
        let announce = AnnounceConfig { node_name: self.config.name.clone(), pod_routers };
        let announce = knarr_lb_speaker::run(announce, self.client.clone(), shutdown.clone());
        let local = loopback_proxy::run(self.client.clone(), self.published, shutdown.clone());
        let local = async {
            local.await;
            Ok(())
        };
        let policies = PoliciesConfig {
            node_name: self.config.name.clone(),
            instance: self.config.instance.clone(),
        };
        let (sandbox_events, sandboxes) = mpsc::channel(MAX_SANDBOX_EVENTS);
        let policies =
            knarr_network_policy::run(policies, self.client.clone(), sandboxes, shutdown.clone());
        let config = NodeConfig { sandbox_events: Some(sandbox_events), ..self.config };
        let cgroups = Arc::new(NodeCgroups(knarr_sandbox::Hierarchies::detect()?));
        let cri = self.runtime.open(cgroups.clone(), self.reserved, shutdown.clone()).await?;
        let node = knarr_kubelet::run(config, cri, cgroups, self.client.clone(), shutdown.clone());
        let proxy = async { proxy.await.map_err(Fatal::from) };
        let dns = async { dns.await.map_err(Fatal::from) };
        let routes = async { routes.await.map_err(Fatal::from) };
        let announce = async { announce.await.map_err(Fatal::from) };
        let policies = async {
            let refused = |error| Fatal(format!("network policies need nftables: {error}"));
            policies.await.map_err(refused)
        };
        let node = async { node.await.map_err(Fatal::from) };
        let host =
            knarr_host_network::run(self.host_network, self.client.clone(), shutdown.clone());
        let host = async { host.await.map_err(Fatal::from) };
        tokio::try_join!(host, node, proxy, dns, routes, policies, announce, local)?;
        Ok(())
    }
}

/// The configured name, that of the last start, or the host name. Volumes and Pods are bound to a
/// Node, so a new host name must not make a second one.
pub(crate) fn node_name(flags: &NodeFlags, state: &Path) -> Result<String, Fatal> {
    let name = flags
        .node_name
        .clone()
        .or_else(|| node_identity::stored_name(state))
        .unwrap_or_else(host_name);
    if flags.node_name.is_none() && name != host_name() {
        info!(name, host = host_name(), "keeping the node's name; --node-name sets another");
    }
    knarr_api_core::names::dns1123_subdomain(&name)
        .map_err(|why| Fatal(format!("invalid node name {name:?}: {why}; use --node-name")))?;
    Ok(name)
}

/// The node's primary and secondary address. An IP family without a Pod range is omitted unless
/// configured: no Pod could reach it, and no Service uses it.
fn addresses(
    given: &[IpAddr],
    pods: &[Cidr],
    server: &str,
) -> Result<(IpAddr, Option<IpAddr>), Fatal> {
    match given {
        [] => {
            let own = |range: &Cidr| {
                default_source(range.family()).filter(|own| Family::of(*own) == range.family())
            };
            let mut found = pods.iter().filter_map(own);
            let host = server
                .split(',')
                .next()
                .unwrap_or_default()
                .trim_start_matches("https://")
                .trim_end_matches('/');
            let towards_server = || {
                let found = host.to_socket_addrs().or_else(|_| (host, 443).to_socket_addrs());
                found.ok()?.find_map(|server| source_for(server.ip()))
            };
            let first = found.next().or_else(|| default_source(Family::V4)).or_else(towards_server);
            let none =
                "failed to detect the node's address, as there is no default route: set --node-ip";
            Ok((first.ok_or(Fatal(none.to_owned()))?, found.next()))
        }
        [one] => Ok((*one, None)),
        [one, other] if one.is_ipv4() != other.is_ipv4() => Ok((*one, Some(*other))),
        _ => Err(Fatal("--node-ip takes one address, or one of each IP family".to_owned())),
    }
}

impl NodeBootstrap {
    /// Loads the node's certificates, or joins to get them, and builds the components'
    /// configuration.
    pub(crate) async fn prepare(&self) -> Result<PreparedNode, Fatal> {
        let Self { flags, identity, .. } = self;
        let paths = NodePaths::new(&flags.root_dir);
        let name = identity.name.clone();
        ranges::node_ips(&flags.node_ip)?;
        let published = loopback_proxy::listen(&flags.publish).await?;
        claim_dirs(&paths)?;
        let (client, certificates) = identity.connect().await?;
        let dns_servers = dns::addresses(&flags.dns, &client).await?;
        let servers = dns_servers.iter().map(ToString::to_string).collect();
        let cluster = self.cluster_info(&client).await?;
        let (address, second_address) =
            addresses(&flags.node_ip, &cluster.cluster_cidrs, &identity.server)?;
        preflight::warn_of_overlaps(&paths, &cluster).await;

        let dns = dns::config(&flags.dns, dns_servers, &cluster, (&paths.instance, &name));
        flags.resources.warn_of_unused();
        let runtime = from_flags(flags, &paths, self.image_peers(&client, &certificates));
        let config = NodeConfig {
            sandbox_events: None,
            stop_pods: Some(self.stop_pods.subscribe()),
            name,
            labels: flags.node_labels.iter().cloned().map(|Label(k, v)| (k, v)).collect(),
            taints: taints(&flags.register_with_taints)?,
            sysctls: sysctls(flags)?,
            has_apparmor: knarr_sandbox::has_apparmor(),
            seccomp_default: seccomp_default(flags),
            instance: paths.instance,
            state_dir: paths.state,
            pods_dir: paths.pods,
            logs_dir: paths.logs,
            system_logs_dir: flags.root_dir.join("var/log"),
            configuration: flags.configuration.0.clone(),
            images: self.images(paths.image_archives),
            eviction: flags.resources.eviction()?,
            reservations: flags.resources.reservations()?,
            cpu_manager: flags.resources.cpu_manager(),
            memory_manager: flags.resources.memory_manager()?,
            topology_manager: flags.resources.topology_manager(),
            max_pods: flags.resources.max_pods,
            static_pod_path: flags.resources.pod_manifest_path.clone(),
            pod_pids_limit: flags.resources.pod_pids_limit(),
            shutdown_grace_periods: flags.resources.shutdown_grace_periods()?,
            log_rotation: log_rotation(flags),
            cluster_dns: ClusterDns { servers, domain: cluster.domain },
            resolv_conf: dns.resolv_conf.clone(),
            address,
            second_address,
            port: flags.kubelet_port,
            ca: identity.ca.clone(),
            certificates: certificates.subscribe(),
            node_key: identity.public_key()?,
            version: VERSION.to_owned(),
        };
        Ok(PreparedNode {
            host_network: flags.host_network.apply(&config.name, &config.instance),
            reserved: cluster_info::node_ports(&client, config.port).await?,
            config,
            runtime,
            client,
            certificates,
            cluster_cidrs: cluster.cluster_cidrs,
            service_cidrs: cluster.service_cidrs,
            dns,
            published,
            encryption: if flags.wireguard { Encryption::WireGuard } else { Encryption::None },
        })
    }

    /// Fetches the cluster's ranges and domain; this node's flags override them.
    async fn cluster_info(&self, client: &Client) -> Result<ClusterInfo, Fatal> {
        let mut cluster = ClusterInfo::fetch(client).await?;
        if !self.cluster_cidrs.is_empty() {
            cluster.cluster_cidrs.clone_from(&self.cluster_cidrs);
        }
        cluster.domain = self.flags.dns.cluster_domain.clone().unwrap_or(cluster.domain);
        Ok(cluster)
    }

    fn image_peers(
        &self,
        client: &Client,
        certificates: &watch::Sender<Certificates>,
    ) -> Option<Arc<dyn Peers>> {
        let Identity { name, ca, .. } = &self.identity;
        let start = || ImagePeers::start(name, ca, certificates.subscribe(), client.clone());
        Some(Arc::new(Nodes(self.flags.share_images.then(start)?)))
    }

    fn images(&self, archives: PathBuf) -> ImageConfig {
        let flags = &self.flags;
        let (high, low) = (flags.image_gc_high_threshold, flags.image_gc_low_threshold);
        ImageConfig {
            max_parallel_pulls: flags.max_parallel_image_pulls,
            credential_providers: self.credential_providers.clone(),
            archives_dir: flags.image_archives.clone().unwrap_or(archives),
            are_shared: flags.share_images,
            gc: ImageGcPolicy::new(high, low, flags.minimum_image_ttl_seconds),
        }
    }
}

fn log_rotation(flags: &NodeFlags) -> LogRotationPolicy {
    LogRotationPolicy {
        max_size: flags.container_log_max_size,
        max_files: flags.container_log_max_files.into(),
    }
}

/// Creates the node's directories and locks its pid file.
fn claim_dirs(paths: &NodePaths) -> Result<(), Fatal> {
    state_format::create_node_state(&paths.state)?;
    let mut dirs = [&paths.image_archives, &paths.pods, &paths.logs].into_iter();
    dirs.try_for_each(|dir| {
        fs::create_dir_all(dir)
            .map_err(|error| Fatal(format!("failed to create {}: {error}", dir.display())))
    })?;
    pid_file::write_pid(&paths.pid_dir())?;
    state_format::write(&paths.state)
}

fn sysctls(flags: &NodeFlags) -> Result<SysctlAllowlist, Fatal> {
    let allowed = SysctlAllowlist::with(&flags.allowed_unsafe_sysctls);
    allowed.map_err(|why| Fatal(format!("--allowed-unsafe-sysctls: {why}")))
}

fn seccomp_default(flags: &NodeFlags) -> SecurityProfile {
    match flags.seccomp_default {
        true => SecurityProfile::RuntimeDefault,
        false => SecurityProfile::Unconfined,
    }
}
