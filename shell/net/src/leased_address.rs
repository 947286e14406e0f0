//! Addresses with a limited lifetime (`valid_lft`). The kernel removes them unless they are
//! renewed, so none outlives the process that holds it, however that process exits.

use std::net::IpAddr;

use futures_util::TryStreamExt;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, CacheInfo};

use crate::veth::{NetError, Network, adding, during};

impl Network {
    /// Adds an address to a link with a lifetime of `seconds`, or renews it. The kernel does not
    /// select it as a source address.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn lend(&self, link: u32, address: IpAddr, seconds: u32) -> Result<(), NetError> {
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let mut request = adding(&self.host, link, address, bits);
        let mut times = CacheInfo::default();
        times.ifa_valid = seconds;
        request.message_mut().attributes.push(AddressAttribute::CacheInfo(times));
        request.execute().await.map_err(during(format!("add address {address}")))
    }

    /// Removes an address added by [`Self::lend`], and no other. Idempotent.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn take_back(&self, address: IpAddr) -> Result<(), NetError> {
        let mut found = self.host.address().get().set_address_filter(address).execute();
        while let Some(message) = found.try_next().await.map_err(during("list addresses"))? {
            // Only our own leased addresses are deprecated, so that they are never used as a
            // source.
            if message.header.flags.contains(AddressHeaderFlags::Deprecated) {
                let gone = self.host.address().del(message).execute().await;
                gone.map_err(during(format!("remove address {address}")))?;
            }
        }
        Ok(())
    }
}
