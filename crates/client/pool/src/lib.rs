//! A bounded pool of slots, of which each client or upstream server gets only a share.

use std::collections::HashMap;
use std::fmt::Display;
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use knarr_metrics::{count, data_plane};
use knarr_os::sync::lock;
use tracing::warn;

/// The least time between two warnings about one pool.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const DRAIN_POLL: Duration = Duration::from_millis(50);

/// A pool whose holders are of type `K`.
pub struct Pool<K> {
    /// Its label in metrics.
    label: &'static str,
    /// What a slot stands for, for the log.
    name: &'static str,
    size: usize,
    usage: Arc<Mutex<Usage<K>>>,
}

struct Usage<K> {
    total: usize,
    by_holder: HashMap<K, usize>,
    warned_at: Option<Instant>,
}

/// Returns to its pool when it is dropped.
pub struct Slot<K: Eq + Hash> {
    holder: K,
    usage: Arc<Mutex<Usage<K>>>,
}

impl<K: Copy + Display + Eq + Hash> Pool<K> {
    /// A pool without holders.
    pub fn new(label: &'static str, name: &'static str, size: usize) -> Self {
        let usage = Usage { total: 0, by_holder: HashMap::new(), warned_at: None };
        Self { label, name, size, usage: Arc::new(Mutex::new(usage)) }
    }

    /// A slot, unless the pool is full or the holder has `share` of them. It never waits.
    pub fn acquire(&self, holder: K, share: usize) -> Option<Slot<K>> {
        let mut usage = lock(&self.usage);
        let held = usage.by_holder.get(&holder).copied().unwrap_or(0);

        if held >= share || usage.total >= self.size {
            let reason = if held >= share { "share" } else { "full" };
            count(data_plane::knarr_data_plane_pool_rejections_total, &[self.label, reason]);

            if usage.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                warn!(peer = %holder, held, total = usage.total, "too many {}", self.name);
                usage.warned_at = Some(Instant::now());
            }
            return None;
        }

        usage.total += 1;
        usage.by_holder.insert(holder, held + 1);
        Some(Slot { holder, usage: self.usage.clone() })
    }

    /// Waits until no slot is in use.
    pub async fn drained(&self) {
        while lock(&self.usage).total > 0 {
            tokio::time::sleep(DRAIN_POLL).await;
        }
    }
}

impl<K: Eq + Hash> Drop for Slot<K> {
    fn drop(&mut self) {
        let mut usage = lock(&self.usage);
        usage.total -= 1;

        match usage.by_holder.get_mut(&self.holder) {
            Some(held) if *held > 1 => *held -= 1,
            _ => drop(usage.by_holder.remove(&self.holder)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_limited_per_holder_and_in_total() {
        let pool = Pool::new("test", "slots", 3);
        let of_first = [pool.acquire("a", 2).unwrap(), pool.acquire("a", 2).unwrap()];
        assert!(pool.acquire("a", 2).is_none());

        let _of_second = pool.acquire("b", 2).unwrap();
        assert!(pool.acquire("c", 2).is_none());

        drop(of_first);
        assert!(pool.acquire("a", 1).is_some());
        assert_eq!(lock(&pool.usage).by_holder.len(), 1);

        let page = knarr_metrics::recorded(data_plane::ALL);
        assert!(page.contains(r#"{pool="test",reason="share"} 1"#), "{page}");
        assert!(page.contains(r#"{pool="test",reason="full"} 1"#), "{page}");
    }
}
