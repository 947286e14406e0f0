//! Reads the parts of certificates (RFC 5280), public keys and signed requests that API validation
//! needs. Signatures are verified by the shell, through [`VerifySignature`].

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::der::{Der, INTEGER, OCTETS, OID, SEQUENCE};

// DER tags (RFC 5280).
const VERSION: u8 = 0xA0;
const ISSUER_UNIQUE_ID: u8 = 0x81;
const SUBJECT_UNIQUE_ID: u8 = 0x82;
const EXTENSIONS: u8 = 0xA3;
const RFC822_NAME: u8 = 0x81;
const DNS_NAME: u8 = 0x82;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

const RSA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
const ECDSA: &[u8] = b"\x2a\x86\x48\xce\x3d\x02\x01";
const ED25519: &[u8] = b"\x2b\x65\x70";
const BASIC_CONSTRAINTS: &[u8] = b"\x55\x1d\x13";
const ALTERNATIVE_NAMES: &[u8] = b"\x55\x1d\x11";
/// Named curves and their sizes in bits.
const CURVES: [(&[u8], usize); 4] = [
    (b"\x2b\x81\x04\x00\x21", 224),
    (b"\x2a\x86\x48\xce\x3d\x03\x01\x07", 256),
    (b"\x2b\x81\x04\x00\x22", 384),
    (b"\x2b\x81\x04\x00\x23", 521),
];
const SCHEMES: [(&[u8], Scheme); 8] = [
    (ED25519, Scheme::Ed25519),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x02", Scheme::Ecdsa(256)),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x03", Scheme::Ecdsa(384)),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x04", Scheme::Ecdsa(512)),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a", Scheme::RsaPss),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0b", Scheme::RsaPkcs1(256)),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0c", Scheme::RsaPkcs1(384)),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0d", Scheme::RsaPkcs1(512)),
];

/// A `SubjectPublicKeyInfo`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublicKey<'a> {
    /// The 32 bytes of an Ed25519 key.
    Ed25519(&'a [u8]),
    /// The size of the NIST curve in bits, and the uncompressed point.
    Ecdsa(usize, &'a [u8]),
    /// The modulus and the exponent, big-endian without leading zeros.
    Rsa(&'a [u8], &'a [u8]),
    /// A key of another algorithm.
    Other,
}

/// A signature algorithm. Numbers are the size of the SHA-2 digest in bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// Pure Ed25519.
    Ed25519,
    /// ECDSA with an ASN.1 signature.
    Ecdsa(u16),
    /// RSASSA-PKCS1-v1_5.
    RsaPkcs1(u16),
    /// RSASSA-PSS with SHA-256 and a salt of any length.
    RsaPss,
}

/// A message with a signature that is not verified yet.
#[derive(Clone, Copy, Debug)]
pub struct Signed<'a> {
    /// The signer's key.
    pub key: PublicKey<'a>,
    /// `None` for an algorithm that is not supported.
    pub scheme: Option<Scheme>,
    /// The signed bytes.
    pub message: &'a [u8],
    /// The signature.
    pub signature: &'a [u8],
}

/// Whether a signature is valid. It must be a pure function.
pub type VerifySignature = fn(&Signed<'_>) -> bool;

/// A certificate. Its signature is not verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate<'a> {
    /// The subject's key.
    pub key: PublicKey<'a>,
    /// The start of its validity in RFC 3339, not checked against the calendar.
    pub not_before: String,
    /// The end of its validity, in the same form.
    pub not_after: String,
    /// Whether the basic constraints mark it as a CA.
    pub is_ca: bool,
    /// The DNS names among its alternative names.
    pub dns_names: Vec<&'a str>,
    /// The e-mail addresses among its alternative names.
    pub emails: Vec<&'a str>,
}

impl<'a> PublicKey<'a> {
    /// Reads the DER form; `None` if it is malformed.
    pub fn from_der(der: &'a [u8]) -> Option<Self> {
        let mut info = Der(Der(der).take_last(SEQUENCE)?);
        let mut algorithm = Der(info.take(SEQUENCE)?);
        let key_bytes = info.bits()?;
        if !info.0.is_empty() {
            return None;
        }

        match algorithm.take(OID)? {
            ED25519 => (key_bytes.len() == 32).then_some(Self::Ed25519(key_bytes)),
            ECDSA => {
                let curve = algorithm.take(OID)?;
                let (_, curve_bits) = CURVES.into_iter().find(|(oid, _)| *oid == curve)?;
                // An uncompressed point: the byte 4, then both coordinates.
                let is_point =
                    key_bytes.len() == 1 + 2 * curve_bits.div_ceil(8) && key_bytes[0] == 4;
                is_point.then_some(Self::Ecdsa(curve_bits, key_bytes))
            }
            RSA => {
                let mut key = Der(Der(key_bytes).take_last(SEQUENCE)?);
                let modulus = positive(key.take(INTEGER)?)?;
                let exponent = positive(key.take_last(INTEGER)?)?;
                (exponent.len() <= 8).then_some(Self::Rsa(modulus, exponent))
            }
            _ => Some(Self::Other),
        }
    }
}

