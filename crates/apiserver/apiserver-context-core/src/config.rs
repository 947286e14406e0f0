//! The API server's configuration.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::ops::RangeInclusive;

use knarr_api_core::ip::Cidr;
use knarr_api_core::{Features, kubernetes_version};
use knarr_auth_core::{Anonymous, Authorizer};
use knarr_x509_core::x509::VerifySignature;

use crate::add_on::{AddOn, Scope};
use crate::pod_security_config::PodSecurity;

/// The API server's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// `gitVersion` of `/version`.
    pub version: String,
    /// The claims of service account tokens.
    pub tokens: TokenPolicy,
    /// The objects that the server creates.
    pub bootstrap: Scope,
    /// The built-in add-ons that are switched off.
    pub disabled: Vec<AddOn>,
    /// The types of node addresses at which to reach kubelets, the preferred one first; a kubelet's
    /// certificate must have that address. If empty, it is the `InternalIP`, and the certificate
    /// must have the node's name.
    pub kubelet_address_types: Vec<String>,
    /// The address that `/api` names for clients.
    pub advertise: String,
    /// The Service CIDRs, one per family, the primary first.
    pub service_cidrs: Vec<Cidr>,
    /// The node port range.
    pub node_ports: RangeInclusive<u16>,
    /// The gateway's HTTP and HTTPS ports on the nodes; empty without a gateway.
    pub gateway_ports: Vec<u16>,
    /// Restrictions on the `externalIPs` of Services.
    pub external_ips: ExternalIps,
    /// The optional features. [`Views`] must have the same.
    pub features: Features,
    /// Verifies the proof of possession in a PodCertificateRequest.
    pub verify_signature: VerifySignature,
    /// The enabled admission plugins.
    pub plugins: Plugins,
    /// The defaults and exemptions of Pod Security admission.
    pub pod_security: PodSecurity,
    /// Whether admission takes the store as migrated, for a copy that lacks `kube-system`.
    pub assumes_migrations: bool,
    /// Authentication and authorization settings.
    pub access: Access,
}

impl Config {
    /// Whether the built-in resource metrics API is enabled.
    pub fn serves_metrics(&self) -> bool {
        !self.disabled.contains(&AddOn::Metrics)
    }

    /// Whether the gateways' metrics are served as the custom metrics API.
    pub fn serves_gateway_metrics(&self) -> bool {
        self.bootstrap == Scope::All && !self.disabled.contains(&AddOn::Gateway)
    }

    /// Whether KeptVolumes and the kinds of volume snapshots are served without CRDs.
    pub fn serves_local_storage(&self) -> bool {
        self.bootstrap == Scope::All && !self.disabled.contains(&AddOn::LocalStorage)
    }

    /// The defaults, for a server at `advertise`.
    pub fn new(advertise: &str, service_cidrs: Vec<Cidr>) -> Self {
        Self {
            version: concat!("v", kubernetes_version!(short), ".0-knarr").into(),
            tokens: TokenPolicy::new(["https://kubernetes.default.svc".into()].into()),
            bootstrap: Scope::All,
            disabled: Vec::new(),
            kubelet_address_types: Vec::new(),
            advertise: advertise.into(),
            service_cidrs,
            node_ports: 30_000..=32_767,
            gateway_ports: [80, 443].into(),
            features: Features::default(),
            verify_signature: |_| false,
            external_ips: ExternalIps::default(),
            plugins: Plugins::default(),
            pod_security: PodSecurity::default(),
            assumes_migrations: false,
            access: Access::default(),
        }
    }
}

/// Authentication and authorization settings.
#[derive(Clone, Debug)]
pub struct Access {
    /// Whether bootstrap tokens authenticate.
    pub has_bootstrap_tokens: bool,
    /// Where anonymous requests are allowed.
    pub anonymous: Anonymous,
    /// Whether an external token authenticator is configured.
    pub has_other_tokens: bool,
    /// The authorizers, in order.
    pub authorizers: Vec<Authorizer>,
}

impl Default for Access {
    fn default() -> Self {
        Self {
            anonymous: Anonymous::everywhere(true),
            has_bootstrap_tokens: true,
            has_other_tokens: false,
            authorizers: [Authorizer::Node, Authorizer::Rbac].into(),
        }
    }
}

/// The claims of service account tokens.
#[derive(Clone, Debug)]
pub struct TokenPolicy {
    /// The accepted issuers, at least one. New tokens have the first.
    pub issuers: Vec<String>,
    /// The audiences that stand for the API server.
    pub audiences: Vec<String>,
    /// The URL of the public keys, if it is not below the issuer's.
    pub jwks_uri: Option<String>,
    /// Whether the token that is mounted by default works for a year.
    pub extends_expiration: bool,
}

impl TokenPolicy {
    /// Upstream's defaults for these issuers.
    pub fn new(issuers: Vec<String>) -> Self {
        Self { audiences: issuers.clone(), issuers, jwks_uri: None, extends_expiration: true }
    }
}

/// The configuration of the ExternalIPRanger plugin.
#[derive(Clone, Debug, Default)]
pub struct ExternalIps {
    /// The allowed ranges for `externalIPs`; empty allows anything outside the cluster.
    pub allowed: Vec<Cidr>,
    /// The cluster's Pod CIDRs.
    pub cluster_cidrs: Vec<Cidr>,
    /// The address that all API servers share.
    pub virtual_ip: Option<IpAddr>,
}

/// The enabled admission plugins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Plugins {
    /// A bit for each plugin that is not in its default state, in the order of the plugin table.
    pub toggled: u32,
}
