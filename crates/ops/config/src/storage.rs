//! Flags for the storage backend, encryption at rest and joining a control plane.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use knarr_apiserver::EncryptionConfig;
use knarr_membership::group::MemberConfig;
use knarr_membership::server_token::{self, KeyScope};
use knarr_membership::token::TokenSource;
use knarr_process::fatal::Fatal;
use knarr_process::parse::duration;
use knarr_store::StoreConfig;
use knarr_store::external::Tls;
use tracing::warn;

use crate::membership::MemberFlags;
use crate::retention::RetentionFlags;

/// Flags for the storage backend, encryption at rest and joining a control plane.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Storage")]
pub struct StorageFlags {
    /// Client URLs of an external etcd, instead of the embedded store.
    ///
    /// Several servers may share it; they need the same DATA_DIR/pki.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    #[arg(conflicts_with = "etcd_listen_client_urls")]
    pub etcd_servers: Vec<String>,
    /// CA certificate to verify etcd with [default: the system's CAs].
    #[arg(long, value_name = "FILE", requires = "etcd_servers")]
    pub(crate) etcd_cafile: Option<PathBuf>,
    /// Client certificate for etcd.
    #[arg(long, value_name = "FILE", requires = "etcd_keyfile", requires = "etcd_servers")]
    pub(crate) etcd_certfile: Option<PathBuf>,
    /// Private key of --etcd-certfile.
    #[arg(long, value_name = "FILE", requires = "etcd_certfile")]
    pub(crate) etcd_keyfile: Option<PathBuf>,
    /// Prefix of all keys in etcd.
    #[arg(long, default_value = "/registry", value_name = "PREFIX")]
    pub(crate) etcd_prefix: String,
    /// Interval of etcd compaction; 0 disables it.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = duration_or_never)]
    pub(crate) etcd_compaction_interval: Duration,
    /// Encrypt Secrets at rest, with a key that knarr creates in DATA_DIR/pki/encryption.json.
    ///
    /// Once that file exists, it is used without this flag too.
    #[arg(long, conflicts_with = "encryption_provider_config")]
    pub(crate) secrets_encryption: bool,
    /// Path to an `EncryptionConfiguration` for encryption at rest.
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Reload --encryption-provider-config when it changes.
    #[arg(long, requires = "encryption_provider_config")]
    encryption_provider_config_automatic_reload: bool,
    /// URLs of existing servers to join, for a highly available control plane.
    ///
    /// This server receives the cluster's keys and becomes a member of the Raft group.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["etcd_servers", "initial_cluster"])]
    #[arg(help_heading = "High availability")]
    pub join: Vec<String>,
    /// Server token for --join.
    ///
    /// Other users can read command lines: prefer --token-file.
    #[arg(long, value_name = "TOKEN", requires = "join")]
    #[arg(help_heading = "High availability")]
    token: Option<String>,
    /// Path to a file with the server token for --join.
    ///
    /// Copy DATA_DIR/server-token from an existing server, or use the output of `knarr token create
    /// --role server`. Needed only for the first start.
    #[arg(long, value_name = "FILE", requires = "join", conflicts_with = "token")]
    #[arg(help_heading = "High availability")]
    pub(super) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub group: MemberFlags,
}

impl StorageFlags {
    pub fn is_witness(&self) -> bool {
        self.group.witness
    }

    pub fn config(&self, retention: &RetentionFlags) -> Backend {
        if self.etcd_servers.is_empty() {
            let store = retention.apply_to(StoreConfig::default());
            return Backend::Embedded { store, membership: self.membership() };
        }
        let client = self.etcd_certfile.clone().zip(self.etcd_keyfile.clone());
        Backend::Etcd(ExternalEtcd {
            endpoints: self.etcd_servers.clone(),
            tls: Tls { authority: self.etcd_cafile.clone(), client },
            prefix: self.etcd_prefix.clone(),
            compaction_interval: self.etcd_compaction_interval,
        })
    }

