//! Certificates of every shape, and TLS handshakes in memory.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_pki::Signed;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SigningKey};
use rustls::{ClientConfig, ClientConnection, Error, ServerConfig, ServerConnection};
use x509_parser::asn1_rs::{Any, FromDer};

pub const HOUR: Duration = Duration::from_secs(3600);

/// A certificate with its key.
pub struct Issued {
    pub der: Vec<u8>,
    pub key: KeyPair,
    params: CertificateParams,
}

/// A version 3 leaf for `localhost`.
pub fn leaf() -> CertificateParams {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "leaf");
    params.is_ca = IsCa::ExplicitNoCa;
    params
}

/// A CA for `localhost`.
pub fn ca(name: &str) -> CertificateParams {
    let mut params = leaf();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

pub fn with(
    mut params: CertificateParams,
    edit: impl Fn(&mut CertificateParams),
) -> CertificateParams {
    edit(&mut params);
    params
}

pub fn expired(params: &mut CertificateParams) {
    params.not_after = (SystemTime::now() - HOUR).into();
}

/// As if issued while the clock was two hours ahead.
pub fn not_yet_valid(params: &mut CertificateParams) {
    params.not_before = (SystemTime::now() + 2 * HOUR).into();
}

impl Issued {
    pub fn self_signed(params: CertificateParams) -> Self {
        let key = KeyPair::generate().unwrap();
        Self { der: params.self_signed(&key).unwrap().der().to_vec(), key, params }
    }

    pub fn issue(&self, params: CertificateParams) -> Self {
        let key = KeyPair::generate().unwrap();
        let issuer = Issuer::from_params(&self.params, &self.key);
        Self { der: params.signed_by(&key, &issuer).unwrap().der().to_vec(), key, params }
    }

    pub fn issue_v1(&self, params: CertificateParams) -> Self {
        let issued = self.issue(params);
        Self { der: to_v1(&issued.der, &self.key), ..issued }
    }

    pub fn self_signed_v1(params: CertificateParams) -> Self {
        let issued = Self::self_signed(params);
        Self { der: to_v1(&issued.der, &issued.key), ..issued }
    }

    pub fn pem(&self) -> String {
        let text = STANDARD.encode(&self.der);
        format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
    }

    /// With the intermediates that it is sent with.
    pub fn signed(&self, intermediates: &[&Self]) -> Signed {
        let chain = [self].into_iter().chain(intermediates.iter().copied());
        Signed { certificate: chain.map(Self::pem).collect(), key: self.key.serialize_pem() }
    }
}

/// Drops the version and the extensions, and signs again.
fn to_v1(der: &[u8], issuer: &KeyPair) -> Vec<u8> {
    let outer = elements(der);
    let signed_part = encode(0x30, &elements(outer[0])[1..7].concat());
    let signature = encode(0x03, &[vec![0], issuer.sign(&signed_part).unwrap()].concat());
    encode(0x30, &[&signed_part, outer[1], &signature].concat())
}

/// The elements of a DER SEQUENCE, with their headers.
pub fn elements(sequence: &[u8]) -> Vec<&[u8]> {
    let mut rest = Any::from_der(sequence).unwrap().1.data;
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let after = Any::from_der(rest).unwrap().0;
        parts.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    parts
}

pub fn encode(tag: u8, contents: &[u8]) -> Vec<u8> {
    let header = match u16::try_from(contents.len()).unwrap().to_be_bytes() {
        [0, short @ ..0x80] => vec![tag, short],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&header, contents].concat()
}

/// Runs a handshake to its end; the server's side of it.
pub fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    name: &'static str,
) -> Result<ServerConnection, Error> {
    let mut client = ClientConnection::new(client, name.try_into().unwrap()).unwrap();
    let mut server = ServerConnection::new(server).unwrap();

    while client.is_handshaking() || server.is_handshaking() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        let mut unread = wire.as_slice();
        while !unread.is_empty() {
            server.read_tls(&mut unread).unwrap();
            server.process_new_packets()?;
        }

        wire.clear();
        server.write_tls(&mut wire).unwrap();
        let mut unread = wire.as_slice();
        while !unread.is_empty() {
            client.read_tls(&mut unread).unwrap();
            client.process_new_packets()?;
        }
    }
    Ok(server)
}
