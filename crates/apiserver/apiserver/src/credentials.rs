//! The API server's keys and trusted CAs, and the identity of a TLS client.

use std::sync::Arc;

use http::HeaderMap;
use knarr_api_core::{Feature, Features};
use knarr_apiserver_core::{Credential, User};
use knarr_gostd_core::percent;
use knarr_json_core::{Value, json};
use knarr_pki::{Authority, PkiError, Roots, Signed, Trust, Usage};
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;

use crate::token_keys::TokenKeys;

/// Keys, certificates and CA bundles, all PEM.
#[derive(Clone)]
pub struct Credentials {
    /// Verifies client certificates.
    pub client_ca: String,
    /// Verifies kubelets. Without it they are not verified, as upstream.
    pub kubelet_ca: Option<String>,
    /// The client certificate for kubelets.
    pub kubelet_client: Option<Signed>,
    /// The client certificate for aggregated API servers.
    pub front_proxy_client: Option<Signed>,
    /// Verifies front proxies, which name the user in request headers. Empty trusts none.
    pub front_proxy_ca: String,
    /// The common names of front proxies. Empty allows any.
    pub front_proxy_names: Vec<String>,
    /// Sign and verify ServiceAccount tokens.
    pub token_keys: TokenKeys,
}

impl Credentials {
    /// Issues credentials from the cluster's own CA.
    ///
    /// # Errors
    /// The CA's keys are unusable.
    pub fn issue(authority: &Authority) -> Result<Self, PkiError> {
        let name = "kube-apiserver-kubelet-client".to_owned();
        let identity = knarr_pki::Identity { name, ..Default::default() };
        Ok(Self {
            client_ca: authority.for_clients(),
            kubelet_ca: Some(authority.for_nodes()),
            kubelet_client: Some(authority.issue(&identity, Usage::Client)?),
            front_proxy_client: Some(authority.issue_front_proxy()?),
            front_proxy_ca: authority.front_proxy().to_owned(),
            front_proxy_names: vec!["front-proxy-client".to_owned()],
            token_keys: TokenKeys::of_cluster(&authority.token_key())?,
        })
    }

    /// The ConfigMap with the client and front proxy CAs, for aggregated API servers.
    fn config_map(&self) -> Value {
        let mut data = json!({"client-ca-file": self.client_ca});
        if !self.front_proxy_ca.is_empty() {
            data["requestheader-client-ca-file"] = self.front_proxy_ca.clone().into();
            for (key, list) in [
                ("requestheader-allowed-names", json!(self.front_proxy_names)),
                ("requestheader-extra-headers-prefix", json!(["X-Remote-Extra-"])),
                ("requestheader-group-headers", json!(["X-Remote-Group"])),
                ("requestheader-uid-headers", json!(["X-Remote-Uid"])),
                ("requestheader-username-headers", json!(["X-Remote-User"])),
            ] {
                data[key] = list.to_string().into();
            }
        }

        json!({"apiVersion": "v1", "kind": "ConfigMap", "data": data, "metadata":
            {"namespace": "kube-system", "name": "extension-apiserver-authentication"}})
    }
}

/// The part of [`Credentials`] that can be replaced while the server runs, ready for use.
pub(crate) struct PeerTls {
    pub(crate) kubelets: Arc<ClientConfig>,
    pub(crate) front_proxy_client: Option<Signed>,
    pub(crate) config_map: Value,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    front_proxies: Option<Arc<dyn ClientCertVerifier>>,
    front_proxy_names: Vec<String>,
}

impl PeerTls {
    pub(crate) fn new(credentials: &Credentials) -> Result<Self, PkiError> {
        let verifier = |ca: &str| {
            (!ca.is_empty()).then(|| Roots::from_readable(ca).client_verifier()).transpose()
        };
        let trust = credentials.kubelet_ca.as_deref().map_or(Trust::Anyone, Trust::Authority);
        Ok(Self {
            kubelets: knarr_pki::client_config(trust, credentials.kubelet_client.as_ref())?,
            front_proxy_client: credentials.front_proxy_client.clone(),
            config_map: credentials.config_map(),
            clients: verifier(&credentials.client_ca)?,
            front_proxies: verifier(&credentials.front_proxy_ca)?,
            front_proxy_names: credentials.front_proxy_names.clone(),
        })
    }

    /// Identifies a client by its certificate. The handshake accepts both the client CA and the
    /// front proxy CA, so the certificate is verified against each again.
    pub(crate) fn identify(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
        features: Features,
    ) -> ClientIdentity {
        let Some((leaf, rest)) = chain.and_then(<[_]>::split_first) else {
            return ClientIdentity::default();
        };
        let is_signed_by = |ca: &Option<Arc<dyn ClientCertVerifier>>| {
            ca.as_ref().is_some_and(|ca| ca.verify_client_cert(leaf, rest, UnixTime::now()).is_ok())
        };

        let subject = knarr_pki::peer_identity(chain);
        let names = &self.front_proxy_names;
        let is_named = subject.as_ref().is_some_and(|(name, _)| names.contains(name));

        let is_front_proxy = (is_named || names.is_empty()) && is_signed_by(&self.front_proxies);
        let user = match subject {
            Some((name, groups)) if is_signed_by(&self.clients) => {
                Some(certificate_credential(leaf, name, groups, features))
            }
            _ => None,
        };
        ClientIdentity { is_front_proxy, user }
    }
}

fn certificate_credential(
    leaf: &CertificateDer<'_>,
    name: String,
    groups: Vec<String>,
    features: Features,
) -> Credential {
    let uid = if features.has(Feature::AllowParsingUserUidFromCertAuth) {
        knarr_pki::user_uid(leaf)
    } else {
        Some(String::new())
    };
    let Some(uid) = uid else { return Credential::Invalid };

    let public_key = knarr_pki::subject_public_key(leaf).unwrap_or_default();
    let public_key = knarr_api_core::node_key::encode(&public_key);
    Credential::Certificate { name, groups, uid, public_key }
}

/// The identity of a verified client certificate.
#[derive(Clone, Default)]
pub(crate) struct ClientIdentity {
    user: Option<Credential>,
    is_front_proxy: bool,
}

impl ClientIdentity {
    /// The request's credential. As upstream, a front proxy's headers take precedence over its
    /// certificate.
    pub(crate) fn credential(&self, headers: &HeaderMap) -> Option<Credential> {
        if self.is_front_proxy
            && let Some(user) = proxied_user(headers)
        {
            return Some(Credential::Proxied(user));
        }
        self.user.clone()
    }
}

fn proxied_user(headers: &HeaderMap) -> Option<User> {
    let first_value = |name: &str| non_empty_values(headers, name).into_iter().next();
    let mut user = User {
        name: first_value("x-remote-user")?,
        uid: first_value("x-remote-uid").unwrap_or_default(),
        groups: non_empty_values(headers, "x-remote-group"),
        ..User::default()
    };

    for name in headers.keys() {
        if let Some(key) = name.as_str().strip_prefix("x-remote-extra-") {
            let values = non_empty_values(headers, name.as_str());
            user.extra.insert(percent::decode(key).into_owned(), values);
        }
    }

    let is_marked = |it: &String| it == "system:authenticated" || it == "system:unauthenticated";
    if user.name != "system:anonymous" && !user.groups.iter().any(is_marked) {
        user.groups.push("system:authenticated".to_owned());
    }
    Some(user)
}

fn non_empty_values(headers: &HeaderMap, name: &str) -> Vec<String> {
    let values = headers.get_all(name).into_iter().filter(|value| !value.is_empty());
    values.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect()
}
