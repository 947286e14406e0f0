//! Decides which objects the proxy's process gets from the controller, to build its own [`Model`].
//!
//! Invariant: it gets a Secret or a ConfigMap only while a route, a listener or a setting refers to
//! it. The objects stay here, so that a new proxy starts without the API.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_json_core::json;
use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::{Change, is_placeholder};
use serde::{Deserialize, Serialize};

use crate::cluster::Kind;
use crate::model::Model;

const CONFIDENTIAL: [Kind; 3] = [Kind::Secret, Kind::Credentials, Kind::ConfigMap];

/// A watch of the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Topic {
    /// For [`Model::apply`].
    Objects(Kind),
    /// For [`Model::apply_record`].
    Record,
}

impl Topic {
    fn is_confidential(self) -> bool {
        matches!(self, Self::Objects(kind) if CONFIDENTIAL.contains(&kind))
    }
}

type Id = (Topic, Key);

#[derive(Deserialize)]
struct Named {
    metadata: Name,
}

#[derive(Deserialize)]
struct Name {
    #[serde(default)]
    namespace: String,
    name: String,
}

/// The controller's objects, and what the proxy lacks of them.
#[derive(Default)]
pub struct Replica {
    /// The objects as of the last commit.
    objects: BTreeMap<Id, Bytes>,
    /// The objects that a list in progress has not had yet.
    unlisted: BTreeSet<Id>,
    /// The changes since the last commit. `None` is a deletion.
    pending: BTreeMap<Id, Option<Bytes>>,
    /// The confidential objects that the proxy may have.
    referenced: BTreeSet<Id>,
}

impl Replica {
    /// Records a watch event that the controller's model has accepted.
    pub fn apply(&mut self, topic: Topic, change: &Change) {
        // Definitions are large, and routing does not depend on them.
        if topic == Topic::Objects(Kind::Definition) {
            return;
        }

        match change {
            Change::Restarted(_) => {
                let known = self.objects.keys().chain(self.pending.keys());
                self.unlisted.extend(known.filter(|id| id.0 == topic).cloned());
            }
            Change::Synced(_) => {
                for id in self.unlisted.extract_if(.., |id| id.0 == topic) {
                    self.pending.insert(id, None);
                }
            }
            Change::Put(object, _) | Change::Deleted(object, _) => {
                let Ok(Named { metadata }) = serde_json::from_slice(object) else { return };
                let id = (topic, Key { namespace: metadata.namespace, name: metadata.name });
                self.unlisted.remove(&id);
                if is_placeholder(object) {
                    return;
                }

                if matches!(change, Change::Deleted(..)) {
                    self.pending.insert(id, None);
                } else if self.objects.get(&id) == Some(object) {
                    self.pending.remove(&id);
                } else {
                    // A received object would keep its whole read buffer alive.
                    self.pending.insert(id, Some(Bytes::copy_from_slice(object)));
                }
            }
        }
    }

    /// The events that give a new proxy the state of the last [`Self::commit`].
    pub fn committed(&self) -> Vec<(Topic, Change)> {
        let disclosed = self.objects.keys().filter(|id| self.is_disclosed(id));
        disclosed.map(|id| (id.0, self.event(id))).collect()
    }

    /// The events that bring the proxy up to date with `model`, as of its last [`Model::router`].
    pub fn commit<C: Clone + PartialEq>(&mut self, model: &Model<C>) -> Vec<(Topic, Change)> {
        let mut changed: BTreeSet<Id> = self.pending.keys().cloned().collect();
        for (id, object) in core::mem::take(&mut self.pending) {
            match object {
                Some(object) => self.objects.insert(id, object),
                None => self.objects.remove(&id),
            };
        }

        // These change most often, and refer to nothing.
        let frequent = [Kind::EndpointSlice, Kind::Autoscaler].map(Topic::Objects);
        let may_refer = changed.iter().any(|id| !frequent.contains(&id.0));
        changed.retain(|id| self.is_disclosed(id));

        if may_refer {
            // The proxy has a confidential object only while something refers to it.
            let referenced_ids =
                |kind| model.referenced(kind).map(move |it| (Topic::Objects(kind), it.clone()));
            let referenced: BTreeSet<Id> =
                CONFIDENTIAL.into_iter().flat_map(referenced_ids).collect();
            changed.extend(referenced.symmetric_difference(&self.referenced).cloned());
            self.referenced = referenced;
        }
        changed.iter().map(|id| (id.0, self.event(id))).collect()
    }

    fn is_disclosed(&self, id: &Id) -> bool {
        !id.0.is_confidential() || self.referenced.contains(id)
    }

    fn event(&self, id: &Id) -> Change {
        match self.objects.get(id).filter(|_| self.is_disclosed(id)) {
            Some(object) => Change::Put(object.clone(), 0),
            None => {
                let Key { namespace, name } = &id.1;
                let tombstone = json!({"metadata": {"namespace": namespace, "name": name}});
                Change::Deleted(tombstone.to_string().into(), 0)
            }
        }
    }
}
