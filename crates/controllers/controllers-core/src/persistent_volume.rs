//! The PersistentVolume controller: binds volumes and claims.
//!
//! Binding takes four writes: the volume's reference and its Bound phase, then the same on the
//! claim. Each step starts from the observed result of the previous one, so binding can be
//! interrupted and resumed at any point.
//!
//! One key per storage class gives free volumes to claims ([`reserve_free_volumes`]). With a key
//! per claim, all would pick the same volume, and all but one write would fail.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, from_value, json};
use knarr_pod_api_core::storage::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, ClaimRef, PersistentVolume, PersistentVolumeClaim,
    STORAGE_PROVISIONER, StorageClass,
};
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake,
    Watch, Write,
};
use knarr_views_core as api;
use knarr_views_core::{
    PersistentVolumeClaimPhase as ClaimPhase, PersistentVolumePhase as VolumePhase,
    PersistentVolumeReclaimPolicy as ReclaimPolicy,
};

use crate::facts::{AVAILABLE, BY_CLAIM, BY_VOLUME_CLAIM, BY_VOLUME_NAME, Pod, UNBOUND};
use crate::fields::{
    PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, PODS, STORAGE_CLASSES,
};

const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// The in-tree provisioners that CSI drivers have replaced.
const MIGRATED_PROVISIONERS: [(&str, &str); 7] = [
    ("kubernetes.io/aws-ebs", "ebs.csi.aws.com"),
    ("kubernetes.io/azure-disk", "disk.csi.azure.com"),
    ("kubernetes.io/azure-file", "file.csi.azure.com"),
    ("kubernetes.io/cinder", "cinder.csi.openstack.org"),
    ("kubernetes.io/gce-pd", "pd.csi.storage.gke.io"),
    ("kubernetes.io/portworx-volume", "pxd.portworx.com"),
    ("kubernetes.io/vsphere-volume", "csi.vsphere.vmware.com"),
];
/// How often a waiting claim's Event is repeated, so that it does not expire.
const SYNC_PERIOD: Duration = Duration::from_secs(15);
/// The most volumes that one plan reserves.
const MAX_RESERVATIONS: usize = 64;

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "persistentvolume-binder-controller",
        user: "system:serviceaccount:kube-system:persistent-volume-binder",
        watches: Vec::from([
            Watch::new(VOLUMES, Wake::With(keys_of_volume)).with_indexes(&[BY_CLAIM, AVAILABLE]),
            Watch::new(CLAIMS, Wake::With(keys_of_claim)).with_indexes(&[UNBOUND, BY_VOLUME_NAME]),
            Watch::new(STORAGE_CLASSES, Wake::With(keys_of_class)),
            Watch::new(PODS, Wake::With(keys_of_pod)).with_indexes(&[BY_VOLUME_CLAIM]),
        ]),
        reconcile,
    }
}

fn facts(volume: &CachedObject) -> &PersistentVolume {
    volume.facts()
}

fn unbound<'a>(cache: &'a InformerCache, class: &str) -> impl Iterator<Item = Key> + use<'a> {
    cache.by_index(CLAIMS, &UNBOUND, class).map(|claim| Key::new(CLAIMS, claim.key.clone()))
}

fn delays_binding(cache: &InformerCache, class: &str) -> bool {
    let class = cache.get(STORAGE_CLASSES, &ObjectKey::new("", class));
    class.is_some_and(|class| class.facts::<StorageClass>().waits())
}

/// The key of a class, if it has both unbound claims and free volumes.
fn key_to_match(cache: &InformerCache, class: &str) -> Option<Key> {
    let has_both =
        cache.count(CLAIMS, &UNBOUND, class) > 0 && cache.count(VOLUMES, &AVAILABLE, class) > 0;
    has_both.then(|| Key::new(STORAGE_CLASSES, ObjectKey::new("", class)))
}

/// [`key_to_match`] for the class of a claim that names no volume.
fn class_key_of(cache: &InformerCache, claim: &CachedObject) -> Option<Key> {
    let claim = Some(claim.facts::<PersistentVolumeClaim>()).filter(|it| it.volume.is_empty())?;
    key_to_match(cache, claim.class.as_deref().unwrap_or_default())
}

