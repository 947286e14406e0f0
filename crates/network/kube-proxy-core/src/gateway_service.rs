//! The Service `kube-system/gateway`, in which the gateways publish their ports and addresses.
//!
//! Each `port` is that of a listener, and each `targetPort` a port on the gateways' hosts. Only the
//! target ports are reserved on the nodes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_json_core::Value;

/// The Service's namespace.
pub const NAMESPACE: &str = "kube-system";
/// The Service's name.
pub const NAME: &str = "gateway";
/// The annotation with the bound TCP ports, each as the listener's port and the host's:
/// `80=18080,5432=5432`.
pub const BOUND_PORTS: &str = "knarr.io/bound-ports";
/// The annotation with the addresses for the status of Ingresses and Gateways.
pub const ADDRESSES: &str = "knarr.io/addresses";
/// The annotation with the addresses of the gateways' hosts.
pub const HOST_ADDRESSES: &str = "knarr.io/host-addresses";
/// The annotation with the number of gateways that serve. Absent while none has a port.
pub const LIVE_GATEWAYS: &str = "knarr.io/live-gateways";

/// The content of the Service's annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// [`ADDRESSES`].
    pub addresses: Vec<IpAddr>,
    /// [`HOST_ADDRESSES`].
    pub host_addresses: Vec<IpAddr>,
    /// [`BOUND_PORTS`].
    pub bound_ports: BTreeMap<u16, u16>,
}

impl Published {
    /// `None` if the Service was last written by an unregistered gateway, such as one of release
    /// 0.3. Such a gateway describes only itself.
    pub fn of(service: &Value) -> Option<Self> {
        let addresses = |annotation: &str| {
            let list = service["metadata"]["annotations"][annotation].as_str()?;
            Some(list.split(',').filter_map(|ip| ip.parse().ok()).collect())
        };

        Some(Self {
            addresses: addresses(ADDRESSES)?,
            host_addresses: addresses(HOST_ADDRESSES)?,
            bound_ports: bound_ports(service),
        })
    }

    /// Whether any gateway has bound this TCP port of its host.
    pub fn is_bound(&self, host_port: u16) -> bool {
        self.bound_ports.values().any(|bound| *bound == host_port)
    }
}

/// The host port for each listener's port.
pub(crate) fn bound_ports(service: &Value) -> BTreeMap<u16, u16> {
    let pair = |word: &str| {
        let (listener, host) = word.split_once('=')?;
        listener.parse().ok().zip(host.parse().ok())
    };

    let list = service["metadata"]["annotations"][BOUND_PORTS].as_str().unwrap_or_default();
    list.split(',').filter_map(pair).collect()
}
