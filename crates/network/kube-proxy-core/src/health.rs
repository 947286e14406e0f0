//! Health check responses for load balancers (`healthCheckNodePort`), based on local endpoints.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;

use crate::model::{Key, Services};
use knarr_api_core::ip::Family;

/// A Service's endpoints on this node, reported on its health check node port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalEndpoints {
    /// The Service.
    pub service: Key,
    /// Ready ones, counted by address, of IPv4 and of IPv6.
    pub counts: [usize; 2],
}

impl LocalEndpoints {
    /// A Service's health check node port and local endpoints; `None` if it has no such port.
    pub fn of(services: &Services, key: &Key, node: &str) -> Option<(u16, Self)> {
        let service = services.served(key)?;
        let port = Some(service.health_check_node_port).filter(|port| *port != 0)?;
        let counts = Family::ALL.map(|family| {
            let mut addresses = BTreeSet::new();
            for at in &service.ports {
                let found = services.endpoints(key, (&at.name, at.protocol), family);
                let here = found.into_iter().filter(|(_, e)| e.ready && e.node_name == node);
                addresses.extend(here.map(|((address, _), _)| address));
            }
            addresses.len()
        });
        Some((port, Self { service: key.clone(), counts }))
    }

    /// The number of local endpoints in an IP family.
    pub fn count(&self, family: Family) -> usize {
        self.counts[usize::from(family == Family::V6)]
    }

    /// Status and JSON of the answer, as upstream's.
    pub fn answer(&self, family: Family, proxy: ProxyHealth) -> (u16, String) {
        let Key { namespace, name } = &self.service;
        let count = self.count(family);
        let healthy = proxy == ProxyHealth::Healthy;
        let body = format!(
            "{{\"service\":{{\"namespace\":\"{namespace}\",\"name\":\"{name}\"}},\
             \"localEndpoints\":{count},\"serviceProxyHealthy\":{healthy}}}"
        );
        (if count > 0 && healthy { 200 } else { 503 }, body)
    }
}

/// Whether the kernel has the packet rules that the proxy wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyHealth {
    /// The rules are up to date.
    Healthy,
    /// The last change failed.
    Unhealthy,
}