/// The keys of the volume, of the claims that name it, and of its claim. If it is or was free, also
/// those of its class and of the unbound claims of that.
fn keys_of_volume(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let key = &delta.latest().key;
    let mut keys = Vec::from([Key::new(VOLUMES, key.clone())]);
    let naming = cache.by_index(CLAIMS, &BY_VOLUME_NAME, &key.name);
    keys.extend(naming.map(|claim| Key::new(CLAIMS, claim.key.clone())));

    for volume in delta.versions().map(facts) {
        keys.extend(volume.claim.as_ref().map(|claim| Key::new(CLAIMS, claim.key())));
    }

    // A claim that has lost its reserved volume may take a free one.
    let former = delta.old.and_then(|volume| facts(volume).claim.as_ref());
    let former = former.and_then(|claim| cache.get(CLAIMS, &claim.key()));
    keys.extend(former.and_then(|claim| class_key_of(cache, claim)));

    // Claims with delayed binding do not wait for a particular free volume.
    let old = delta.old.map(facts).filter(|volume| !delays_binding(cache, &volume.class));
    let free = old.into_iter().chain(delta.new.map(facts)).filter(|volume| volume.claim.is_none());
    for class in BTreeSet::from_iter(free.map(|volume| &*volume.class)) {
        keys.extend(key_to_match(cache, class).into_iter().chain(unbound(cache, class)));
    }
    keys
}

/// The keys of the claim, of the volumes that refer to it, and of its class if it needs a volume.
fn keys_of_claim(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let claim = &delta.latest().key;
    let claim_key = format!("{}/{}", claim.namespace, claim.name);
    let volumes = cache.by_index(VOLUMES, &BY_CLAIM, &claim_key);
    let volumes = volumes.map(|volume| Key::new(VOLUMES, volume.key.clone()));
    let class = delta.new.and_then(|claim| class_key_of(cache, claim));
    [Key::new(CLAIMS, claim.clone())].into_iter().chain(class).chain(volumes).collect()
}

/// The class, and the claims that wait for it or for a default one.
fn keys_of_class(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let class = &delta.latest().key.name;
    let claims = unbound(cache, class).chain(unbound(cache, ""));
    key_to_match(cache, class).into_iter().chain(claims).collect()
}

/// The keys of a new Pod's unbound claims, so that they get an Event.
fn keys_of_pod(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let new = delta.new.filter(|pod| delta.old.is_none() && Pod::of(pod).node.is_empty());
    let claims = new.into_iter().flat_map(|pod| {
        let namespace = &*pod.key.namespace;
        Pod::of(pod).claims.iter().map(move |claim| ObjectKey::new(namespace, &**claim))
    });
    let is_unbound = |claim: &CachedObject| !claim.facts::<PersistentVolumeClaim>().is_bound;
    let claims = claims.filter(|claim| cache.get(CLAIMS, claim).is_some_and(is_unbound));
    claims.map(|claim| Key::new(CLAIMS, claim)).collect()
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    if key.resource == STORAGE_CLASSES {
        return reserve_free_volumes(cache, &key.object, ctx);
    }

    let Some(object) = cache.get(key.resource, &key.object) else { return Plan::none() };
    match key.resource {
        VOLUMES => reconcile_volume(cache, object, ctx),
        _ => Binding { cache, object, claim: object.facts(), ctx }.reconcile(),
    }
}

/// Gives each waiting claim of a class, oldest first, the matching free volume with the fewest
/// access modes, and then the least capacity. With delayed binding, the scheduler chooses instead.
fn reserve_free_volumes(cache: &InformerCache, class: &ObjectKey, ctx: &Ctx<'_>) -> Plan {
    if delays_binding(cache, &class.name) {
        return Plan::none();
    }

    let mut free = Vec::from_iter(cache.by_index(VOLUMES, &AVAILABLE, &class.name));
    free.sort_by_key(|volume| (facts(volume).terms.access_modes.len(), facts(volume).terms.size));
    let mut claims = Vec::from_iter(cache.by_index(CLAIMS, &UNBOUND, &class.name));
    claims.sort_by_key(|claim| claim.meta.creation_timestamp);

    let bindings =
        claims.into_iter().map(|object| Binding { cache, object, claim: object.facts(), ctx });
    let waiting =
        bindings.filter(|it| it.claim.volume.is_empty() && it.pre_bound_volume().is_none());
    let writes = waiting.filter_map(|binding| {
        let best = free.iter().position(|volume| binding.claim.takes(facts(volume)))?;
        binding.reserve(free.remove(best))
    });
    Plan::writes(writes.take(MAX_RESERVATIONS).collect())
}

