//! Flags shared by the standalone controller manager and scheduler.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use knarr_process::fatal::Fatal;

use crate::feature_gates::FeatureGates;
use crate::leader_election::LeaderElectionFlags;
use crate::monitoring::{InUse, ListenAddress, MetricsAccess};
use crate::pki::{read_ca, read_pair};
use crate::tls::TlsFlags;

/// Flags shared by the standalone controller manager and scheduler.
#[derive(Clone, Debug, Args)]
pub struct ComponentFlags {
    /// Path to the kubeconfig file [default: the Pod's ServiceAccount].
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    pub health: HealthFlags,
    #[command(flatten)]
    pub feature_gates: FeatureGates,
    #[command(flatten)]
    pub tls: TlsFlags,
    #[command(flatten)]
    pub leader_election: LeaderElectionFlags,
}

/// The address of a component's health and metrics endpoints.
#[derive(Clone, Debug, Args)]
pub struct HealthFlags {
    /// Address to serve health checks and metrics on, over HTTPS and plain HTTP.
    #[arg(long, default_value = "127.0.0.1", value_name = "IP")]
    bind_address: IpAddr,
    /// Port for health checks and metrics; 0 disables them [default: 10257 for the controller
    /// manager, 10259 for the scheduler].
    #[arg(long, value_name = "PORT")]
    health_port: Option<u16>,
    /// Path to the kubeconfig for reviewing the tokens of metrics clients [default: --kubeconfig].
    ///
    /// With it, plain HTTP is not served.
    #[arg(long, value_name = "FILE")]
    authentication_kubeconfig: Option<PathBuf>,
    /// Path to the kubeconfig for authorizing metrics clients; the same file as
    /// --authentication-kubeconfig.
    #[arg(long, value_name = "FILE")]
    authorization_kubeconfig: Option<PathBuf>,
    /// Path to the CA of metrics clients' certificates [default: that of --kubeconfig].
    #[arg(long, value_name = "FILE")]
    client_ca_file: Option<PathBuf>,
    /// Path to the serving certificate [default: a self-signed one].
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    /// Path to the key of --tls-cert-file.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
}

impl HealthFlags {
    /// Reads the files. `cluster_ca` is the default CA of client certificates.
    pub fn access(&self, cluster_ca: String) -> Result<MetricsAccess, Fatal> {
        let reviewer = match (&self.authentication_kubeconfig, &self.authorization_kubeconfig) {
            (Some(authentication), Some(authorization)) if authentication != authorization => {
                let flags = "--authentication-kubeconfig and --authorization-kubeconfig";
                return Err(Fatal(format!("{flags} must name the same file")));
            }
            (authentication, authorization) => authentication.as_ref().or(authorization.as_ref()),
        };

        let certificate = &self.tls_cert_file;
        let key = &self.tls_private_key_file;
        Ok(MetricsAccess {
            ca: read_ca("client-ca-file", self.client_ca_file.as_deref())?.unwrap_or(cluster_ca),
            serving: read_pair("tls-cert-file", certificate.as_deref(), key.as_deref())?,
            reviewer: reviewer.cloned(),
            allows_plain_http: reviewer.is_none(),
        })
    }

    /// The listen address, with `default_port` unless `--health-port` is set.
    pub fn address(&self, default_port: u16) -> ListenAddress {
        let address = SocketAddr::new(self.bind_address, self.health_port.unwrap_or(default_port));
        let is_default = self.health_port.is_none() && self.bind_address.is_loopback();
        let fail = InUse::Fail("--bind-address or --health-port");
        ListenAddress { address, if_in_use: if is_default { InUse::Wait } else { fail } }
    }
}
