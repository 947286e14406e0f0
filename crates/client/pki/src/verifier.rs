//! The rustls verifiers for servers and clients. They check the certificate chain
//! ([`crate::chain`]), the host name and the handshake signature.

use std::fmt::Debug;
use std::sync::{Arc, LazyLock, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::authority::PkiError;
use crate::certificate::{Certificate, Purpose, refusal};
use crate::chain::{Path, Policy};
use crate::rsa;
use crate::tls::{certificates, material};

pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| default_provider().signature_verification_algorithms);

/// Trusted certificates, in the forms of both validators.
#[derive(Clone, Debug)]
pub struct Roots {
    parsed: Vec<Certificate>,
    webpki: RootCertStore,
}

impl Roots {
    pub(crate) fn empty() -> Self {
        Self { parsed: Vec::new(), webpki: RootCertStore::empty() }
    }

    /// The certificates of a PEM text, at least one.
    pub(crate) fn from_pem(pem: &str) -> Result<Self, PkiError> {
        let mut roots = Self::empty();
        certificates(pem)?.into_iter().try_for_each(|one| roots.add(one)).map_err(material)?;
        match roots.parsed.is_empty() {
            true => Err(material("no CA certificate found in the PEM data")),
            false => Ok(roots),
        }
    }

    /// The certificates of a PEM text that can be read, possibly none.
    pub fn from_readable(pem: &str) -> Self {
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes());
        Self::empty().with_readable(certificates.filter_map(Result::ok))
    }

    fn with_readable<'a>(
        mut self,
        certificates: impl IntoIterator<Item = CertificateDer<'a>>,
    ) -> Self {
        certificates.into_iter().for_each(|der| drop(self.add(der)));
        self
    }

    /// Whether nothing is trusted.
    pub fn is_empty(&self) -> bool {
        self.parsed.is_empty()
    }

    /// A verifier that requires a client certificate of these roots.
    ///
    /// # Errors
    /// There are no roots.
    pub fn client_verifier(self) -> Result<Arc<dyn ClientCertVerifier>, PkiError> {
        Ok(Arc::new(ClientVerifier::new(self, ClientAuth::Required)?))
    }

    pub(crate) fn add(&mut self, der: CertificateDer<'_>) -> Result<(), Error> {
        let mut parsed = Certificate::parse(&der)?;
        // Policy validation starts below the trust anchor (RFC 5280, section 6.1).
        parsed.extensions.has_policy_constraints = false;
        self.webpki.add(der)?;
        self.parsed.push(parsed);
        Ok(())
    }

    /// The same keys, renamed to the subject of the first certificate in `other`.
    pub(crate) fn renamed(mut self, other: &Self) -> Self {
        let parsed = &other.parsed[0];
        let anchor = &other.webpki.roots[0];
        self.parsed.iter_mut().for_each(|root| root.subject.clone_from(&parsed.subject));
        self.webpki.roots.iter_mut().for_each(|root| root.subject = anchor.subject.clone());
        self
    }

    /// Adds the system's roots.
    #[must_use]
    pub fn with_system(self) -> Self {
        self.with_readable(rustls_native_certs::load_native_certs().certs)
    }

    fn path(
        &self,
        (leaf, intermediates): (&CertificateDer<'_>, &[CertificateDer<'_>]),
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<Path, Error> {
        let policy = Policy { roots: &self.parsed, purpose, now, algorithms: ALGORITHMS.all };
        Ok(policy.validate(leaf, intermediates)?)
    }

    /// Checks a server's chain and name.
    pub(crate) fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        verify_server_name(&self.verify_server_chain(leaf, intermediates, now)?, name)
    }

    /// Checks a server's chain. The caller must check the name of the certificate it gets.
    ///
    /// # Errors
    /// The chain is not trusted.
    pub fn verify_server_chain<'a>(
        &self,
        leaf: &'a CertificateDer<'a>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ParsedCertificate<'a>, Error> {
        let path = self.path((leaf, intermediates), Purpose::Server, now)?;
        if !path.leaf.extensions.has_alt_names {
            let reason = "the server's certificate has no subjectAltName (the common name is not \
                          used): issue it again with one";
            return Err(refusal(reason).into());
        }

        let leaf = ParsedCertificate::try_from(leaf)?;
        if path.needs_webpki() {
            let roots = &self.webpki;
            let algorithms = ALGORITHMS.all;
            verify_server_cert_signed_by_trust_anchor(
                &leaf,
                roots,
                intermediates,
                now,
                algorithms,
            )?;
        }
        Ok(leaf)
    }
}

