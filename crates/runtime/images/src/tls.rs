//! The TLS settings for a registry host, and the probe for whether a port speaks TLS at all.

use std::error::Error;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use knarr_pki::{Signed, Trust};
use rustls::ClientConfig;

use crate::hosts::Host;
use crate::registry::RegistryError;

/// The maximum size of a PEM file.
const MAX_PEM: u64 = 4 << 20;

/// Whether servers' certificates are verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    On,
    Off,
}

/// Trusts the system's CAs and the host's own, and presents the host's client certificate.
pub(crate) fn client_config(
    host: &Host,
    verification: Verification,
) -> Result<Arc<ClientConfig>, RegistryError> {
    let bundles = host.ca.iter().map(|file| read(file)).collect::<Result<Vec<_>, _>>()?;
    let bundle = bundles.join("\n");
    let trust = match verification {
        Verification::Off => Trust::Anyone,
        Verification::On if bundles.is_empty() => Trust::System,
        Verification::On => Trust::SystemAnd(&bundle),
    };

    let client = match &host.client {
        Some((crt, key)) => Some(Signed { certificate: read(crt)?, key: read(key)? }),
        None => None,
    };

    knarr_pki::client_config(trust, client.as_ref()).map_err(|error| {
        let files = host.ca.iter().chain(host.client.iter().flat_map(|(crt, key)| [crt, key]));
        let files: Vec<String> = files.map(|file| file.display().to_string()).collect();
        RegistryError::Config(format!("cannot use {}: {error}", files.join(", ")))
    })
}

fn read(file: &Path) -> Result<String, RegistryError> {
    let bytes = read_limited(file, MAX_PEM).map_err(|error| {
        RegistryError::Config(format!("cannot use {}: {error}", file.display()))
    })?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A whole file of at most `limit` bytes.
pub(crate) fn read_limited(file: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match File::open(file)?.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        true => Err(io::Error::other(format!("longer than {limit} bytes"))),
        false => Ok(bytes),
    }
}

/// Whether a handshake failed within TLS, for example on a certificate, and not because the server
/// does not speak TLS.
pub(crate) fn is_tls_failure(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<rustls::Error>() {
        return !matches!(error, rustls::Error::InvalidMessage(_));
    }
    // `io::Error::source` skips the error that it wraps.
    match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().is_some_and(|inner| is_tls_failure(inner)),
        None => error.source().is_some_and(is_tls_failure),
    }
}
