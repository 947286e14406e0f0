//! Creates and updates the objects that every cluster has: namespaces, RBAC, the `kubernetes`
//! Service.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use knarr_apiserver_core::{Method, Request, Response, bootstrap};
use knarr_json_core::{Value, json};
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::server::{Server, StartError};

/// The request that is likely to suffice for a bootstrap object.
#[derive(Clone, Copy, PartialEq)]
enum FirstRequest {
    Get,
    Create,
}

impl Server {
    /// Creates the missing bootstrap objects. Returns whether all exist.
    ///
    /// # Errors
    /// When one of them is refused in a new cluster, or none can be read.
    pub async fn bootstrap(self: &Arc<Self>) -> Result<bool, StartError> {
        let objects = bootstrap::objects(self.pipeline());
        let (prerequisites, others): (Vec<_>, Vec<_>) = objects.into_iter().partition(|object| {
            ["Namespace", "ServiceCIDR"].iter().any(|kind| object["kind"] == *kind)
        });

        // Create namespaces and ServiceCIDRs before their contents. The rest is written
        // in parallel, to share fsyncs.
        let mut refusals = Vec::new();
        let prerequisite_count = prerequisites.len();
        let mut created = self.ensure_all(prerequisites, FirstRequest::Get, &mut refusals).await;

        // If no prerequisite existed, the other objects need no lookup before their creation.
        let is_new_cluster = created + refusals.len() == prerequisite_count;
        let first = if is_new_cluster { FirstRequest::Create } else { FirstRequest::Get };
        created += self.ensure_all(others, first, &mut refusals).await;

        match refusals.first() {
            Some(refusal) if is_new_cluster => return Err(StartError::Bootstrap(refusal.clone())),
            Some(refusal) => warn!(refusal, "failed to create a bootstrap object; will retry"),
            None => {}
        }

        let mut is_complete = self.publish_authentication().await;
        if !self.store().is_shared() {
            // Without an IP address to advertise, the set is empty.
            let advertised = self.pipeline().advertise.parse::<SocketAddr>().ok();
            let servers = advertised.iter().map(SocketAddr::ip).collect();
            is_complete &= self.set_service_endpoints(&servers).await;
        }

        if created > 0 {
            info!(objects = created, "bootstrap objects created");
        }
        self.ready.store(true, Ordering::Release);
        Ok(is_complete && refusals.is_empty())
    }

    /// Publishes the CAs that aggregated API servers trust. Returns whether that succeeded.
    pub(crate) async fn publish_authentication(self: &Arc<Self>) -> bool {
        self.put_bootstrap(&self.peer_tls.load_full().config_map).await.code < 300
    }

    /// Sets the endpoints of the Service `kubernetes`. Returns whether that succeeded.
    pub(crate) async fn set_service_endpoints(
        self: &Arc<Self>,
        servers: &BTreeSet<IpAddr>,
    ) -> bool {
        let mut is_written = true;
        for object in bootstrap::api_server_endpoints(self.pipeline(), servers) {
            let response = self.put_bootstrap(&object).await;
            if response.code >= 300 {
                let body = response.bytes().unwrap_or_default();
                let why = String::from_utf8_lossy(&body);
                warn!(%why, "failed to reconcile the endpoints of the `kubernetes` Service");
                is_written = false;
            }
        }
        is_written
    }

    /// Whether the Service `kubernetes` has these endpoints. Only the addresses count, so that
    /// servers on different ports do not take turns.
    pub(crate) async fn has_service_endpoints(
        self: &Arc<Self>,
        servers: &BTreeSet<IpAddr>,
    ) -> bool {
        for wanted in bootstrap::api_server_endpoints(self.pipeline(), servers) {
            let live = self.get_bootstrap(&wanted).await.unwrap_or_default();
            let differs = |at: &&str| live.pointer(at) != wanted.pointer(at);
            if ["/subsets/0/addresses", "/endpoints"].iter().any(differs) {
                return false;
            }
        }
        true
    }

    /// Creates (POST) or replaces a bootstrap object: see [`Request::is_bootstrap`].
    async fn write(self: &Arc<Self>, method: Method, object: &Value) -> Response {
        let path = match method {
            Method::Post => self.collection_path(object),
            _ => self.object_path(object),
        };
        self.call(Request { is_bootstrap: true, ..Self::own_request(method, path, object) }).await
    }

    async fn put_bootstrap(self: &Arc<Self>, object: &Value) -> Response {
        let created = self.write(Method::Post, object).await;
        if created.code == 409 { self.write(Method::Put, object).await } else { created }
    }

    /// Creates or updates objects, each in its own task. Returns the number of new ones.
    async fn ensure_all(
        self: &Arc<Self>,
        objects: Vec<Value>,
        first: FirstRequest,
        refusals: &mut Vec<String>,
    ) -> usize {
        let tasks = objects.into_iter().map(|object| self.clone().ensure(object, first));
        let results = tasks.collect::<JoinSet<_>>().join_all().await;
        let created = results.iter().filter(|result| **result == Ok(true)).count();
        refusals.extend(results.into_iter().filter_map(Result::err));
        created
    }

    /// Creates or updates an object. Returns whether it is new, or the refusal.
    async fn ensure(
        self: Arc<Self>,
        mut wanted: Value,
        first: FirstRequest,
    ) -> Result<bool, String> {
        if first == FirstRequest::Get {
            if let Some(live) = self.get_bootstrap(&wanted).await {
                return self.update(&live, &wanted).await.map(|()| false);
            }

            // The newest default class wins, so a recreated one would displace the user's choice.
            if bootstrap::is_default_class(&wanted) && self.has_default_class(&wanted).await? {
                wanted["metadata"]["annotations"] = json!({});
            }
        }

        let response = self.write(Method::Post, &wanted).await;
        if response.code == 201 {
            return Ok(true);
        }
        // Admission runs before the conflict check, so it may refuse an object that already exists.
        match self.get_bootstrap(&wanted).await {
            Some(live) => self.update(&live, &wanted).await.map(|()| false),
            None if response.code == 409 => Ok(false),
            None => Err(String::from_utf8_lossy(&response.bytes().unwrap_or_default()).into()),
        }
    }

    /// Whether the cluster has a default class of the same kind as `class`.
    async fn has_default_class(self: &Arc<Self>, class: &Value) -> Result<bool, String> {
        let path = self.collection_path(class);
        let list = self.get_json(path.clone()).await.ok_or(format!("failed to list {path}"))?;

        Ok(list["items"].as_array().into_iter().flatten().any(bootstrap::is_default_class))
    }

    async fn get_bootstrap(self: &Arc<Self>, wanted: &Value) -> Option<Value> {
        self.get_json(self.object_path(wanted)).await
    }

    async fn get_json(self: &Arc<Self>, path: String) -> Option<Value> {
        let live = self.send(Method::Get, path, &Value::Null).await;
        serde_json::from_slice(&live.bytes().filter(|_| live.code == 200)?).ok()
    }

    /// Updates a bootstrap object with this release's additions.
    async fn update(self: &Arc<Self>, live: &Value, wanted: &Value) -> Result<(), String> {
        let Some(new) = bootstrap::updated(live, wanted) else { return Ok(()) };
        let path = self.object_path(wanted);
        match self.write(Method::Put, &new).await.code {
            200 => info!(path, "bootstrap object updated"),
            // Another server is doing the same.
            409 => {}
            code => return Err(format!("failed to update {path}: status {code}")),
        }
        Ok(())
    }
}