/// Decides which server certificates a client accepts.
pub trait ServerPolicy: Debug + Send + Sync + 'static {
    /// Checks the chain that the server `name` presented. The caller checks the handshake
    /// signature.
    ///
    /// # Errors
    /// The certificate is refused.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error>;
}

/// The policy of a [`crate::Trust`].
#[derive(Debug)]
pub(crate) enum TrustedServers {
    /// Encrypted, not authenticated.
    Any,
    Roots(Roots),
    /// These roots and the system's, which are read at the first handshake.
    WithSystem(Roots, OnceLock<Roots>),
}

impl ServerPolicy for TrustedServers {
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let roots = match self {
            Self::Any => return Ok(()),
            Self::Roots(roots) => roots,
            Self::WithSystem(extra, merged) => merged.get_or_init(|| extra.clone().with_system()),
        };
        roots.verify_server(leaf, intermediates, name, now)
    }
}

/// The methods that rustls's traits for server and client verifiers have in common.
macro_rules! verify_handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signed)
                .map_err(|error| rsa::explain(certificate, error))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signed)
                .map_err(|error| rsa::explain(certificate, error))
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ALGORITHMS.supported_schemes()
        }
    };
}

#[derive(Debug)]
pub(crate) struct ServerVerifier(pub(crate) Box<dyn ServerPolicy>);

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.verify(leaf, intermediates, name, now).map(|()| ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

/// Whether a client has to present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientAuth {
    Optional,
    Required,
}

#[derive(Debug)]
pub(crate) enum ClientVerifier {
    /// See [`any_client_verifier`].
    Any,
    Roots {
        roots: Roots,
        webpki: Arc<dyn ClientCertVerifier>,
        auth: ClientAuth,
    },
}

/// A verifier that requests a client certificate, and accepts none or any whose key the client has.
pub fn any_client_verifier() -> Arc<dyn ClientCertVerifier> {
    Arc::new(ClientVerifier::Any)
}

impl ClientVerifier {
    pub(crate) fn new(roots: Roots, auth: ClientAuth) -> Result<Self, PkiError> {
        let store = roots.webpki.clone().into();
        let provider = default_provider().into();
        let webpki = WebPkiClientVerifier::builder_with_provider(store, provider).build();
        Ok(Self::Roots { roots, webpki: webpki.map_err(material)?, auth })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        matches!(self, Self::Roots { auth: ClientAuth::Required, .. })
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        match self {
            Self::Any => &[],
            Self::Roots { webpki, .. } => webpki.root_hint_subjects(),
        }
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Self::Roots { roots, webpki, .. } = self else {
            return Ok(ClientCertVerified::assertion());
        };
        match roots.path((leaf, intermediates), Purpose::Client, now)?.needs_webpki() {
            true => webpki.verify_client_cert(leaf, intermediates, now),
            false => Ok(ClientCertVerified::assertion()),
        }
    }

    verify_handshake_signatures!();
}

/// As rustls's function of this name, but for certificates of any version.
fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    if ParsedCertificate::try_from(certificate).is_ok() {
        return rustls::crypto::verify_tls12_signature(message, certificate, signed, &ALGORITHMS);
    }
    let of_scheme = ALGORITHMS.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let algorithms = of_scheme.map_or(&[][..], |(_, algorithms)| algorithms);
    Certificate::parse(certificate)?.check_signature(message, signed.signature(), algorithms)?;
    Ok(HandshakeSignatureValid::assertion())
}

/// As rustls's function of this name, but for certificates of any version.
fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    if ParsedCertificate::try_from(certificate).is_ok() {
        return rustls::crypto::verify_tls13_signature(message, certificate, signed, &ALGORITHMS);
    }
    let key = Certificate::parse(certificate)?.public_key_info.into();
    rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS)
}
