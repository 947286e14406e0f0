//! The PersistentVolumeClaims of a StatefulSet: one for each template and ordinal. They outlive
//! their Pod, unless the retention policy deletes them with the Pod or the StatefulSet.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Delta, Event, EventKind, InformerCache, Key, Plan, Write,
};

use super::Set;
use crate::controller_ref::controller_reference;
use crate::fields::{PERSISTENT_VOLUME_CLAIMS, STATEFUL_SETS, items, text};

/// The StatefulSets that a claim may belong to by its name, `TEMPLATE-SET-ORDINAL`.
pub(super) fn keys_of_claim(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if !delta.differs(|claim| (claim.meta.deleting(), &claim.meta.owner_references)) {
        return Vec::new();
    }

    let ObjectKey { namespace, name } = &*delta.latest().key;
    let Some((prefix, _ordinal)) = name.rsplit_once('-') else { return Vec::new() };
    // The names of template and set may both have dashes.
    let set_names = prefix.match_indices('-').map(|(dash, _)| &prefix[dash + 1..]);
    let sets =
        set_names.filter_map(|set| cache.get(STATEFUL_SETS, &ObjectKey::new(namespace, set)));
    sets.map(|set| Key::new(STATEFUL_SETS, set.key.clone())).collect()
}

/// A claim's possible owners, the StatefulSet and the Pod, and whether each should own it.
struct Owners<'a> {
    set: &'a CachedObject,
    set_owns: bool,
    pod: Option<&'a CachedObject>,
    pod_owns: bool,
}

impl Set<'_> {
    fn claim_templates(&self) -> impl Iterator<Item = &Value> {
        items(self.tree, "/spec/volumeClaimTemplates")
    }

    fn claim_name(&self, template: &Value, ordinal: i64) -> String {
        format!("{}-{}-{ordinal}", text(template, "/metadata/name"), self.row.key.name)
    }

    fn claim(&self, template: &Value, ordinal: i64) -> Option<&CachedObject> {
        let name = self.claim_name(template, ordinal);
        self.view.get(PERSISTENT_VOLUME_CLAIMS, &ObjectKey::new(&*self.row.key.namespace, name))
    }

    fn deletes(&self, when: &str) -> bool {
        self.tree["spec"]["persistentVolumeClaimRetentionPolicy"][when] == "Delete"
    }

    /// Whether the claim count times the selector's label count is too large. Each claim gets a
    /// copy of the labels.
    pub(super) fn too_many_claim_labels(&self) -> Option<Event> {
        const MAX: usize = 10_000;
        let why = format!("volumeClaimTemplates times selector labels must not exceed {MAX}");
        let copies = self.claim_templates().count() * self.selector.exact().count();
        (copies > MAX).then(|| self.event(EventKind::Warning, "FailedCreate", why))
    }

    /// Creates a Pod's missing claims.
    pub(super) fn missing_claims(&self, ordinal: i64) -> Plan {
        let mut plan = Plan::none();
        let mut writes = Vec::new();
        for template in self.claim_templates().filter(|t| self.claim(t, ordinal).is_none()) {
            let name = self.claim_name(template, ordinal);
            let mut claim = template.clone();
            if let Some(claim) = claim.as_object_mut() {
                claim.remove("status");
            }
            claim["apiVersion"] = "v1".into();
            claim["kind"] = "PersistentVolumeClaim".into();
            claim["metadata"]["name"] = name.as_str().into();
            claim["metadata"]["namespace"] = self.row.key.namespace.as_str().into();
            for (key, value) in self.selector.exact() {
                claim["metadata"]["labels"][key] = value.into();
            }
            if self.deletes("whenDeleted") {
                let mut owners: Vec<Value> =
                    items(&claim, "/metadata/ownerReferences").cloned().collect();
                if !has_controller(&owners) {
                    owners.push(controller_reference("apps/v1", "StatefulSet", self.row));
                    claim["metadata"]["ownerReferences"] = owners.into();
                }
            }
            let write = Write::create(PERSISTENT_VOLUME_CLAIMS, &self.row.key.namespace, claim);
            let set = &self.row.key.name;
            let message =
                format!("Create Claim {name} Pod {set}-{ordinal} in StatefulSet {set} success");
            let event = self.event(EventKind::Normal, "SuccessfulCreate", message);
            plan.write_events.push(write.reported_by(event));
            writes.push(write);
        }
        plan.then(writes)
    }

    /// Adds the claims to the Pod's volumes, replacing volumes of the same names.
    pub(super) fn mount_claims(&self, pod: &mut Value, ordinal: i64) {
        let claims: Vec<Value> = self
            .claim_templates()
            .map(|template| {
                json!({"name": text(template, "/metadata/name"),
                    "persistentVolumeClaim": {"claimName": self.claim_name(template, ordinal)}})
            })
            .collect();
        if claims.is_empty() {
            return;
        }
        let old = items(pod, "/spec/volumes");
        let is_replaced =
            |volume: &&Value| claims.iter().any(|claim| claim["name"] == volume["name"]);
        let kept: Vec<Value> = old.filter(|volume| !is_replaced(volume)).cloned().collect();
        pod["spec"]["volumes"] = claims.into_iter().chain(kept).collect();
    }

    /// A claim of this ordinal that is being deleted. A Pod that names it could not be scheduled.
    pub(super) fn terminating_claim(&self, ordinal: i64) -> Option<&CachedObject> {
        let mut claims =
            self.claim_templates().filter_map(|template| self.claim(template, ordinal));
        claims.find(|claim| claim.meta.deleting())
    }

    /// Whether a claim is still owned by a deleted Pod of this name, and so will be garbage
    /// collected.
    pub(super) fn has_stale_claim(&self, ordinal: i64, pod: &str) -> bool {
        let of_pod = |claim: &CachedObject| {
            let mut owners = claim.meta.owner_references.iter();
            owners.any(|owner| *owner.kind == *"Pod" && *owner.name == *pod)
        };
        self.deletes("whenScaled")
            && self.claim_templates().filter_map(|t| self.claim(t, ordinal)).any(of_pod)
    }

    /// Updates the owners of a Pod's claims to match the retention policy.
    pub(super) fn retain_claims(&self, ordinal: i64, pod: Option<&CachedObject>) -> Vec<Write> {
        let is_kept = self.ordinals().contains(&ordinal);
        let (scaled, deleted) = (self.deletes("whenScaled"), self.deletes("whenDeleted"));
        let owners = Owners {
            set: self.row,
            set_owns: deleted && (is_kept || !scaled),
            pod,
            pod_owns: scaled && !is_kept,
        };
        let claims = self.claim_templates().filter_map(|template| self.claim(template, ordinal));
        claims.filter_map(|claim| owners.update(claim)).collect()
    }
}

