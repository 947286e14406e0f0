//! Renews this server's identity Lease, and deletes the expired ones of other servers.

use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::Feature;
use knarr_apiserver_core::identity_lease::{PATH, QUERY, expired, lease, name};
use knarr_apiserver_core::{Method, Request, Response};
use knarr_json_core::Value;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::http::drained;
use crate::server::{Server, now, random};

/// The intervals of the identity Lease, as upstream's.
const RENEW: Duration = Duration::from_secs(10);
/// A lone server has no peer that reads its Lease, and spares the disk.
const RENEW_ALONE: Duration = Duration::from_secs(600);
const COLLECT: Duration = Duration::from_secs(3600);

impl Server {
    /// Maintains the identity Lease of the server on `host` until shutdown.
    pub async fn maintain_identity(
        self: Arc<Self>,
        host: String,
        mut drain: watch::Receiver<bool>,
    ) {
        if !self.pipeline().features.has(Feature::ApiServerIdentity) {
            return;
        }

        self.id.get_or_init(|| name(&host));
        let process = random();

        let renew = async {
            loop {
                self.renew_identity(&lease(&host, process, now())).await;
                sleep(if self.store().is_shared() { RENEW } else { RENEW_ALONE }).await;
            }
        };
        let collect = async {
            loop {
                self.delete_expired_identities().await;
                sleep(COLLECT).await;
            }
        };

        tokio::select! {
            () = renew => {}
            () = collect => {}
            () = drained(&mut drain) => {}
        }
    }

    async fn renew_identity(self: &Arc<Self>, lease: &Value) {
        let mut response = self.send(Method::Patch, self.object_path(lease), lease).await;
        if response.code == 404 {
            response = self.create(lease).await;
        }
        log_failure("renew this server's identity Lease", &response);
    }

    async fn delete_expired_identities(self: &Arc<Self>) {
        let request = Self::own_request(Method::Get, PATH.to_owned(), &Value::Null);
        let response = self.call(Request { query: QUERY.to_owned(), ..request }).await;
        log_failure("list the identity Leases", &response);
        let list = response.bytes().and_then(|list| serde_json::from_slice(&list).ok());
        for (path, options) in expired(&list.unwrap_or(Value::Null), now()) {
            let response = self.send(Method::Delete, path, &options).await;
            // Another server deleted or renewed it.
            if ![404, 409].contains(&response.code) {
                log_failure("delete an expired identity Lease", &response);
            }
        }
    }
}

fn log_failure(operation: &str, response: &Response) {
    if response.code >= 300 {
        let why = response.bytes().unwrap_or_default();
        warn!(why = %String::from_utf8_lossy(&why), "failed to {operation}; will retry");
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use knarr_json_core::json;

    use super::*;
    use crate::test_server;

    #[tokio::test]
    async fn renewed_identity_lease_stays_and_expired_one_is_deleted() {
        let server = test_server::start(&[]).await;
        let mut other = lease("other", 0, Timestamp::UNIX_EPOCH);
        other["metadata"]["labels"] = json!({});
        let [renewed, expired] = ["own", "gone"].map(|host| lease(host, 0, Timestamp::UNIX_EPOCH));

        for lease in [&renewed, &expired, &other, &lease("own", 1, now())] {
            server.renew_identity(lease).await;
        }
        server.delete_expired_identities().await;
        for (lease, code) in [(renewed, 200), (expired, 404), (other, 200)] {
            let response = server.send(Method::Get, server.object_path(&lease), &Value::Null).await;
            assert_eq!(response.code, code, "{lease}");
        }
    }
}
