//! Certificates, keys and password hashes from Secrets.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::pem;
use knarr_reconcile_core::or_default;
use knarr_x509_core::x509::Certificate;
use serde::Deserialize;

use crate::checks::{PasswordHash, Redacted, Users};
use crate::host::hostname;

/// Reads a certificate chain and its key, both PEM. The caller has the cryptography.
pub type ReadKeyPair<C> = fn(&[u8], &[u8]) -> Result<C, String>;

/// Whether a text has a certificate that can be read, PEM; others in it may be damaged.
pub type HasCertificate = fn(&str) -> bool;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RawSecret {
    #[serde(rename = "type")]
    kind: String,
    #[serde(deserialize_with = "or_default")]
    data: BTreeMap<String, String>,
}

/// A TLS Secret's parsed key pair.
#[derive(Debug, PartialEq)]
pub(crate) struct Secret<C> {
    key_pair: Result<C, String>,
    /// The certificate's DNS names.
    names: BTreeSet<Box<str>>,
}

impl<C: Clone> Secret<C> {
    pub(crate) fn new(raw: RawSecret, read: ReadKeyPair<C>) -> Self {
        let part = |name| {
            raw.data.get(name).and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default()
        };
        let chain = part("tls.crt");
        let names = dns_names(&String::from_utf8_lossy(&chain)).unwrap_or_default();
        Self { key_pair: read(&chain, &part("tls.key")), names }
    }

    /// Its certificate and key, or the parse error.
    pub(crate) fn key_pair(&self) -> Result<C, &str> {
        self.key_pair.as_ref().cloned().map_err(String::as_str)
    }

    /// Whether the certificate is valid for a hostname. A wildcard matches one label.
    pub(crate) fn is_for(&self, host: &str) -> bool {
        self.names.contains(host)
            || host.find('.').is_some_and(|at| self.names.contains(&host[at..]))
    }
}

fn dns_names(chain: &str) -> Option<BTreeSet<Box<str>>> {
    let leaf = pem::blocks(chain).into_iter().find(|block| block.label == pem::CERTIFICATE)?;
    Some(Certificate::from_der(&leaf.der)?.dns_names.into_iter().map(hostname).collect())
}

/// The users and hashes of an htpasswd file.
fn htpasswd(file: &str) -> impl DoubleEndedIterator<Item = (Box<str>, Box<str>)> {
    file.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let mut fields = line.trim_end().split(':');
        Some((fields.next()?.into(), fields.next()?.into()))
    })
}

fn decode(text: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(text).ok()?).ok()
}

/// The users for Traefik: one with a plain password, or an htpasswd file in the only key.
fn traefik_users(raw: &RawSecret) -> Option<BTreeMap<Box<str>, Box<str>>> {
    if raw.kind == "kubernetes.io/basic-auth" {
        let [user, password] = ["username", "password"].map(|key| decode(raw.data.get(key)?));
        return Some([(user?.into(), format!("{{PLAIN}}{}", password?).into())].into());
    }
    let file = decode(raw.data.values().next().filter(|_| raw.data.len() == 1)?)?;
    Some(htpasswd(&file).filter(|(_, hash)| PasswordHash::parse(hash).is_some()).collect())
}

/// The parts of a Secret of any type that annotations can use. Other data is not kept.
#[derive(Debug, PartialEq)]
pub(crate) struct Credentials {
    /// `ca.crt`, if it has a certificate.
    pub(crate) authorities: Option<Arc<str>>,
    /// Whether it has `ca.crl`.
    pub(crate) has_revocation_list: bool,
    /// `tls.crt` and `tls.key`.
    pub(crate) identity: Option<Redacted<[Arc<str>; 2]>>,
    /// The htpasswd file in `auth`.
    pub(crate) user_file: Arc<Users>,
    /// The keys whose values look like password hashes.
    pub(crate) user_map: Arc<Users>,
    /// The users for a Middleware.
    pub(crate) traefik_users: Arc<Users>,
}

impl Credentials {
    pub(crate) fn new(raw: &RawSecret, has_certificate: HasCertificate) -> Self {
        let field = |name: &str| decode(raw.data.get(name)?);
        let file = field("auth").unwrap_or_default();
        // Reversed, because the first line for a user counts.
        let user_file = htpasswd(&file).rev();

        // In the map format, each key is a user and its value a password hash.
        let short_entries = raw.data.iter().filter(|(_, value)| value.len() <= 256);
        let user_map = short_entries.filter_map(|(user, value)| {
            let hash = decode(value).filter(|hash| hash.starts_with(['$', '{']))?;
            Some((user.as_str().into(), hash.trim_end().into()))
        });

        let identity = field("tls.crt").zip(field("tls.key"));
        Self {
            authorities: field("ca.crt").filter(|text| has_certificate(text)).map(Into::into),
            has_revocation_list: raw.data.get("ca.crl").is_some_and(|list| !list.is_empty()),
            identity: identity.map(|(chain, key)| Redacted([chain.into(), key.into()])),
            user_file: Arc::new(Redacted(user_file.collect())),
            user_map: Arc::new(Redacted(user_map.collect())),
            traefik_users: Arc::new(Redacted(traefik_users(raw).unwrap_or_default())),
        }
    }
}
