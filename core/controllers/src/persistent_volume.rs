//! The PersistentVolume controller: binds volumes and claims.
//!
//! Binding takes four writes: the volume's reference and its Bound phase, then the same on the
//! claim. Each step starts from the observed result of the previous one, so binding can be
//! interrupted and resumed at any point.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, PersistentVolume, PersistentVolumeClaim,
    STORAGE_PROVISIONER, StorageClass,
};
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake,
    Watch, Write,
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

fn unbound<'a>(view: &'a InformerCache, class: &str) -> impl Iterator<Item = Key> + use<'a> {
    view.by_index(CLAIMS, &UNBOUND, class).map(|row| Key::new(CLAIMS, row.key.clone()))
}

/// The keys of the volume, of the claims that name it, and of its claim or, if it has none, the
/// unbound claims of its class.
fn keys_of_volume(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let key = &delta.latest().key;
    let mut keys = Vec::from([Key::new(VOLUMES, key.clone())]);
    let naming = view.by_index(CLAIMS, &BY_VOLUME_NAME, &key.name);
    keys.extend(naming.map(|claim| Key::new(CLAIMS, claim.key.clone())));
    for volume in delta.rows().map(CachedObject::facts::<PersistentVolume>) {
        keys.extend(volume.claim.as_ref().map(|claim| Key::new(CLAIMS, claim.key())));
    }
    if let Some(volume) =
        delta.new.map(CachedObject::facts::<PersistentVolume>).filter(|one| one.claim.is_none())
    {
        keys.extend(unbound(view, &volume.class));
    }
    keys
}

/// The keys of the claim and of the volumes that refer to it.
fn keys_of_claim(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let claim = &delta.latest().key;
    let own = format!("{}/{}", claim.namespace, claim.name);
    let volumes = view.by_index(VOLUMES, &BY_CLAIM, &own);
    let volumes = volumes.map(|row| Key::new(VOLUMES, row.key.clone()));
    [Key::new(CLAIMS, claim.clone())].into_iter().chain(volumes).collect()
}

/// Claims that wait for the class, or for a default one.
fn keys_of_class(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    unbound(view, &delta.latest().key.name).chain(unbound(view, "")).collect()
}

/// The keys of a new Pod's unbound claims, so that they get an Event.
fn keys_of_pod(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let new = delta.new.filter(|pod| delta.old.is_none() && Pod::of(pod).node.is_empty());
    let claims = new.into_iter().flat_map(|pod| {
        let namespace = &*pod.key.namespace;
        Pod::of(pod).claims.iter().map(move |claim| ObjectKey::new(namespace, &**claim))
    });
    let is_unbound = |claim: &CachedObject| !claim.facts::<PersistentVolumeClaim>().is_bound;
    let claims = claims.filter(|claim| view.get(CLAIMS, claim).is_some_and(is_unbound));
    claims.map(|claim| Key::new(CLAIMS, claim)).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(key.resource, &key.object) else { return Plan::none() };
    match key.resource {
        VOLUMES => reconcile_volume(view, row, ctx),
        _ => Binding { view, row, claim: row.facts(), ctx }.reconcile(),
    }
}

/// A claim that is being bound.
struct Binding<'a> {
    view: &'a InformerCache,
    row: &'a CachedObject,
    claim: &'a PersistentVolumeClaim,
    ctx: &'a Ctx<'a>,
}

