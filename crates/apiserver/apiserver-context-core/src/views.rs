//! Caches derived from the keyspace: RBAC, the objects that each node's Pods reference, and the
//! catalog with custom kinds.
//!
//! A view is a cursor over the history and is as fresh as the snapshot it was advanced to, so an
//! acknowledged binding applies to the next request. A request may hold a view for a long time;
//! updates are copy-on-write.
//!
//! To add one, add a field, and an entry in [`SOURCES`] for each resource it is derived from.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::{Catalog, Features, GroupResource, Kind, ObjectKey};
use knarr_encryption_core::MARK;
use knarr_flowcontrol_core::Classes;
use knarr_json_core::Value;
use knarr_mvcc_core::{Event, KeyRange, Revision};
use knarr_schema_core::Schema;

use crate::api_services::ApiServices;
use crate::convert::served_builtin;
use crate::crd::{Declared, declared_by};
use crate::custom::DEFINITIONS;
use crate::default_roles;
use crate::dynamic_admission::mutations::Mutations;
use crate::dynamic_admission::policy::Policies;
use crate::dynamic_admission::validations::Validations;
use crate::dynamic_admission::webhooks::Webhooks;
use crate::field_index::{EVENT_TYPE, FieldIndex, POD_PHASE};
use crate::node_authorizer::Placement;
use crate::object::{Snapshot, key_of, tree};
use crate::rbac::{self, Rbac, Rule};
use crate::stored::has_known_version;
use crate::written::WrittenTrees;

/// The group of webhook configurations and admission policies.
pub const ADMISSION: &str = "admissionregistration.k8s.io";
const FLOW_CONTROL: &str = "flowcontrol.apiserver.k8s.io";

/// A list reads indexed keys without yielding, so with more matches it scans.
const MAX_INDEXED_KEYS: usize = 5000;

/// How many encrypted objects [`Views::can_decrypt_more`] tries. A KMS may be slow to fail.
const DECRYPTION_SAMPLE: usize = 8;

/// Applies an object's change to a view.
type Put = fn(&mut Views, &Kind, ObjectKey, &Change);

