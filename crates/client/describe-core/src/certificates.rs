//! CertificateSigningRequests, with the names that their PKCS #10 request asks for.
//!
//! The request is untrusted: every length is checked and nothing recurses. Its signature is not
//! verified.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_json_core::Value;
use knarr_x509_core::pkcs10;

use crate::fields::{bytes, column, is_set};
use crate::page::{ANNOTATIONS, CREATED, NAME, Page};
use crate::{Error, Outcome};

const BOOLEAN: u8 = 0x01;
const OCTET_STRING: u8 = 0x04;
/// UTF8String, NumericString, PrintableString, T61String, IA5String, BMPString.
const STRINGS: [u8; 6] = [0x0c, 0x12, 0x13, 0x14, 0x16, BMP_STRING];
const BMP_STRING: u8 = 0x1e;
const IP_ADDRESS: u8 = 0x87;
/// The OID prefix 2.5.4 of distinguished name attributes.
const ATTRIBUTE_TYPES: [u8; 2] = [0x55, 0x04];
const EXTENSION_REQUEST: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x0e];
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];

/// Titles by the last arc of the attribute's type. Only the last value of these is shown.
const SINGLE_ATTRIBUTES: [(u8, &str); 2] = [(3, "Common Name"), (5, "Serial Number")];
const LIST_ATTRIBUTES: [(u8, &str); 7] = [
    (10, "Organization"),
    (11, "Organizational Unit"),
    (6, "Country"),
    (7, "Locality"),
    (8, "Province"),
    (9, "StreetAddress"),
    (17, "PostalCode"),
];
/// Titles by the tag of the GeneralName.
const ALTERNATIVE_NAMES: [(u8, &str); 4] =
    [(0x82, "DNS Names"), (0x81, "Email Addresses"), (0x86, "URIs"), (IP_ADDRESS, "IP Addresses")];

/// A DER element: its tag and its content.
type Element<'a> = (u8, &'a [u8]);
/// Name values, each with the tag or OID arc that selects its title.
type Names = Vec<(u8, String)>;

pub(crate) fn request(page: &mut Page<'_>, csr: &Value) -> Outcome {
    let der = pkcs10::decode_pem(&String::from_utf8_lossy(&bytes(&csr["spec"]["request"])))
        .ok_or(Error::InvalidCsr("PEM block type must be CERTIFICATE REQUEST"))?;
    let (subject, alternatives) = parse(&der).ok_or(Error::InvalidCsr("malformed request"))?;

    page.lines(
        csr,
        &[
            NAME,
            "Labels:\t{metadata.labels:labels}",
            ANNOTATIONS,
            CREATED,
            "Requesting User:\t{spec.username}",
            "?Signer:\t{spec.signerName}",
            "?Requested Duration:\t{spec.expirationSeconds:duration}",
        ],
    );
    page.line(format!("Status:\t{}\nSubject:", state(&csr["status"])));

    for (number, title) in SINGLE_ATTRIBUTES {
        page.line(format!("\t{title}:\t{}", values(&subject, number).pop().unwrap_or_default()));
    }
    lists(page, &subject, &LIST_ATTRIBUTES);

    if ALTERNATIVE_NAMES.into_iter().any(|(tag, _)| !values(&alternatives, tag).is_empty()) {
        page.line("Subject Alternative Names:");
    }
    lists(page, &alternatives, &ALTERNATIVE_NAMES);
    Ok(())
}

fn state(status: &Value) -> String {
    let conditions = column(&status["conditions"], "type");
    let decision = ["Denied", "Approved"].into_iter().find(|name| conditions.contains(name));
    let failed = if conditions.contains(&"Failed") { ",Failed" } else { "" };
    let issued = if is_set(&status["certificate"]) { ",Issued" } else { "" };
    format!("{}{failed}{issued}", decision.unwrap_or("Pending"))
}

fn values(names: &[(u8, String)], number: u8) -> Vec<&str> {
    names.iter().filter(|name| name.0 == number).map(|name| name.1.as_str()).collect()
}