impl<'a> Binding<'a> {
    fn reconcile(&self) -> Plan {
        if self.claim.volume.is_empty() {
            return match self.claim.is_bound {
                true => {
                    self.lost("ClaimLost", "Bound claim has lost reference to PersistentVolume.")
                }
                false => self.find(),
            };
        }
        let named = ObjectKey::new("", &*self.claim.volume);
        let Some(volume) = self.view.get(VOLUMES, &named) else {
            return match self.claim.is_bound {
                true => self.missing(named),
                false => Plan::writes(self.status("Pending", None).into_iter().collect()),
            };
        };
        let is_free = facts(volume).claim.is_none();
        let objection = match facts(volume).is_deleting {
            true => Some(format!("the volume is marked for deletion {:?}", named.name)),
            false => self.claim.objection(facts(volume)).map(String::from),
        };
        match objection.filter(|_| is_free && !self.claim.is_bound) {
            Some(why) => {
                let name = &volume.key.name;
                let why = format!("Cannot bind to requested volume {name:?}: {why}");
                self.wait(EventKind::Warning, "VolumeMismatch", why)
            }
            None if is_free || self.keeps(volume) => self.bind(volume),
            None if self.claim.is_bound => {
                let why = "Two claims are bound to the same volume, this one is bound incorrectly";
                self.lose("ClaimMisbound", why.into())
            }
            None => {
                let why = format!("volume {:?} already bound to a different claim.", named.name);
                self.wait(EventKind::Warning, "FailedBinding", why)
            }
        }
    }

    /// Whether the volume's `claimRef` names exactly this claim.
    fn keeps(&self, volume: &CachedObject) -> bool {
        let claim = facts(volume).claim.as_ref();
        claim.is_some_and(|claim| claim.means(&self.row.key, &self.row.meta.uid))
    }

    fn event(&self, kind: EventKind, reason: &'static str, message: impl Into<String>) -> Event {
        Event::about(self.row, "v1", "PersistentVolumeClaim", kind, reason, message)
    }

    /// Confirms with a live read that a bound claim's volume, which is not in the cache, is gone.
    fn missing(&self, volume: ObjectKey) -> Plan {
        let ask = Ask::get(VOLUMES, volume);
        match self.ctx.answer(&ask) {
            None => Plan::ask([ask].into()),
            Some(Value::Null) => {
                self.lost("ClaimLost", "Bound claim has lost its PersistentVolume.")
            }
            Some(_) => Plan::view_is_behind(),
        }
    }

    fn lost(&self, reason: &'static str, what: &str) -> Plan {
        self.lose(reason, format!("{what} Data on the volume is lost!"))
    }

    fn lose(&self, reason: &'static str, why: String) -> Plan {
        match self.status("Lost", None) {
            Some(write) => {
                Plan::writes([write].into()).with_event(self.event(EventKind::Warning, reason, why))
            }
            None => Plan::none(),
        }
    }

    /// Sets the phase to Pending, and then records an Event with the reason.
    fn wait(&self, kind: EventKind, reason: &'static str, why: impl Into<String>) -> Plan {
        match self.status("Pending", None) {
            Some(write) => Plan::writes([write].into()),
            None => Plan::none().with_event(self.event(kind, reason, why)).again_after(SYNC_PERIOD),
        }
    }

    /// Updates the claim's status, if it changed.
    fn status(&self, phase: &str, volume: Option<&CachedObject>) -> Option<Write> {
        let volume = volume.map(CachedObject::tree).unwrap_or_default();
        let spec = &volume["spec"];
        let mut status = json!({"phase": phase, "accessModes": spec["accessModes"]});
        if *self.claim.phase != *phase {
            // Only on a phase change: after binding, the capacities may differ because of a resize.
            status["capacity"] = spec["capacity"].clone();
            status["currentVolumeAttributesClassName"] = spec["volumeAttributesClassName"].clone();
        }
        Write::status(CLAIMS, self.row, &status)
    }

