//! Group version negotiation. Each member announces its supported versions on every connection, and
//! the leader upgrades the group to the newest version that all support.

use std::sync::Arc;
use std::time::Duration;

use knarr_etcd::EtcdServer;
use knarr_peers::{Peers, Versions};
use knarr_store::Store;
use knarr_store::group::consensus::next_version;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::group::exit::terminate_self;

/// Delay between attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Upgrades the group to the newest version that all members support. Shuts this process down if it
/// does not support the group's version.
pub(crate) async fn run(
    server: Arc<EtcdServer>,
    store: Store,
    peers: Arc<Peers>,
    supported: Versions,
) {
    let Some(mut group) = store.group() else { return };
    let local_id = store.identity().member;
    let mut connected = peers.versions();

    loop {
        // Read this first, so that any later change triggers the next round.
        let status = group.borrow_and_update().clone();
        let agreed = server.agreed();
        peers.agree(agreed);
        if let Err(error) = supported.fit(agreed) {
            error!(%error, "this member cannot use the group's version; shutting down");
            return terminate_self();
        }

        let next = {
            let connected = connected.borrow_and_update();
            next_version(agreed, status.members.keys().map(|id| connected.get(id).copied()))
        };
        if let Some(next) = next
            && status.leader == Some(local_id)
            && !server.is_downgrading()
        {
            match server.agree(next).await {
                Ok(()) => info!("upgraded the group to version {next}"),
                Err(error) => {
                    warn!(%error, "failed to upgrade the group to version {next}; will retry");
                    sleep(PAUSE).await;
                }
            }
            continue;
        }

        tokio::select! {
            changed = group.changed() => if changed.is_err() { return },
            _ = connected.changed() => {}
        }
    }
}
