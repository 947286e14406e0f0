//! Certificate reloading: connections made after a rotation get the new certificate.
//!
//! File metadata is compared at each handshake, so nothing polls. An unusable rotation (a
//! half-written file, for example) is logged, and the last good certificate stays in use.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use knarr_os::sync::lock;
use knarr_pki::{Clients, PkiError, Signed};
use rustls::ServerConfig;

/// Paths of the TLS files.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The server's certificate and its intermediates, PEM.
    pub certificate: PathBuf,
    /// Its key, PEM.
    pub key: PathBuf,
    /// Client CAs, PEM. If set, every client needs a certificate from one of them.
    pub client_ca: Option<PathBuf>,
}

/// Why TLS cannot be configured.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("{}: {}", .0.display(), .1)]
    Read(PathBuf, #[source] io::Error),
    /// A file's content is invalid.
    #[error("{0}")]
    Pki(#[source] PkiError),
}

/// The TLS configuration, reloaded when its files change.
#[derive(Debug)]
pub struct ReloadingTls {
    files: TlsFiles,
    current: Mutex<(Stamps, Arc<ServerConfig>)>,
}

/// The identity of each file, to detect changes: device, inode, size and change time.
type Stamps = Vec<(u64, u64, u64, i64, i64)>;

impl ReloadingTls {
    /// Reads the files.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn open(files: TlsFiles) -> Result<Self, TlsError> {
        let current = Mutex::new((files.stamps()?, files.load()?));
        Ok(Self { files, current })
    }

    /// The settings for a new connection.
    pub fn config(&self) -> Arc<ServerConfig> {
        let mut current = lock(&self.current);
        let (loaded_stamps, config) = &mut *current;

        match self.files.stamps() {
            Ok(stamps) if stamps == *loaded_stamps => {}
            Ok(stamps) => match self.files.load() {
                Ok(reloaded) => {
                    let file = self.files.certificate.display();
                    tracing::info!(%file, "reloaded certificates");
                    *loaded_stamps = stamps;
                    *config = reloaded;
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to reload certificates; keeping the previous ones"
                    )
                }
            },
            Err(error) => tracing::warn!(%error, "failed to check the certificate files"),
        }
        Arc::clone(config)
    }
}

impl TlsFiles {
    fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.certificate, &self.key].into_iter().chain(&self.client_ca)
    }

    fn stamps(&self) -> Result<Stamps, TlsError> {
        let stamp = |path: &PathBuf| {
            let meta = fs::metadata(path).map_err(|error| TlsError::Read(path.clone(), error))?;
            Ok((meta.dev(), meta.ino(), meta.len(), meta.ctime(), meta.ctime_nsec()))
        };
        self.paths().map(stamp).collect()
    }

    fn load(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let read = |path: &PathBuf| {
            fs::read_to_string(path).map_err(|error| TlsError::Read(path.clone(), error))
        };
        let signed = Signed { certificate: read(&self.certificate)?, key: read(&self.key)? };
        let ca = self.client_ca.as_ref().map(read).transpose()?;
        let clients = ca.as_deref().map_or(Clients::Anyone, Clients::MustShow);
        knarr_pki::server_config(&signed, clients).map_err(TlsError::Pki)
    }
}
