//! Discovers a cluster's API servers, so that a client can fail over to them.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use knarr_api_core::{ObjectKey, Resource};
use knarr_client::Client;
use knarr_json_core::Value;
use knarr_reconcile_core::Change;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use crate::reflector::ENDPOINT_SLICES;
use crate::{Informers, Scope, Subset, reflect};

/// Selects the EndpointSlice of the `kubernetes` Service.
const SELECTOR: &str = "fieldSelector=metadata.name%3Dkubernetes,metadata.namespace%3Ddefault";
/// Bounds the list of known servers; more than any control plane has.
const MAX_SERVERS: usize = 16;

/// The API servers of a cluster: the configured ones, and all discovered since. One that has left
/// the `kubernetes` Service stays known: it may be the only one that comes back.
#[derive(Debug)]
pub struct KnownServers {
    configured: String,
    /// The discovered servers' URLs, comma-separated, the latest first.
    learned: String,
    /// Persists `learned` across restarts.
    file: Option<PathBuf>,
    /// The latest [`Self::urls`], once there is a subscriber.
    published: watch::Sender<String>,
}

impl KnownServers {
    /// `configured` is a comma-separated list of URLs.
    pub fn new(configured: &str, file: Option<PathBuf>) -> Self {
        let learned = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
        let learned = learned.unwrap_or_default();
        Self {
            configured: configured.to_owned(),
            learned,
            file,
            published: watch::Sender::default(),
        }
    }

    /// All URLs, comma-separated.
    pub fn urls(&self) -> String {
        union(&self.configured, &self.learned)
    }

    /// [`Self::urls`], and their changes while this follows the cluster.
    pub fn subscribe(&self) -> watch::Receiver<String> {
        self.published.send_replace(self.urls());
        self.published.subscribe()
    }

    /// Watches the `kubernetes` EndpointSlice and updates the client's servers, until dropped.
    pub async fn follow(self, client: Client) {
        let scope = Scope { selector: SELECTOR.to_owned(), ..Scope::all(ENDPOINT_SLICES) };
        let (send, changes) = mpsc::channel(1);
        let watch = reflect(client.clone(), scope, Arc::default(), send);
        tokio::join!(watch, self.apply(changes, &client));
    }

    /// As [`KnownServers::follow`], for a process that watches all EndpointSlices anyway.
    pub async fn follow_shared(self, informers: Informers) {
        let slice = Subset::Named(ObjectKey::new("default", "kubernetes"));
        let (send, changes) = mpsc::channel(1);
        let watch = informers.subscribe_to(Scope::all(ENDPOINT_SLICES), slice, send);
        tokio::join!(watch, self.apply(changes, informers.client()));
    }

    async fn apply(mut self, mut changes: mpsc::Receiver<(Resource, Change)>, client: &Client) {
        while let Some((_, change)) = changes.recv().await {
            if let Change::Put(slice, _) = change
                && self.learn(&serde_json::from_slice(&slice).unwrap_or_default())
            {
                client.set_servers(&self.urls());
                self.published.send_replace(self.urls());
                self.save();
                info!(servers = self.urls(), "updated the list of API servers");
            }
        }
    }

    /// Adds the servers of an EndpointSlice, and returns whether the list changed. A single server
    /// is ignored: it is the one already in use, possibly under another name.
    fn learn(&mut self, slice: &Value) -> bool {
        let url = |endpoint: &Value| {
            let ip = endpoint["addresses"][0].as_str()?.parse().ok()?;
            let port = slice["ports"][0]["port"].as_u64()?.try_into().ok()?;
            Some(format!("https://{}", SocketAddr::new(ip, port)))
        };

        let endpoints = slice["endpoints"].as_array().into_iter().flatten();
        let urls: Vec<String> = endpoints.filter_map(url).collect();

        let learned = union(&urls.join(","), &self.learned);
        let is_changed = urls.len() > 1 && learned != self.learned;
        if is_changed {
            self.learned = learned;
        }
        is_changed
    }

    fn save(&self) {
        if let Some(file) = &self.file
            && let Err(error) = knarr_pki::write_private(file, self.learned.as_bytes())
        {
            warn!(%error, "failed to save the list of API servers for the next start");
        }
    }
}

/// Merges two comma-separated lists of URLs, without duplicates.
fn union(first: &str, second: &str) -> String {
    let mut seen = BTreeSet::from([""]);
    let urls = first.split(',').chain(second.split(',')).filter(|url| seen.insert(url));
    urls.take(MAX_SERVERS).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    fn slice(addresses: &[&str]) -> Value {
        let endpoints: Vec<_> = addresses.iter().map(|ip| json!({"addresses": [ip]})).collect();
        json!({"endpoints": endpoints, "ports": [{"port": 443}]})
    }

    #[test]
    fn removed_servers_are_listed_after_current_ones() {
        let mut known = KnownServers::new("https://api", None);
        assert!(!known.learn(&slice(&["fd::1"])));
        assert!(known.learn(&slice(&["fd::1", "fd::2"])));
        assert!(known.learn(&slice(&["fd::2", "fd::3", "other.example"])));
        let expected = "https://api,https://[fd::2]:443,https://[fd::3]:443,https://[fd::1]:443";
        assert_eq!(known.urls(), expected);
    }
}
