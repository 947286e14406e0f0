//! Rate and connection limits for each route and client address, shared by all worker threads.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use knarr_gateway_core::{Rate, RateLimit, RouteName};
use knarr_os::sync::lock;

/// The number of buckets per generation. When one is full, the previous generation is dropped.
const MAX_BUCKETS: usize = 1 << 16;

type Client = (Arc<RouteName>, IpAddr);
/// For each leaky bucket, the time at which it will be empty.
type Buckets = HashMap<(Client, Rate), Duration>;

#[derive(Default)]
struct State {
    buckets: Buckets,
    previous: Buckets,
    /// The number of requests in flight, per client.
    requests: HashMap<Client, u32>,
}

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A client has exceeded a limit.
pub(crate) struct Exceeded;

/// Counts a request in flight.
pub(crate) struct Permit(Client);

impl Drop for Permit {
    fn drop(&mut self) {
        let requests = &mut lock(&STATE).requests;
        match requests.get_mut(&self.0) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(requests.remove(&self.0)),
        }
    }
}

/// Counts a request. There is a permit if concurrent requests are limited.
pub(crate) fn admit(limit: &RateLimit, address: IpAddr) -> Result<Option<Permit>, Exceeded> {
    if !limit.applies_to(address) {
        return Ok(None);
    }

    let client = (limit.route.clone(), address);
    let now = EPOCH.elapsed();
    let mut state = lock(&STATE);
    let in_flight = state.requests.get(&client).copied().unwrap_or(0);
    if limit.connections.is_some_and(|max| in_flight >= max) {
        return Err(Exceeded);
    }

    // No bucket changes unless every rate admits the request.
    let mut filled = Vec::new();
    for rate in &limit.rates {
        let key = (client.clone(), *rate);
        let empty_at = state.buckets.get(&key).or_else(|| state.previous.get(&key));
        let next = rate.admit(empty_at.copied().unwrap_or_default(), now).ok_or(Exceeded)?;
        filled.push((key, next));
    }

    // Keep two generations of buckets, which bounds their memory.
    if state.buckets.len() >= MAX_BUCKETS {
        state.previous = std::mem::take(&mut state.buckets);
    }
    state.buckets.extend(filled);
    if limit.connections.is_none() {
        return Ok(None);
    }
    state.requests.insert(client.clone(), in_flight + 1);
    Ok(Some(Permit(client)))
}
