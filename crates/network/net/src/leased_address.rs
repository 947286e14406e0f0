//! Addresses with a limited lifetime (`valid_lft`). The kernel removes them unless they are
//! renewed, so none outlives the process that holds it, however that process exits.

use std::net::IpAddr;

use crate::links::host_prefix;
use crate::rtnetlink::ifa;
use crate::veth::{NetError, Network, add_address, refused};

impl Network {
    /// Adds an address to a link with a lifetime of `seconds`, or renews it. The kernel does not
    /// select it as a source address.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn lend(&self, link: u32, address: IpAddr, seconds: u32) -> Result<(), NetError> {
        let address = (address, host_prefix(address));
        self.netlink(|host| add_address(host, link, address, Some(seconds))).await
    }

    /// Removes an address added by [`Self::lend`], and no other. Idempotent.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn take_back(&self, address: IpAddr) -> Result<(), NetError> {
        for found in self.all_addresses().await? {
            // Only our own leased addresses are deprecated, so that they are never used as a
            // source.
            if [found.local, found.address].contains(&address) && found.flags & ifa::DEPRECATED != 0
            {
                let gone = self.netlink(|host| host.delete_address(&found)).await;
                gone.map_err(refused(format!("remove address {address}")))?;
            }
        }
        Ok(())
    }
}
