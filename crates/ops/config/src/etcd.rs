//! The etcd flags that knarr implements, with etcd's names and defaults.

mod ignored_flags;
pub mod sources;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use knarr_etcd::{Keepalive, ReloadingTls, TlsFiles, TokenKind};
use knarr_membership::certificates;
use knarr_membership::url::ListenUrl;
use knarr_process::fatal::Fatal;
use knarr_process::logging::LogSettings;
use knarr_process::parse::{duration, duration_or_zero, parse_bool};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};

use crate::etcd::ignored_flags::IgnoredFlags;
use crate::membership::MemberFlags;
use crate::retention::EtcdRetentionFlags;

const SECOND: Duration = Duration::from_secs(1);
/// A Go-style boolean flag: `--switch`, `--switch=true`, `--switch=false`.
const SWITCH: std::ops::RangeInclusive<usize> = 0..=1;

/// The etcd API of a control plane's store.
pub struct EtcdEndpoint {
    /// Empty if the API is disabled.
    pub urls: Vec<ListenUrl>,
    /// Whether writes below `/registry/` are refused.
    pub protects_registry: bool,
}

impl EtcdEndpointFlags {
    pub fn endpoint(&self) -> EtcdEndpoint {
        EtcdEndpoint {
            urls: self.etcd_listen_client_urls.clone(),
            protects_registry: !self.unsafe_registry_writes,
        }
    }
}

impl EtcdTlsFlags {
    pub fn keeper(&self, data: &Path) -> Result<Option<Arc<ReloadingTls>>, Fatal> {
        let files = match (&self.cert_file, &self.key_file) {
            (Some(certificate), Some(key)) => TlsFiles {
                certificate: certificate.clone(),
                key: key.clone(),
                client_ca: self.trusted_ca_file.clone(),
            },
            _ if self.auto_tls => certificates::issue(&data.join("fixtures/client"), "cert", [])?,
            _ => return Ok(None),
        };
        Ok(Some(Arc::new(ReloadingTls::open(files)?)))
    }
}

impl EtcdLimits {
    pub fn tokens(&self) -> Result<TokenKind, Fatal> {
        let mut words = self.auth_token.split(',');
        match words.next() {
            Some("simple") => {
                Ok(TokenKind::Simple { ttl: Duration::from_secs(self.auth_token_ttl) })
            }
            Some("jwt") => {
                parse_jwt_options(words).map_err(|why| Fatal(format!("--auth-token: {why}")))
            }
            _ => Err(Fatal(format!(
                "--auth-token: {:?} must start with simple or jwt",
                self.auth_token
            ))),
        }
    }
}

fn parse_jwt_options<'a>(options: impl Iterator<Item = &'a str>) -> Result<TokenKind, String> {
    let mut algorithm = None;
    let mut public = None;
    let mut private = None;
    let mut ttl = Duration::from_mins(5);

    for option in options {
        let (name, value) =
            option.split_once('=').ok_or_else(|| format!("{option:?} has no value"))?;
        match name {
            "sign-method" => {
                algorithm =
                    Some(value.parse().map_err(|_| format!("unsupported sign-method {value:?}"))?)
            }
            "pub-key" => public = Some(PathBuf::from(value)),
            "priv-key" => private = Some(PathBuf::from(value)),
            "ttl" => ttl = duration(value)?,
            _ => {
                return Err(format!(
                    "unknown option {name:?}: expected sign-method, pub-key, priv-key or ttl"
                ));
            }
        }
    }

    let algorithm = algorithm.ok_or("jwt needs a sign-method, such as RS256")?;
    let public = public.or_else(|| private.clone()).ok_or("jwt needs a pub-key or priv-key")?;
    Ok(TokenKind::Jwt { algorithm, public, private, ttl })
}

impl EtcdFlags {
    pub fn data(&self) -> Result<PathBuf, Fatal> {
        let data = self.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", self.name).into());
        let theirs = data.join("member/snap/db");
        match theirs.exists() {
            false => Ok(data),
            true => Err(Fatal(format!(
                "--data-dir {} contains etcd's data, which knarr cannot use in place: convert it \
                 with `knarr store restore {} --skip-hash-check --data-dir NEW`, and start with \
                 --data-dir NEW",
                data.display(),
                theirs.display()
            ))),
        }
    }
}

