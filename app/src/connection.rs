//! What keeps a component connected for years: it learns of all API servers, and takes up renewed
//! credentials.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::{ObjectKey, Resource};
use knarr_client::{Client, ClientError, is_transient, retry};
use knarr_informer::{Scope, reflect};
use knarr_pki::Kubeconfig;
use knarr_reconcile_core::Change;
use serde_json::Value;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::certificates::POLL;
use crate::process::Fatal;

const ENDPOINT_SLICES: Resource = Resource::new("discovery.k8s.io/v1", "endpointslices");
/// The slice of the Service `kubernetes`.
const SELECTOR: &str = "fieldSelector=metadata.name%3Dkubernetes,metadata.namespace%3Ddefault";
/// More servers than any control plane has.
const MAX_SERVERS: usize = 16;

/// The client of a component in a process of its own.
pub(crate) fn connect(kubeconfig: &Path) -> Result<Client, Fatal> {
    let config = Kubeconfig::read(kubeconfig)?;
    let client = Client::connect(&config)?;
    tokio::spawn(KnownServers::new(&config.server, None).follow(client.clone()));
    tokio::spawn(reload(client.clone(), kubeconfig.to_owned(), config));
    Ok(client)
}

/// How long a starting node waits for an API server that has gone away.
pub(crate) const START_TIMEOUT: Duration = Duration::from_mins(2);

/// Reads an object for a starting node.
pub(crate) async fn get(
    client: &Client,
    resource: Resource,
    key: &ObjectKey,
) -> Result<Value, ClientError> {
    retry(START_TIMEOUT, || client.get(resource, key), is_transient).await
}

/// Takes up the credentials of a kubeconfig whenever they change.
async fn reload(client: Client, file: PathBuf, mut known: Kubeconfig) {
    loop {
        tokio::time::sleep(POLL).await;
        // One that is half written is read again next time.
        let Ok(config) = Kubeconfig::read(&file) else { continue };
        if config != known {
            match client.set_credentials(&config) {
                Ok(()) => info!(file = %file.display(), "new credentials are taken up"),
                Err(error) => warn!(%error, "the new credentials are not usable"),
            }
            if config.server != known.server {
                warn!(server = config.server, "another server counts from the next start on");
            }
            known = config;
        }
    }
}

/// The API servers of a cluster: those that were configured, and those that it has had since. One
/// that has left the Service `kubernetes` stays known: it may be the only one that comes back.
#[derive(Debug)]
pub(crate) struct KnownServers {
    configured: String,
    /// With commas between them, the latest first.
    learned: String,
    /// Where they are kept for the next start.
    file: Option<PathBuf>,
}

impl KnownServers {
    /// Of URLs with commas between them, and of what a file remembers.
    pub(crate) fn new(configured: &str, file: Option<PathBuf>) -> Self {
        let learned = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
        Self { configured: configured.to_owned(), learned: learned.unwrap_or_default(), file }
    }

    /// All, with commas between them.
    pub(crate) fn urls(&self) -> String {
        union(&self.configured, &self.learned)
    }

    /// Tells a client of all servers, until this is dropped.
    pub(crate) async fn follow(mut self, client: Client) {
        let scope = Scope { selector: SELECTOR.to_owned(), ..Scope::all(ENDPOINT_SLICES) };
        let (send, mut changes) = mpsc::channel(1);
        let learning = async {
            while let Some((_, change)) = changes.recv().await {
                if let Change::Put(slice, _) = change
                    && self.learn(&serde_json::from_slice(&slice).unwrap_or_default())
                {
                    client.set_servers(&self.urls());
                    self.save();
                    info!(servers = self.urls(), "the API servers are known");
                }
            }
        };
        tokio::join!(reflect(client.clone(), scope, Arc::default(), send), learning);
    }

    /// Takes the servers of an EndpointSlice; whether that is news. A single one is the one that is
    /// talked to, by whatever name.
    fn learn(&mut self, slice: &Value) -> bool {
        let url = |endpoint: &Value| {
            let ip = endpoint["addresses"][0].as_str()?.parse().ok()?;
            let port = slice["ports"][0]["port"].as_u64()?.try_into().ok()?;
            Some(format!("https://{}", SocketAddr::new(ip, port)))
        };
        let endpoints = slice["endpoints"].as_array().into_iter().flatten();
        let urls: Vec<String> = endpoints.filter_map(url).collect();
        let learned = union(&urls.join(","), &self.learned);
        let is_news = urls.len() > 1 && learned != self.learned;
        if is_news {
            self.learned = learned;
        }
        is_news
    }

    fn save(&self) {
        if let Some(file) = &self.file
            && let Err(error) = knarr_pki::write_private(file, self.learned.as_bytes())
        {
            warn!(%error, "the next start will not know of all API servers");
        }
    }
}

/// Two lists of URLs as one, each URL once.
fn union(first: &str, second: &str) -> String {
    let mut seen = BTreeSet::from([""]);
    let urls = first.split(',').chain(second.split(',')).filter(|url| seen.insert(url));
    urls.take(MAX_SERVERS).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(addresses: &[&str]) -> Value {
        let endpoints: Vec<_> = addresses.iter().map(|ip| json!({"addresses": [ip]})).collect();
        json!({"endpoints": endpoints, "ports": [{"port": 443}]})
    }

    #[test]
    fn servers_that_left_stay_known_behind_those_that_are_there() {
        let mut known = KnownServers::new("https://api", None);
        assert!(!known.learn(&slice(&["fd::1"])));
        assert!(known.learn(&slice(&["fd::1", "fd::2"])));
        assert!(known.learn(&slice(&["fd::2", "fd::3", "other.example"])));
        let all = "https://api,https://[fd::2]:443,https://[fd::3]:443,https://[fd::1]:443";
        assert_eq!(known.urls(), all);
    }
}
