//! A server whose store is cut off from its group serves no watches: they would stay silent while
//! the cluster goes on, and their clients would never look for another server. Upstream gets the
//! same from etcd's `WithRequireLeader`.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::server::Server;

/// Longer than an election takes.
const PATIENCE: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps [`Server::is_cut_off`] true to the facts, as long as there is a server.
pub(crate) async fn probe(server: Weak<Server>) {
    while let Some(server) = server.upgrade() {
        let next = sleep(PROBE_INTERVAL);
        let is_cut_off = !matches!(timeout(PATIENCE, server.store().fresh()).await, Ok(Ok(())));
        server.is_cut_off.send_if_modified(|was| std::mem::replace(was, is_cut_off) != is_cut_off);
        drop(server);
        next.await;
    }
}
