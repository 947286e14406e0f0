//! Signs the certificate signing requests that the controller manager passes on.

use std::time::Duration;

use rcgen::{Issuer, KeyPair, SigningKey as _};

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
        let (mut params, key, organizations) = crate::request::parse(request)?;
        let left = u64::try_from(self.not_after - now());
        let left = left.map_err(|_| PkiError::Material("the signing CA has expired".into()))?;
        set_life(&mut params, life.min(Duration::from_secs(left)));
        set_usage(&mut params, usage);
        let issuer = match usage {
            Usage::Server => &self.servers,
            Usage::Client => &self.clients,
        };

        let certificate = params.signed_by(&key, issuer)?;
        if organizations.len() < 2 {
            return Ok(certificate.pem());
        }
        let der = with_organizations(certificate.der(), &organizations, issuer.key())?;
        Ok(crate::pinned::pem(&der))
    }
}

/// Gives a certificate that has the last of the `organizations` all of them, and signs it again.
/// rcgen writes only one attribute of each type.
fn with_organizations(
    certificate: &[u8],
    organizations: &[String],
    key: &KeyPair,
) -> Result<Vec<u8>, PkiError> {
    /// Its place in the TBSCertificate of RFC 5280.
    const SUBJECT: usize = 5;

    let [signed, algorithm, _] = &elements(certificate)[..] else {
        unreachable!("a certificate has three elements")
    };
    let mut fields = elements(signed);

    let all = Vec::from_iter(organizations.iter().map(|name| organization(name)));
    let expand = |rdn: Vec<u8>| if all.last() == Some(&rdn) { all.clone() } else { vec![rdn] };
    let subject = Vec::from_iter(elements(&fields[SUBJECT]).into_iter().flat_map(expand));
    fields[SUBJECT] = sequence(&subject);

    let signed = sequence(&fields);
    let signature = key.sign(&signed)?;
    let bits = yasna::construct_der(|out| out.write_bitvec_bytes(&signature, signature.len() * 8));
    Ok(sequence(&[signed, algorithm.clone(), bits]))
}

/// The relative distinguished name `O=name`, as rcgen encodes it.
fn organization(name: &str) -> Vec<u8> {
    let oid = yasna::construct_der(|out| out.write_oid(&vec![2, 5, 4, 10].into()));
    let value = yasna::construct_der(|out| out.write_utf8_string(name));
    let attribute = sequence(&[oid, value]);
    yasna::construct_der(|out| out.write_set_of(|set| set.next().write_der(&attribute)))
}

fn elements(sequence: &[u8]) -> Vec<Vec<u8>> {
    let read = yasna::parse_der(sequence, |der| der.collect_sequence_of(|it| it.read_der()));
    read.expect("rcgen has written this sequence")
}

fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|out| {
        out.write_sequence(|out| elements.iter().for_each(|it| out.next().write_der(it)));
    })
}
