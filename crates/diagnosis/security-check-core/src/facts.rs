//! The inputs of the checks. None of them is printed as a whole, as some hold keys.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::time::Duration;

use knarr_api_core::IoError;
use knarr_apiserver_core::{Access, PodSecurity};
use knarr_audit_core::Policy;
use knarr_encryption_core::Provider;

use crate::cluster::Cluster;
use crate::files::File;

/// A fact, or the reason why it could not be read.
pub type Readable<T> = Result<T, IoError>;

/// The state of a machine and of its cluster.
#[derive(Default)]
pub struct Facts {
    /// The existing files and directories.
    pub files: Vec<File>,
    /// Whether a command line has a token or a password.
    pub has_secret_argument: bool,
    /// The `--component-bind-address` of each process.
    pub component_addresses: Vec<IpAddr>,
    /// `None` on an agent or a witness.
    pub server: Option<Server>,
    /// `None` on an agent.
    pub store: Option<Store>,
    /// `None` on a server without a node.
    pub node: Option<Node>,
    /// The objects from the API server.
    pub cluster: Cluster,
}

/// The settings of the API server and the controller manager.
pub struct Server {
    /// Authentication and authorization.
    pub access: Readable<Access>,
    /// `--enable-admission-plugins`.
    pub enabled_plugins: Vec<String>,
    /// `--disable-admission-plugins`.
    pub disabled_plugins: Vec<String>,
    /// The defaults and exemptions of Pod Security admission.
    pub pod_security: Readable<PodSecurity>,
    /// Audit logging.
    pub audit: Audit,
    /// The provider that encrypts new Secrets.
    pub secrets_provider: Readable<Cipher>,
    /// `--service-account-extend-token-expiration`.
    pub extends_token_expiration: bool,
    /// Whether `--terminated-pod-gc-threshold` is positive.
    pub collects_terminated_pods: bool,
    /// Whether the add-on `network-policy` and its controllers are on.
    pub enforces_network_policies: bool,
}

impl Server {
    /// Whether an admission plugin is enabled, by default or by a flag.
    pub(crate) fn has_plugin(&self, name: &str) -> Readable<bool> {
        let choose =
            |on: &[String]| knarr_apiserver_core::choose_plugins(on, &self.disabled_plugins);
        let with_it = [&self.enabled_plugins[..], &[name.into()]].concat();
        Ok(Ok(choose(&self.enabled_plugins)?) == choose(&with_it))
    }
}

/// The audit settings.
pub struct Audit {
    /// `None` without `--audit-policy-file`.
    pub policy: Readable<Option<Arc<Policy>>>,
    /// `None` unless the log is a file.
    pub rotation: Option<Rotation>,
    /// Whether a webhook or standard output gets the events.
    pub is_forwarded: bool,
}

/// The rotation of the audit log. A zero age or count is unlimited.
pub struct Rotation {
    /// The age at which a rotated file is deleted.
    pub max_age: Duration,
    /// The number of rotated files.
    pub max_backups: usize,
    /// The size of a file, in megabytes.
    pub max_size: u64,
}

/// An encryption provider without its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cipher {
    /// No encryption.
    Identity,
    /// `aesgcm`, whose keys wear out.
    AesGcm,
    /// Another provider, by name.
    Other(&'static str),
}

impl Cipher {
    /// The first of a resource's providers, which encrypts.
    pub fn of(providers: &[&Provider]) -> Self {
        match providers.first() {
            None | Some(Provider::Identity(_)) => Self::Identity,
            Some(Provider::Aesgcm(_)) => Self::AesGcm,
            Some(Provider::Aescbc(_)) => Self::Other("aescbc"),
            Some(Provider::Secretbox(_)) => Self::Other("secretbox"),
            Some(Provider::Kms(_)) => Self::Other("kms"),
        }
    }
}

/// The datastore's settings.
pub enum Store {
    /// The store in the data directory.
    Embedded {
        /// `--etcd-listen-client-urls`.
        client_urls: Vec<String>,
        /// `--unsafe-registry-writes`.
        allows_registry_writes: bool,
        /// The URLs that peers use, with the defaults applied.
        peer_urls: Vec<String>,
    },
    /// An external etcd.
    External {
        /// `--etcd-servers`.
        urls: Vec<String>,
        /// Whether `--etcd-cafile` and `--etcd-certfile` are set.
        has_certificates: bool,
    },
}

/// The kubelet's settings.
pub struct Node {
    /// `--seccomp-default`.
    pub has_seccomp_default: bool,
    /// `--pod-max-pids`; `None` is unlimited.
    pub pod_pids_limit: Option<u32>,
    /// Whether the running node has no `pids` cgroup controller.
    pub lacks_pids_controller: bool,
}
