//! The kubeconfig file's types. An empty string or collection means that a field is unset.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::codec::{Record, Slot};

/// One kubeconfig file, or several merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// The context that is used without `--context`.
    pub current_context: String,
    /// Clusters by name.
    pub clusters: BTreeMap<String, Cluster>,
    /// Users by name.
    pub users: BTreeMap<String, User>,
    /// Contexts by name.
    pub contexts: BTreeMap<String, Context>,
    /// Deprecated upstream, and only preserved.
    pub preferences: Preferences,
    /// Data of other programs, by name.
    pub extensions: BTreeMap<String, Value>,
}

/// The `preferences` section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preferences {
    /// Has no effect, as upstream.
    pub colors: bool,
    /// Data of other programs, by name.
    pub extensions: BTreeMap<String, Value>,
}

/// The connection settings of an API server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The file that defines the entry; empty for a new one.
    pub origin: String,
    /// The server's URL.
    pub server: String,
    /// The name for SNI and certificate verification, if it is not the URL's host.
    pub tls_server_name: String,
    /// Accepts any server certificate.
    pub insecure_skip_tls_verify: bool,
    /// Path of the CA bundle.
    pub certificate_authority: String,
    /// The CA bundle, PEM.
    pub certificate_authority_data: Vec<u8>,
    /// An `http`, `https` or `socks5` proxy.
    pub proxy_url: String,
    /// Does not ask for compressed responses.
    pub disable_compression: bool,
    /// Data of other programs, by name.
    pub extensions: BTreeMap<String, Value>,
}

/// Credentials, and the identity to impersonate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The file that defines the entry; empty for a new one.
    pub origin: String,
    /// Path of the client certificate.
    pub client_certificate: String,
    /// The client certificate, PEM.
    pub client_certificate_data: Vec<u8>,
    /// Path of the client key.
    pub client_key: String,
    /// The client key, PEM.
    pub client_key_data: Vec<u8>,
    /// A bearer token.
    pub token: String,
    /// Path of a bearer token, which takes precedence over `token`.
    pub token_file: String,
    /// The user to impersonate.
    pub impersonate: String,
    /// The UID to impersonate.
    pub impersonate_uid: String,
    /// The groups to impersonate.
    pub impersonate_groups: Vec<String>,
    /// The extra attributes to impersonate.
    pub impersonate_extra: BTreeMap<String, Vec<String>>,
    /// The user name for basic authentication.
    pub username: String,
    /// The password for basic authentication.
    pub password: String,
    /// A compiled-in provider, the predecessor of `exec`.
    pub auth_provider: Option<AuthProvider>,
    /// A credential plugin.
    pub exec: Option<Exec>,
    /// Data of other programs, by name.
    pub extensions: BTreeMap<String, Value>,
}

/// A cluster, a user and a default namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context {
    /// The file that defines the entry; empty for a new one.
    pub origin: String,
    /// The cluster's name.
    pub cluster: String,
    /// The user's name.
    pub user: String,
    /// The default namespace.
    pub namespace: String,
    /// Data of other programs, by name.
    pub extensions: BTreeMap<String, Value>,
}

/// The `auth-provider` of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthProvider {
    /// The provider's name, such as `oidc`.
    pub name: String,
    /// Its settings.
    pub config: Option<BTreeMap<String, String>>,
}

/// The `exec` credential plugin of a user. A list is written as `null` if it is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exec {
    /// The program: a name in `PATH`, or a path relative to the kubeconfig.
    pub command: String,
    /// Its arguments.
    pub args: Option<Vec<String>>,
    /// Additional environment variables.
    pub env: Option<Vec<(String, String)>>,
    /// The version of `ExecCredential`.
    pub api_version: String,
    /// Shown if the program is missing.
    pub install_hint: String,
    /// Passes the cluster's address and CA to the program.
    pub provide_cluster_info: bool,
    /// `Never`, `IfAvailable` or `Always`.
    pub interactive_mode: String,
}

impl Cluster {
    /// The fields that name files.
    pub(crate) fn files(&mut self) -> Vec<&mut String> {
        vec![&mut self.certificate_authority]
    }
}