/// The resources that the views are built from.
const SOURCES: &[(GroupResource<'_>, Put)] = &[
    (GroupResource { group: rbac::GROUP, resource: "roles" }, Views::put_rbac),
    (GroupResource { group: rbac::GROUP, resource: "clusterroles" }, Views::put_rbac),
    (GroupResource { group: rbac::GROUP, resource: "rolebindings" }, Views::put_rbac),
    (GroupResource { group: rbac::GROUP, resource: "clusterrolebindings" }, Views::put_rbac),
    (DEFINITIONS, Views::put_definition),
    (GroupResource { group: "", resource: "pods" }, Views::put_pod),
    (GroupResource { group: "", resource: "events" }, |views, kind, object, change| {
        let key = kind.key(&object).into();
        FieldIndex::put(&mut views.fields, &EVENT_TYPE, key, change.new.as_deref());
    }),
    (
        GroupResource { group: "apiregistration.k8s.io", resource: "apiservices" },
        |views, _, object, change| {
            Arc::make_mut(&mut views.api_services).put(object.name, change.new_tree());
        },
    ),
    (
        GroupResource { group: ADMISSION, resource: "mutatingwebhookconfigurations" },
        |views, _, object, change| {
            Arc::make_mut(&mut views.mutating_webhooks).put(object.name, change.new_tree());
        },
    ),
    (
        GroupResource { group: ADMISSION, resource: "validatingwebhookconfigurations" },
        |views, _, object, change| {
            Arc::make_mut(&mut views.validating_webhooks).put(object.name, change.new_tree());
        },
    ),
    (GroupResource { group: FLOW_CONTROL, resource: "flowschemas" }, |views, _, object, change| {
        Arc::make_mut(&mut views.flow).put_schema(&object.name, change.new_tree().as_ref());
    }),
    (
        GroupResource { group: FLOW_CONTROL, resource: "prioritylevelconfigurations" },
        |views, _, object, change| {
            Arc::make_mut(&mut views.flow).put_level(&object.name, change.new_tree().as_ref());
        },
    ),
    (
        GroupResource { group: ADMISSION, resource: "validatingadmissionpolicies" },
        |views, _, object, change| {
            Arc::make_mut(&mut views.validating_policies)
                .put_policy(object.name, change.new_tree());
        },
    ),
    (
        GroupResource { group: ADMISSION, resource: "mutatingadmissionpolicies" },
        |views, _, object, change| {
            Arc::make_mut(&mut views.mutating_policies).put_policy(object.name, change.new_tree());
        },
    ),
    (
        GroupResource { group: ADMISSION, resource: "mutatingadmissionpolicybindings" },
        |views, _, object, change| {
            Arc::make_mut(&mut views.mutating_policies).put_binding(object.name, change.new_tree());
        },
    ),
    (
        GroupResource { group: ADMISSION, resource: "validatingadmissionpolicybindings" },
        |views, _, object, change| {
            Arc::make_mut(&mut views.validating_policies)
                .put_binding(object.name, change.new_tree());
        },
    ),
];

/// An object before and after a change, where known.
struct Change {
    old: Option<Bytes>,
    new: Option<Bytes>,
    revision: Revision,
}

impl Change {
    fn new_tree(&self) -> Option<Value> {
        tree(self.new.as_ref()?).ok()
    }
}

/// A CustomResourceDefinition.
#[derive(Debug)]
pub struct Definition {
    /// The CRD without its versions, whose schemas are large.
    pub tree: Value,
    stored: Bytes,
    /// The revision of this version of it.
    pub revision: Revision,
    /// The revision at which `spec.versions` last changed.
    since: Revision,
    declared: Vec<Declared>,
}

/// Derived state at one revision.
#[derive(Clone)]
pub struct Views {
    revision: Revision,
    sources: Arc<[(Arc<Kind>, KeyRange, Put)]>,
    builtin: Arc<Catalog>,
    builtin_schema: Arc<Schema>,
    /// The kinds that are served unless a CRD of their name is established.
    predefined: Arc<[(String, Declared)]>,
    /// By name.
    pub definitions: Arc<BTreeMap<String, Arc<Definition>>>,
    /// Whether the catalog must be rebuilt because a CRD changed.
    undeclared: bool,
    /// Whether a webhook or policy could not be decrypted.
    lacks_policies: bool,
    /// Whether a Pod could not be decrypted, so that its node is unknown.
    lacks_pods: bool,
    /// The storage keys of the objects that are missing because they could not be decrypted.
    undecrypted: Arc<BTreeSet<Bytes>>,
    /// Built-in and custom kinds.
    pub catalog: Arc<Catalog>,
    /// The types behind them.
    pub schema: Arc<Schema>,
    /// Roles and their bindings.
    pub rbac: Arc<Rbac>,
    /// Which Pods each node runs, and what they refer to.
    pub(crate) placement: Arc<Placement>,
    /// Pods by phase and Events by type.
    fields: Arc<FieldIndex>,
    /// The static rules for all nodes.
    pub(crate) node_rules: Arc<[Rule]>,
    /// From MutatingWebhookConfigurations.
    pub mutating_webhooks: Arc<Webhooks>,
    /// From ValidatingWebhookConfigurations.
    pub validating_webhooks: Arc<Webhooks>,
    /// MutatingAdmissionPolicies and their bindings.
    pub mutating_policies: Arc<Policies<Mutations>>,
    /// ValidatingAdmissionPolicies and their bindings.
    pub validating_policies: Arc<Policies<Validations>>,
    /// The aggregated group versions.
    pub api_services: Arc<ApiServices>,
    /// Classifies requests by priority level and flow.
    pub flow: Arc<Classes>,
    /// Shared by the views of all revisions.
    pub written: Arc<WrittenTrees>,
}

impl Views {
    /// Views of an empty keyspace, without optional features.
    pub fn new(schema: Schema) -> Self {
        Self::with_features(schema, Features::default())
    }

    /// Views of an empty keyspace.
    pub fn with_features(schema: Schema, features: Features) -> Self {
        let catalog = Arc::new(Catalog::enabled(features));
        let sources = SOURCES.iter();
        let sources = sources
            .filter_map(|(resource, put)| {
                let kind = catalog.preferred(*resource)?;
                Some((kind.clone(), KeyRange::prefix(kind.prefix().into_bytes()), *put))
            })
            .collect();

        let schema = Arc::new(schema);
        Self {
            revision: Revision(0),
            sources,
            builtin: catalog.clone(),
            builtin_schema: schema.clone(),
            predefined: Arc::default(),
            definitions: Arc::default(),
            undeclared: false,
            lacks_policies: false,
            lacks_pods: false,
            undecrypted: Arc::default(),
            catalog,
            schema,
            rbac: Arc::default(),
            placement: Arc::default(),
            fields: Arc::default(),
            node_rules: default_roles::node_rules(features).into(),
            mutating_webhooks: Arc::default(),
            validating_webhooks: Arc::default(),
            mutating_policies: Arc::default(),
            validating_policies: Arc::default(),
            api_services: Arc::default(),
            flow: Classes::mandatory().into(),
            written: Arc::default(),
        }
    }

    /// Also serves KeptVolumes and the kinds of volume snapshots.
    #[must_use]
    pub fn with_local_storage(mut self) -> Self {
        self.predefined = crate::predefined::kinds().into();
        self.declare();
        self
    }

    /// The revision these views show.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether all admission webhooks and policies could be read. If not, [`Self::rebuild`]
    /// loads them once they can be decrypted.
    pub fn has_all_policies(&self) -> bool {
        !self.lacks_policies
    }

    /// Whether an object that could not be decrypted now can, so that [`Self::rebuild`] would add
    /// it. It tries a sample, which `seed` picks.
    pub fn can_decrypt_more(&self, snapshot: &Snapshot, seed: usize) -> bool {
        let count = self.undecrypted.len();
        let keys = self.undecrypted.iter().cycle().skip(seed % count.max(1));
        let mut sample = keys.take(count.min(DECRYPTION_SAMPLE));
        sample.any(|key| {
            let stored = snapshot.first(&KeyRange::single(key.clone()));
            stored.is_some_and(|kv| !kv.value.starts_with(MARK))
        })
    }

    /// Whether a resource is missing from the catalog because its CRD could not be decrypted.
    pub fn lacks_definition(&self, resource: GroupResource<'_>) -> bool {
        let Some(kind) = self.catalog.preferred(DEFINITIONS) else { return false };
        let key = kind.key(&ObjectKey::new("", resource.to_string()));
        self.undecrypted.contains(key.as_bytes())
    }

    /// Advances the views to the snapshot's revision, rebuilding them if the history in between is
    /// gone.
    pub fn advance(&mut self, snapshot: &Snapshot) {
        for (kind, range, put) in &*self.sources.clone() {
            let is_first_load = self.revision == Revision(0);
            if is_first_load {
                for kv in snapshot.all(range) {
                    let revision = kv.mod_revision;
                    self.note_decryption(kind, &kv.key, Some(&kv.value));
                    let change = Change { old: None, new: Some(kv.value), revision };
                    put(self, kind, key_of(kind, &kv.key), &change);
                }
                continue;
            }

            let Some(events) = snapshot.changes(range, self.revision) else {
                return self.rebuild(snapshot);
            };
            for Event { key, old, new, revision, .. } in events {
                let old = old.map(|kv| kv.value);
                let new = new.map(|kv| kv.value);
                self.note_decryption(kind, &key, new.as_deref());
                put(self, kind, key_of(kind, &key), &Change { old, new, revision });
            }
        }

        if core::mem::take(&mut self.undeclared) {
            self.declare();
        }
        self.revision = snapshot.revision();
    }

    fn note_decryption(&mut self, kind: &Kind, key: &Bytes, stored: Option<&[u8]>) {
        let is_unreadable = stored.is_some_and(|stored| stored.starts_with(MARK));
        self.lacks_policies |= kind.group == ADMISSION && is_unreadable;

        if is_unreadable {
            Arc::make_mut(&mut self.undecrypted).insert(key.clone());
        } else if self.undecrypted.contains(key) {
            Arc::make_mut(&mut self.undecrypted).remove(key);
        }
    }

    /// Rebuilds the views from the snapshot, dropping deleted objects.
    pub fn rebuild(&mut self, snapshot: &Snapshot) {
        self.revision = Revision(0);
        self.lacks_policies = false;
        self.lacks_pods = false;
        self.undecrypted = Arc::default();
        self.rbac = Arc::default();
        self.placement = Arc::default();
        self.fields = Arc::default();
        self.definitions = Arc::default();
        self.mutating_webhooks = Arc::default();
        self.validating_webhooks = Arc::default();
        self.mutating_policies = Arc::default();
        self.validating_policies = Arc::default();
        self.api_services = Arc::default();
        self.flow = Classes::mandatory().into();
        self.undeclared = true;

        self.advance(snapshot);
    }

    fn put_rbac(&mut self, kind: &Kind, object: ObjectKey, change: &Change) {
        let key = (object.namespace, object.name);
        Arc::make_mut(&mut self.rbac).put(&kind.plural, key, change.new_tree().as_ref());
    }

    fn put_definition(&mut self, kind: &Kind, object: ObjectKey, change: &Change) {
        let definitions = Arc::make_mut(&mut self.definitions);
        let stored = change.new.as_ref().filter(|new| has_known_version(kind, new));
        let stored = stored.map(|stored| served_builtin(kind, stored));
        let Some((mut object_tree, stored)) = stored.and_then(|it| Some((tree(&it).ok()?, it)))
        else {
            // The CRD is deleted or unreadable.
            self.undeclared |= definitions.remove(&object.name).is_some();
            return;
        };

        // `since` is the revision at which the versions last changed.
        let revision = change.revision;
        let old = definitions.get(&object.name);
        let versions = &object_tree["spec"]["versions"];
        let mut since = revision;
        if let Some(old) = old
            && let Ok(old_tree) = tree(&old.stored)
            && old_tree["spec"]["versions"] == *versions
        {
            since = old.since;
        }
        let declared = declared_by(&object_tree, since.0, old.map_or(&[], |old| &old.declared));

        // The schemas are in `declared`, so the tree need not hold them too.
        object_tree["spec"]["versions"].take();
        self.undeclared = true;
        let definition = Definition { tree: object_tree, stored, revision, since, declared };
        definitions.insert(object.name, Arc::new(definition));
    }

    fn put_pod(&mut self, kind: &Kind, object: ObjectKey, change: &Change) {
        let key = kind.key(&object).into();
        FieldIndex::put(&mut self.fields, &POD_PHASE, key, change.new.as_deref());
        self.lacks_pods |= change.new.as_ref().is_some_and(|new| new.starts_with(MARK));
        Placement::put(&mut self.placement, object, change.old.as_deref(), change.new.as_deref());
    }

    /// The Pods of a node at `revision`; `None` if the views cannot tell.
    pub fn pods_of(
        &self,
        node: &str,
        revision: Revision,
    ) -> Option<impl Iterator<Item = &ObjectKey> + use<'_>> {
        (self.revision == revision && !self.lacks_pods).then(|| self.placement.pods_of(node))
    }

    /// The unsorted keys of the objects at `revision` that may match a field selector, whose
    /// required values are `exact`; `None` if the views cannot tell.
    pub fn keys_by_field<'a>(
        &self,
        kind: &Kind,
        exact: impl Fn(&str) -> Option<&'a str>,
        revision: Revision,
    ) -> Option<Vec<Bytes>> {
        (self.revision == revision).then(|| self.fields.keys(kind, exact, MAX_INDEXED_KEYS))?
    }

    /// Rebuilds the catalog and the schema from shared parts; nothing is parsed.
    fn declare(&mut self) {
        let is_defined =
            |name| self.definitions.get(name).is_some_and(|it| !it.declared.is_empty());
        let declared = || {
            let predefined = self.predefined.iter().filter(|(name, _)| !is_defined(name));
            let defined = self.definitions.values().flat_map(|definition| &definition.declared);
            defined.chain(predefined.map(|(_, declared)| declared))
        };

        let types = declared().map(|declared| declared.schema.clone());
        let schema = types.fold((*self.builtin_schema).clone(), Schema::with_type);
        let served = declared().filter(|declared| declared.is_served);
        let catalog = (*self.builtin).clone().with(served.map(|declared| declared.kind.clone()));
        (self.schema, self.catalog) = (Arc::new(schema), Arc::new(catalog));
    }
}