/// Flags of `knarr etcd`, with etcd's names and defaults. Each can also be set by a variable
/// (`ETCD_DATA_DIR`) or in a file.
#[derive(Clone, Debug, Args)]
pub struct EtcdFlags {
    /// Human-readable name of this member.
    #[arg(long, default_value = "default")]
    pub name: String,
    /// Data directory [default: NAME.etcd].
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// URLs to listen on for clients: http://, https:// or unix://.
    #[arg(
        long,
        value_name = "URL",
        value_delimiter = ',',
        default_value = "http://localhost:2379"
    )]
    pub listen_client_urls: Vec<ListenUrl>,
    /// Client URLs to advertise [default: --listen-client-urls].
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub advertise_client_urls: Vec<ListenUrl>,
    /// Additional URLs to listen on for HTTP/1 clients.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub listen_client_http_urls: Vec<ListenUrl>,
    /// URLs that serve only /metrics and health checks, without authentication.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub listen_metrics_urls: Vec<ListenUrl>,
    /// Path to a YAML configuration file.
    ///
    /// If set, other flags and ETCD_ variables are ignored.
    #[arg(long, value_name = "FILE")]
    config_file: Option<PathBuf>,
    /// Print the supported etcd version and exit.
    #[arg(long, value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    pub version: bool,
    /// Level of detail of metrics; `extensive` adds gRPC latency histograms.
    #[arg(long, value_enum, value_name = "WORD", default_value_t = MetricsLevel::Basic)]
    pub metrics: MetricsLevel,
    #[command(flatten)]
    pub group: MemberFlags,
    #[command(flatten)]
    pub log: EtcdLogFlags,
    #[command(flatten)]
    pub tls: EtcdTlsFlags,
    #[command(flatten)]
    pub limits: EtcdLimits,
    #[command(flatten)]
    pub connections: EtcdConnectionFlags,
    #[command(flatten)]
    pub retention: EtcdRetentionFlags,
    #[command(flatten)]
    pub ignored: IgnoredFlags,
}

/// The value of `--metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MetricsLevel {
    Basic,
    Extensive,
}

/// Flags for serving a control plane's store through the etcd API.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Storage")]
pub struct EtcdEndpointFlags {
    /// URLs on which to serve the store through the etcd API [default: none].
    ///
    /// For etcdctl and etcd backup tools. https:// uses the certificates in DATA_DIR/pki/etcd and
    /// requires a client certificate of that CA; unix:// admits only the user that runs knarr.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub etcd_listen_client_urls: Vec<ListenUrl>,
    /// Allow etcd clients to write the API server's keys.
    ///
    /// Such writes bypass validation and admission.
    #[arg(long, requires = "etcd_listen_client_urls")]
    pub(crate) unsafe_registry_writes: bool,
}

/// TLS flags of the client listeners.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Client TLS")]
pub struct EtcdTlsFlags {
    /// Server certificate (PEM); reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "key_file")]
    pub(crate) cert_file: Option<PathBuf>,
    /// Private key of --cert-file (PEM).
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub(crate) key_file: Option<PathBuf>,
    /// Require client certificates signed by --trusted-ca-file.
    #[arg(long, requires_if("true", "trusted_ca_file"))]
    #[arg(value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    pub(crate) client_cert_auth: bool,
    /// CA for client certificates (PEM); if set, every client needs one.
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub(crate) trusted_ca_file: Option<PathBuf>,
    /// Oldest TLS version to accept.
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2")]
    #[arg(value_parser = ["TLS1.2", "TLS1.3"])]
    pub tls_min_version: String,
    /// Generate a certificate in DATA_DIR/fixtures/client if --cert-file is not set.
    #[arg(long, value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    pub(crate) auto_tls: bool,
}

