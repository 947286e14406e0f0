//! API clients for long-running components: API server discovery, credential reload and identities.

use std::path::{Path, PathBuf};

use knarr_apiserver_core::User;
use knarr_client::Client;
use knarr_informer::KnownServers;
use knarr_kubeconfig::{Error, Kubeconfig};
use knarr_os::clock::POLL;
use knarr_process::fatal::Fatal;
use tracing::{info, warn};

/// The client of a standalone component. It discovers API servers and reloads its credentials.
pub fn connect(kubeconfig: Option<&Path>) -> Result<Client, Fatal> {
    let config = load(kubeconfig)?;
    let client = Client::connect(&config)?;
    tokio::spawn(KnownServers::new(&config.server, None).follow(client.clone()));
    if let Some(file) = kubeconfig {
        tokio::spawn(reload(client.clone(), file.to_owned(), config));
    }
    Ok(client)
}

/// A component's `--kubeconfig`, else the ServiceAccount of the Pod that it runs in.
pub fn load(kubeconfig: Option<&Path>) -> Result<Kubeconfig, Fatal> {
    match kubeconfig.map_or_else(Kubeconfig::in_cluster, Kubeconfig::read) {
        Err(Error::Empty) => Err(Fatal("--kubeconfig is required outside a Pod".to_owned())),
        config => Ok(config?),
    }
}

/// Reloads the client's credentials whenever the kubeconfig changes.
async fn reload(client: Client, file: PathBuf, mut current: Kubeconfig) {
    loop {
        tokio::time::sleep(POLL).await;
        // A partly written file is read again at the next poll.
        let Ok(config) = Kubeconfig::read(&file) else { continue };

        if config != current {
            match client.set_credentials(&config) {
                Ok(()) => info!(file = %file.display(), "reloaded credentials"),
                Err(error) => warn!(%error, "failed to reload credentials; keeping the old ones"),
            }
            if config.server != current.server {
                warn!(server = config.server, "the kubeconfig's server changed; restart to use it");
            }
            current = config;
        }
    }
}

/// The identity of an in-process component, with a ServiceAccount's groups if it is one.
pub fn user(name: &str) -> User {
    match name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':')) {
        Some((namespace, _)) => {
            let namespace_group = format!("system:serviceaccounts:{namespace}");
            User::new(name, &["system:serviceaccounts", &namespace_group])
        }
        None => User::new(name, &[]),
    }
}

/// This process's holder identity for leader election.
pub fn lease_holder() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}_{}", host.trim(), std::process::id())
}
