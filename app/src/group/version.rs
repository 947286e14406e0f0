//! The version of a group: each member says what it knows whenever it calls another one, and the
//! leader has the group go on to the newest version that all of them know.

use std::sync::Arc;
use std::time::Duration;

use knarr_etcd::EtcdServer;
use knarr_peers::{Peers, Versions};
use knarr_store::Store;
use knarr_store::group::consensus::next_version;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::process::end_in_order;

/// Between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Keeps the group at the newest version that everybody knows, and ends this process when that is
/// one that it does not know itself.
pub(super) async fn keep(
    server: Arc<EtcdServer>,
    store: Store,
    peers: Arc<Peers>,
    known: Versions,
) {
    let Some(mut group) = store.group() else { return };
    let (own, mut connected) = (store.identity().member, peers.versions());
    loop {
        // First of all: what changes after this is seen by the next round.
        let now = group.borrow_and_update().clone();
        let agreed = server.agreed();
        peers.agree(agreed);
        if let Err(error) = known.fit(agreed) {
            error!(%error, "this member ends");
            return end_in_order();
        }
        let next = {
            let connected = connected.borrow_and_update();
            next_version(agreed, now.members.keys().map(|id| connected.get(id).copied()))
        };
        if let Some(next) = next.filter(|_| now.leader == Some(own) && !server.is_downgrading()) {
            match server.agree(next).await {
                Ok(()) => info!("the group uses version {next}: all members know it"),
                Err(error) => {
                    warn!(%error, "the group does not use version {next} yet");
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
