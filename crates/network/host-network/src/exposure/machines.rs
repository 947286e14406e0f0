//! The cluster's own machines: its nodes, and its servers, which need not be nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use knarr_api_core::Resource;
use knarr_api_core::json::items;
use knarr_json_core::Value;
use knarr_pod_routes_core::NodeTable;
use knarr_reconcile_core::Change;

#[derive(Default)]
pub(super) struct Machines {
    pub nodes: NodeTable,
    /// One that has left the `kubernetes` Service stays, because its gateway may still serve.
    servers: BTreeSet<IpAddr>,
    are_servers_listed: bool,
}

impl Machines {
    /// Applies a change of a Node, or of the EndpointSlice of the `kubernetes` Service. Returns
    /// whether it matters. The routes and kube-proxy report objects that cannot be decoded.
    pub(super) fn apply(&mut self, resource: Resource, change: &Change) -> bool {
        if resource == NodeTable::NODES {
            return self.nodes.apply(change).unwrap_or(false);
        }

        let known = self.servers.len();
        self.are_servers_listed |= matches!(change, Change::Synced(_));
        if let Change::Put(bytes, _) = change
            && let Ok(slice) = serde_json::from_slice::<Value>(bytes)
        {
            let addresses = items(&slice, "/endpoints").flat_map(|it| items(it, "/addresses"));
            self.servers.extend(addresses.filter_map(|it| it.as_str()?.parse::<IpAddr>().ok()));
        }
        self.servers.len() != known
    }

    pub(super) fn is_synced(&self) -> bool {
        self.nodes.is_synced() && self.are_servers_listed
    }

    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        &self.nodes.source_addresses() | &self.servers
    }
}