    fn class(&self) -> Option<&'a StorageClass> {
        let name = self.claim.class.as_deref().filter(|name| !name.is_empty())?;
        self.view.get(STORAGE_CLASSES, &ObjectKey::new("", name)).map(CachedObject::facts)
    }

    /// Finds a volume for a claim without `volumeName`.
    fn find(&self) -> Plan {
        let class = self.class();
        let is_delayed = class.is_some_and(StorageClass::waits);
        if let Some(volume) = self.best(is_delayed) {
            return self.bind(volume);
        }
        if let Some(write) = self.default_class() {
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
        let claim = self.row.key.to_string();
        let pods = self.view.by_index(PODS, &BY_VOLUME_CLAIM, &claim);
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

    /// The volume that is pre-bound to this claim, or the matching free one with the fewest access
    /// modes, and then the least capacity. With delayed binding, the scheduler chooses among free
    /// volumes.
    fn best(&self, is_delayed: bool) -> Option<&'a CachedObject> {
        let own = format!("{}/{}", self.row.key.namespace, self.row.key.name);
        let mut own = self.view.by_index(VOLUMES, &BY_CLAIM, &own);
        let own = own.find(|volume| self.keeps(volume) && self.claim.takes_own(facts(volume)));
        if own.is_some() || is_delayed {
            return own;
        }
        let class = self.claim.class.as_deref().unwrap_or_default();
        let free = self.view.by_index(VOLUMES, &AVAILABLE, class);
        let free = free.filter(|volume| self.claim.takes(facts(volume)));
        free.min_by_key(|volume| {
            let terms = &facts(volume).terms;
            (terms.access_modes.len(), terms.size, &volume.key)
        })
    }

    /// Assigns the default class retroactively.
    fn default_class(&self) -> Option<Write> {
        if self.claim.class.is_some() {
            return None;
        }
        let is_default = |class: &&CachedObject| {
            class.tree()["metadata"]["annotations"][DEFAULT_CLASS] == "true"
        };
        let classes = self.view.all(STORAGE_CLASSES).filter(is_default);
        // The newest default class wins, then the first by name.
        let newest = classes
            .min_by_key(|class| (core::cmp::Reverse(class.meta.creation_timestamp), &class.key))?;
        let mut tree = self.row.tree();
        tree["spec"]["storageClassName"] = newest.key.name.as_str().into();
        Some(Write::put_exact(CLAIMS, self.row, "", tree))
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
            let mut tree = self.row.tree();
            for annotation in STORAGE_PROVISIONER {
                tree["metadata"]["annotations"][annotation] = provisioner.into();
            }
            return Plan::writes([Write::put_exact(CLAIMS, self.row, "", tree)].into());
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
        let bound = phase(volume, "Bound", "");
        let own = self.name_volume(volume).or_else(|| self.status("Bound", Some(volume)));
        Plan::writes(bound.into_iter().collect()).then(own.into_iter().collect())
    }

    /// Sets the volume's `claimRef` to this claim, unless it already has this claim's UID.
    fn reserve(&self, volume: &CachedObject) -> Option<Write> {
        if facts(volume).claim.as_ref().is_some_and(|claim| claim.uid == self.row.meta.uid) {
            return None;
        }
        let mut tree = volume.tree();
        if !self.keeps(volume) {
            tree["metadata"]["annotations"][BOUND_BY_CONTROLLER] = "yes".into();
        }
        let ObjectKey { namespace, name } = &*self.row.key;
        tree["spec"]["claimRef"] = json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1",
            "namespace": namespace, "name": name, "uid": self.row.meta.uid,
            "resourceVersion": format!("{}", self.row.revision)});
        Some(Write::put_exact(VOLUMES, volume, "", tree))
    }

    /// Sets the claim's `volumeName` and its binding annotations, unless they are set.
    fn name_volume(&self, volume: &CachedObject) -> Option<Write> {
        let is_named = *self.claim.volume == *volume.key.name;
        if is_named && self.claim.is_bound {
            return None;
        }
        let mut tree = self.row.tree();
        let annotations = &mut tree["metadata"]["annotations"];
        annotations[BIND_COMPLETED] = "yes".into();
        if !is_named {
            annotations[BOUND_BY_CONTROLLER] = "yes".into();
            tree["spec"]["volumeName"] = volume.key.name.as_str().into();
        }
        Some(Write::put_exact(CLAIMS, self.row, "", tree))
    }
}