impl User {
    /// The fields that name files. A command without a slash is searched in `PATH` instead.
    pub(crate) fn files(&mut self) -> Vec<&mut String> {
        let mut files =
            vec![&mut self.client_certificate, &mut self.client_key, &mut self.token_file];
        let command = self.exec.as_mut().map(|exec| &mut exec.command);
        files.extend(command.filter(|command| command.contains('/')));
        files
    }

    pub(crate) fn has_certificate(&self) -> bool {
        !self.client_certificate.is_empty() || !self.client_certificate_data.is_empty()
    }

    pub(crate) fn has_key(&self) -> bool {
        !self.client_key.is_empty() || !self.client_key_data.is_empty()
    }

    pub(crate) fn has_basic_auth(&self) -> bool {
        !self.username.is_empty() || !self.password.is_empty()
    }

    /// Whether a UID, groups or extra attributes are impersonated without a user.
    pub(crate) fn impersonates_nobody(&self) -> bool {
        let has_attributes = !self.impersonate_uid.is_empty()
            || !self.impersonate_groups.is_empty()
            || !self.impersonate_extra.is_empty();
        has_attributes && self.impersonate.is_empty()
    }
}

impl Record for Preferences {
    const GO_TYPE: &'static str = "Preferences";

    fn slots(&mut self) -> Vec<(&'static str, Slot<'_>)> {
        vec![
            ("colors", Slot::Bool(&mut self.colors)),
            ("extensions", Slot::Extensions(&mut self.extensions)),
        ]
    }
}

impl Record for Cluster {
    const GO_TYPE: &'static str = "Cluster";
    const ALWAYS_WRITTEN: &'static [&'static str] = &["server"];

    fn slots(&mut self) -> Vec<(&'static str, Slot<'_>)> {
        vec![
            ("server", Slot::Text(&mut self.server)),
            ("tls-server-name", Slot::Text(&mut self.tls_server_name)),
            ("insecure-skip-tls-verify", Slot::Bool(&mut self.insecure_skip_tls_verify)),
            ("certificate-authority", Slot::Text(&mut self.certificate_authority)),
            ("certificate-authority-data", Slot::Bytes(&mut self.certificate_authority_data)),
            ("proxy-url", Slot::Text(&mut self.proxy_url)),
            ("disable-compression", Slot::Bool(&mut self.disable_compression)),
            ("extensions", Slot::Extensions(&mut self.extensions)),
        ]
    }
}

impl Record for User {
    const GO_TYPE: &'static str = "AuthInfo";

    fn slots(&mut self) -> Vec<(&'static str, Slot<'_>)> {
        vec![
            ("client-certificate", Slot::Text(&mut self.client_certificate)),
            ("client-certificate-data", Slot::Bytes(&mut self.client_certificate_data)),
            ("client-key", Slot::Text(&mut self.client_key)),
            ("client-key-data", Slot::Bytes(&mut self.client_key_data)),
            ("token", Slot::Text(&mut self.token)),
            ("tokenFile", Slot::Text(&mut self.token_file)),
            ("as", Slot::Text(&mut self.impersonate)),
            ("as-uid", Slot::Text(&mut self.impersonate_uid)),
            ("as-groups", Slot::Texts(&mut self.impersonate_groups)),
            ("as-user-extra", Slot::Extra(&mut self.impersonate_extra)),
            ("username", Slot::Text(&mut self.username)),
            ("password", Slot::Text(&mut self.password)),
            ("auth-provider", Slot::AuthProvider(&mut self.auth_provider)),
            ("exec", Slot::Exec(&mut self.exec)),
            ("extensions", Slot::Extensions(&mut self.extensions)),
        ]
    }
}

impl Record for Context {
    const GO_TYPE: &'static str = "Context";
    const ALWAYS_WRITTEN: &'static [&'static str] = &["cluster", "user"];

    fn slots(&mut self) -> Vec<(&'static str, Slot<'_>)> {
        vec![
            ("cluster", Slot::Text(&mut self.cluster)),
            ("user", Slot::Text(&mut self.user)),
            ("namespace", Slot::Text(&mut self.namespace)),
            ("extensions", Slot::Extensions(&mut self.extensions)),
        ]
    }
}
