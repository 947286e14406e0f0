//! The settings of one connection, from a kubeconfig or from a Pod's ServiceAccount.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_gostd_core::{duration, percent};

use crate::error::Error;
use crate::exec::Plugin;
use crate::host::Host;
use crate::model::{AuthProvider, Cluster, Config, Context, User};
use crate::selection::{Overrides, Selection, default_namespace};
use crate::validation::validate;

/// The directory of a Pod's token, CA and namespace.
pub(crate) const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Everything that a connection needs. Certificates and keys are already read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientConfig {
    /// The URL, with its scheme.
    pub server: String,
    /// The CA bundle, PEM; empty for the system's.
    pub ca: String,
    /// The client certificate and its key, PEM.
    pub certificate: Option<(String, String)>,
    /// A bearer token.
    pub token: Option<String>,
    /// The default namespace.
    pub namespace: String,
    /// TLS, proxy and timeout settings.
    pub transport: TransportOptions,
    /// The other credentials, and impersonation.
    pub auth: AuthOptions,
    /// Whether this is a Pod's connection to its own cluster.
    pub is_in_cluster: bool,
    /// Settings that have no effect, for the caller to report.
    pub warnings: Vec<String>,
}

/// Connection settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransportOptions {
    /// The server has no TLS, and gets no credentials.
    pub plaintext: bool,
    /// Accepts any server certificate.
    pub insecure: bool,
    /// The name for SNI and certificate verification, instead of the URL's host.
    pub server_name: Option<String>,
    /// An `http`, `https` or `socks5` proxy.
    pub proxy_url: Option<String>,
    /// Does not ask for compressed responses.
    pub disable_compression: bool,
    /// The time limit of one request.
    pub timeout: Option<Duration>,
}

/// Credentials other than a fixed token or certificate, and impersonation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthOptions {
    /// A file with the bearer token. It is read again periodically, and takes precedence.
    pub token_file: Option<String>,
    /// The `Authorization` header of basic authentication.
    pub basic: Option<String>,
    /// A credential plugin; present only if there are no other credentials.
    pub plugin: Option<Plugin>,
    /// The identity to act as.
    pub impersonation: Option<Impersonation>,
}

/// An identity to act as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Impersonation {
    /// The user's name.
    pub user: String,
    /// The UID; may be empty.
    pub uid: String,
    /// The groups.
    pub groups: Vec<String>,
    /// Extra attributes.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl Impersonation {
    fn of(user: &User) -> Option<Self> {
        (!user.impersonate.is_empty()).then(|| Self {
            user: user.impersonate.clone(),
            uid: user.impersonate_uid.clone(),
            groups: user.impersonate_groups.clone(),
            extra: user.impersonate_extra.clone(),
        })
    }

    /// The request headers. A name may occur several times.
    pub fn headers(&self) -> Vec<(String, &str)> {
        let mut headers = alloc::vec![("Impersonate-User".to_string(), self.user.as_str())];
        if !self.uid.is_empty() {
            headers.push(("Impersonate-Uid".to_string(), self.uid.as_str()));
        }
        headers.extend(self.groups.iter().map(|it| ("Impersonate-Group".to_string(), it.as_str())));
        for (key, values) in &self.extra {
            let name = format!("Impersonate-Extra-{}", percent::encode(key, "!#$&'*+^`|"));
            headers.extend(values.iter().map(|value| (name.clone(), value.as_str())));
        }
        headers
    }
}

/// The connection that a configuration and the flags describe. In a Pod, a configuration that sets
/// nothing falls back to the Pod's ServiceAccount.
pub fn resolve(
    host: &dyn Host,
    config: &Config,
    overrides: &Overrides,
) -> Result<ClientConfig, Error> {
    let selection = Selection::new(config, overrides)?;
    let is_default = |server: &str| {
        overrides.cluster.server.is_empty() && server == with_scheme(&overrides.default_server)
    };

    let resolved = ClientConfig::new(host, &selection, &overrides.timeout);
    let is_unconfigured = match &resolved {
        Ok(config) => is_default(&config.server),
        Err(error) => *error == Error::Empty,
    };
    if is_unconfigured && is_in_cluster(host) {
        // Unlike upstream, which uses localhost:8080, stay in-cluster even with --as or a timeout.
        return ClientConfig::for_pod(host, selection.context, overrides);
    }
    resolved
}