/// Request limits and authentication settings.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Limits and authentication")]
pub struct EtcdLimits {
    /// Maximum number of operations in a transaction.
    #[arg(long, default_value_t = 128, value_name = "N")]
    pub max_txn_ops: usize,
    /// Maximum size of a request.
    #[arg(long, default_value_t = 1_572_864, value_name = "BYTES")]
    pub max_request_bytes: usize,
    /// Type of auth tokens: `simple` or `jwt`.
    ///
    /// Example: `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=10m`.
    #[arg(long, default_value = "simple", value_name = "KIND")]
    pub auth_token: String,
    /// Idle time after which a simple token expires.
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    pub auth_token_ttl: u64,
    /// bcrypt cost of password hashes.
    #[arg(
        long, default_value_t = 10, value_name = "N",
        value_parser = clap::value_parser!(u32).range(4..=31)
    )]
    pub bcrypt_cost: u32,
    /// Interval of watch progress notifications.
    #[arg(
        long,
        default_value = "10m",
        value_name = "DURATION",
        value_parser = duration,
        alias = "experimental-watch-progress-notify-interval",
    )]
    pub watch_progress_notify_interval: Duration,
}

/// Per-connection settings.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Connections")]
pub struct EtcdConnectionFlags {
    /// Idle time before the server pings a client.
    #[arg(long, default_value = "2h", value_name = "DURATION", value_parser = duration_or_zero)]
    grpc_keepalive_interval: Duration,
    /// Time to wait for the reply to a ping before closing the connection.
    #[arg(long, default_value = "20s", value_name = "DURATION", value_parser = duration_or_zero)]
    grpc_keepalive_timeout: Duration,
    /// Maximum number of concurrent streams per connection; 0 for no limit.
    #[arg(long, default_value_t = u32::MAX, value_name = "N")]
    max_concurrent_streams: u32,
    /// Serve the JSON gateway at /v3/.
    #[arg(long, value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "true", default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    pub enable_grpc_gateway: bool,
}

impl EtcdConnectionFlags {
    /// If either value is zero, gRPC's defaults apply. The interval is at least one second.
    pub fn keepalive(&self) -> Keepalive {
        match (self.grpc_keepalive_interval, self.grpc_keepalive_timeout) {
            (Duration::ZERO, _) | (_, Duration::ZERO) => Keepalive::default(),
            (interval, timeout) => Keepalive { interval: interval.max(SECOND), timeout },
        }
    }

    pub fn max_streams(&self) -> u32 {
        match self.max_concurrent_streams {
            0 => u32::MAX,
            limit => limit,
        }
    }
}

/// Log level and outputs. The format is the global `--log-format`.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Logging")]
pub struct EtcdLogFlags {
    /// Log level [default: set by -v].
    #[arg(long, value_enum, value_name = "LEVEL")]
    log_level: Option<Level>,
    /// Same as --log-level=debug.
    #[arg(long, hide = true, value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    debug: bool,
    /// Log destinations: stderr, stdout or file paths.
    #[arg(long, value_name = "OUTPUT", value_delimiter = ',', default_value = "default")]
    #[arg(alias = "log-output")]
    log_outputs: Vec<String>,
}

/// etcd's log levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Level {
    Debug,
    Info,
    #[value(alias = "warning")]
    Warn,
    #[value(aliases = ["dpanic", "panic", "fatal"])]
    Error,
}

impl EtcdLogFlags {
    /// Installs the global logger. Fails if a log file cannot be opened.
    pub fn start(&self, settings: &LogSettings) -> Result<(), Fatal> {
        let level = match self.log_level {
            _ if self.debug => LevelFilter::DEBUG,
            None => settings.level(),
            Some(Level::Debug) => LevelFilter::DEBUG,
            Some(Level::Info) => LevelFilter::INFO,
            Some(Level::Warn) => LevelFilter::WARN,
            Some(Level::Error) => LevelFilter::ERROR,
        };

        let outputs = self.log_outputs.iter().map(|output| writer(output));
        let combined =
            outputs.reduce(|combined, next| Ok(BoxMakeWriter::new(combined?.and(next?))));
        settings.log_to(combined.expect("there is a default")?, level);
        Ok(())
    }
}

/// Opens a log destination. Under systemd, standard error is the journal.
fn writer(output: &str) -> Result<BoxMakeWriter, Fatal> {
    Ok(match output {
        "default" | "stderr" | "systemd/journal" => BoxMakeWriter::new(std::io::stderr),
        "stdout" => BoxMakeWriter::new(std::io::stdout),
        path => {
            let file = File::options().create(true).append(true).open(path);
            let bad = |error| Fatal(format!("--log-outputs {path}: {error}"));
            BoxMakeWriter::new(file.map_err(bad)?)
        }
    })
}