    pub fn membership(&self) -> Membership {
        Membership {
            member: self.group.config().map_err(|Fatal(why)| why),
            has_peer_urls: self.group.has_peer_urls(),
            join: self.join.clone(),
            token: TokenSource { text: self.token.clone(), file: self.token_file.clone() },
        }
    }

    /// The listen and advertise peer URLs.
    pub fn peer_urls(&self) -> impl Iterator<Item = String> {
        let listened = self.group.listen_urls().into_iter().map(|url| url.to_string());
        listened.chain(self.group.advertised_urls())
    }

    /// Sets the site, so that the store starts a group or resumes its own.
    pub fn begin_group(&mut self, site: &str) {
        site.clone_into(&mut self.group.site);
    }

    /// Sets the site, and the server and token to join with.
    pub fn join_group(&mut self, site: &str, server: String, token: String) {
        site.clone_into(&mut self.group.site);
        (self.join, self.token, self.token_file) = (vec![server], Some(token), None);
    }

    /// `None` without encryption at rest.
    pub fn encryption(&self) -> Option<EncryptionConfig> {
        let reload = self.encryption_provider_config_automatic_reload;
        self.encryption_provider_config.clone().map(|file| EncryptionConfig { file, reload })
    }
}

/// The `EncryptionConfiguration` of `--secrets-encryption`. It is among the keys that backups hold
/// and that joining servers receive.
pub fn own_encryption_file(data_dir: &Path) -> PathBuf {
    knarr_os::paths::pki(data_dir).join("encryption.json")
}

/// A control plane's storage backend.
pub enum Backend {
    /// The store in the data directory. `store` has no identity yet.
    Embedded {
        store: StoreConfig,
        membership: Membership,
    },
    Etcd(ExternalEtcd),
}

impl Backend {
    /// The URLs of an external etcd; empty for the embedded store.
    pub fn etcd_servers(&self) -> &[String] {
        match self {
            Self::Embedded { .. } => &[],
            Self::Etcd(etcd) => &etcd.endpoints,
        }
    }
}

/// The connection to an external etcd.
pub struct ExternalEtcd {
    pub endpoints: Vec<String>,
    pub tls: Tls,
    pub prefix: String,
    /// Zero disables compaction.
    pub compaction_interval: Duration,
}

/// A server's Raft membership, and the servers through which it joins.
pub struct Membership {
    /// An error is reported when the store opens, after the checks of the data directory.
    member: Result<MemberConfig, String>,
    has_peer_urls: bool,
    join: Vec<String>,
    token: TokenSource,
}

impl Membership {
    /// The member's configuration, without default peer URLs or the result of a join.
    pub fn configured(&self) -> Result<MemberConfig, Fatal> {
        self.member.clone().map_err(Fatal)
    }

    /// Whether `--join` is set.
    pub fn joins(&self) -> bool {
        !self.join.is_empty()
    }

    /// The member's complete configuration. With `--join`, first fetches the `missing` keys and the
    /// member list.
    pub async fn resolve(
        &self,
        data: &Path,
        address: IpAddr,
        missing: Option<KeyScope>,
    ) -> Result<MemberConfig, Fatal> {
        let mut group = self.configured()?;
        let configured = group.listen_peer_urls.clone();
        group.default_peer_urls(address);
        if self.has_peer_urls && group.listen_peer_urls != configured {
            warn!(
                "a server cannot use the peer URL http://localhost:2380; using {} instead",
                group.initial_advertise_peer_urls.join(",")
            );
        }

        if self.joins()
            && let Some(wanted) = missing
        {
            group.join_members(&server_token::join(&self.join, &self.token, data, wanted).await?);
        }
        Ok(group)
    }
}

fn duration_or_never(text: &str) -> Result<Duration, String> {
    if ["0", "0s"].contains(&text) { Ok(Duration::ZERO) } else { duration(text) }
}
