//! Converts a control plane's flags to typed configuration.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use knarr_api_core::KubernetesVersion;
use knarr_api_core::ip::Cidr;
use knarr_apiserver_core::bootstrap::AddOn;
use knarr_network_api_core::ip_pool::AddressRange;
use knarr_process::address::{host_name, own_address};
use knarr_process::fatal::Fatal;
use knarr_process::selection;

use crate::apiserver::ApiServerLoader;
use crate::backup::BackupSchedule;
use crate::etcd::EtcdEndpoint;
use crate::monitoring::ComponentAddresses;
use crate::named_clusters::{self, Owner};
use crate::pki::ExistingPkiFlags;
use crate::server::ServerFlags;
use crate::storage::Backend;

/// The configuration of a control plane's store and API server.
pub struct ControlPlaneConfig {
    pub data_dir: PathBuf,
    /// The cluster's name in kubeconfigs.
    pub cluster_name: String,
    /// Determines the name of the API server's identity Lease.
    pub host_name: String,
    pub bind: SocketAddr,
    /// See [`ServerFlags::choose_bind_address`].
    pub is_bind_address_derived: bool,
    /// Where a rootless cluster also listens, in the host's network namespace.
    pub host_address: Option<IpAddr>,
    pub advertise: IpAddr,
    /// Whether `advertise` is the default route's address, and not a configured one.
    pub is_advertise_detected: bool,
    pub virtual_ip: Option<IpAddr>,
    /// Whether the command looks after a data plane, which then holds the virtual IP.
    pub has_data_plane: bool,
    /// Additional DNS names and IP addresses for the serving certificate.
    pub tls_sans: Vec<String>,
    /// Not yet validated: see [`Ranges::check`](crate::ranges::Ranges::check).
    pub service_cidrs: Vec<Cidr>,
    /// Not yet validated, like `service_cidrs`. Unknown, and empty, in an existing cluster.
    pub cluster_cidrs: Vec<Cidr>,
    /// The addresses of the default IPPool; if empty, the pool is not written.
    pub load_balancer_ranges: Vec<AddressRange>,
    pub backend: Backend,
    /// Also applies to the nodes' log tails.
    pub history_retention: Duration,
    /// The configured listen and advertise peer URLs.
    pub peer_urls: Vec<String>,
    pub etcd_endpoint: EtcdEndpoint,
    pub apiserver: ApiServerLoader,
    /// The version to change the cluster to.
    pub emulated_version: Option<KubernetesVersion>,
    pub certificate_check_interval: Duration,
    pub disabled: Vec<AddOn>,
}

/// The tasks that use files of the server's machine. A child server of `up --servers` has none.
pub struct HostTasks {
    pub manifests: Option<PathBuf>,
    pub backups: Option<BackupSchedule>,
}

/// The configuration of the controller manager and the scheduler in a server's process. They get
/// that server's features when they start.
pub struct ControllersConfig {
    pub controllers: knarr_reconcile_core::Config,
    pub scheduling: knarr_scheduler_core::Configuration,
    /// The file that `scheduling` was read from, or null.
    pub scheduler_file: knarr_json_core::Value,
    pub addresses: ComponentAddresses,
}

impl ControlPlaneConfig {
    /// The address of the API server's main socket. The IPv6 wildcard also accepts IPv4.
    pub fn socket_address(&self) -> IpAddr {
        match self.bind.ip() {
            any if any.is_unspecified() && self.is_bind_address_derived => {
                std::net::Ipv6Addr::UNSPECIFIED.into()
            }
            bound => bound,
        }
    }

    /// An address at which other processes of this machine reach the API server.
    pub fn listen_address(&self) -> IpAddr {
        match self.bind.ip() {
            any if any.is_unspecified() => std::net::Ipv4Addr::LOCALHOST.into(),
            bound => bound,
        }
    }
}