fn lists(page: &mut Page<'_>, names: &[(u8, String)], titles: &[(u8, &str)]) {
    for &(number, title) in titles {
        let values = values(names, number);
        if !values.is_empty() {
            page.line(format!("\t{title}:\t{}", values.join("\n\t\t")));
        }
    }
}

/// Splits the content of a constructed value.
fn children(mut content: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut elements = Vec::new();
    while let [tag, first, rest @ ..] = content {
        // In DER's long form, the low bits of the first byte count the bytes of the length.
        let (length, rest) = match *first {
            0..=0x7f => (usize::from(*first), rest),
            0x81..=0x84 => {
                let (digits, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
                (digits.iter().fold(0, |length, digit| (length << 8) | usize::from(*digit)), rest)
            }
            _ => return None,
        };

        let (value, rest) = rest.split_at_checked(length)?;
        elements.push((*tag, value));
        content = rest;
    }
    content.is_empty().then_some(elements)
}

/// The children of the first element.
fn unwrap_first(content: &[u8]) -> Option<Vec<Element<'_>>> {
    children(children(content)?.first()?.1)
}

/// Parses a list of sequences into (OID, value) pairs, skipping an extension's `critical` flag.
/// Extra members are rejected, since signers do not read them.
fn pairs(content: &[u8]) -> Option<Vec<(&[u8], Element<'_>)>> {
    let mut pairs = Vec::new();
    for (_, sequence) in children(content)? {
        match children(sequence)?[..] {
            [oid, value] | [oid, (BOOLEAN, _), value @ (OCTET_STRING, _)] => {
                pairs.push((oid.1, value))
            }
            _ => return None,
        }
    }
    Some(pairs)
}

/// The attributes of the subject, and the alternative names.
fn parse(der: &[u8]) -> Option<(Names, Names)> {
    // The request's first member has the version, the subject, the key and the attributes.
    let (_, info) = *unwrap_first(der)?.first()?;
    let info = children(info)?;
    let (_, subject) = *info.get(1)?;
    let attributes = info.get(3).map(|(_, content)| *content).unwrap_or_default();

    Some((parse_subject(subject)?, parse_alternative_names(attributes)?))
}

fn parse_subject(subject: &[u8]) -> Option<Names> {
    let mut names = Names::new();
    for (_, set) in children(subject)? {
        for (oid, (tag, content)) in pairs(set)? {
            if let Some(&[number]) = oid.strip_prefix(ATTRIBUTE_TYPES.as_slice())
                && STRINGS.contains(&tag)
            {
                names.push((number, text((tag, content))));
            }
        }
    }
    Some(names)
}

fn parse_alternative_names(attributes: &[u8]) -> Option<Names> {
    let mut names = Names::new();
    for (attribute_type, (_, set)) in pairs(attributes)? {
        if attribute_type != EXTENSION_REQUEST {
            continue;
        }

        let [(_, extensions)] = children(set)?[..] else { return None };
        for (oid, (_, value)) in pairs(extensions)? {
            if oid == SUBJECT_ALT_NAME {
                let elements = unwrap_first(value)?.into_iter();
                names.extend(elements.map(|(tag, content)| (tag, text((tag, content)))));
            }
        }
    }
    Some(names)
}

fn text((tag, content): Element<'_>) -> String {
    let v4 = <[u8; 4]>::try_from(content).map(IpAddr::from);
    let address = v4.or_else(|_| <[u8; 16]>::try_from(content).map(IpAddr::from));
    match (tag, address) {
        (IP_ADDRESS, Ok(address)) => address.to_canonical().to_string(),
        (BMP_STRING, _) => {
            let units = content.as_chunks::<2>().0.iter().map(|unit| u16::from_be_bytes(*unit));
            String::from_utf16_lossy(&units.collect::<Vec<_>>())
        }
        _ => String::from_utf8_lossy(content).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_attribute_with_two_values_is_rejected() {
        assert_eq!(pairs(b"\x30\x06\x06\x01o\x0c\x01a").unwrap(), [(&b"o"[..], (0x0c, &b"a"[..]))]);
        assert_eq!(pairs(b"\x30\x09\x06\x01o\x0c\x01a\x0c\x01b"), None);
    }
}
