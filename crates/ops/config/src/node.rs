//! Converts a node's flags to typed configuration: one part for joining the cluster and for the
//! network, and one for the kubelet.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_cri_core::SecurityProfile;
use knarr_host_network::FirewallMode;
use knarr_host_network::routes::Encryption;
use knarr_json_core::Value;
use knarr_kubelet::{
    CloudConfig, CpuManagerConfig, CredentialProviderConfig, EvictionConfig, GracePeriod,
    ImageConfig, ImageGcPolicy, LogRotationPolicy, MaxRestartPeriod, MemoryManagerConfig,
    Reservations, SwapBehavior, SysctlAllowlist, TopologyManagerConfig,
};
use knarr_os::paths::NodePaths;
use knarr_pod_routes_core::paths::PodRouting;
use knarr_process::fatal::Fatal;

use crate::container_runtime::RuntimeConfig;
use crate::dns::DnsSettings;
use crate::kubelet::NodeFlags;
use crate::publish::Published;
use crate::registration::{Label, taints};
use crate::{host_paths, ranges};

/// A node's paths and network configuration.
pub struct NodeSettings {
    pub paths: NodePaths,
    /// If empty, the addresses are detected.
    pub addresses: Vec<IpAddr>,
    pub published: Vec<Published>,
    /// See [`NodeFlags::is_private`].
    pub is_private: bool,
    /// The gateway's ports that this node holds on the host, even without an Ingress.
    pub gateway_ports: Vec<u16>,
    /// The network of the child nodes, which this node masquerades.
    pub local_node_cidrs: Vec<Cidr>,
    pub dns: DnsSettings,
    pub encryption: Encryption,
    pub pod_routing: Option<PodRouting>,
    pub firewall: FirewallMode,
    /// The ranges that may connect to Pod addresses and cluster IPs.
    pub routed_clients: Vec<Cidr>,
    /// Interval of full resyncs with the kernel's network state.
    pub resync_period: Duration,
}

/// The validated configuration of the kubelet and its runtime. Except for `runtime`, the fields are
/// those of [`knarr_kubelet::NodeConfig`] that do not depend on the cluster.
#[derive(Clone)]
pub struct KubeletSettings {
    pub runtime: RuntimeConfig,
    pub labels: Vec<(String, String)>,
    pub taints: Vec<Value>,
    pub cloud: CloudConfig,
    pub sysctls: SysctlAllowlist,
    pub seccomp_default: SecurityProfile,
    pub features: knarr_api_core::Features,
    pub system_logs_dir: PathBuf,
    pub mounts: Vec<knarr_kubelet::NodeMount>,
    pub is_private: bool,
    pub configuration: Value,
    pub images: ImageConfig,
    pub eviction: EvictionConfig,
    pub reservations: Reservations,
    pub cpu_manager: CpuManagerConfig,
    pub memory_manager: MemoryManagerConfig,
    pub topology_manager: TopologyManagerConfig,
    pub max_pods: u32,
    pub static_pod_path: Option<PathBuf>,
    pub pod_pids_limit: Option<u32>,
    pub swap: SwapBehavior,
    pub shutdown_grace_periods: Vec<GracePeriod>,
    pub lease_interval: Duration,
    pub max_restart_period: MaxRestartPeriod,
    pub log_rotation: LogRotationPolicy,
    pub port: u16,
}

impl NodeFlags {
    pub fn paths(&self) -> NodePaths {
        NodePaths::new(&self.root_dir)
    }

    pub fn settings(&self) -> NodeSettings {
        NodeSettings {
            gateway_ports: self.gateway_ports.clone(),
            paths: self.paths(),
            addresses: self.node_ip.clone(),
            published: self.publish.clone(),
            is_private: self.is_private,
            local_node_cidrs: self.local_node_cidrs.clone(),
            dns: self.dns.settings(),
            encryption: if self.wireguard { Encryption::WireGuard } else { Encryption::None },
            pod_routing: self.host_network.pod_routing,
            firewall: self.host_network.firewall(),
            routed_clients: self.host_network.routed_clients.clone(),
            resync_period: self.host_network.network_resync_period,
        }
    }

    /// Validates the kubelet's flags, and logs those that have no effect.
    pub fn kubelet(&self, providers: CredentialProviderConfig) -> Result<KubeletSettings, Fatal> {
        let paths = self.paths();
        let resources = &self.resources;
        resources.warn_of_unused();
        if self.has_embedded_runtime() {
            self.check_registries()?;
        }

        Ok(KubeletSettings {
            runtime: self.runtime(&paths),
            labels: self.node_labels.iter().cloned().map(|Label(k, v)| (k, v)).collect(),
            taints: taints(&self.register_with_taints)?,
            cloud: cloud(self)?,
            sysctls: sysctls(self)?,
            seccomp_default: seccomp_default(self),
            features: self.feature_gates.enabled,
            system_logs_dir: self.root_dir.join("var/log"),
            mounts: host_paths::mounts(self)?,
            is_private: self.is_private,
            configuration: self.configuration.0.clone(),
            images: images(self, providers, paths.image_archives)?,
            eviction: resources.eviction()?,
            reservations: resources.reservations()?,
            cpu_manager: resources.cpu_manager(),
            memory_manager: resources.memory_manager()?,
            topology_manager: resources.topology_manager(),
            max_pods: resources.max_pods,
            static_pod_path: resources.pod_manifest_path.clone(),
            pod_pids_limit: resources.pod_pids_limit(),
            swap: resources.swap_behavior(),
            shutdown_grace_periods: resources.shutdown_grace_periods()?,
            lease_interval: knarr_kubelet::HEARTBEAT,
            max_restart_period: self.max_container_restart_period,
            log_rotation: log_rotation(self),
            port: self.kubelet_port,
        })
    }
}

fn cloud(flags: &NodeFlags) -> Result<CloudConfig, Fatal> {
    let is_external = flags.cloud_provider.as_deref() == Some("external");
    if is_external && !flags.node_external_ip.is_empty() {
        let message = "--node-external-ip conflicts with --cloud-provider=external, which sets the \
                   node's addresses: remove one of them";
        return Err(Fatal(message.to_owned()));
    }
    ranges::external_ips(&flags.node_external_ip)?;

    Ok(CloudConfig {
        is_external,
        provider_id: flags.provider_id.clone(),
        node_ips: flags.node_ip.iter().map(ToString::to_string).collect(),
        external_ips: flags.node_external_ip.clone(),
    })
}

fn images(
    flags: &NodeFlags,
    providers: CredentialProviderConfig,
    archives: PathBuf,
) -> Result<ImageConfig, Fatal> {
    let high = flags.image_gc_high_threshold;
    let low = flags.image_gc_low_threshold;
    let min_age = flags.minimum_image_ttl_seconds;
    let max_age = flags.image_maximum_gc_age;
    let gc = ImageGcPolicy::new(high, low, min_age).with_max_age(max_age).ok_or_else(|| {
        Fatal(format!(
            "--image-maximum-gc-age (imageMaximumGCAge) must be greater than the minimum age of \
             {min_age}s"
        ))
    })?;

    Ok(ImageConfig {
        max_parallel_pulls: flags.max_parallel_image_pulls,
        credential_providers: providers,
        archives_dir: flags.image_archives.clone().unwrap_or(archives),
        are_shared: flags.share_images,
        gc,
    })
}

fn log_rotation(flags: &NodeFlags) -> LogRotationPolicy {
    LogRotationPolicy {
        max_size: flags.container_log_max_size,
        max_files: flags.container_log_max_files.into(),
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