/// The connection of a Pod to its own cluster; [`Error::Empty`] outside a Pod.
pub fn in_cluster(host: &dyn Host) -> Result<ClientConfig, Error> {
    resolve(host, &Config::default(), &Overrides::default())
}

pub(crate) fn is_in_cluster(host: &dyn Host) -> bool {
    service_url(host).is_some() && host.kind(&format!("{SERVICE_ACCOUNT}/token")).is_ok()
}

fn service_url(host: &dyn Host) -> Option<String> {
    let address = host.variable("KUBERNETES_SERVICE_HOST")?;
    let port = host.variable("KUBERNETES_SERVICE_PORT")?;
    Some(match address.contains(':') {
        true => format!("https://[{address}]:{port}"),
        false => format!("https://{address}:{port}"),
    })
}

impl ClientConfig {
    pub(crate) fn new(
        host: &dyn Host,
        selection: &Selection,
        timeout: &str,
    ) -> Result<Self, Error> {
        validate(host, selection)?;
        let Selection { cluster, user, context, .. } = selection;

        let mut config = Self {
            server: with_scheme(&cluster.server),
            namespace: default_namespace(host, context),
            ..Self::default()
        };
        config.transport.proxy_url = non_empty(&cluster.proxy_url);
        config.transport.disable_compression = cluster.disable_compression;
        config.transport.timeout = parse_timeout(timeout)?;
        config.auth.impersonation = Impersonation::of(user);

        config.transport.plaintext = config.server.to_lowercase().starts_with("http://");
        if !config.transport.plaintext {
            config.add_trust(host, cluster)?;
            config.add_credentials(host, user, cluster)?;
        } else if has_static_credentials(user) || user.exec.is_some() {
            config.warnings.push("credentials are not sent to a server without TLS".to_string());
        }

        Ok(config)
    }

    fn for_pod(host: &dyn Host, context: Context, overrides: &Overrides) -> Result<Self, Error> {
        let mut cluster = overrides.cluster.clone();
        let mut user = overrides.user.clone();
        cluster.server = service_url(host).unwrap_or_default();

        let ca_file = format!("{SERVICE_ACCOUNT}/ca.crt");
        let has_trust = cluster.insecure_skip_tls_verify
            || !cluster.certificate_authority.is_empty()
            || !cluster.certificate_authority_data.is_empty();
        if !has_trust && host.kind(&ca_file).is_ok() {
            cluster.certificate_authority = ca_file;
        }

        if !has_static_credentials(&user) {
            user.token_file = format!("{SERVICE_ACCOUNT}/token");
        }

        let selection = Selection { missing_context: None, context, cluster, user };
        Ok(Self { is_in_cluster: true, ..Self::new(host, &selection, &overrides.timeout)? })
    }

    /// Whether there are no credentials. kubectl then asks for a password, if the server has TLS.
    pub fn is_anonymous(&self) -> bool {
        let AuthOptions { basic, plugin, .. } = &self.auth;
        self.certificate.is_none() && self.token.is_none() && basic.is_none() && plugin.is_none()
    }

    fn add_trust(&mut self, host: &dyn Host, cluster: &Cluster) -> Result<(), Error> {
        self.ca = pem(host, &cluster.certificate_authority, &cluster.certificate_authority_data)?;
        self.transport.insecure = cluster.insecure_skip_tls_verify;
        self.transport.server_name = non_empty(&cluster.tls_server_name);
        let why = if self.transport.insecure && !self.ca.is_empty() {
            "specifying a root certificates file with the insecure flag is not allowed"
        } else if self.ca.is_empty() && !cluster.certificate_authority.is_empty() {
            // An empty CA bundle must not fall back to the system's roots.
            "unable to load root certificates: no valid certificate authority data seen"
        } else {
            return Ok(());
        };
        Err(why.to_string().into())
    }

