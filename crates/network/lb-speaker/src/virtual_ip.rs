//! A virtual IP: one of several machines holds it at a time, on the interface in its subnet, and
//! announces it there. The holder is chosen elsewhere.

use std::collections::BTreeSet;
use std::net::IpAddr;

use knarr_net::{EthernetLink, NetError, Network};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::port::{Frame, Port};

/// The capacity of the queue of received frames.
const MAX_FRAMES: usize = 16;
/// The address's lifetime in seconds. The kernel removes it unless it is renewed, so a killed or
/// hung process does not keep it.
const LASTS: u32 = 2;

/// Why a machine cannot hold a virtual IP.
#[derive(Debug, thiserror::Error)]
pub enum VirtualIpError {
    /// Netlink is unavailable.
    #[error("{0}")]
    Network(NetError),
    /// No interface is in its subnet.
    #[error("no Ethernet interface of this machine is in the subnet of {0}")]
    NoLink(IpAddr),
    /// The address is permanently assigned to an interface.
    #[error("{0} is already assigned to {1} on this machine: choose an unused address")]
    Taken(IpAddr, String),
}

/// One candidate machine's view of a virtual IP.
pub struct VirtualIp {
    address: IpAddr,
    network: Network,
    /// The address's link, while this node holds the address.
    port: Option<Port>,
    frames: (mpsc::Sender<Frame>, mpsc::Receiver<Frame>),
    began: Instant,
    /// The last error in assigning the address.
    trouble: String,
}

impl VirtualIp {
    /// Finds the interface for the address, without assigning it yet.
    ///
    /// # Errors
    /// [`VirtualIpError`].
    pub async fn open(address: IpAddr) -> Result<Self, VirtualIpError> {
        let network = Network::open().map_err(VirtualIpError::Network)?;
        // A process that was just killed may have left the address assigned.
        network.take_back(address).await.map_err(VirtualIpError::Network)?;
        let frames = mpsc::channel(MAX_FRAMES);
        let (port, trouble) = Default::default();
        let this = Self { address, network, port, frames, began: Instant::now(), trouble };
        let link = this.link().await?;
        match link.has(address) {
            true => Err(VirtualIpError::Taken(address, link.name)),
            false => Ok(this),
        }
    }

    /// The link whose subnet contains the address.
    async fn link(&self) -> Result<EthernetLink, VirtualIpError> {
        let links = self.network.ethernet_links().await.map_err(VirtualIpError::Network)?;
        let near = links.into_iter().filter_map(|link| Some((link.nearness(self.address)?, link)));
        let nearest = near.max_by_key(|(nearness, _)| *nearness).map(|(_, link)| link);
        nearest.ok_or(VirtualIpError::NoLink(self.address))
    }

    /// Acquires or renews the address. Call it at least once a second.
    pub async fn acquire_or_renew(&mut self) {
        let held = self.try_to_hold().await;
        let trouble = held.map_or_else(|error| error.to_string(), |()| String::new());
        if !trouble.is_empty() && trouble != self.trouble {
            warn!(address = %self.address, "failed to hold the virtual IP: {trouble}");
        }
        self.trouble = trouble;
    }

    async fn try_to_hold(&mut self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let previous = self.port.take();
        let now = self.began.elapsed();
        let is_new = previous.is_none();
        let mut port = match previous {
            Some(port) => port,
            None => Port::new(self.link().await?),
        };

        self.network.lend(port.link.index, self.address, LASTS).await?;
        port.set(&BTreeSet::from([self.address]), now, &self.frames.0)?;
        port.announce(now);
        if is_new {
            let link = &*port.link.name;
            info!(address = %self.address, link, "acquired the virtual IP");
        }
        self.port = Some(port);
        Ok(())
    }

    /// Releases the address.
    pub async fn release(&mut self) {
        if self.port.take().is_none() {
            return;
        }
        info!(address = %self.address, "releasing the virtual IP");
        if let Err(error) = self.network.take_back(self.address).await {
            warn!(%error, "failed to remove the virtual IP; it expires in {LASTS} s");
        }
    }

    /// Listens for conflicting announcements forever, and re-announces the address while it is
    /// held.
    pub async fn defend(&mut self) {
        while let Some((_, frame)) = self.frames.1.recv().await {
            if let Some(port) = &mut self.port {
                port.handle(&frame);
            }
        }
    }
}
