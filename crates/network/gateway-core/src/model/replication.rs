//! What the controller's model and the proxy's need in order to route alike.

use alloc::collections::BTreeMap;
use core::net::IpAddr;

use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::Change;

use super::Model;
use crate::cluster::Kind;
use crate::replica::Topic;

impl<C: Clone + PartialEq> Model<C> {
    /// Applies an event of either kind of watch.
    ///
    /// # Errors
    /// If the object cannot be decoded. Nothing changes then.
    pub fn apply_topic(&mut self, topic: Topic, change: &Change) -> Result<(), serde_json::Error> {
        match topic {
            Topic::Objects(kind) => self.apply(kind, change),
            Topic::Record => self.apply_record(change),
        }
    }

    /// The objects of a kind that routes, listeners and settings refer to.
    pub(crate) fn referenced(&self, kind: Kind) -> impl Iterator<Item = &Key> {
        let from_kind = self.dependents.range((kind, Key::default())..);
        let of_kind = from_kind.take_while(move |(id, _)| id.0 == kind);
        let in_use = of_kind.filter(|(_, dependents)| !dependents.is_empty());

        let default = self.config.default_certificate.as_ref().or(self.cluster.default_secret());
        in_use.map(|(id, _)| &id.1).chain(default.filter(|_| kind == Kind::Secret))
    }

    /// The dedicated addresses of Gateways. They depend on the order of events.
    pub fn dedicated_addresses(&self) -> &BTreeMap<Key, IpAddr> {
        &self.assigned
    }

    /// Makes this a replica: it takes another model's dedicated addresses, and assigns none.
    pub fn set_dedicated_addresses(&mut self, addresses: BTreeMap<Key, IpAddr>) {
        self.is_replica = true;
        if self.assigned != addresses {
            let gateways = self.assigned.keys().chain(addresses.keys());
            self.changed.extend(gateways.map(|key| (Kind::Gateway, key.clone())));
            self.assigned = addresses;
        }
    }

    /// Forgets the pending statuses, in a model that writes none.
    pub fn discard_statuses(&mut self) {
        self.statuses.clear();
        self.released_ingresses.clear();
    }
}
