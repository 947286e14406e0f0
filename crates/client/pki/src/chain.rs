//! Certificate path validation by the rules of Go's `crypto/x509`, which the rest of Kubernetes
//! uses. WebPKI alone differs from them in both directions:
//!
//! - It refuses leaves that `openssl` makes by default: version 1, and self-signed with `CA:TRUE`.
//! - It takes a root for a name and a key, whether or not it is a CA or has expired.
//!
//! Name constraints are not evaluated here: [`Path::needs_webpki`] says when WebPKI has to agree.

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::certificate::{Algorithms, Certificate, Purpose, refusal};

/// Most certificates that a peer may send after its own.
const MAX_INTERMEDIATES: usize = 16;
/// Most signatures that are verified for one peer; Go has the same limit.
const MAX_SIGNATURE_CHECKS: u32 = 100;

/// A valid path from a peer's certificate to a trusted one.
pub(crate) struct Path {
    pub(crate) leaf: Certificate,
    /// Whether the leaf is itself a trusted certificate.
    is_trusted_itself: bool,
    has_name_constraints: bool,
}

impl Path {
    /// Whether WebPKI must accept the chain too: for every leaf that it can parse, and for every
    /// leaf below a CA with name constraints.
    pub(crate) fn needs_webpki(&self) -> bool {
        let is_ordinary = self.leaf.is_v3 && self.leaf.extensions.is_ca != Some(true);
        !self.is_trusted_itself && (is_ordinary || self.has_name_constraints)
    }
}

/// Whether the first certificate of `leaf` bears the signature of a key in `bundle`; both are PEM.
/// This is no validation: names and dates are not checked.
pub fn is_signed_by(leaf: &str, bundle: &str) -> bool {
    let parse = |pem: &str| -> Vec<Certificate> {
        let ders = crate::tls::certificates(pem).unwrap_or_default();
        ders.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
    };
    let leaves = parse(leaf);
    let algorithms = crate::verifier::ALGORITHMS.all;
    let Some(leaf) = leaves.first() else { return false };
    parse(bundle).iter().any(|issuer| leaf.check_signed_by(issuer, algorithms).is_ok())
}

/// What a peer's chain is validated against.
pub(crate) struct Policy<'a> {
    pub(crate) roots: &'a [Certificate],
    pub(crate) purpose: Purpose,
    pub(crate) now: UnixTime,
    pub(crate) algorithms: Algorithms<'a>,
}

impl Policy<'_> {
    /// Finds a valid path. Host names are the caller's to check.
    pub(crate) fn validate(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<Path, CertificateError> {
        if intermediates.len() > MAX_INTERMEDIATES {
            return Err(refusal("the certificate chain is too long"));
        }

        let leaf = Certificate::parse(leaf)?;
        leaf.check(self.purpose, self.now)?;
        if self.roots.iter().any(|root| root.der == leaf.der) {
            return Ok(Path { leaf, is_trusted_itself: true, has_name_constraints: false });
        }

        let parsed = intermediates.iter().filter_map(|der| Certificate::parse(der).ok());
        let intermediates: Vec<Certificate> = parsed.collect();
        let mut search = Search {
            policy: self,
            intermediates: &intermediates,
            checks_left: MAX_SIGNATURE_CHECKS,
        };
        let issuers = search.issuers(&leaf, &[])?;

        let has_name_constraints =
            issuers.iter().any(|issuer| issuer.extensions.has_name_constraints);
        Ok(Path { leaf, is_trusted_itself: false, has_name_constraints })
    }
}

/// A depth-first search for a path.
struct Search<'a> {
    policy: &'a Policy<'a>,
    intermediates: &'a [Certificate],
    checks_left: u32,
}

impl<'a> Search<'a> {
    /// Extends `path`, the intermediates up to and including `child`, to a root.
    fn issuers(
        &mut self,
        child: &Certificate,
        path: &[&'a Certificate],
    ) -> Result<Vec<&'a Certificate>, CertificateError> {
        let is_candidate = |it: &&Certificate| {
            it.subject == child.issuer && path.iter().all(|used| used.der != it.der)
        };

        let mut first_error = None;
        for root in self.policy.roots.iter().filter(is_candidate) {
            match self.check_issuer(root, child, path.len()) {
                Ok(()) => return Ok([path, &[root]].concat()),
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }

        // Unlike a root, an intermediate must say that it is a CA.
        let authorities = self.intermediates.iter().filter(|it| it.extensions.is_ca.is_some());
        for issuer in authorities.filter(is_candidate) {
            let checked = self.check_issuer(issuer, child, path.len());
            match checked.and_then(|()| self.issuers(issuer, &[path, &[issuer]].concat())) {
                Ok(full_path) => return Ok(full_path),
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }

        Err(first_error.unwrap_or(CertificateError::UnknownIssuer))
    }

    fn check_issuer(
        &mut self,
        issuer: &Certificate,
        child: &Certificate,
        intermediates_below: usize,
    ) -> Result<(), CertificateError> {
        let left = self.checks_left.checked_sub(1);
        self.checks_left = left.ok_or_else(|| refusal("too many candidate certificate chains"))?;

        child.check_signed_by(issuer, self.policy.algorithms)?;
        if !issuer.may_sign_certificates() {
            return Err(refusal("the certificate's issuer is not a CA"));
        }
        let limit = issuer.extensions.max_path_length;
        if limit.is_some_and(|limit| intermediates_below > limit as usize) {
            return Err(refusal("the chain is longer than its CA's path length constraint"));
        }

        issuer.check(self.policy.purpose, self.policy.now)
    }
}