/// A claim that is being bound.
struct Binding<'a> {
    cache: &'a InformerCache,
    object: &'a CachedObject,
    claim: &'a PersistentVolumeClaim,
    ctx: &'a Ctx<'a>,
}

impl<'a> Binding<'a> {
    fn reconcile(&self) -> Plan {
        if self.claim.volume.is_empty() {
            return match self.claim.is_bound {
                true => self.report_data_loss(
                    "ClaimLost",
                    "Bound claim has lost reference to PersistentVolume.",
                ),
                false => self.find_volume(),
            };
        }

        let volume_key = ObjectKey::new("", &*self.claim.volume);
        let Some(volume) = self.cache.get(VOLUMES, &volume_key) else {
            return match self.claim.is_bound {
                true => self.confirm_volume_gone(volume_key),
                false => {
                    Plan::writes(self.set_status(ClaimPhase::Pending, None).into_iter().collect())
                }
            };
        };

        self.bind_requested(volume)
    }

    /// Binds the volume that `volumeName` names, or reports why that is not possible.
    fn bind_requested(&self, volume: &CachedObject) -> Plan {
        let name = &volume.key.name;
        let is_free = facts(volume).claim.is_none();

        let mismatch = if facts(volume).is_deleting {
            Some(format!("the volume is marked for deletion {name:?}"))
        } else {
            self.claim.objection(facts(volume)).map(String::from)
        };
        if let Some(why) = mismatch
            && is_free
            && !self.claim.is_bound
        {
            let why = format!("Cannot bind to requested volume {name:?}: {why}");
            return self.wait(EventKind::Warning, "VolumeMismatch", why);
        }

        if is_free || self.is_claim_of(volume) {
            self.bind(volume)
        } else if self.claim.is_bound {
            let why = "Two claims are bound to the same volume, this one is bound incorrectly";
            self.mark_lost("ClaimMisbound", why.into())
        } else {
            let why = format!("volume {name:?} already bound to a different claim.");
            self.wait(EventKind::Warning, "FailedBinding", why)
        }
    }

    /// Whether the volume's `claimRef` names exactly this claim.
    fn is_claim_of(&self, volume: &CachedObject) -> bool {
        let claim = facts(volume).claim.as_ref();
        claim.is_some_and(|claim| claim.means(&self.object.key, &self.object.meta.uid))
    }

    fn event(&self, kind: EventKind, reason: &'static str, message: impl Into<String>) -> Event {
        Event::about(self.object, "v1", "PersistentVolumeClaim", kind, reason, message)
    }

    /// Confirms with a live read that a bound claim's volume, which is not in the cache, is gone.
    fn confirm_volume_gone(&self, volume: ObjectKey) -> Plan {
        let ask = Ask::get(VOLUMES, volume);
        match self.ctx.answer(&ask) {
            None => Plan::ask([ask].into()),
            Some(Value::Null) => {
                self.report_data_loss("ClaimLost", "Bound claim has lost its PersistentVolume.")
            }
            Some(_) => Plan::cache_is_stale(),
        }
    }

    fn report_data_loss(&self, reason: &'static str, what: &str) -> Plan {
        self.mark_lost(reason, format!("{what} Data on the volume is lost!"))
    }

    fn mark_lost(&self, reason: &'static str, why: String) -> Plan {
        match self.set_status(ClaimPhase::Lost, None) {
            Some(write) => {
                Plan::writes([write].into()).with_event(self.event(EventKind::Warning, reason, why))
            }
            None => Plan::none(),
        }
    }

    /// Sets the phase to Pending, and then records an Event with the reason.
    fn wait(&self, kind: EventKind, reason: &'static str, why: impl Into<String>) -> Plan {
        match self.set_status(ClaimPhase::Pending, None) {
            Some(write) => Plan::writes([write].into()),
            None => Plan::none().with_event(self.event(kind, reason, why)).again_after(SYNC_PERIOD),
        }
    }

