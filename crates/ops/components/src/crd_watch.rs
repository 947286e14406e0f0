//! Detects the installation of a CRD, so that its built-in objects can be created again.

use std::sync::Arc;

use knarr_api_core::Resource;
use knarr_api_core::json::items;
use knarr_client::Client;
use knarr_informer::{Scope, reflect};
use knarr_json_core::Value;
use knarr_reconcile_core::Change;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const CRDS: Resource = Resource::new("apiextensions.k8s.io/v1", "customresourcedefinitions");

/// A watch of one CRD.
pub(crate) struct CrdWatch {
    changes: mpsc::Receiver<(Resource, Change)>,
    /// The UID of the last installation.
    uid: Value,
    /// Aborts the watch on drop.
    _reflector: JoinSet<()>,
}

impl CrdWatch {
    pub(crate) fn start(client: Client, name: &str) -> Self {
        let (sender, changes) = mpsc::channel(1);
        let mut reflector = JoinSet::new();
        reflector.spawn(reflect(client, Scope::object(CRDS, "", name), Arc::default(), sender));

        Self { changes, uid: Value::Null, _reflector: reflector }
    }

    /// Waits until the CRD is established with a new UID. Returns false if the watch has ended.
    pub(crate) async fn installed(&mut self) -> bool {
        while let Some((_, change)) = self.changes.recv().await {
            if let Change::Put(bytes, _) = change
                && let Ok(crd) = serde_json::from_slice::<Value>(&bytes)
                && crd["metadata"]["uid"] != self.uid
                && is_established(&crd)
            {
                self.uid = crd["metadata"]["uid"].clone();
                return true;
            }
        }
        false
    }
}

fn is_established(crd: &Value) -> bool {
    items(crd, "/status/conditions")
        .any(|condition| condition["type"] == "Established" && condition["status"] == "True")
}
