//! Node and Pod IP addresses. Nothing listens on them.

use std::net::IpAddr;

use knarr_api_core::ip::Cidr;

use crate::{HollowConfig, HollowError};

/// The network and gateway addresses at the start of a Pod CIDR.
const RESERVED: u128 = 2;
/// Bounds the search in an IPv6 range.
const MAX_POOL: u128 = 1 << 16;

/// Checks that the configured ranges have room for every node.
pub(crate) fn check(config: &HollowConfig) -> Result<(), HollowError> {
    let last = config.nodes.saturating_sub(1);
    let nodes = config.node_ip_range;
    node_ip(nodes, last).ok_or(HollowError::RangeTooSmall(nodes))?;
    if let Some(pods) = config.pod_ip_range {
        pod_cidr(pods, config.max_pods, last).ok_or(HollowError::RangeTooSmall(pods))?;
    }
    Ok(())
}

/// The InternalIP of the node with this index.
pub(crate) fn node_ip(range: Cidr, index: u32) -> Option<IpAddr> {
    range.nth(u128::from(index) + 1)
}

/// A node's share of a range: the smallest subnet that holds `max_pods` Pods.
pub(crate) fn pod_cidr(range: Cidr, max_pods: u32, index: u32) -> Option<Cidr> {
    let size = (u128::from(max_pods) + RESERVED + 1).next_power_of_two();
    let last = range.nth((u128::from(index) + 1) * size - 1)?;
    Cidr::new(last, range.family().bits().checked_sub(size.ilog2() as u8)?)
}

/// Allocates Pod IPs round-robin, as host-local does, so that a freed address is reused last.
pub(crate) struct IpPool {
    range: Cidr,
    next: u128,
}

impl IpPool {
    pub(crate) fn new(range: Cidr) -> Self {
        Self { range, next: 0 }
    }

    /// The next address that is not in use; `None` if the range is exhausted.
    pub(crate) fn allocate(&mut self, is_used: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let broadcast = self.range.offset(self.range.last())?;
        let size = broadcast.saturating_sub(RESERVED).min(MAX_POOL);
        (0..size).find_map(|_| {
            let offset = self.next;
            self.next = (offset + 1) % size;
            self.range.nth(RESERVED + offset).filter(|ip| !is_used(*ip))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(text: &str) -> Cidr {
        text.parse().unwrap()
    }

    #[test]
    fn pod_cidr_is_divided_among_nodes_until_exhausted() {
        let share = |index| pod_cidr(cidr("10.0.0.0/24"), 110, index);
        assert_eq!(share(0), Some(cidr("10.0.0.0/25")));
        assert_eq!(share(1), Some(cidr("10.0.0.128/25")));
        assert_eq!(share(2), None);
    }

    #[test]
    fn ip_pool_skips_reserved_and_used_addresses_and_wraps_around() {
        let mut pool = IpPool::new(cidr("10.0.0.0/29"));
        let used: IpAddr = "10.0.0.3".parse().unwrap();
        let ips: Vec<String> =
            (0..5).map(|_| pool.allocate(|ip| ip == used).unwrap().to_string()).collect();
        assert_eq!(ips, ["10.0.0.2", "10.0.0.4", "10.0.0.5", "10.0.0.6", "10.0.0.2"]);
        assert_eq!(pool.allocate(|_| true), None);
    }
}
