//! TLS certificates: loaded from Secrets and selected by SNI.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use knarr_gateway_core::ClientTls;
use knarr_os::sync::lock;
use knarr_pki::{Roots, any_client_verifier, certified_key};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;

/// A certificate with its key.
#[derive(Clone, Debug)]
pub struct KeyPair(pub(crate) Arc<CertifiedKey>);

impl PartialEq for KeyPair {
    fn eq(&self, other: &Self) -> bool {
        self.0.cert == other.0.cert
    }
}

/// Reads a certificate and its key, PEM.
///
/// # Errors
/// The certificate or key is invalid.
pub fn read(certificate: &[u8], key: &[u8]) -> Result<KeyPair, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate).collect();
    let chain = chain.map_err(|error| format!("tls.crt: {error}"))?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| format!("tls.key: {error}"))?;
    key_pair(chain, key)
}

fn key_pair(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<KeyPair, String> {
    Ok(KeyPair(Arc::new(certified_key(chain, key).map_err(|error| error.to_string())?)))
}

/// Whether a PEM text has a certificate that can be read.
pub fn has_certificate(text: &str) -> bool {
    !Roots::from_readable(text).is_empty()
}

/// The certificate that was chosen for a connection.
#[derive(Debug)]
struct FixedCertificate(Arc<CertifiedKey>);

impl ResolvesServerCert for FixedCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}

/// The client certificate verifier for a Gateway's settings.
fn verifier(clients: &ClientTls) -> Result<Arc<dyn ClientCertVerifier>, String> {
    if !clients.is_required {
        return Ok(any_client_verifier());
    }
    let roots = Roots::from_readable(&clients.authorities);
    roots.client_verifier().map_err(|error| error.to_string())
}

/// The TLS settings of a port.
pub(crate) struct Tls {
    settings: ServerConfig,
    /// The cached configurations with client validation. They do not share sessions.
    validating: Mutex<HashMap<Arc<ClientTls>, ServerConfig>>,
    /// The default certificate, for names without one.
    self_signed: KeyPair,
}

impl Tls {
    pub(crate) fn new() -> Result<Arc<Self>, String> {
        let generated = rcgen::generate_simple_self_signed(["gateway.invalid".to_owned()]);
        let generated = generated.map_err(|error| error.to_string())?;
        let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der()).into();
        let self_signed = key_pair(vec![generated.cert.der().clone()], key)?;
        let settings = settings(&self_signed, WebPkiClientVerifier::no_client_auth())?;
        Ok(Arc::new(Self { settings, validating: Mutex::default(), self_signed }))
    }

    /// The settings for a connection with this certificate, and for these clients.
    ///
    /// # Errors
    /// The clients' authorities cannot be read.
    pub(crate) fn with(
        &self,
        pair: Option<&KeyPair>,
        clients: Option<&Arc<ClientTls>>,
    ) -> Result<Arc<ServerConfig>, String> {
        let mut settings = match clients {
            Some(clients) => self.validating(clients)?,
            None => self.settings.clone(),
        };
        settings.cert_resolver =
            Arc::new(FixedCertificate(pair.unwrap_or(&self.self_signed).0.clone()));
        Ok(Arc::new(settings))
    }

    fn validating(&self, clients: &Arc<ClientTls>) -> Result<ServerConfig, String> {
        let mut known = lock(&self.validating);
        if let Some(settings) = known.get(clients) {
            return Ok(settings.clone());
        }
        // Drop the entries that the router no longer refers to.
        known.retain(|clients, _| Arc::strong_count(clients) > 1);
        let settings = settings(&self.self_signed, verifier(clients)?)?;
        known.insert(clients.clone(), settings.clone());
        Ok(settings)
    }
}

fn settings(
    key_pair: &KeyPair,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, String> {
    let settings = ServerConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let resolver = Arc::new(FixedCertificate(key_pair.0.clone()));
    let mut settings = settings.with_client_cert_verifier(verifier).with_cert_resolver(resolver);
    settings.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(settings)
}
