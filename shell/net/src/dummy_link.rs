//! A dummy interface for addresses that the node itself serves.

use std::net::IpAddr;

use futures_util::TryStreamExt;
use knarr_kube_proxy_core::links::LinkSpec;
use netlink_packet_route::address::AddressAttribute;

use crate::links::host_prefix;
use crate::veth::{NetError, Network, during, find};

impl Network {
    /// Creates a link (a bridge without ports) with exactly these addresses, so that packets to
    /// them are delivered locally. Idempotent.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn anchor(&self, link: &str, addresses: &[IpAddr]) -> Result<(), NetError> {
        self.forget(link).await;
        if let Some(existing) = find(&self.host, link).await? {
            self.drop_addresses(existing.index, addresses).await?;
        }
        let addresses = addresses.iter().map(|ip| (*ip, host_prefix(*ip))).collect();
        self.manage_bridge(link, LinkSpec { addresses, ..LinkSpec::default() }).await
    }

    /// Removes the addresses that an earlier run left.
    async fn drop_addresses(&self, index: u32, kept: &[IpAddr]) -> Result<(), NetError> {
        let mut found = self.host.address().get().set_link_index_filter(index).execute();
        while let Some(message) = found.try_next().await.map_err(during("list addresses"))? {
            let is_kept = message.attributes.iter().any(
                |attribute| matches!(attribute, AddressAttribute::Address(ip) if kept.contains(ip)),
            );
            if !is_kept {
                let gone = self.host.address().del(message).execute().await;
                gone.map_err(during("remove an address"))?;
            }
        }
        Ok(())
    }
}
