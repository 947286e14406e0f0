//! TLS certificates and keys from Secrets.

use alloc::collections::BTreeMap;
use alloc::string::String;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_reconcile_core::or_default;
use serde::Deserialize;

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

/// What a Secret holds.
#[derive(Debug, PartialEq)]
pub(crate) struct Secret<C>(Result<C, String>);

impl<C: Clone> Secret<C> {
    pub(crate) fn new(raw: RawSecret, read: ReadKeyPair<C>) -> Self {
        let part = |name| {
            raw.data.get(name).and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default()
        };
        Self(read(&part("tls.crt"), &part("tls.key")))
    }

    /// Its certificate and key, or what is wrong with them.
    pub(crate) fn key_pair(&self) -> Result<C, &str> {
        self.0.as_ref().cloned().map_err(String::as_str)
    }
}
