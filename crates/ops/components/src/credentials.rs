//! Keeps the API server's certificates current: renews those of the cluster's own CA, and reloads
//! files when they change.

use std::sync::Arc;
use std::time::Duration;

use knarr_apiserver::{Credentials, Server};
use knarr_config::pki::PkiFiles;
use knarr_os::clock::until_next_check;
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_file;
use rustls::ServerConfig;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::certificates::Certificates;

/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The sources of the API server's certificates and keys.
pub struct CredentialSources {
    files: PkiFiles,
    /// The contents of the files at the last attempt to load them.
    contents: Vec<Option<Vec<u8>>>,
    /// `None` in an existing cluster.
    pub certificates: Option<Certificates>,
}

impl CredentialSources {
    pub fn new(files: PkiFiles, certificates: Option<Certificates>) -> Self {
        Self { contents: contents(&files), files, certificates }
    }

    pub fn load(&self) -> Result<(Credentials, Arc<ServerConfig>), Fatal> {
        self.files.load(self.certificates.as_ref().map(Certificates::for_api_server).transpose()?)
    }

    /// Checks the expiry of the cluster's own certificates at the interval `every`. Never returns.
    pub(crate) async fn rotate_certificates(
        self,
        server: Arc<Server>,
        tls: watch::Sender<Arc<ServerConfig>>,
        every: Duration,
    ) {
        let load_credentials = async || {
            let (credentials, config) = self.load()?;
            tls.send_replace(config);
            Ok::<_, Fatal>(server.replace_credentials(&credentials).await?)
        };

        let renew = async {
            let Some(certificates) = &self.certificates else { return };
            // A failed attempt may have renewed the files without loading them.
            let mut has_failed = false;
            loop {
                until_next_check(every).await;
                if !has_failed && !certificates.are_due() {
                    continue;
                }

                let renewed = load_credentials().await.and(certificates.renew_kubeconfigs());
                has_failed = renewed.is_err();
                match renewed {
                    Ok(()) => info!("renewed the control plane's certificates"),
                    Err(error) => {
                        warn!("failed to renew the control plane's certificates: {error}")
                    }
                }
            }
        };

        let reload = async {
            let mut last_contents = self.contents.clone();
            // Without files to watch, the loop never starts.
            while !last_contents.is_empty() {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                let current = contents(&self.files);
                if current == last_contents {
                    continue;
                }

                last_contents = current;
                match load_credentials().await {
                    Ok(()) => info!("reloaded certificates"),
                    Err(error) => warn!("failed to reload certificates: {error}"),
                }
            }
        };

        tokio::join!(renew, reload);
    }
}

fn contents(files: &PkiFiles) -> Vec<Option<Vec<u8>>> {
    files.certificates().iter().map(|file| read_file(file).ok()).collect()
}