    fn add_credentials(
        &mut self,
        host: &dyn Host,
        user: &User,
        cluster: &Cluster,
    ) -> Result<(), Error> {
        if user.has_certificate() {
            let certificate = pem(host, &user.client_certificate, &user.client_certificate_data)?;
            let key = pem(host, &user.client_key, &user.client_key_data)?;
            self.certificate = Some((certificate, key));
        }

        self.token = non_empty(&user.token);
        self.auth.token_file = non_empty(&user.token_file);
        if self.token.is_none() && !user.token_file.is_empty() {
            let token = non_empty(pem(host, &user.token_file, &[])?.trim());
            let message = || format!("read empty token from file {:?}", user.token_file);
            self.token = Some(token.ok_or_else(message)?);
        }

        if user.has_basic_auth() && self.token.is_some() {
            let message = "username/password or bearer token may be set, but not both";
            return Err(message.to_string().into());
        } else if user.has_basic_auth() {
            let pair = STANDARD.encode(format!("{}:{}", user.username, user.password));
            self.auth.basic = Some(format!("Basic {pair}"));
        }

        if let Some(provider) = &user.auth_provider {
            self.add_provider(provider)?;
        }
        // Any other credential takes precedence over the exec plugin.
        if let Some(exec) = &user.exec
            && self.is_anonymous()
        {
            self.auth.plugin = Some(Plugin::new(exec, cluster, &self.ca)?);
        }

        Ok(())
    }

    /// Applies an `auth-provider`. Upstream supports only `oidc` now.
    fn add_provider(&mut self, provider: &AuthProvider) -> Result<(), Error> {
        if provider.name != "oidc" {
            return Err(format!("no Auth Provider found for name {:?}", provider.name).into());
        }
        let remedy = "use an exec credential plugin such as kubelogin";
        let token = provider.config.as_ref().and_then(|config| config.get("id-token"));
        if self.token.is_none() {
            let why = || format!("the oidc auth provider has no id-token; {remedy}");
            self.token = Some(token.cloned().ok_or_else(why)?);
            self.warnings.push(format!("the oidc id-token is not refreshed; {remedy}"));
        }
        Ok(())
    }
}

pub(crate) fn has_static_credentials(user: &User) -> bool {
    let has_token = !user.token.is_empty() || !user.token_file.is_empty();
    has_token || user.has_certificate() || user.has_basic_auth()
}

/// Embedded data, or else the contents of a file.
fn pem(host: &dyn Host, file: &str, data: &[u8]) -> Result<String, String> {
    if file.is_empty() {
        return Ok(String::from_utf8_lossy(data).into_owned());
    }
    let bytes = host.read(file).map_err(|error| error.reading(file))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A server without a scheme is plain HTTP, as upstream. A query or fragment is dropped.
fn with_scheme(server: &str) -> String {
    let server = server.split(['?', '#']).next().unwrap_or(server);
    if server.contains("://") { server.to_string() } else { format!("http://{server}") }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_string())
}

/// Whole seconds or a Go duration. Zero and less mean no limit.
fn parse_timeout(text: &str) -> Result<Option<Duration>, String> {
    let nanos = || duration::parse_nanos(text).map(|it| Duration::from_nanos(it.max(0) as u64));
    match text.parse().ok().map(Duration::from_secs).or_else(nanos) {
        Some(timeout) => Ok(Some(timeout).filter(|timeout| !timeout.is_zero())),
        None if text.is_empty() => Ok(None),
        None => Err("Invalid timeout value. Timeout must be a single integer in seconds, or an \
                     integer followed by a corresponding time unit (e.g. 1s | 2m | 3h)"
            .to_string()),
    }
}
