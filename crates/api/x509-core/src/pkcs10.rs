//! Reads only the requested identity from a certificate signing request (PKCS#10, RFC 2986).
//!
//! The input is untrusted: all lengths are checked, nothing recurses, and anything unrecognised is
//! rejected.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::der::{Der, INTEGER, OCTETS, OID, SEQUENCE, SET};

// DER tags (RFC 5280).
const RFC822_NAME: u8 = 0x81;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
const UTF8_STRING: u8 = 0x0C;
const PRINTABLE_STRING: u8 = 0x13;
const IA5_STRING: u8 = 0x16;

const ATTRIBUTES: u8 = 0xA0;
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
const ORGANIZATION: &[u8] = &[0x55, 0x04, 0x0A];
const EXTENSION_REQUEST: &[u8] = &[0x2A, 0x86, 0x48, 0x86, 0xF7, 0x0D, 0x01, 0x09, 0x0E];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1D, 0x11];

/// The subject, the key and the alternative names of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// CN; the last one when there are several.
    pub common_name: String,
    /// O, in order.
    pub organizations: Vec<String>,
    /// The bits of `subjectPublicKey`; empty if they are malformed.
    pub public_key: Vec<u8>,
    /// The requested DNS names.
    pub dns_names: Vec<String>,
    /// The IP addresses.
    pub addresses: Vec<IpAddr>,
    /// The number of e-mail addresses.
    pub emails: usize,
    /// The number of names of other kinds (URI, …).
    pub other_names: usize,
}

/// The DER of a request. It must be the first PEM block and the only request, so that everyone who
/// reads the text sees the same one.
pub fn decode_pem(pem: &str) -> Option<Vec<u8>> {
    const LABEL: &str = "CERTIFICATE REQUEST-----";
    let block = pem.split_once("-----BEGIN ")?.1.strip_prefix(LABEL)?;
    let (body, rest) = block.split_once("-----END ")?;
    if rest.strip_prefix(LABEL)?.contains(LABEL) {
        return None;
    }
    STANDARD.decode(body.split_ascii_whitespace().collect::<String>()).ok()
}

impl Request {
    /// Parses PEM; `None` if it is not a certificate request.
    pub fn from_pem(pem: &str) -> Option<Self> {
        Self::from_der(&decode_pem(pem)?)
    }

    /// Reads the DER form.
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let mut info = Der(Der(Der(der).take(SEQUENCE)?).take(SEQUENCE)?);
        info.take(INTEGER)?;
        let mut request = Self::default();
        request.read_subject(info.take(SEQUENCE)?)?;
        request.public_key = public_key(info.take(SEQUENCE)?).unwrap_or_default().into();
        if !info.0.is_empty() {
            request.read_attributes(info.take_last(ATTRIBUTES)?)?;
        }
        Some(request)
    }

    fn read_subject(&mut self, name: &[u8]) -> Option<()> {
        let mut parts = Der(name);
        while !parts.0.is_empty() {
            // Other parsers stop reading the name at an empty set.
            let mut set = Der(parts.take(SET).filter(|set| !set.is_empty())?);
            while !set.0.is_empty() {
                let mut pair = Der(set.take(SEQUENCE)?);
                let oid = pair.take(OID).filter(|oid| is_minimal(oid))?;
                let (tag, value) = pair.next()?;

                let text = || text(tag, value);
                match oid {
                    COMMON_NAME => self.common_name = text()?,
                    ORGANIZATION => self.organizations.push(text()?),
                    _ => {}
                }
            }
        }
        Some(())
    }

    /// Reads the requested extensions. A second extension list is rejected, because other parsers
    /// read only the first.
    fn read_attributes(&mut self, attributes: &[u8]) -> Option<()> {
        let mut attributes = Der(attributes);
        let mut seen = BTreeSet::new();
        while !attributes.0.is_empty() {
            let mut attribute = Der(attributes.take(SEQUENCE)?);
            let oid = attribute.take(OID)?;
            if oid == EXTENSION_REQUEST {
                let values = attribute.take_last(SET).filter(|_| seen.insert(oid))?;
                self.read_extensions(Der(values).take_last(SEQUENCE)?)?;
            }
        }
        Some(())
    }

    fn read_extensions(&mut self, extensions: &[u8]) -> Option<()> {
        let mut extensions = Der(extensions);
        while !extensions.0.is_empty() {
            let mut extension = Der(extensions.take(SEQUENCE)?);
            let oid = extension.take(OID)?;
            // The `critical` flag.
            extension.flag()?;
            let value = extension.take(OCTETS)?;
            if oid == ALTERNATIVE_NAMES {
                self.read_names(value)?;
            }
        }
        Some(())
    }

    fn read_names(&mut self, names: &[u8]) -> Option<()> {
        let mut names = Der(Der(names).take_last(SEQUENCE)?);
        while !names.0.is_empty() {
            match names.general_name()? {
                (RFC822_NAME, _) => self.emails += 1,
                (DNS_NAME, name) => {
                    self.dns_names.push(core::str::from_utf8(name).ok()?.to_owned());
                }
                (IP_ADDRESS, bytes) => self.addresses.push(address(bytes)?),
                _ => self.other_names += 1,
            }
        }
        Some(())
    }
}

/// Whether an OID is minimally encoded: every arc is terminated and has no leading zero. Otherwise
/// another parser might read it as a known OID.
fn is_minimal(oid: &[u8]) -> bool {
    oid.split_inclusive(|byte| *byte < 0x80).all(|arc| arc[0] != 0x80 && arc[arc.len() - 1] < 0x80)
}

/// The key of a `SubjectPublicKeyInfo`, after the byte that counts unused bits.
fn public_key(info: &[u8]) -> Option<&[u8]> {
    let mut info = Der(info);
    info.take(SEQUENCE)?;
    info.bits()
}

/// Parses an IPv4 (4 bytes) or IPv6 (16 bytes) address.
fn address(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Decodes a UTF8String, PrintableString or IA5String.
fn text(tag: u8, value: &[u8]) -> Option<String> {
    let text = core::str::from_utf8(value).ok()?;
    matches!(tag, UTF8_STRING | PRINTABLE_STRING | IA5_STRING).then(|| text.to_owned())
}
