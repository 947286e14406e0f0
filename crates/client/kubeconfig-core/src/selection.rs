//! Selects the context, cluster and user, and applies the command line's overrides to them.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};

use crate::client_config::{SERVICE_ACCOUNT, is_in_cluster};
use crate::codec::overlay;
use crate::error::Error;
use crate::host::Host;
use crate::model::{Cluster, Config, Context, User};
use crate::validation::validate;

/// Overrides from the global flags. Unset fields change nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// `--context`.
    pub current_context: String,
    /// `--cluster`, `--user` and `--namespace`.
    pub context: Context,
    /// `--server` and the TLS flags.
    pub cluster: Cluster,
    /// The flags for credentials and impersonation.
    pub user: User,
    /// `--request-timeout`.
    pub timeout: String,
    /// The server of a cluster that names none. kubectl has one; components do not.
    pub default_server: String,
}

/// The entries in use, after overrides.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    /// The name of the current context, if no such context exists.
    pub(crate) missing_context: Option<String>,
    pub(crate) context: Context,
    pub(crate) cluster: Cluster,
    pub(crate) user: User,
}

impl Selection {
    /// Selects the entries. One that a flag names must exist.
    pub(crate) fn new(config: &Config, overrides: &Overrides) -> Result<Self, Error> {
        let required = |flag: &String, what: &str, exists: bool| match flag.is_empty() || exists {
            true => Ok(()),
            false => Err(Error::Other(format!("{what} {flag:?} does not exist"))),
        };
        let context = &overrides.current_context;
        let names = &overrides.context;
        required(&names.user, "auth info", config.users.contains_key(&names.user))?;
        required(context, "context", config.contexts.contains_key(context))?;
        required(&names.cluster, "cluster", config.clusters.contains_key(&names.cluster))?;
        Ok(Self::unchecked(config, overrides))
    }

    fn unchecked(config: &Config, overrides: &Overrides) -> Self {
        let name = match overrides.current_context.as_str() {
            "" => config.current_context.as_str(),
            name => name,
        };
        let is_missing = !name.is_empty() && !config.contexts.contains_key(name);

        let mut context = entry(&config.contexts, name);
        overlay(&mut context, &overrides.context);

        Self {
            missing_context: is_missing.then(|| name.to_string()),
            cluster: override_cluster(entry(&config.clusters, &context.cluster), overrides),
            user: override_user(entry(&config.users, &context.user), &overrides.user),
            context,
        }
    }
}

fn entry<T: Clone + Default>(entries: &BTreeMap<String, T>, name: &str) -> T {
    entries.get(name).cloned().unwrap_or_default()
}

fn override_cluster(mut cluster: Cluster, overrides: &Overrides) -> Cluster {
    let flags = &overrides.cluster;
    if cluster.server.is_empty() {
        cluster.server.clone_from(&overrides.default_server);
    }

    overlay(&mut cluster, flags);

    // A TLS verification flag replaces all of the file's verification settings.
    if flags.insecure_skip_tls_verify || !flags.certificate_authority.is_empty() {
        cluster.insecure_skip_tls_verify = flags.insecure_skip_tls_verify;
        cluster.certificate_authority.clone_from(&flags.certificate_authority);
        cluster.certificate_authority_data.clear();
    }

    if !flags.server.is_empty() {
        cluster.tls_server_name.clone_from(&flags.tls_server_name);
    }
    cluster
}

fn override_user(mut user: User, flags: &User) -> User {
    if flags.has_key() {
        user.client_key.clear();
        user.client_key_data.clear();
    }
    if flags.has_certificate() {
        user.client_certificate.clear();
        user.client_certificate_data.clear();
    }
    // `--token` overrides `tokenFile`. Upstream lets the file win, and so ignores the flag.
    if !flags.token.is_empty() {
        user.token_file.clear();
    }

    overlay(&mut user, flags);
    user
}

/// The namespace of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// Its name.
    pub name: String,
    /// Whether `--namespace` set it. Objects from files must then be in it.
    pub is_explicit: bool,
}

/// `--namespace`, then the context's namespace, then the Pod's own, then `default`.
pub fn namespace(
    host: &dyn Host,
    config: &Config,
    overrides: &Overrides,
) -> Result<Namespace, Error> {
    if !overrides.context.namespace.is_empty() {
        return Ok(Namespace { name: overrides.context.namespace.clone(), is_explicit: true });
    }

    let cluster = &overrides.context.cluster;
    if !cluster.is_empty() && !config.clusters.contains_key(cluster) {
        return Err(Error::Other(format!("no server found for cluster {cluster:?}")));
    }

    let selection = Selection::unchecked(config, overrides);
    match validate(host, &selection) {
        Err(Error::Empty) if is_in_cluster(host) => {}
        outcome => outcome?,
    }
    Ok(Namespace { name: default_namespace(host, &selection.context), is_explicit: false })
}

pub(crate) fn default_namespace(host: &dyn Host, context: &Context) -> String {
    let of_pod = || {
        let file = host.read(&format!("{SERVICE_ACCOUNT}/namespace")).unwrap_or_default();
        let name = String::from_utf8_lossy(&file).trim().to_string();
        host.variable("POD_NAMESPACE").or(Some(name).filter(|name| !name.is_empty()))
    };
    let of_context = Some(context.namespace.clone()).filter(|name| !name.is_empty());
    let name = of_context.or_else(|| is_in_cluster(host).then(of_pod).flatten());
    name.unwrap_or_else(|| "default".to_string())
}
