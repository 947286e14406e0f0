//! The node role: get an identity, then run the agent.

mod identity;

use std::fs;
use std::net::{IpAddr, ToSocketAddrs};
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
use knarr_routes::{Encryption, RoutesConfig};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

pub(crate) use self::identity::Identity;
use crate::address::{self, Follow, default_source, source_for};
use crate::cgroups::NodeCgroups;
use crate::check::host;
use crate::cluster::Facts;
use crate::connection::KnownServers;
use crate::flags::{AgentFlags, NodeFlags};
use crate::paths::NodePaths;
use crate::process::{Fatal, ShutdownSignal, or_end_of_stdin, say};
use crate::registration::{Label, taints};
use crate::runtime::{ContainerRuntime, Endpoints, Nodes};
use crate::server::VERSION;
use crate::shutdown::{self, StopPods};
use crate::token::{JoinToken, TokenSource};
use crate::{POD_SHIM, dns, lifecycle, localhost, notify, upgrade};

/// What network policies have not heard yet of Pods' sandboxes.
const MAX_SANDBOX_EVENTS: usize = 64;

/// Joins a cluster and runs the agent.
pub(crate) async fn run(flags: AgentFlags, drain: ShutdownSignal) -> Result<(), Fatal> {
    host::require_root()?;
    host::preflight(&flags.node, &flags.cluster_cidr).await?;
    let drain = if flags.end_with_stdin { or_end_of_stdin(drain) } else { drain };
    let (drain, stop_pods) = shutdown::after_pods(drain, &flags.node);
    let (server, mut stopped) = (flags.server.clone(), drain.clone());
    let (joining, node) = tokio::select! {
        joined = join(flags, stop_pods) => joined?,
        _ = stopped.wait_for(|drain| *drain) => return Ok(()),
    };
    tokio::spawn(Follow::Replaced(joining.detected_addresses(&node)).run());
    let joined = format!("Joined {server} as {}", node.config.name);
    say(&joined);
    notify::ready(&joined);
    tokio::spawn(notify::watchdog_of_process());
    joining.keep(node, drain).await
}

async fn join(flags: AgentFlags, stop_pods: StopPods) -> Result<(Joining, ReadyNode), Fatal> {
    let token = TokenSource { text: flags.token, file: flags.token_file };
    let state = NodePaths::new(&flags.node.root_dir).state;
    let servers = KnownServers::new(&flags.server, Some(identity::file(&state, "servers"))).urls();
    let ca = knarr_client::fetch_ca(&servers, &ca_hash(&token, &state)?).await?;
    upgrade::check_node(&servers, &ca).await?;
    let name = node_name(&flags.node, &state)?;
    let joining = Joining {
        credential_providers: flags.node.credential_providers.read()?,
        flags: flags.node,
        cluster_cidrs: flags.cluster_cidr,
        identity: Identity { name, state, server: flags.server, ca, token },
        check_interval: flags.certificate_check_interval,
        stop_pods,
    };
    let node = joining.prepare().await?;
    Ok((joining, node))
}

/// Identifies the cluster to join: the token's, or without a token the one that was joined before.
fn ca_hash(token: &TokenSource, state: &Path) -> Result<String, Fatal> {
    match (token.read(), identity::stored_ca(state)) {
        (Ok(Some(token)), _) => Ok(JoinToken::parse(&token)?.ca_hash),
        (Ok(None), None) => Err(Fatal(identity::NO_TOKEN.to_owned())),
        (Err(error), None) => Err(error),
        (token, Some(ca)) => {
            if let Err(error) = token {
                warn!(%error, "continuing with the node's certificate");
            }
            Ok(knarr_pki::ca_hash(&ca)?)
        }
    }
}

/// How a node comes into its cluster.
pub(crate) struct Joining {
    pub(crate) flags: NodeFlags,
    /// Read once: a node that runs is not ended by what is written to the files.
    pub(crate) credential_providers: CredentialProviderConfig,
    /// Where Pods get their addresses from; empty is what the cluster says.
    pub(crate) cluster_cidrs: Vec<Cidr>,
    pub(crate) identity: Identity,
    /// How often to look whether certificates near their end.
    pub(crate) check_interval: Duration,
    pub(crate) stop_pods: StopPods,
}

impl Joining {
    /// The node's addresses, unless they were configured.
    pub(crate) fn detected_addresses(&self, node: &ReadyNode) -> Vec<IpAddr> {
        if self.flags.node_ip.is_empty() { node.addresses() } else { Vec::new() }
    }