/// Updates the volume's phase, if it changed.
fn phase(volume: &CachedObject, phase: &str, message: &str) -> Option<Write> {
    if *facts(volume).phase == *phase {
        return None;
    }
    let message = Some(message).filter(|message| !message.is_empty());
    Write::status(VOLUMES, volume, &json!({"phase": phase, "message": message}))
}

fn reconcile_volume(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let volume = facts(row);
    let enter = |name| Plan::writes(phase(row, name, "").into_iter().collect());
    let Some(wanted) = volume.claim.as_ref().filter(|claim| !claim.uid.is_empty()) else {
        return enter("Available");
    };
    let claim = view.get(CLAIMS, &wanted.key()).filter(|claim| claim.meta.uid == wanted.uid);
    let Some(claim) = claim else {
        if matches!(&*volume.phase, "Released" | "Failed") {
            return reclaim(row, volume);
        }
        // The cache of claims may be behind.
        let ask = Ask::get(CLAIMS, wanted.key());
        return match ctx.answer(&ask) {
            None => Plan::ask([ask].into()),
            Some(live) if live["metadata"]["uid"] == *wanted.uid => Plan::view_is_behind(),
            Some(_) => enter("Released"),
        };
    };
    match &*claim.facts::<PersistentVolumeClaim>().volume {
        // The claim's reconcile completes the binding.
        "" => Plan::none(),
        name if *name == *row.key.name => enter("Bound"),
        _ if !volume.provisioned_by.is_empty() && &*volume.reclaim_policy == "Delete" => {
            enter("Released")
        }
        _ => Plan::writes([unbind(row, volume)].into()),
    }
}

/// Whether a Released volume is really still released. The phase lags behind a `claimRef` edit that
/// offers the volume to another claim, and its data must not be deleted meanwhile.
pub(crate) fn is_still_released(view: &InformerCache, row: &CachedObject) -> bool {
    let Some(wanted) = facts(row).claim.as_ref().filter(|claim| !claim.uid.is_empty()) else {
        return false;
    };
    let claim = view.get(CLAIMS, &wanted.key()).filter(|claim| claim.meta.uid == wanted.uid);
    claim.is_none_or(|claim| {
        let bound_to = &*claim.facts::<PersistentVolumeClaim>().volume;
        !bound_to.is_empty() && *bound_to != *row.key.name
    })
}

/// Unbinds a volume whose claim is bound to another volume.
fn unbind(row: &CachedObject, volume: &PersistentVolume) -> Write {
    let mut tree = row.tree();
    if volume.bound_by_controller {
        tree["spec"]["claimRef"] = Value::Null;
        if let Some(annotations) = tree["metadata"]["annotations"].as_object_mut() {
            annotations.remove(BOUND_BY_CONTROLLER);
        }
    } else {
        tree["spec"]["claimRef"]["uid"] = Value::Null;
    }
    Write::put_exact(VOLUMES, row, "", tree)
}

/// Marks a released volume Failed if nothing can apply its reclaim policy. Deletion is left to its
/// provisioner or, for a CSI volume, to its driver, even if it was created by hand.
fn reclaim(row: &CachedObject, volume: &PersistentVolume) -> Plan {
    let (reason, why) = match &*volume.reclaim_policy {
        "Recycle" => ("VolumeFailedRecycle", "No recycler plugin found for the volume!".into()),
        "Delete" if volume.provisioned_by.is_empty() && volume.csi.is_none() => {
            let name = &row.key.name;
            let why = format!(
                "error getting deleter volume plugin for volume {name:?}: no deletable volume \
                 plugin matched"
            );
            ("VolumeFailedDelete", why)
        }
        _ => return Plan::none(),
    };
    match phase(row, "Failed", &why) {
        Some(write) => {
            let kind = "PersistentVolume";
            let event = Event::about(row, "v1", kind, EventKind::Warning, reason, why);
            Plan::writes([write].into()).with_event(event)
        }
        None => Plan::none(),
    }
}
