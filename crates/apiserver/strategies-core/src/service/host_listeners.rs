//! Keeps new node ports off the ports on which processes of the nodes listen. The forwarding rule
//! needs no socket, and would take their clients.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::cell::OnceCell;

use knarr_apiserver_context_core::object::{field, key_of};
use knarr_apiserver_context_core::{Context, lookup};
use knarr_network_api_core::reserved_ports::LISTENING_PORTS;

/// The ports that the Nodes report. They are read at the first use, which most writes do not make.
pub(super) struct HostListeners<'a> {
    ctx: &'a Context,
    /// The name of a node for each port.
    nodes: OnceCell<BTreeMap<u16, String>>,
}

impl<'a> HostListeners<'a> {
    pub(super) fn new(ctx: &'a Context) -> Self {
        Self { ctx, nodes: OnceCell::new() }
    }

    /// Ignores the protocol, since a node port is allocated for all. The error begins as upstream's
    /// for a port that is taken, which clients look for.
    pub(super) fn check(&self, port: u16) -> Result<(), String> {
        match self.nodes.get_or_init(|| read(self.ctx)).get(&port) {
            Some(node) => Err(format!(
                "provided port is already allocated: a process of node {node} listens on it"
            )),
            None => Ok(()),
        }
    }
}

fn read(ctx: &Context) -> BTreeMap<u16, String> {
    let mut nodes = BTreeMap::new();
    let Some(kind) = lookup::core(ctx, "nodes") else { return nodes };

    for node in ctx.snapshot.prefix(&kind.prefix()) {
        let list = field(&node.value, &["metadata", "annotations", LISTENING_PORTS]);
        let entries = list.as_str().unwrap_or_default().split(',');
        for port in entries.filter_map(|entry| entry.split_once('/')?.1.parse::<u16>().ok()) {
            nodes.entry(port).or_insert_with(|| key_of(kind, &node.key).name);
        }
    }
    nodes
}