    /// Updates the claim's status, if it changed.
    fn set_status(&self, phase: ClaimPhase<'_>, volume: Option<&CachedObject>) -> Option<Write> {
        let volume = volume.map(CachedObject::tree).unwrap_or_default();
        let spec = &volume["spec"];
        let mut status = json!({"phase": phase.as_str(), "accessModes": spec["accessModes"]});
        if self.claim.phase() != phase {
            // Only on a phase change: after binding, the capacities may differ because of a resize.
            status["capacity"] = spec["capacity"].clone();
            status["currentVolumeAttributesClassName"] = spec["volumeAttributesClassName"].clone();
        }
        Write::status(CLAIMS, self.object, &status)
    }

    fn class(&self) -> Option<&'a StorageClass> {
        let name = self.claim.class.as_deref().filter(|name| !name.is_empty())?;
        self.cache.get(STORAGE_CLASSES, &ObjectKey::new("", name)).map(CachedObject::facts)
    }

    /// Finds a volume for a claim without `volumeName`.
    fn find_volume(&self) -> Plan {
        let class = self.class();
        let is_delayed = class.is_some_and(StorageClass::waits);
        if let Some(volume) = self.pre_bound_volume() {
            return self.bind(volume);
        }
        // The key of the class reserves it. If another claim gets it, this one runs again.
        if !is_delayed && self.has_free_volume() {
            return Plan::none();
        }
        if let Some(write) = self.assign_default_class() {
            return Plan::writes([write].into());
        }

        let name = self.claim.class.as_deref().unwrap_or_default();
        if is_delayed && self.claim.selected_node.is_empty() {
            return self.wait_for_consumer();
        }
        if name.is_empty() {
            let why = "no persistent volumes available for this claim and no storage class is set";
            return self.wait(EventKind::Normal, "FailedBinding", why);
        }
        self.provision(name, class)
    }

    /// With WaitForFirstConsumer, the scheduler selects the node first.
    fn wait_for_consumer(&self) -> Plan {
        let claim = self.object.key.to_string();
        let pods = self.cache.by_index(PODS, &BY_VOLUME_CLAIM, &claim);
        let waits = |pod: &&CachedObject| Pod::of(pod).node.is_empty() && !Pod::of(pod).finished();
        let pods: Vec<&str> = pods.filter(waits).map(|pod| pod.key.name.as_str()).collect();

        let why = match pods.as_slice() {
            [] => {
                let why = "waiting for first consumer to be created before binding";
                return self.wait(EventKind::Normal, "WaitForFirstConsumer", why);
            }
            [pod] => format!("waiting for pod {pod} to be scheduled"),
            pods => format!("waiting for pods {} to be scheduled", pods.join(",")),
        };
        self.wait(EventKind::Normal, "WaitForPodScheduled", why)
    }

    /// The volume that is reserved for this claim.
    fn pre_bound_volume(&self) -> Option<&'a CachedObject> {
        let mut reserved = self.cache.by_index(VOLUMES, &BY_CLAIM, &self.object.key.to_string());
        reserved.find(|volume| self.is_claim_of(volume) && self.claim.takes_own(facts(volume)))
    }

    /// Whether a free volume matches this claim.
    fn has_free_volume(&self) -> bool {
        let class = self.claim.class.as_deref().unwrap_or_default();
        let mut free = self.cache.by_index(VOLUMES, &AVAILABLE, class);
        free.any(|volume| self.claim.takes(facts(volume)))
    }

    /// Assigns the default class retroactively.
    fn assign_default_class(&self) -> Option<Write> {
        if self.claim.class.is_some() {
            return None;
        }

        let is_default = |class: &&CachedObject| {
            api::StorageClass(&class.tree()).metadata().annotations()[DEFAULT_CLASS] == "true"
        };
        let classes = self.cache.all(STORAGE_CLASSES).filter(is_default);
        // The newest default class wins, then the first by name.
        let newest = classes
            .min_by_key(|class| (core::cmp::Reverse(class.meta.creation_timestamp), &class.key))?;

        let mut tree = self.object.tree();
        tree["spec"]["storageClassName"] = newest.key.name.as_str().into();
        Some(Write::put_exact(CLAIMS, self.object, "", tree))
    }

    /// Asks the provisioner of a class for a volume.
    fn provision(&self, name: &str, class: Option<&StorageClass>) -> Plan {
        let failed = |why: String| self.wait(EventKind::Warning, "ProvisioningFailed", why);
        let Some(class) = class else {
            return failed(format!("storageclass.storage.k8s.io {name:?} not found"));
        };

        let mut migrated = MIGRATED_PROVISIONERS.into_iter();
        let driver = migrated.find(|(in_tree, _)| **in_tree == *class.provisioner);
        let provisioner = driver.map_or(&*class.provisioner, |(_, driver)| driver);
        if provisioner.starts_with("kubernetes.io/") {
            return failed(format!("no volume plugin matched name: {provisioner}"));
        }

        if &*self.claim.provisioner != provisioner {
            let mut tree = self.object.tree();
            for annotation in STORAGE_PROVISIONER {
                tree["metadata"]["annotations"][annotation] = provisioner.into();
            }
            return Plan::writes([Write::put_exact(CLAIMS, self.object, "", tree)].into());
        }

        let why = format!(
            "Waiting for a volume to be created either by the external provisioner '{provisioner}' \
             or manually by the system administrator. If volume creation is delayed, please verify \
             that the provisioner is running and correctly registered."
        );
        self.wait(EventKind::Normal, "ExternalProvisioning", why)
    }

    /// The next steps of a binding.
    fn bind(&self, volume: &CachedObject) -> Plan {
        if let Some(write) = self.reserve(volume) {
            return Plan::writes([write].into());
        }

        // The volume's write comes first: it fails if the cached `claimRef` is outdated, and a
        // claim's `volumeName` can never be changed.
        let volume_write = set_phase(volume, VolumePhase::Bound, "");
        let claim_write =
            self.name_volume(volume).or_else(|| self.set_status(ClaimPhase::Bound, Some(volume)));
        Plan::writes(volume_write.into_iter().collect()).then(claim_write.into_iter().collect())
    }

    /// Sets the volume's `claimRef` to this claim, unless it already has this claim's UID.
    fn reserve(&self, volume: &CachedObject) -> Option<Write> {
        if facts(volume).claim.as_ref().is_some_and(|claim| claim.uid == self.object.meta.uid) {
            return None;
        }

        let mut tree = volume.tree();
        if !self.is_claim_of(volume) {
            tree["metadata"]["annotations"][BOUND_BY_CONTROLLER] = "yes".into();
        }
        let ObjectKey { namespace, name } = &*self.object.key;
        tree["spec"]["claimRef"] = json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1",
            "namespace": namespace, "name": name, "uid": self.object.meta.uid,
            "resourceVersion": format!("{}", self.object.revision)});
        Some(Write::put_exact(VOLUMES, volume, "", tree))
    }

    /// Sets the claim's `volumeName` and its binding annotations, unless they are set.
    fn name_volume(&self, volume: &CachedObject) -> Option<Write> {
        let is_named = *self.claim.volume == *volume.key.name;
        if is_named && self.claim.is_bound {
            return None;
        }

        let mut tree = self.object.tree();
        let annotations = &mut tree["metadata"]["annotations"];
        annotations[BIND_COMPLETED] = "yes".into();
        if !is_named {
            annotations[BOUND_BY_CONTROLLER] = "yes".into();
            tree["spec"]["volumeName"] = volume.key.name.as_str().into();
        }
        Some(Write::put_exact(CLAIMS, self.object, "", tree))
    }
}

