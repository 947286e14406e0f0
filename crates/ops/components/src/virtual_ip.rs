//! The virtual IP for API server failover, held by the Raft leader.
//!
//! A group has one leader at a time, and a leader that loses contact with the majority steps down.
//! One whose disk fails or is full hands its office over. One whose disk stalls can do neither, and
//! gives the address up after two election timeouts.

use std::net::IpAddr;
use std::time::Duration;

use knarr_lb_speaker::VirtualIp;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;
use knarr_store::Store;
use knarr_store::group::GroupStatus;
use tokio::sync::watch;

/// Interval at which the address is refreshed.
const RENEW: Duration = Duration::from_millis(500);

/// Holds the virtual IP while this server is the Raft leader.
pub struct VirtualIpHolder {
    address: VirtualIp,
    store: Store,
    /// `None` for a standalone store, which always holds the address.
    group: Option<watch::Receiver<GroupStatus>>,
}

impl VirtualIpHolder {
    /// If this server leads, the address is assigned on return.
    pub async fn open(address: IpAddr, store: &Store) -> Result<Self, Fatal> {
        let refused = |error| Fatal(format!("--virtual-ip: {error}"));
        let address = VirtualIp::open(address).await.map_err(refused)?;
        let mut this = Self { address, store: store.clone(), group: store.group() };
        this.sync_address().await;
        Ok(this)
    }

    async fn sync_address(&mut self) {
        match self.store.is_leader() {
            true => self.address.acquire_or_renew().await,
            false => self.address.release().await,
        }
    }

    /// Follows leadership changes until shutdown, then releases the address.
    pub async fn run(mut self, mut shutdown: ShutdownSignal) {
        while !*shutdown.borrow() {
            self.sync_address().await;
            tokio::select! {
                () = self.address.defend() => {}
                () = changed(&mut self.group) => {}
                () = tokio::time::sleep(RENEW) => {}
                _ = shutdown.wait_for(|shutdown| *shutdown) => {}
            }
        }
        self.address.release().await;
    }
}

/// Waits for a change of the group's status; forever without a group.
async fn changed(group: &mut Option<watch::Receiver<GroupStatus>>) {
    let is_news = match group {
        Some(group) => group.changed().await.is_ok(),
        None => false,
    };
    if !is_news {
        std::future::pending().await
    }
}
