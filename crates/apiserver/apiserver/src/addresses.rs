//! The endpoint reconciler for the `kubernetes` Service, like upstream's lease reconciler.
//!
//! Each API server that shares a store keeps its address there under a lease. The Service's
//! endpoints are the servers whose leases have not expired. A server that cannot serve stops
//! renewing, and the others then remove it. If none can serve, the endpoints stay as they are.
//! A server that cannot decrypt everything says so in its lease, and counts only if no other can.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knarr_apiserver_core::bootstrap::api_server_endpoints;
use knarr_json_core::json;
use knarr_mvcc_core::{KeyRange, LeaseId, Op, Revision, Txn};
use knarr_store::StoreError;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::server::Server;

/// Upstream's key prefix for API server addresses.
const KEYS: &str = "/registry/masterleases/";
/// The end of the key of a server that cannot decrypt everything. Its value has no address, so
/// that other reconcilers skip it, whether they read keys or values.
const IMPAIRED: &str = "/impaired";
/// The TTL of an address in seconds, and its renewal interval.
const LEASE_TTL_SECONDS: i64 = 15;
const RENEW: Duration = Duration::from_secs(10);

impl Server {
    /// Renews this server's endpoint lease and reconciles the `kubernetes` Service's endpoints
    /// until shutdown.
    pub async fn stay_announced(self: Arc<Self>, mut drain: watch::Receiver<bool>) {
        let Some(address) = self.reachable_address() else { return };

        let mut lease = None;
        let mut is_impaired = self.is_impaired.subscribe();
        while !*drain.borrow() {
            if let Err(error) = self.announce(address, &mut lease).await {
                warn!(%error, "failed to renew this server's endpoint lease");
            }
            tokio::select! {
                () = sleep(RENEW) => {}
                Ok(()) = is_impaired.changed() => {}
                _ = drain.wait_for(|drain| *drain) => {}
            }
        }

        if let Some(lease) = lease {
            // If this fails, the lease expires.
            let _ = self.store().lease_revoke(lease).await;
            self.set_service_endpoints(&self.announced()).await;
        }
    }

    /// This server's address, if Pods can reach it.
    fn reachable_address(&self) -> Option<IpAddr> {
        let address = self.pipeline().advertise.parse::<SocketAddr>().ok()?.ip();
        let is_reachable =
            !api_server_endpoints(self.pipeline(), &BTreeSet::from([address])).is_empty();
        is_reachable.then_some(address)
    }

    async fn announce(
        self: &Arc<Self>,
        address: IpAddr,
        held: &mut Option<LeaseId>,
    ) -> Result<(), StoreError> {
        // The leader renews a lease without this server's disk, so a renewal proves no health.
        self.store().check_health().await?;

        let suffix = if *self.is_impaired.borrow() { IMPAIRED } else { "" };
        if let Some(outdated) = held.filter(|_| !self.leases(suffix).contains(&address)) {
            // If this fails, the lease expires.
            let _ = self.store().lease_revoke(outdated).await;
            *held = None;
        }

        let is_renewed = match *held {
            Some(lease) => self.store().lease_keep_alive(lease).await?.is_some(),
            None => false,
        };
        if !is_renewed {
            let (lease, _) = self.store().lease_grant(LeaseId(0), LEASE_TTL_SECONDS).await?;
            let key = Bytes::from(format!("{KEYS}{address}{suffix}"));
            let mut endpoints = api_server_endpoints(self.pipeline(), &BTreeSet::from([address]));
            if suffix == IMPAIRED {
                endpoints[0]["subsets"] = json!([]);
            }
            let success = vec![Op::Put { key, value: endpoints[0].to_string().into(), lease }];
            self.store().txn(Txn { success, ..Txn::default() }).await?;

            // A lease without its key must not be renewed.
            *held = Some(lease);
        }

        // Compared with the stored endpoints each time, since a restore can roll those back.
        self.store().fresh().await?;
        let servers = self.announced();
        if !is_renewed || !self.has_service_endpoints(&servers).await {
            self.set_service_endpoints(&servers).await;
        }
        Ok(())
    }

    /// The addresses of the API servers that should get requests.
    fn announced(&self) -> BTreeSet<IpAddr> {
        let able = self.leases("");
        if able.is_empty() { self.leases(IMPAIRED) } else { able }
    }

    /// Whether a server with a live lease can decrypt everything.
    pub(crate) fn has_able_server(&self) -> bool {
        !self.leases("").is_empty()
    }

    /// The addresses of the live leases whose keys have this suffix.
    fn leases(&self, suffix: &str) -> BTreeSet<IpAddr> {
        let address = |key: &[u8]| {
            std::str::from_utf8(&key[KEYS.len()..]).ok()?.strip_suffix(suffix)?.parse().ok()
        };
        self.store().read(|keyspace, _| {
            let keys = keyspace.iter(&KeyRange::prefix(KEYS), Revision(0)).into_iter().flatten();
            keys.filter_map(|kv| address(&kv.key)).collect()
        })
    }
}