/// Updates the volume's phase, if it changed.
fn set_phase(volume: &CachedObject, phase: VolumePhase<'_>, message: &str) -> Option<Write> {
    if facts(volume).phase() == phase {
        return None;
    }
    let message = Some(message).filter(|message| !message.is_empty());
    Write::status(VOLUMES, volume, &json!({"phase": phase.as_str(), "message": message}))
}

fn reconcile_volume(cache: &InformerCache, cached_volume: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let volume = facts(cached_volume);
    let enter_phase =
        |phase| Plan::writes(set_phase(cached_volume, phase, "").into_iter().collect());
    let Some(claim_ref) = volume.claim.as_ref().filter(|claim| !claim.uid.is_empty()) else {
        return enter_phase(VolumePhase::Available);
    };

    let claim = cache.get(CLAIMS, &claim_ref.key()).filter(|claim| claim.meta.uid == claim_ref.uid);
    let Some(claim) = claim else {
        if matches!(volume.phase(), VolumePhase::Released | VolumePhase::Failed) {
            return reclaim(cached_volume, volume);
        }
        // The cache of claims may be behind.
        let ask = Ask::get(CLAIMS, claim_ref.key());
        return match ctx.answer(&ask) {
            None => Plan::ask([ask].into()),
            Some(live)
                if api::PersistentVolumeClaim(live).metadata().uid() == Some(&claim_ref.uid) =>
            {
                Plan::cache_is_stale()
            }
            Some(_) => enter_phase(VolumePhase::Released),
        };
    };

    match &*claim.facts::<PersistentVolumeClaim>().volume {
        // The claim's reconcile completes the binding.
        "" => Plan::none(),
        name if *name == *cached_volume.key.name => enter_phase(VolumePhase::Bound),
        // The claim is bound to another volume.
        _ if !volume.provisioned_by.is_empty()
            && volume.reclaim_policy() == ReclaimPolicy::Delete =>
        {
            enter_phase(VolumePhase::Released)
        }
        _ => Plan::writes([unbind(cached_volume, volume)].into()),
    }
}

