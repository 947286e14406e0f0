//! The addresses that a node has given to its Pods. The kubelet knows them without an API server.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A Pod that has, or had, addresses on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalPod {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The addresses of its running sandbox.
    pub addresses: Vec<IpAddr>,
    /// Its DNS search path.
    pub search: Vec<String>,
}

/// A node's Pods by UID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalPods(pub BTreeMap<String, LocalPod>);

impl LocalPods {
    /// Gives addresses to a Pod, and takes them from any other. `new` describes the Pod when it
    /// gets its first. Returns whether anything changed.
    pub fn assign(
        &mut self,
        uid: &str,
        addresses: Vec<IpAddr>,
        new: impl FnOnce() -> LocalPod,
    ) -> bool {
        let is_unchanged = match self.0.get(uid) {
            Some(pod) => pod.addresses == addresses,
            None => addresses.is_empty(),
        };
        if is_unchanged {
            return false;
        }

        for other in self.0.values_mut() {
            other.addresses.retain(|address| !addresses.contains(address));
        }
        self.0.entry(uid.into()).or_insert_with(new).addresses = addresses;
        true
    }
}
