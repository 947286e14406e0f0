//! Turns a model's pending statuses into updates for the API.

use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_kube_proxy_core::Key;

use super::{Model, is_route};
use crate::cluster::Kind;
use crate::ingress;
use crate::status::{StatusChange, StatusUpdate};

impl<C: Clone + PartialEq> Model<C> {
    /// The status updates for the objects that [`Model::router`] processed.
    pub fn statuses(&mut self) -> Vec<StatusUpdate> {
        let withdrawals = self.withdrawals();
        let pending = core::mem::take(&mut self.statuses).into_iter();
        let updates = pending.filter_map(|((kind, key), status)| {
            let mut warnings = Vec::new();
            let status = match kind {
                Kind::Ingress => {
                    let offer = self.offers.get(&(kind, key.clone())).filter(|it| it.has_status)?;
                    let auth = self.auth_problems.get(&key).copied().flatten();
                    let context = ingress::StatusContext {
                        router: &self.router,
                        config: &self.config,
                        cluster: &self.cluster,
                        shared: self.owners.shared(),
                    };
                    ingress::status(offer, auth, context, &mut warnings)
                }
                Kind::Gateway => self.gateway_status(&key)?,
                Kind::ListenerSet => self.listener_set_status(&key)?,
                Kind::BackendTlsPolicy => self.policy_status(&key)?,
                _ if is_route(kind) && status.is_null() => {
                    let offer = self.offers.get(&(kind, key.clone()))?;
                    offer.route_status.to_json(&self.router, self.owners.shared())
                }
                _ => status,
            };

            let object = ObjectKey::new(&*key.namespace, &*key.name);
            let status = StatusChange::Merge(status);
            Some(StatusUpdate { resource: kind.resource(), object, status, warnings })
        });
        updates.chain(withdrawals).collect()
    }

    /// The updates that remove the gateway's addresses from the Ingresses that it has just stopped
    /// serving. They are never repeated, because the next controller may have the same address.
    fn withdrawals(&mut self) -> Vec<StatusUpdate> {
        let released = core::mem::take(&mut self.released_ingresses);
        let addresses = self.cluster.status_addresses(&self.config);

        // A deleted Ingress has no offer, and one that is served again has a status.
        let is_foreign = |key: &Key| {
            self.offers.get(&(Kind::Ingress, key.clone())).is_some_and(|offer| !offer.has_status)
        };
        let withdrawal = |key: Key| StatusUpdate {
            resource: Kind::Ingress.resource(),
            object: ObjectKey::new(&*key.namespace, &*key.name),
            status: StatusChange::Withdraw(addresses.to_vec()),
            warnings: Vec::new(),
        };
        released.into_iter().filter(is_foreign).map(withdrawal).collect()
    }
}