    /// Runs a node, and renews its certificates meanwhile.
    pub(crate) async fn keep(self, node: ReadyNode, drain: ShutdownSignal) -> Result<(), Fatal> {
        let (client, certificates) = (node.client.clone(), node.certificates.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(self.identity.known_servers().follow(client.clone()));
        tasks.spawn(async move {
            self.identity.renew(&client, certificates, self.check_interval).await;
        });
        node.run(drain).await
    }
}

/// A node that has its identity.
pub(crate) struct ReadyNode {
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

impl ReadyNode {
    fn addresses(&self) -> Vec<IpAddr> {
        [self.config.address].into_iter().chain(self.config.second_address).collect()
    }

    /// Runs the agent, the Service proxy, routes, network policies, DNS, and who announces load
    /// balancer addresses, all as the node.
    pub(crate) async fn run(self, drain: ShutdownSignal) -> Result<(), Fatal> {
        let (instance, services) = (self.config.instance.clone(), self.service_cidrs.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(address::route_services(instance, services, self.addresses()));
        let pod_routers = PodRouters::default();
        let routes = RoutesConfig {
            pod_routers: pod_routers.subscribe(),
            node_name: self.config.name.clone(),
            instance: self.config.instance.clone(),
            encryption: self.encryption,
            cluster_cidrs: self.cluster_cidrs.clone(),
        };
        knarr_routes::prepare(&routes).await?;
        let routes = knarr_routes::run(routes, self.client.clone(), drain.clone());
        let proxy = ProxyConfig {
            node_name: self.config.name.clone(),
            instance: self.config.instance.clone(),
            cluster_cidrs: self.cluster_cidrs,
            node_port_addresses: Vec::new(),
            healthz: None,
            metrics: None,
        };
        let proxy = knarr_kube_proxy::run(proxy, self.client.clone(), drain.clone());
        let dns = async {
            match self.dns.addresses.is_empty() {
                true => Ok(()),
                false => knarr_dns::run(self.dns, self.client.clone(), drain.clone()).await,
            }
        };
        let announce = AnnounceConfig { node_name: self.config.name.clone(), pod_routers };
        let announce = knarr_lb_speaker::run(announce, self.client.clone(), drain.clone());
        let local = localhost::run(self.client.clone(), self.published, drain.clone());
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
            knarr_network_policy::run(policies, self.client.clone(), sandboxes, drain.clone());
        let config = NodeConfig { sandbox_events: Some(sandbox_events), ..self.config };
        let cgroups = Arc::new(NodeCgroups(knarr_sandbox::Hierarchies::detect()?));
        let cri = self.runtime.open(cgroups.clone(), self.reserved, drain.clone()).await?;
        let node = knarr_kubelet::run(config, cri, cgroups, self.client.clone(), drain.clone());
        let proxy = async { proxy.await.map_err(Fatal::from) };
        let dns = async { dns.await.map_err(Fatal::from) };
        let routes = async { routes.await.map_err(Fatal::from) };
        let announce = async { announce.await.map_err(Fatal::from) };
        let policies = async {
            let refused = |error| Fatal(format!("network policies need nftables: {error}"));
            policies.await.map_err(refused)
        };
        let node = async { node.await.map_err(Fatal::from) };
        let host = knarr_host_network::run(self.host_network, self.client.clone(), drain.clone());
        let host = async { host.await.map_err(Fatal::from) };
        tokio::try_join!(host, node, proxy, dns, routes, policies, announce, local)?;
        Ok(())
    }
}

/// The machine's name.
pub(crate) fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim().to_ascii_lowercase()
}

/// The configured name, that of the last start, or the host name. Volumes and Pods are bound to a
/// Node, so a new host name must not make a second one.
pub(crate) fn node_name(flags: &NodeFlags, state: &Path) -> Result<String, Fatal> {
    let name =
        flags.node_name.clone().or_else(|| identity::stored_name(state)).unwrap_or_else(host_name);
    if flags.node_name.is_none() && name != host_name() {
        info!(name, host = host_name(), "keeping the node's name; --node-name sets another");
    }
    knarr_api_core::names::dns1123_subdomain(&name).map_err(|why| {
        Fatal(format!("{name:?} cannot be a node's name: {why}; use --node-name"))
    })?;
    Ok(name)
}

/// The node's own address and that of the other family. A family that Pods have no addresses of is
/// left out, unless it was given: no Pod could reach it, and no Service answers there.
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
            let none = "no default route to take the node's address from: set --node-ip";
            Ok((first.ok_or(Fatal(none.to_owned()))?, found.next()))
        }
        [one] => Ok((*one, None)),
        [one, other] if one.is_ipv4() != other.is_ipv4() => Ok((*one, Some(*other))),
        _ => Err(Fatal("--node-ip takes one address, or one of each IP family".to_owned())),
    }
}

