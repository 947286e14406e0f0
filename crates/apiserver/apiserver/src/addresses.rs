//! The endpoint reconciler for the `kubernetes` Service, like upstream's lease reconciler.
//!
//! Each API server that shares a store keeps its address there under a lease. The Service's
//! endpoints are the servers whose leases have not expired. A server that cannot serve stops
//! renewing, and the others then remove it. If none can serve, the endpoints stay as they are.
//! A server that lacks an encryption key says so in its lease, and counts only if all do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knarr_apiserver_core::bootstrap::api_server_endpoints;
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{KeyRange, KeyValue, LeaseId, Op, Revision, Txn};
use knarr_store::StoreError;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::server::Server;

/// Upstream's key prefix for API server addresses.
const KEYS: &str = "/registry/masterleases/";
/// An annotation in the value of such a key.
const LACKS_KEY: &str = "knarr.io/lacks-encryption-key";
/// The TTL of an address in seconds, and its renewal interval.
const LEASE_TTL_SECONDS: i64 = 15;
const RENEW: Duration = Duration::from_secs(10);

impl Server {
    /// Renews this server's endpoint lease and reconciles the `kubernetes` Service's endpoints
    /// until shutdown.
    pub async fn stay_announced(self: Arc<Self>, mut drain: watch::Receiver<bool>) {
        let Some(address) = self.reachable_address() else { return };

        let mut lease = None;
        let mut missing_key = self.missing_key();
        while !*drain.borrow() {
            if let Err(error) = self.announce(address, &mut lease).await {
                warn!(%error, "failed to renew this server's endpoint lease");
            }
            tokio::select! {
                () = sleep(RENEW) => {}
                Ok(()) = missing_key.changed() => {}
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

        let lacks_key = self.lacks_key();
        let is_current = self.leases().get(&address) == Some(&lacks_key);
        let is_renewed = match held.filter(|_| is_current) {
            Some(lease) => self.store().lease_keep_alive(lease).await?.is_some(),
            None => false,
        };
        if !is_renewed {
            let (lease, _) = self.store().lease_grant(LeaseId(0), LEASE_TTL_SECONDS).await?;
            let key = Bytes::from(format!("{KEYS}{address}"));
            let mut endpoints = api_server_endpoints(self.pipeline(), &BTreeSet::from([address]));
            if lacks_key {
                endpoints[0]["metadata"]["annotations"] = json!({LACKS_KEY: "true"});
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
        let mut leases = self.leases();
        if leases.values().any(|lacks_key| !lacks_key) {
            leases.retain(|_, lacks_key| !*lacks_key);
        }
        leases.into_keys().collect()
    }

    /// False also if no server has a lease.
    pub(crate) fn do_all_servers_lack_a_key(&self) -> bool {
        let leases = self.leases();
        !leases.is_empty() && leases.into_values().all(|lacks_key| lacks_key)
    }

    /// For each API server with a live lease, whether it lacks an encryption key.
    fn leases(&self) -> BTreeMap<IpAddr, bool> {
        // Upstream's servers write protobuf.
        let lacks_key = |kv: &KeyValue| {
            let value = serde_json::from_slice::<Value>(&kv.value);
            value.is_ok_and(|it| it["metadata"]["annotations"][LACKS_KEY] == "true")
        };

        self.store().read(|keyspace, _| {
            let keys = keyspace.iter(&KeyRange::prefix(KEYS), Revision(0)).into_iter().flatten();
            let address = |key: &[u8]| std::str::from_utf8(&key[KEYS.len()..]).ok()?.parse().ok();
            keys.filter_map(|kv| Some((address(&kv.key)?, lacks_key(&kv)))).collect()
        })
    }
}
