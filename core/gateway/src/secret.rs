//! Certificates, keys and password hashes from Secrets.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_reconcile_core::or_default;
use serde::Deserialize;

use crate::checks::{Redacted, Users};

/// Reads a certificate chain and its key, both PEM. The caller has the cryptography.
pub type ReadKeyPair<C> = fn(&[u8], &[u8]) -> Result<C, String>;

/// Whether a text has a certificate that can be read, PEM; others in it may be damaged.
pub type HasCertificate = fn(&str) -> bool;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RawSecret {
    #[serde(deserialize_with = "or_default")]
    data: BTreeMap<String, String>,
}

/// A TLS Secret's parsed key pair.
#[derive(Debug, PartialEq)]
pub(crate) struct Secret<C>(Result<C, String>);

impl<C: Clone> Secret<C> {
    pub(crate) fn new(raw: RawSecret, read: ReadKeyPair<C>) -> Self {
        let part = |name| {
            raw.data.get(name).and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default()
        };
        Self(read(&part("tls.crt"), &part("tls.key")))
    }

    /// Its certificate and key, or the parse error.
    pub(crate) fn key_pair(&self) -> Result<C, &str> {
        self.0.as_ref().cloned().map_err(String::as_str)
    }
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
}

impl Credentials {
    pub(crate) fn new(raw: &RawSecret, has_certificate: HasCertificate) -> Self {
        let decode = |text: &String| String::from_utf8(STANDARD.decode(text).ok()?).ok();
        let part = |name: &str| raw.data.get(name).and_then(decode);
        let file = part("auth").unwrap_or_default();
        // Reversed, because the first line for a user counts.
        let lines = file.lines().rev().filter(|line| !line.starts_with('#'));
        let user_file = lines.filter_map(|line| {
            let mut fields = line.trim_end().split(':');
            Some((fields.next()?.into(), fields.next()?.into()))
        });
        let short = raw.data.iter().filter(|(_, value)| value.len() <= 256);
        let user_map = short.filter_map(|(user, value)| {
            let hash = decode(value).filter(|hash| hash.starts_with(['$', '{']))?;
            Some((user.as_str().into(), hash.trim_end().into()))
        });
        let identity = part("tls.crt").zip(part("tls.key"));
        Self {
            authorities: part("ca.crt").filter(|text| has_certificate(text)).map(Into::into),
            has_revocation_list: raw.data.get("ca.crl").is_some_and(|list| !list.is_empty()),
            identity: identity.map(|(chain, key)| Redacted([chain.into(), key.into()])),
            user_file: Arc::new(Redacted(user_file.collect())),
            user_map: Arc::new(Redacted(user_map.collect())),
        }
    }
}
