//! TLS to backend endpoints, as configured by a BackendTLSPolicy.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex};

use knarr_gateway_core::{AltName, BackendTls};
use knarr_pki::Roots;
use knarr_sync::lock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// What an endpoint is trusted by; the same while it is the same value of the router's.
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

/// The settings of connections, made once.
#[derive(Default)]
pub(crate) struct Trusts(Mutex<HashMap<(Trust, bool), Arc<ClientConfig>>>);

impl Trusts {
    /// Begins TLS with an endpoint.
    pub(crate) async fn connect(
        &self,
        trust: &Trust,
        is_http2: bool,
        stream: TcpStream,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(trust.0.hostname.to_string());
        let config = self.config(trust, is_http2).map_err(std::io::Error::other)?;
        TlsConnector::from(config).connect(name.map_err(std::io::Error::other)?, stream).await
    }

    fn config(&self, trust: &Trust, is_http2: bool) -> Result<Arc<ClientConfig>, Error> {
        let mut known = lock(&self.0);
        if let Some(config) = known.get(&(trust.clone(), is_http2)) {
            return Ok(config.clone());
        }
        // Those that the router has no more are of no use.
        known.retain(|(trust, _), _| Arc::strong_count(&trust.0) > 1);
        let provider = Arc::new(default_provider());
        let verifier = Verifier::new(&trust.0, provider.clone());
        let config =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = config.with_no_client_auth();
        config.alpn_protocols = vec![if is_http2 { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
        let config = Arc::new(config);
        known.insert((trust.clone(), is_http2), config.clone());
        Ok(config)
    }
}

/// Takes certificates of the policy's authorities that have one of its names.
#[derive(Debug)]
struct Verifier {
    roots: Roots,
    names: Vec<AltName>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    fn new(wanted: &BackendTls, provider: Arc<CryptoProvider>) -> Self {
        let mut roots = Roots::from_readable(&wanted.authorities);
        if wanted.authorities.is_empty() {
            roots = roots.with_system();
        }
        Self { roots, names: wanted.names.clone(), provider }
    }

    fn has_name(
        &self,
        certificate: &CertificateDer<'_>,
        parsed: &ParsedCertificate<'_>,
        asked: &ServerName<'_>,
    ) -> Result<(), Error> {
        if self.names.is_empty() {
            return verify_server_name(parsed, asked);
        }
        let has = |name: &AltName| match name {
            AltName::Dns(name) => ServerName::try_from(&**name)
                .is_ok_and(|name| verify_server_name(parsed, &name).is_ok()),
            AltName::Uri(uri) => has_uri(certificate, uri),
        };
        let is_it = self.names.iter().any(has);
        is_it.then_some(()).ok_or(CertificateError::NotValidForName.into())
    }
}

fn has_uri(certificate: &CertificateDer<'_>, wanted: &str) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.into_iter().flat_map(|names| &names.value.general_names);
    names.into_iter().any(|name| matches!(name, GeneralName::URI(uri) if *uri == wanted))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        asked: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = self.roots.verify_server_chain(certificate, intermediates, now)?;
        self.has_name(certificate, &parsed, asked)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
