//! TLS to backend endpoints, as configured by a BackendTLSPolicy or by annotations.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex};

use knarr_gateway_core::{AltName, BackendTls, Redacted};
use knarr_os::sync::lock;
use knarr_pki::{Roots, ServerPolicy, client_config_with_policy};
use knarr_x509_core::extension;
use knarr_x509_core::x509::RawCertificate;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, Error};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::keys;
use crate::pool::EndpointStream;

/// A backend's TLS settings, compared by pointer.
#[derive(Clone, Debug)]
pub(crate) struct Trust(pub(crate) Arc<BackendTls>);

impl PartialEq for Trust {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Trust {}

impl Hash for Trust {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

/// A cache of TLS client configurations.
#[derive(Default)]
pub(crate) struct Trusts(Mutex<HashMap<(Trust, bool), Arc<ClientConfig>>>);

impl Trusts {
    /// Performs the TLS handshake with an endpoint.
    pub(crate) async fn connect(
        &self,
        trust: &Trust,
        is_http2: bool,
        address: IpAddr,
        stream: EndpointStream,
    ) -> std::io::Result<TlsStream<EndpointStream>> {
        let name = match &*trust.0.hostname {
            "" => Ok(address.into()),
            name => ServerName::try_from(name.to_owned()),
        };
        let config = self.config(trust, is_http2).map_err(std::io::Error::other)?;
        TlsConnector::from(config).connect(name.map_err(std::io::Error::other)?, stream).await
    }

    fn config(&self, trust: &Trust, is_http2: bool) -> Result<Arc<ClientConfig>, Error> {
        let mut cache = lock(&self.0);
        if let Some(config) = cache.get(&(trust.clone(), is_http2)) {
            return Ok(config.clone());
        }

        // Drop the entries that the router no longer refers to.
        cache.retain(|(trust, _), _| Arc::strong_count(&trust.0) > 1);
        let identity = match &trust.0.identity {
            Some(Redacted([chain, key])) => {
                let pair = keys::read(chain.as_bytes(), key.as_bytes()).map_err(Error::General)?;
                Some(pair.0)
            }
            None => None,
        };
        let mut config = client_config_with_policy(Verifier::new(&trust.0), identity)?;
        config.enable_sni = !trust.0.omits_sni;
        config.alpn_protocols = vec![if is_http2 { b"h2".to_vec() } else { b"http/1.1".to_vec() }];

        let config = Arc::new(config);
        cache.insert((trust.clone(), is_http2), config.clone());
        Ok(config)
    }
}

/// Accepts certificates from the policy's CAs that have one of its names.
#[derive(Debug)]
struct Verifier {
    roots: Roots,
    names: Vec<AltName>,
    accepts_any: bool,
}

impl Verifier {
    fn new(wanted: &BackendTls) -> Self {
        let mut roots = Roots::from_readable(&wanted.authorities);
        if wanted.authorities.is_empty() && !wanted.skips_verification {
            roots = SYSTEM_ROOTS.clone();
        }
        Self { roots, names: wanted.names.clone(), accepts_any: wanted.skips_verification }
    }

    fn verify_name(
        &self,
        certificate: &CertificateDer<'_>,
        parsed: &ParsedCertificate<'_>,
        server_name: &ServerName<'_>,
    ) -> Result<(), Error> {
        if self.names.is_empty() {
            return verify_server_name(parsed, server_name);
        }

        let matches = |name: &AltName| match name {
            AltName::Dns(name) => ServerName::try_from(&**name)
                .is_ok_and(|name| verify_server_name(parsed, &name).is_ok()),
            AltName::Uri(uri) => has_uri(certificate, uri),
        };
        if self.names.iter().any(matches) {
            Ok(())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }
}

static SYSTEM_ROOTS: LazyLock<Roots> = LazyLock::new(|| Roots::from_readable("").with_system());

/// Reads the system's CAs now, for a process that cannot later.
pub(crate) fn load_system_roots() {
    LazyLock::force(&SYSTEM_ROOTS);
}

fn has_uri(certificate: &CertificateDer<'_>, wanted: &str) -> bool {
    let names = RawCertificate::from_der(certificate).and_then(|parsed| parsed.alt_names());
    names.is_some_and(|names| names.contains(&extension::AltName::Uri(wanted.as_bytes())))
}

impl ServerPolicy for Verifier {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        asked: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.accepts_any {
            return Ok(());
        }
        let parsed = self.roots.verify_server_chain(certificate, intermediates, now)?;
        self.verify_name(certificate, &parsed, asked)
    }
}