impl Owners<'_> {
    /// Updates a claim's owner references. Leaves alone a claim with another controller, or with a
    /// stale reference to an earlier StatefulSet or Pod of the same name.
    fn update(&self, claim: &CachedObject) -> Option<Write> {
        let ours = [
            ("apps/v1", "StatefulSet", Some(self.set), self.set_owns),
            ("v1", "Pod", self.pod, self.pod_owns),
        ];
        let mut wanted = Vec::new();
        let mut tree = claim.tree();
        let now: Vec<Value> = items(&tree, "/metadata/ownerReferences").cloned().collect();
        let mut rest = now.clone();
        for (api_version, kind, owner, owns) in ours {
            let Some(owner) = owner else { continue };
            let named = |reference: &Value| {
                reference["kind"] == kind && reference["name"] == *owner.key.name
            };
            if rest.iter().any(|one| named(one) && one["uid"] != *owner.meta.uid) {
                return None;
            }
            rest.retain(|one| !named(one));
            if owns {
                wanted.push(controller_reference(api_version, kind, owner));
            }
        }
        if has_controller(&rest) {
            wanted.clear();
        }
        let owners: Vec<Value> = rest.into_iter().chain(wanted).collect();
        if owners == now {
            return None;
        }
        tree["metadata"]["ownerReferences"] = owners.into();
        Some(Write::put_exact(PERSISTENT_VOLUME_CLAIMS, claim, "", tree))
    }
}

fn has_controller(references: &[Value]) -> bool {
    references.iter().any(|reference| reference["controller"] == true)
}
