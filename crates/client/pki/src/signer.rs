//! Signs the certificate signing requests that the controller manager passes on.

use std::time::Duration;

use rcgen::{Issuer, KeyPair};

use crate::authority::{PkiError, Signed, Usage, set_life, set_usage};
use crate::validity::{Validity, now};

/// The issuers of client certificates and of kubelet serving certificates.
pub struct Signer {
    pub(crate) clients: Issuer<'static, KeyPair>,
    servers: Issuer<'static, KeyPair>,
    /// The end of the CA's validity, in seconds since 1970.
    not_after: i64,
}

impl Signer {
    /// Signs everything under the CA's own name, as upstream does.
    ///
    /// # Errors
    /// The certificate or the key is malformed, or they do not match.
    pub fn of_ca(ca: &Signed) -> Result<Self, PkiError> {
        crate::tls::key_of(ca)?;
        Self::new(ca, &ca.certificate)
    }

    /// `servers` is a certificate with the issuer name of serving certificates.
    pub(crate) fn new(ca: &Signed, servers: &str) -> Result<Self, PkiError> {
        let issuer = |name| Issuer::from_ca_cert_pem(name, KeyPair::from_pem(&ca.key)?);
        Ok(Self {
            clients: issuer(&ca.certificate)?,
            servers: issuer(servers)?,
            not_after: Validity::of(&ca.certificate).map_or(0, |validity| validity.not_after),
        })
    }

    /// Signs a request, PEM in and out. Subject and names are the request's; [`Usage::Server`] is
    /// for kubelets. The certificate does not outlive the CA.
    ///
    /// # Errors
    /// The request is malformed, or the CA has expired.
    pub fn sign(&self, request: &str, usage: Usage, life: Duration) -> Result<String, PkiError> {
        let (mut params, key) = crate::request::parse(request)?;
        let left = u64::try_from(self.not_after - now());
        let left = left.map_err(|_| PkiError::Material("the signing CA has expired".into()))?;
        set_life(&mut params, life.min(Duration::from_secs(left)));
        set_usage(&mut params, usage);
        let issuer = match usage {
            Usage::Server => &self.servers,
            Usage::Client => &self.clients,
        };
        Ok(params.signed_by(&key, issuer)?.pem())
    }
}
