//! The memory quota alarm. All members hold the same state, so a write that exceeds one member's
//! quota must be rejected by all.

use std::sync::Arc;
use std::time::Duration;

use knarr_etcd::EtcdServer;
use tokio::time::sleep;
use tracing::warn;

const INTERVAL: Duration = Duration::from_secs(1);

/// Publishes whether this member is over its quota, and applies the other members' alarms.
pub(crate) async fn run(server: Arc<EtcdServer>) {
    loop {
        if let Err(error) = server.share_room().await {
            warn!(%error, "failed to update this member's quota alarm; will retry");
        }
        sleep(INTERVAL).await;
    }
}
