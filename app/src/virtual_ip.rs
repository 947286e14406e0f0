//! The address at which a control plane is found whichever server of it is there: whoever leads the
//! store's group has it. A group has one leader at a time, and who hears of no majority is none.

use std::time::Duration;

use knarr_lb_speaker::VirtualIp;
use knarr_store::Store;
use knarr_store::group::GroupStatus;
use tokio::sync::watch;

use crate::flags::ServerFlags;
use crate::process::{Fatal, ShutdownSignal};

/// How often it is renewed.
const RENEW: Duration = Duration::from_millis(500);

/// Has the address at the times when this server leads.
pub(crate) struct Holder {
    address: VirtualIp,
    own: u64,
    /// A store without a group has no other leader.
    group: Option<watch::Receiver<GroupStatus>>,
}

impl Holder {
    /// For the address of the flags, if there is one; it is here already if this server leads.
    pub(crate) async fn open(flags: &ServerFlags, store: &Store) -> Result<Option<Self>, Fatal> {
        let Some(address) = flags.virtual_ip else { return Ok(None) };
        let refused = |error| Fatal(format!("--virtual-ip: {error}"));
        let address = VirtualIp::open(address).await.map_err(refused)?;
        let mut this = Self { address, own: store.identity().member, group: store.group() };
        this.look().await;
        Ok(Some(this))
    }

    async fn look(&mut self) {
        let leads = |group: &mut watch::Receiver<GroupStatus>| {
            group.borrow_and_update().leader == Some(self.own)
        };
        match self.group.as_mut().is_none_or(leads) {
            true => self.address.hold().await,
            false => self.address.release().await,
        }
    }

    /// Keeps it right until `drain` says so, and then gives it up.
    pub(crate) async fn keep(mut self, mut drain: ShutdownSignal) {
        while !*drain.borrow() {
            self.look().await;
            tokio::select! {
                () = self.address.defend() => {}
                () = changed(&mut self.group) => {}
                () = tokio::time::sleep(RENEW) => {}
                _ = drain.wait_for(|drain| *drain) => {}
            }
        }
        self.address.release().await;
    }
}

/// Waits until something else is known of a group.
async fn changed(group: &mut Option<watch::Receiver<GroupStatus>>) {
    let is_news = match group {
        Some(group) => group.changed().await.is_ok(),
        None => false,
    };
    if !is_news {
        std::future::pending().await
    }
}