/// Whether a Released volume is really still released. The phase lags behind a `claimRef` edit that
/// offers the volume to another claim, and its data must not be deleted meanwhile.
pub(crate) fn is_still_released(cache: &InformerCache, volume: &CachedObject) -> bool {
    // It may be a KeptVolume, which has no facts.
    let claim_ref = from_value::<ClaimRef>(volume.field(&["spec", "claimRef"])).ok();
    let Some(claim_ref) = claim_ref.filter(|claim| !claim.uid.is_empty()) else { return false };

    let claim = cache.get(CLAIMS, &claim_ref.key()).filter(|claim| claim.meta.uid == claim_ref.uid);
    claim.is_none_or(|claim| {
        let bound_to = &*claim.facts::<PersistentVolumeClaim>().volume;
        !bound_to.is_empty() && *bound_to != *volume.key.name
    })
}

/// Unbinds a volume whose claim is bound to another volume.
fn unbind(cached_volume: &CachedObject, volume: &PersistentVolume) -> Write {
    let mut tree = cached_volume.tree();
    if volume.bound_by_controller {
        tree["spec"]["claimRef"] = Value::Null;
        if let Some(annotations) = tree["metadata"]["annotations"].as_object_mut() {
            annotations.remove(BOUND_BY_CONTROLLER);
        }
    } else {
        tree["spec"]["claimRef"]["uid"] = Value::Null;
    }
    Write::put_exact(VOLUMES, cached_volume, "", tree)
}

/// Marks a released volume Failed if nothing can apply its reclaim policy. Deletion is left to its
/// provisioner or, for a CSI volume, to its driver, even if it was created by hand.
fn reclaim(cached_volume: &CachedObject, volume: &PersistentVolume) -> Plan {
    let (reason, why) = match volume.reclaim_policy() {
        ReclaimPolicy::Recycle => {
            ("VolumeFailedRecycle", "No recycler plugin found for the volume!".into())
        }
        ReclaimPolicy::Delete if volume.provisioned_by.is_empty() && volume.csi.is_none() => {
            let name = &cached_volume.key.name;
            let why = format!(
                "error getting deleter volume plugin for volume {name:?}: no deletable volume \
                 plugin matched"
            );
            ("VolumeFailedDelete", why)
        }
        _ => return Plan::none(),
    };

    match set_phase(cached_volume, VolumePhase::Failed, &why) {
        Some(write) => {
            let kind = "PersistentVolume";
            let event = Event::about(cached_volume, "v1", kind, EventKind::Warning, reason, why);
            Plan::writes([write].into()).with_event(event)
        }
        None => Plan::none(),
    }
}
