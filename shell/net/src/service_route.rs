//! A route for the Service range on a machine without a default route.
//!
//! The kernel routes a local packet before netfilter translates its destination, so a connection
//! from the node to a cluster IP fails with ENETUNREACH unless some route covers it.

use std::net::IpAddr;

use knarr_api_core::ip::Cidr;
use rtnetlink::RouteMessageBuilder;

use crate::veth::{NetError, Network, during, find, lost};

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
        let index = find(&self.host, link).await?.ok_or_else(|| lost(link))?.index;
        let what = format!("add a route for {range}");
        let route = RouteMessageBuilder::<IpAddr>::new().output_interface(index);
        let mut route = route.destination_prefix(range.network(), range.prefix());
        if let Some(source) = source {
            route = route.and_then(|route| route.pref_source(source));
        }
        let route = route.map_err(during(&what))?.build();
        self.host.route().add(route).replace().execute().await.map_err(during(what))
    }
}
