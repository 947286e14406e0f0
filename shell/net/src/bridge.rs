//! The network between nodes on one machine: a bridge, which is the first node's interface, and a
//! veth to each additional node's network namespace.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use knarr_api_core::ip::Cidr;
use knarr_kube_proxy_core::links::{LinkSpec, link_mtu};
use rtnetlink::{Handle, LinkBridgePort, RouteMessageBuilder};

use crate::links::{KeptLink, random_mac, router_sysctls, write_sysctl};
use crate::namespace::Namespace;
use crate::veth::{
    INSIDE, NetError, Network, add_address, during, find, lost, open_namespace, up, within,
};

/// A node's address on the network between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seat {
    /// The address.
    pub address: IpAddr,
    /// The prefix length.
    pub prefix: u8,
    /// The default gateway, which is the first node.
    pub gateway: IpAddr,
}

impl Network {
    /// Creates the bridge `name` with the first node's addresses. Idempotent.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn bridge(&self, name: &str, seats: &[Seat]) -> Result<(), NetError> {
        let spec = LinkSpec {
            addresses: seats.iter().map(|seat| (seat.address, seat.prefix)).collect(),
            sysctls: router_sysctls(seats.iter().map(|seat| seat.address)),
            ..LinkSpec::default()
        };
        self.manage_bridge(name, spec).await
    }

    /// Connects a namespace to the bridge with a veth whose local end is `link`. Idempotent.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn plug(
        &self,
        bridge: &str,
        link: &str,
        space: &Namespace,
        seats: &[Seat],
    ) -> Result<(), NetError> {
        if find(&self.host, link).await?.is_none() {
            let inside = open_namespace(space.path())?;
            let addresses: Vec<IpAddr> = seats.iter().map(|seat| seat.address).collect();
            let mtu = link_mtu(self.uplink_mtus(&addresses).await, &addresses);
            self.create_veth((link, random_mac()?), (&inside, random_mac()?), mtu).await?;
            let seats = seats.to_vec();
            within(inside, move |handle| Box::pin(set_up_node(handle, seats))).await?;
        }
        // Not kept up: taking the link down is how people simulate the loss of a node.
        let spec = LinkSpec { bridge: Some(bridge.to_owned()), ..LinkSpec::default() };
        self.manage(link, KeptLink { spec, ..KeptLink::default() }).await?;
        up(&self.host, link).await
    }

    /// Enables hairpin mode on a bridge port. With `net.bridge.bridge-nf-call-iptables`, a Pod's
    /// connection to a node port of the first node is forwarded within the bridge, and its endpoint
    /// may be on the Pod's own node.
    pub(crate) async fn reflect(&self, port: u32, link: &str) -> Result<(), NetError> {
        let hairpin = LinkBridgePort::new(port).hairpin(true).build();
        let set = self.host.link().set_port(hairpin).execute().await;
        set.map_err(during(format!("set hairpin mode of {link}")))
    }

    /// Whether any of the machine's addresses or links is in a range, ignoring the link `but`.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn is_used(&self, range: &Cidr, but: &str) -> Result<bool, NetError> {
        let own = find(&self.host, but).await?.map(|link| link.index);
        let near = self.links_of_ranges().await?;
        Ok(near.iter().any(|(link, other)| Some(*link) != own && range.overlaps(other)))
    }
}

async fn set_up_node(handle: Handle, seats: Vec<Seat>) -> Result<(), NetError> {
    up(&handle, "lo").await?;
    let index = find(&handle, INSIDE).await?.ok_or_else(|| lost(INSIDE))?.index;
    up(&handle, INSIDE).await?;
    for seat in &seats {
        add_address(&handle, index, seat.address, seat.prefix).await?;
        let route = match seat.gateway {
            IpAddr::V4(via) => RouteMessageBuilder::<Ipv4Addr>::new().gateway(via).build(),
            IpAddr::V6(via) => RouteMessageBuilder::<Ipv6Addr>::new().gateway(via).build(),
        };
        let added = handle.route().add(route).replace().execute().await;
        added.map_err(during(format!("add the default route by {}", seat.gateway)))?;
    }
    let sysctls = router_sysctls(seats.iter().map(|seat| seat.address));
    sysctls.into_iter().try_for_each(|sysctl| write_sysctl(INSIDE, sysctl))
}
