//! Creates and updates the objects that every cluster has: namespaces, RBAC, the `kubernetes`
//! Service.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use knarr_apiserver_core::{Method, Request, Response, bootstrap};
use tracing::{info, warn};

use crate::server::{Server, StartError};

impl Server {
    /// Creates the missing bootstrap objects. Returns whether all exist.
    ///
    /// # Errors
    /// When one of them is refused in a new cluster, or none can be read.
    pub async fn bootstrap(self: &Arc<Self>) -> Result<bool, StartError> {
        let objects = bootstrap::objects(self.pipeline());
        let (grounds, others): (Vec<_>, Vec<_>) = objects.iter().partition(|object| {
            ["Namespace", "ServiceCIDR"].iter().any(|kind| object["kind"] == *kind)
        });
        // Create namespaces and ServiceCIDRs before their contents. The rest is written
        // concurrently, to share fsyncs.
        let mut refusals = Vec::new();
        let mut made = self.create_all(&grounds, &mut refusals).await;
        let is_new = made + refusals.len() == grounds.len();
        made += self.create_all(&others, &mut refusals).await;
        match refusals.first() {
            Some(refusal) if is_new => return Err(StartError::Bootstrap(refusal.clone())),
            Some(refusal) => warn!(refusal, "failed to create a bootstrap object; will retry"),
            None => {}
        }
        let mut is_complete = self.publish_authentication().await;
        let own = self.pipeline().advertise.parse::<SocketAddr>().map(|at| at.ip());
        if !self.store().is_shared() {
            is_complete &= self.set_service_endpoints(&own.into_iter().collect()).await;
        }
        if made > 0 {
            info!(objects = made, "bootstrap objects created");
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
                let why = response.bytes().unwrap_or_default();
                let why = String::from_utf8_lossy(&why);
                warn!(%why, "failed to reconcile the endpoints of the `kubernetes` Service");
                is_written = false;
            }
        }
        is_written
    }

    /// Creates (POST) or replaces a bootstrap object: see [`Request::is_bootstrap`].
    async fn write(self: &Arc<Self>, method: Method, object: &knarr_json_core::Value) -> Response {
        let path = match method {
            Method::Post => self.collection_path(object),
            _ => self.object_path(object),
        };
        self.call(Request { is_bootstrap: true, ..Self::own_request(method, path, object) }).await
    }

    async fn put_bootstrap(self: &Arc<Self>, object: &knarr_json_core::Value) -> Response {
        let created = self.write(Method::Post, object).await;
        if created.code == 409 { self.write(Method::Put, object).await } else { created }
    }

    /// Creates the objects that do not exist yet, and returns their number.
    async fn create_all(
        self: &Arc<Self>,
        objects: &[&knarr_json_core::Value],
        refusals: &mut Vec<String>,
    ) -> usize {
        let mut made = 0;
        let responses = join_all(objects.iter().map(|it| self.write(Method::Post, it))).await;
        for (object, response) in objects.iter().zip(responses) {
            match response.code {
                201 => made += 1,
                409 => refusals.extend(self.update(object).await),
                _ => {
                    let text =
                        String::from_utf8_lossy(&response.bytes().unwrap_or_default()).into();
                    // Admission runs before the conflict check, so it may refuse an object that
                    // already exists.
                    let path = self.object_path(object);
                    match self.send(Method::Get, path, &knarr_json_core::Value::Null).await.code {
                        200 => refusals.extend(self.update(object).await),
                        _ => refusals.push(text),
                    }
                }
            }
        }
        made
    }

    /// Updates a bootstrap object with this release's additions. Returns the refusal, if any.
    async fn update(self: &Arc<Self>, wanted: &knarr_json_core::Value) -> Option<String> {
        let path = self.object_path(wanted);
        let live = self.send(Method::Get, path.clone(), &knarr_json_core::Value::Null).await;
        let live = serde_json::from_slice(&live.bytes().filter(|_| live.code == 200)?).ok()?;
        let new = bootstrap::updated(&live, wanted)?;
        let code = self.write(Method::Put, &new).await.code;
        if code == 200 {
            info!(path, "bootstrap object updated");
        }
        // A conflict means that another server is doing the same.
        (![200, 409].contains(&code)).then(|| format!("failed to update {path}: status {code}"))
    }
}
