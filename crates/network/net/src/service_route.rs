//! A route for the Service range on a machine without a default route.
//!
//! The kernel routes a local packet before netfilter translates its destination, so a connection
//! from the node to a cluster IP fails with ENETUNREACH unless some route covers it.

use std::net::IpAddr;

use knarr_api_core::ip::Cidr;

use crate::rtnetlink::Route;
use crate::veth::{NetError, Network, lost, refused};

impl Network {
    /// Routes `range` to `link`, a bridge without ports that is created if missing. The route goes
    /// with the link or with the `source` address.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn route_services(
        &self,
        link: &str,
        range: Cidr,
        source: Option<IpAddr>,
    ) -> Result<(), NetError> {
        self.anchor(link, &[]).await?;
        let index = self.find(link).await?.ok_or_else(|| lost(link))?.index;
        let route =
            Route { link: Some(index), source, ..Route::to(range.network(), range.prefix()) };
        let added = self.netlink(|host| host.replace_route(&route)).await;
        added.map_err(refused(format!("add a route for {range}")))
    }
}
