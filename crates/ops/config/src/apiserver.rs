//! Loads the API server's configuration.
//!
//! Its files are read only once the store has quorum, which may take long, and the authentication
//! and authorization files are read again when they change.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Weak;

use knarr_api_core::ip::Cidr;
use knarr_api_core::{Feature, Features, KubernetesVersion};
use knarr_apiserver::{EncryptionConfig, Server, ServerConfig};
use knarr_apiserver_core::bootstrap::{AddOn, Scope};
use knarr_apiserver_core::{Config, ExternalIps, Plugins, choose_plugins};
use knarr_process::fatal::Fatal;
use knarr_process::version::git_version;

use crate::admission;
use crate::audit::AuditFlags;
use crate::auth::AuthFlags;
use crate::pki::{ExistingPkiFlags, PkiFiles};
use crate::ranges::Ranges;
use crate::runtime_config;
use crate::server::ServerFlags;
use crate::storage::own_encryption_file;

/// Builds the API server's configuration from its settings and the files that they name.
pub struct ApiServerLoader {
    pub pki: PkiFiles,
    access: AuthFlags,
    audit: AuditFlags,
    /// An error is reported by [`Self::load`].
    plugins: Result<Plugins, String>,
    admission_file: Option<PathBuf>,
    encryption: Option<EncryptionConfig>,
    /// The file of `--secrets-encryption`. Used if it exists and `encryption` is unset.
    own_encryption: PathBuf,
    wants_own_encryption: bool,
    disabled: Vec<AddOn>,
    node_ports: RangeInclusive<u16>,
    gateway_ports: [u16; 2],
    allowed_external_ips: Vec<Cidr>,
    virtual_ip: Option<IpAddr>,
    max_requests_inflight: u32,
    features: Features,
}

impl ServerFlags {
    /// Disables NamespaceRestriction, which upstream lacks, unless it is enabled by name.
    pub fn keep_upstream_admission(&mut self) {
        let name = knarr_apiserver_core::namespace_restriction::NAME.to_owned();
        if !self.enable_admission_plugins.contains(&name) {
            self.disable_admission_plugins.push(name);
        }
    }
}

impl ApiServerLoader {
    pub(super) fn new(flags: &ServerFlags, existing: ExistingPkiFlags) -> Self {
        let mut access = flags.access.clone();
        access.has_bootstrap_tokens =
            existing.enable_bootstrap_token_auth.unwrap_or(!existing.is_set());

        Self {
            pki: PkiFiles { flags: flags.pki.clone(), existing },
            access,
            audit: flags.audit.clone(),
            plugins: choose_plugins(
                &flags.enable_admission_plugins,
                &flags.disable_admission_plugins,
            ),
            admission_file: flags.admission_control_config_file.clone(),
            encryption: flags.backend.encryption(),
            own_encryption: own_encryption_file(&flags.data_dir),
            wants_own_encryption: flags.backend.secrets_encryption,
            disabled: flags.add_ons.disabled(),
            node_ports: flags.service_node_port_range.clone(),
            gateway_ports: [flags.gateway.gateway_http_port, flags.gateway.gateway_https_port],
            allowed_external_ips: flags.service_addresses.service_external_ip_range.clone(),
            virtual_ip: flags.virtual_ip,
            max_requests_inflight: flags.max_requests_inflight
                + flags.max_mutating_requests_inflight,
            features: flags.features(),
        }
    }

    /// Whether encryption at rest is configured.
    pub fn encrypts(&self) -> bool {
        self.wants_own_encryption || self.encryption().is_some()
    }

    /// The encryption configuration. A file that cannot be examined counts as present, so that
    /// nothing is written unencrypted.
    fn encryption(&self) -> Option<EncryptionConfig> {
        let managed = EncryptionConfig { file: self.own_encryption.clone(), reload: true };
        self.encryption.clone().or(managed.file.try_exists().unwrap_or(true).then_some(managed))
    }

    /// The file that `--secrets-encryption` still has to create.
    pub fn missing_encryption_file(&self) -> Option<&PathBuf> {
        (self.wants_own_encryption && self.encryption().is_none()).then_some(&self.own_encryption)
    }

    /// The configuration files, which backups include.
    pub fn files(&self) -> Vec<PathBuf> {
        let encryption = self.encryption.as_ref().map(|config| config.file.clone());
        let files = [&encryption, &self.admission_file].into_iter();
        let files = files.chain(self.access.files()).chain(self.audit.files()).flatten();
        let certificates = self.pki.certificates();
        files
            .chain(&certificates)
            .chain(self.pki.token_keys())
            .flat_map(std::path::absolute)
            .collect()
    }

    /// Reads and validates the files.
    pub fn load(
        &self,
        advertise: SocketAddr,
        ranges: &Ranges,
        version: KubernetesVersion,
    ) -> Result<ServerConfig, Fatal> {
        let features = self.features.at(version);
        crate::feature_gates::warn_of_ineffective(features);
        runtime_config::warn_of_unserved(features);

        let tokens = self.pki.token_policy();
        let (access, authentication) = self.access.read(&tokens.issuers)?;
        let (bootstrap, kubelet_address_types) = match &self.pki.existing {
            flags if flags.is_set() => {
                (Scope::Upstream, flags.kubelet_preferred_address_types.clone())
            }
            _ => (Scope::All, Vec::new()),
        };

        let has_gateway = !self.disabled.contains(&AddOn::Gateway);
        let gateway_ports = self.gateway_ports.into_iter().filter(|port| has_gateway && *port != 0);

        let pipeline = Config {
            version: git_version(version),
            tokens,
            bootstrap,
            disabled: self.disabled.clone(),
            kubelet_address_types,
            advertise: advertise.to_string(),
            service_cidrs: ranges.services.clone(),
            node_ports: self.node_ports.clone(),
            gateway_ports: gateway_ports.collect(),
            features,
            verify_signature: knarr_apiserver::verify_signature,
            external_ips: ExternalIps {
                allowed: self.allowed_external_ips.clone(),
                cluster_cidrs: ranges.pods.clone(),
                virtual_ip: self.virtual_ip,
            },
            plugins: self.plugins.clone().map_err(Fatal)?,
            pod_security: admission::pod_security(self.admission_file.as_deref())?,
            assumes_migrations: false,
            access,
        };

        Ok(ServerConfig {
            pipeline,
            audit: self.audit.read()?,
            encryption: self.encryption(),
            authentication,
            max_requests_inflight: self.max_requests_inflight,
            cbor: features.has(Feature::CborServingAndStorage),
            response_compression: features.has(Feature::ApiResponseCompression),
            sites: None,
        })
    }

    /// Reloads the authentication and authorization files when they change.
    pub fn follow(&self, server: Weak<Server>) -> impl Future<Output = ()> + use<> {
        self.access.clone().reload_on_change(self.pki.token_policy().issuers, server)
    }
}