impl ServerFlags {
    pub fn controllers(&self) -> ControllersConfig {
        let mut controllers = self.controllers.config(self.features());
        controllers.controllers.extend(self.add_ons.controllers());
        controllers.keep_deleted_volumes = self.retention.keep_deleted_volumes;
        controllers.kept_volume_retention = Some(self.retention.history_age());

        ControllersConfig {
            controllers,
            scheduling: self.scheduler.in_process(),
            scheduler_file: self.scheduler.field("").cloned().unwrap_or_default(),
            addresses: self.monitoring.addresses(),
        }
    }

    /// `root` is that of the node in the same process.
    pub fn host_tasks(&self, root: Option<&Path>) -> Result<HostTasks, Fatal> {
        let parts = [self.cluster_name(), host_name(), self.backend.group.site.clone()];
        let server = parts.join("-");
        let node_root = root.unwrap_or(Path::new("/"));
        let mut backups =
            self.backups.config(&self.data_dir, node_root, server.trim_end_matches('-'))?;

        let has_etcd = !self.backend.etcd_servers.is_empty();
        if backups.take_if(|_| has_etcd).is_some_and(|backups| !backups.is_default) {
            let remedy = "remove --backup-schedule and --backup-dir, and take snapshots of etcd";
            return Err(Fatal(format!("knarr does not back up --etcd-servers: {remedy}")));
        }
        Ok(HostTasks { manifests: self.add_ons.manifests(root, &self.data_dir), backups })
    }

    /// The name of the cluster and of its context in kubeconfig files.
    pub fn cluster_name(&self) -> String {
        if let Some(name) = &self.name
            && named_clusters::kind_name(name, &self.data_dir).is_some()
        {
            return name.clone();
        }

        let owner = if selection::is_rootless() { Owner::User } else { Owner::Root };
        named_clusters::context(owner, self.name.as_deref())
    }

    /// `--advertise-address`, else the bind address, else that of the default route.
    pub fn advertise(&self) -> IpAddr {
        self.advertise_address.unwrap_or_else(|| own_address(self.bind_address))
    }

    /// Fails for a witness, which has no control plane.
    pub fn control_plane(&self) -> Result<ControlPlaneConfig, Fatal> {
        self.control_plane_with(ExistingPkiFlags::default())
    }

    /// As [`Self::control_plane`], for a server that may be part of an existing cluster.
    pub fn control_plane_with(
        &self,
        existing: ExistingPkiFlags,
    ) -> Result<ControlPlaneConfig, Fatal> {
        if self.backend.is_witness() {
            return Err(Fatal("--witness is only supported by `knarr server`".into()));
        }
        crate::k3s::refuse_data_dir(&self.data_dir)?;

        Ok(ControlPlaneConfig {
            data_dir: self.data_dir.clone(),
            cluster_name: self.cluster_name(),
            host_name: host_name(),
            bind: SocketAddr::new(self.bind_address, self.secure_port),
            is_bind_address_derived: self.is_bind_address_derived,
            host_address: self.host_address,
            advertise: self.advertise(),
            is_advertise_detected: self.advertise_address.is_none()
                && self.bind_address.is_unspecified(),
            virtual_ip: self.virtual_ip,
            has_data_plane: false,
            tls_sans: self.tls_san.clone(),
            service_cidrs: self.service_cluster_ip_range.clone(),
            cluster_cidrs: if existing.is_set() { Vec::new() } else { self.cluster_cidr.clone() },
            load_balancer_ranges: self.service_addresses.load_balancer_ip_range.clone(),
            backend: self.backend.config(&self.retention),
            history_retention: self.retention.history_age(),
            peer_urls: self.backend.peer_urls().collect(),
            etcd_endpoint: self.etcd.endpoint(),
            apiserver: ApiServerLoader::new(self, existing),
            emulated_version: self.feature_gates.emulated_version,
            certificate_check_interval: self.certificate_check_interval,
            disabled: self.add_ons.disabled(),
        })
    }
}
