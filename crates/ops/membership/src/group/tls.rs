//! TLS between peers. The files are checked on each connection, so rotation needs no restart.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use knarr_etcd::{ReloadingTls, TlsFiles};
use knarr_pki::{Signed, Trust};
use rustls::{ClientConfig, ServerConfig};
use tracing::warn;

use super::MemberConfig;
use crate::url::ListenUrl;
use crate::{Error, certificates};

/// A member's server and client certificates, and the peer CA.
#[derive(Debug)]
pub(crate) struct PeerTls(Option<Credentials>);

#[derive(Debug)]
struct Credentials {
    server: ReloadingTls,
    client: (PathBuf, PathBuf),
    authority: Option<PathBuf>,
}

impl PeerTls {
    /// Uses the configured files, if there are any.
    pub(super) fn of(flags: &MemberConfig) -> Result<Self, Error> {
        let (Some(certificate), Some(key)) = (&flags.peer_cert_file, &flags.peer_key_file) else {
            return Ok(Self(None));
        };
        let client = (certificate.clone(), key.clone());
        let authority = flags.peer_trusted_ca_file.clone();
        let (certificate, key) = client.clone();
        let server =
            ReloadingTls::open(TlsFiles { certificate, key, client_ca: authority.clone() })?;
        Ok(Self(Some(Credentials { server, client, authority })))
    }

    /// Issues certificates for `urls` from the shared CA in `dir`.
    pub(super) fn issue_from_ca(dir: &Path, urls: &[ListenUrl]) -> Result<Self, Error> {
        let hosts = urls.iter().filter_map(|url| match url {
            ListenUrl::Tcp { host, .. } => Some(host.as_str()),
            ListenUrl::Unix(_) => None,
        });
        let files = certificates::issue(dir, "server", hosts)?;
        let authority = Some(dir.join("ca.crt"));
        let server = ReloadingTls::open(TlsFiles { client_ca: authority.clone(), ..files })?;
        let client = (dir.join("client.crt"), dir.join("client.key"));
        Ok(Self(Some(Credentials { server, client, authority })))
    }

    /// Whether peers must present a certificate of the CA.
    pub(super) fn authenticates(&self) -> bool {
        self.0.as_ref().is_some_and(|credentials| credentials.authority.is_some())
    }
}

impl knarr_peers::Tls for PeerTls {
    fn server(&self) -> Option<Arc<ServerConfig>> {
        self.0.as_ref().map(|credentials| credentials.server.config())
    }

    fn client(&self) -> Option<Arc<ClientConfig>> {
        let Credentials { client: (certificate, key), authority, .. } = self.0.as_ref()?;
        let read = |path: &Path| {
            let text = fs::read_to_string(path);
            text.map_err(
                |error| warn!(path = %path.display(), %error, "failed to read a peer TLS file"),
            )
            .ok()
        };

        let identity = Signed { certificate: read(certificate)?, key: read(key)? };
        let authority = read(authority.as_deref()?)?;
        let config = knarr_pki::client_config(Trust::Authority(&authority), Some(&identity));
        config.map_err(|error| warn!(%error, "failed to load the peer certificates")).ok()
    }
}