impl<'a> Signed<'a> {
    /// The self-signature of a PKCS#10 request in DER; `None` if the request is malformed.
    pub fn of_request(der: &'a [u8]) -> Option<Self> {
        let (message, algorithm, signature) = envelope(der)?;
        let mut info = Der(Der(message).take(SEQUENCE)?);
        info.take(INTEGER)?;
        info.take(SEQUENCE)?;
        let key = PublicKey::from_der(info.element(SEQUENCE)?)?;
        let scheme = SCHEMES.into_iter().find(|(oid, _)| *oid == algorithm);
        Some(Self { key, scheme: scheme.map(|(_, scheme)| scheme), message, signature })
    }
}

impl<'a> Certificate<'a> {
    /// Reads the DER form; `None` if it is malformed.
    pub fn from_der(der: &'a [u8]) -> Option<Self> {
        let (to_be_signed, ..) = envelope(der)?;
        let mut fields = Der(Der(to_be_signed).take(SEQUENCE)?);
        // Skip the version, serial number, signature algorithm and issuer.
        fields.optional(VERSION);
        for tag in [INTEGER, SEQUENCE, SEQUENCE] {
            fields.take(tag)?;
        }

        let mut validity = Der(fields.take(SEQUENCE)?);
        let not_before = time(validity.next()?)?;
        let not_after = time(validity.next()?)?;

        // Skip the subject.
        fields.take(SEQUENCE)?;
        let key = PublicKey::from_der(fields.element(SEQUENCE)?)?;
        let mut certificate = Self {
            key,
            not_before,
            not_after,
            is_ca: false,
            dns_names: Vec::new(),
            emails: Vec::new(),
        };

        // Skip the unique identifiers of issuer and subject.
        fields.optional(ISSUER_UNIQUE_ID);
        fields.optional(SUBJECT_UNIQUE_ID);
        if !fields.0.is_empty() {
            certificate.read_extensions(Der(fields.take_last(EXTENSIONS)?).take_last(SEQUENCE)?)?;
        }
        Some(certificate)
    }

    fn read_extensions(&mut self, extensions: &'a [u8]) -> Option<()> {
        let mut extensions = Der(extensions);
        let mut seen = alloc::collections::BTreeSet::new();

        while !extensions.0.is_empty() {
            let mut extension = Der(extensions.take(SEQUENCE)?);
            let oid = extension.take(OID)?;
            let is_duplicate = !seen.insert(oid);
            if is_duplicate {
                return None;
            }

            let _is_critical = extension.flag()?;
            let mut value = Der(extension.take(OCTETS)?);

            match oid {
                BASIC_CONSTRAINTS => {
                    let mut constraints = Der(value.take(SEQUENCE)?);
                    self.is_ca = constraints.flag()?;
                    // Skip the path length constraint.
                    constraints.optional(INTEGER);
                    if !constraints.0.is_empty() {
                        return None;
                    }
                }
                ALTERNATIVE_NAMES => self.read_names(Der(value.take(SEQUENCE)?))?,
                _ => {}
            }
        }
        Some(())
    }

    fn read_names(&mut self, mut names: Der<'a>) -> Option<()> {
        let ascii = |name| core::str::from_utf8(name).ok().filter(|name| name.is_ascii());
        while !names.0.is_empty() {
            match names.general_name()? {
                (RFC822_NAME, name) => self.emails.push(ascii(name)?),
                (DNS_NAME, name) => self.dns_names.push(ascii(name)?),
                _ => {}
            }
        }
        Some(())
    }
}

/// The signed part, the OID of the signature's algorithm, and the signature.
fn envelope(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let mut parts = Der(Der(der).take_last(SEQUENCE)?);
    Some((parts.element(SEQUENCE)?, Der(parts.take(SEQUENCE)?).take(OID)?, parts.bits()?))
}

/// The magnitude of a minimally encoded INTEGER above zero.
fn positive(integer: &[u8]) -> Option<&[u8]> {
    match integer {
        [0, 0x80..=0xFF, ..] => Some(&integer[1..]),
        [1..=0x7F, ..] => Some(integer),
        _ => None,
    }
}

/// A UTCTime or GeneralizedTime in RFC 3339.
fn time((tag, value): (u8, &[u8])) -> Option<String> {
    let digits = value.strip_suffix(b"Z").filter(|rest| rest.iter().all(u8::is_ascii_digit))?;
    let digits = core::str::from_utf8(digits).ok()?;
    let (century, digits) = match (tag, digits.len()) {
        (UTC_TIME, 12) => (if digits < "50" { "20" } else { "19" }, digits),
        (GENERALIZED_TIME, 14) => digits.split_at(2),
        _ => return None,
    };
    let [year, month, day, hour, minute, second] =
        [0, 2, 4, 6, 8, 10].map(|at| &digits[at..at + 2]);
    Some(format!("{century}{year}-{month}-{day}T{hour}:{minute}:{second}Z"))
}
