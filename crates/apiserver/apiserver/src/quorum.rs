//! Ends watches when this server's store member loses quorum. They would otherwise stay silent
//! while the cluster moves on, and their clients would never fail over to another server. Upstream
//! gets the same behaviour from etcd's `WithRequireLeader`.

use std::sync::Weak;
use std::time::Duration;

use knarr_store::StoreError;
use tokio::time::{sleep, timeout};

use crate::server::Server;

/// How long quorum may be missing before watches end. It is longer than an election takes.
const PATIENCE: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps [`Server::is_cut_off`] up to date until the server is dropped.
pub(crate) async fn probe(server: Weak<Server>) {
    while let Some(server) = server.upgrade() {
        let next = sleep(PROBE_INTERVAL);
        server.set_cut_off(!matches!(timeout(PATIENCE, server.store().fresh()).await, Ok(Ok(()))));
        drop(server);
        next.await;
    }
}

impl Server {
    fn set_cut_off(&self, is_so: bool) {
        if *self.is_cut_off.borrow() != is_so {
            self.is_cut_off.send_replace(is_so);
        }
    }

    /// Like [`knarr_store::Store::fresh`], but fails early while this server has no quorum, so that
    /// its clients have time to try another.
    pub(crate) async fn fresh(&self) -> Result<(), StoreError> {
        let given_up = async {
            self.is_cut_off.subscribe().wait_for(|is_so| *is_so).await.ok();
            sleep(PROBE_INTERVAL).await;
        };
        tokio::select! {
            biased;
            fresh = self.store().fresh() => fresh.inspect(|()| self.set_cut_off(false)),
            () = given_up => Err(StoreError::NoLeader),
        }
    }
}
