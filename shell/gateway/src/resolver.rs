//! Resolves hosts outside the cluster, with one lookup at a time for each name.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http::StatusCode;
use knarr_gateway_core::{Backend, ExternalName};
use knarr_sync::lock;
use tokio::sync::watch;

use crate::proxy::Refusal;

/// How long addresses are reused.
const TTL: Duration = Duration::from_secs(30);
/// The most names that a worker thread looks up within [`TTL`].
const MAX_NAMES: usize = 256;

type Lookup = watch::Receiver<Option<Vec<IpAddr>>>;

/// Recent lookups by name.
#[derive(Default)]
pub(crate) struct Resolver(Mutex<HashMap<Box<str>, (Instant, Lookup)>>);

impl Resolver {
    pub(crate) async fn backend(&self, name: &ExternalName) -> Result<Arc<Backend>, Refusal> {
        let why = "the external name has no address within --gateway-external-ranges\n";
        let refusal = (StatusCode::SERVICE_UNAVAILABLE, why);
        let mut lookup = Some(name)
            .filter(|it| it.is_reachable())
            .and_then(|it| self.lookup(&it.host))
            .ok_or(refusal)?;
        let addresses = lookup.wait_for(Option::is_some).await.map_err(|_| refusal)?.clone();
        let backend = name.backend(&addresses.unwrap_or_default());
        if backend.endpoints.is_empty() { Err(refusal) } else { Ok(Arc::new(backend)) }
    }

    fn lookup(&self, host: &str) -> Option<Lookup> {
        let mut known = lock(&self.0);
        known.retain(|_, (began, lookup)| match &*lookup.borrow() {
            Some(addresses) => began.elapsed() < if addresses.is_empty() { TTL / 10 } else { TTL },
            None => true,
        });
        if !known.contains_key(host) && known.len() < MAX_NAMES {
            let ((send, lookup), name) = (watch::channel(None), host.to_owned());
            tokio::spawn(async move {
                let found = tokio::net::lookup_host((name, 0)).await;
                send.send_replace(Some(found.into_iter().flatten().map(|it| it.ip()).collect()));
            });
            known.insert(host.into(), (Instant::now(), lookup));
        }
        known.get(host).map(|(_, lookup)| lookup.clone())
    }
}