impl Joining {
    /// Gets the node's identity (a kept one, or a new one by joining) and what the agent needs.
    pub(crate) async fn prepare(&self) -> Result<ReadyNode, Fatal> {
        let Self { flags, cluster_cidrs, identity, .. } = self;
        let paths = NodePaths::new(&flags.root_dir);
        let name = identity.name.clone();
        crate::ranges::node_ips(&flags.node_ip)?;
        let published = localhost::listen(&flags.publish).await?;
        claim_dirs(&paths)?;
        let (client, certificates) = identity.connect().await?;
        let dns_servers = dns::addresses(&flags.dns, &client).await?;
        let servers = dns_servers.iter().map(ToString::to_string).collect();
        let mut facts = Facts::learn(&client).await?;
        if !cluster_cidrs.is_empty() {
            facts.cluster_cidrs = cluster_cidrs.to_vec();
        }
        let (address, second_address) =
            addresses(&flags.node_ip, &facts.cluster_cidrs, &identity.server)?;
        host::warn_of_overlaps(&paths, &facts).await;
        facts.domain = flags.dns.cluster_domain.clone().unwrap_or(facts.domain);
        let dns = dns::config(&flags.dns, dns_servers, &facts, (&paths.instance, &name));
        flags.resources.warn_of_unused();
        let runtime = container_runtime(flags, &paths, self.image_peers(&client, &certificates));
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
            cluster_dns: ClusterDns { servers, domain: facts.domain },
            resolv_conf: dns.resolv_conf.clone(),
            address,
            second_address,
            port: flags.node_port,
            ca: identity.ca.clone(),
            certificates: certificates.subscribe(),
            node_key: identity.public_key()?,
            version: VERSION.to_owned(),
        };
        Ok(ReadyNode {
            host_network: flags.host_network.apply(&config.name, &config.instance),
            reserved: crate::cluster::node_ports(&client, config.port).await?,
            config,
            runtime,
            client,
            certificates,
            cluster_cidrs: facts.cluster_cidrs,
            service_cidrs: facts.service_cidrs,
            dns,
            published,
            encryption: if flags.wireguard { Encryption::WireGuard } else { Encryption::None },
        })
    }
}

impl Joining {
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

/// Makes the node's directories, and records this process as their user.
fn claim_dirs(paths: &NodePaths) -> Result<(), Fatal> {
    paths.create_state()?;
    let mut dirs = [&paths.image_archives, &paths.pods, &paths.logs].into_iter();
    dirs.try_for_each(|dir| {
        fs::create_dir_all(dir)
            .map_err(|error| Fatal(format!("cannot make {}: {error}", dir.display())))
    })?;
    lifecycle::write_pid(&paths.pid_dir())?;
    upgrade::format::write(&paths.state)
}

fn container_runtime(
    flags: &NodeFlags,
    paths: &NodePaths,
    peers: Option<Arc<dyn Peers>>,
) -> ContainerRuntime {
    match flags.container_runtime_endpoint.clone() {
        Some(runtime) => {
            let images = flags.image_service_endpoint.clone();
            ContainerRuntime::Remote(Endpoints { runtime, images }, paths.clone())
        }
        None => ContainerRuntime::Embedded(runtime_config(flags, paths), paths.clone(), peers),
    }
}

fn runtime_config(flags: &NodeFlags, paths: &NodePaths) -> knarr_runtime::Config {
    let mut cni = lifecycle::cni_config(paths);
    cni.wait_for_config = flags.wait_for_cni;
    cni.bin_dirs.clone_from(&flags.cni_bin_dir);
    cni.conf_dir = flags.cni_conf_dir.clone().unwrap_or(cni.conf_dir);
    knarr_runtime::Config {
        state_dir: paths.state.clone(),
        instance: paths.instance.clone(),
        // Not by name: another may have taken its place there.
        shim: vec!["/proc/self/exe".to_owned(), POD_SHIM.to_owned()],
        index: flags.node_index,
        selinux: flags.selinux,
        certs_dir: paths.certs.clone(),
        cdi_dirs: paths.cdi.clone(),
        cni,
        pod_mtu: flags.host_network.pod_mtu,
    }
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
