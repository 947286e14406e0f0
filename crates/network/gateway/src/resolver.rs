//! Resolves hosts outside the cluster, with one lookup at a time for each name.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http::StatusCode;
use knarr_gateway_core::{Backend, ExternalName};
use knarr_os::sync::lock;
use tokio::sync::watch;

use crate::proxy::Refusal;
use crate::proxy_process::lookups;
use crate::quotas::{Holder, Quota, Slot};

/// How long addresses are reused.
const TTL: Duration = Duration::from_secs(30);

type Lookup = watch::Receiver<Option<Vec<IpAddr>>>;

/// Recent lookups by name.
pub(crate) struct Resolver {
    cache: Mutex<HashMap<Box<str>, Entry>>,
    quota: Arc<Quota>,
}

struct Entry {
    began: Instant,
    lookup: Lookup,
    _slot: Slot,
}

impl Resolver {
    pub(crate) fn new(quota: Arc<Quota>) -> Self {
        Self { cache: Mutex::default(), quota }
    }

    /// Resolves a name for a route of `namespace`.
    pub(crate) async fn backend(
        &self,
        name: &ExternalName,
        namespace: &str,
    ) -> Result<Arc<Backend>, Refusal> {
        let why = "the external name has no address within --gateway-external-ranges\n";
        let refusal = (StatusCode::SERVICE_UNAVAILABLE, why);
        if !name.is_reachable() {
            return Err(refusal);
        }

        let mut lookup = self.lookup(&name.host, namespace)?;
        let addresses = lookup.wait_for(Option::is_some).await.map_err(|_| refusal)?.clone();
        let backend = name.backend(&addresses.unwrap_or_default());
        if backend.endpoints.is_empty() { Err(refusal) } else { Ok(Arc::new(backend)) }
    }

    fn lookup(&self, host: &str, namespace: &str) -> Result<Lookup, Refusal> {
        let mut cache = lock(&self.cache);
        cache.retain(|_, Entry { began, lookup, .. }| match &*lookup.borrow() {
            Some(addresses) => began.elapsed() < if addresses.is_empty() { TTL / 10 } else { TTL },
            None => true,
        });

        if !cache.contains_key(host) {
            let slot = self.quota.acquire(Holder::Namespace(namespace))?;
            let (sender, lookup) = watch::channel(None);
            let name = host.to_owned();
            tokio::spawn(async move {
                sender.send_replace(Some(lookups::lookup(name).await));
            });
            cache.insert(host.into(), Entry { began: Instant::now(), lookup, _slot: slot });
        }
        Ok(cache[host].lookup.clone())
    }
}
