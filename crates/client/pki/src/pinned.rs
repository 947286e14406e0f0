//! CA pinning for first contact with a cluster: the server sends its CA, which is verified against
//! the hash in the join token. Nothing is sent before that check passes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use knarr_gostd_core::hex;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, Error};
use sha2::{Digest, Sha256};

use crate::authority::PkiError;
use crate::tls::{client_config_with_policy, material};
use crate::verifier::{Roots, ServerPolicy};

/// The hash by which a CA is known in join tokens: SHA-256 of its DER form, in hex.
///
/// # Errors
/// When the text holds no certificate.
pub fn ca_hash(ca: &str) -> Result<String, PkiError> {
    let bad = || PkiError::Material("no certificate in the CA's PEM".to_owned());
    let blocks = knarr_api_core::pem::blocks(ca);
    Ok(hash(&blocks.first().ok_or_else(bad)?.der))
}

fn hash(der: &[u8]) -> String {
    hex::encode(&Sha256::digest(der))
}

/// The results of a pinned client's handshakes.
#[derive(Debug, Default)]
pub struct PinnedCa {
    /// The CA, once a handshake has succeeded.
    pub pem: OnceLock<String>,
    /// How often a server has presented another CA.
    pub mismatches: AtomicUsize,
}

/// Accepts a server whose CA has the hash `wanted`, and stores that CA.
#[derive(Debug)]
struct Pinned {
    wanted: String,
    ca: Arc<PinnedCa>,
}

impl ServerPolicy for Pinned {
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let ca = chain.last().filter(|ca| hash(ca) == self.wanted);
        let ca = ca.ok_or_else(|| {
            self.ca.mismatches.fetch_add(1, Ordering::Relaxed);
            Error::General("the server's CA is not the one that the join token names".to_owned())
        })?;

        let mut roots = Roots::empty();
        roots.add(ca.clone())?;
        roots.verify_server(leaf, &[], name, now)?;
        self.ca.pem.get_or_init(|| pem(ca));
        Ok(())
    }
}

pub(crate) fn pem(der: &[u8]) -> String {
    use base64::Engine;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let lines: Vec<&str> =
        text.as_bytes().chunks(64).filter_map(|line| std::str::from_utf8(line).ok()).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// A client that accepts only the server whose CA has this hash.
///
/// # Errors
/// When TLS cannot be set up.
pub fn pinned_config(hash: &str) -> Result<(ClientConfig, Arc<PinnedCa>), PkiError> {
    let ca = Arc::new(PinnedCa::default());
    let policy = Pinned { wanted: hash.to_ascii_lowercase(), ca: ca.clone() };
    let config = client_config_with_policy(policy, None).map_err(material)?;
    Ok((config, ca))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Identity, Usage, server_config};
    use rustls::{ClientConnection, ServerConnection};

    /// A handshake in memory; the CA that the client learned.
    fn handshake(hash: &str, authority: &Authority) -> Result<Option<String>, Error> {
        let identity = Identity { dns: vec!["localhost".into()], ..Identity::default() };
        let mut signed = authority.issue(&identity, Usage::Server).expect("issued");
        signed.certificate.push_str(authority.certificate());
        let server = server_config(&signed, crate::Clients::MayShow(authority.certificate()))
            .expect("a server");
        let mut server = ServerConnection::new(server).expect("a connection");

        let (client, ca) = pinned_config(hash).expect("a client");
        let name = ServerName::try_from("localhost").expect("a name");
        let mut client = ClientConnection::new(Arc::new(client), name).expect("a connection");

        while client.is_handshaking() {
            let mut bytes = Vec::new();
            client.write_tls(&mut bytes).expect("to memory");
            server.read_tls(&mut bytes.as_slice()).expect("from memory");
            server.process_new_packets()?;

            let mut bytes = Vec::new();
            server.write_tls(&mut bytes).expect("to memory");
            client.read_tls(&mut bytes.as_slice()).expect("from memory");
            client.process_new_packets()?;
        }
        Ok(ca.pem.get().cloned())
    }

    #[test]
    fn only_the_ca_pinned_by_the_token_is_trusted() {
        let here = tempfile::tempdir();
        let there = tempfile::tempdir();
        let here = here.expect("a folder");
        let there = there.expect("a folder");
        let ours = Authority::load_or_create(here.path()).expect("a CA");
        let theirs = Authority::load_or_create(there.path()).expect("a CA");
        let hash = ca_hash(ours.certificate()).expect("a certificate");
        let learned = handshake(&hash, &ours).expect("a handshake").expect("a CA");
        assert_eq!(ca_hash(&learned).expect("a certificate"), hash);
        assert!(handshake(&hash, &theirs).is_err(), "another CA");
    }
}
