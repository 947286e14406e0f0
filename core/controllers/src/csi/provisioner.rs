//! The built-in external-provisioner: dynamically provisions and deletes volumes.
//!
//! While the driver may be creating a volume that is not recorded yet, the claim has a finalizer
//! ([`PROVISIONING`]). No volume leaks if the claim is deleted or the controller restarts.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{ObjectKey, Resource};
use knarr_csi_core::{
    CallError, ControllerMode, DataSource, PROVISIONER_FINALIZER, Places, Provision,
    ProvisionInputs, Segments, Strictness, clone_source, deletion_secret, place, provisioned_name,
    snapshot_source, topology_keys,
};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::{
    PersistentVolume, PersistentVolumeClaim, SELECTED_NODE, StorageClass,
};
use knarr_reconcile_core::{
    Ask, CachedObject, Controller as ControllerRow, Ctx, Delta, Event, EventKind, Index,
    InformerCache, Key, Plan, Wake, Watch, Write,
};

use super::{
    ATTRIBUTES_CLASSES, BY_DRIVER, CSI_NODES, Callee, Controller, FIRST_RETRY, HOPELESS, answered,
    changed_drivers, read_secret, secret, with_finalizer, without_finalizer,
};
use crate::facts::{ATTACHMENTS_OF, VolumeAttachment};
use crate::fields::{
    CSI_DRIVERS, NODES, PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES,
    STORAGE_CLASSES, VOLUME_ATTACHMENTS as ATTACHMENTS, text,
};
use crate::persistent_volume::is_still_released;

/// A claim's finalizer while its driver may be creating a volume.
const PROVISIONING: &str = "csi.knarr.io/provisioning";
/// The sidecar's finalizer on a claim that is being cloned.
const CLONING: &str = "provisioner.storage.kubernetes.io/cloning-protection";
const SNAPSHOTS: Resource = Resource::new("snapshot.storage.k8s.io/v1", "volumesnapshots");
const CONTENTS: Resource = Resource::new("snapshot.storage.k8s.io/v1", "volumesnapshotcontents");

/// Finds unbound claims by provisioner.
const WAITING: Index = Index {
    name: "waiting for provisioner",
    values: |row| {
        let claim = row.facts::<PersistentVolumeClaim>();
        let waits = claim.volume.is_empty() && !claim.provisioner.is_empty();
        waits.then(|| claim.provisioner.to_string()).into_iter().collect()
    },
};
/// Finds Released volumes by driver.
const RELEASED: Index = Index {
    name: "released",
    values: |row| {
        let volume = row.facts::<PersistentVolume>();
        let csi = volume.csi.as_ref().filter(|_| &*volume.phase == "Released");
        csi.map(|csi| csi.driver.to_string()).into_iter().collect()
    },
};
/// Finds unbound clones by their source claim.
const CLONES: Index = Index {
    name: "clones",
    values: |row| {
        let claim = row.facts::<PersistentVolumeClaim>();
        let source = claim.volume.is_empty().then(|| row.tree()["spec"]["dataSource"].take());
        let source = source.filter(|source| source["kind"] == "PersistentVolumeClaim");
        let name = source.map(|source| text(&source, "/name").to_string());
        name.map(|name| format!("{}/{name}", row.key.namespace)).into_iter().collect()
    },
};

/// The controller's definition.
pub fn controller() -> ControllerRow {
    ControllerRow {
        name: "csi-provisioner",
        user: "system:serviceaccount:kube-system:csi-provisioner-controller",
        watches: Vec::from([
            Watch::new(CLAIMS, Wake::With(of_claim)).with_indexes(&[WAITING, CLONES]),
            Watch::new(VOLUMES, Wake::With(of_volume)).with_indexes(&[RELEASED]),
            Watch::new(ATTACHMENTS, Wake::With(of_attachment)).with_indexes(&[ATTACHMENTS_OF]),
            Watch::new(CSI_DRIVERS, Wake::With(of_driver)),
            Watch::new(CSI_NODES, Wake::With(of_csi_node)).with_indexes(&[BY_DRIVER]),
            Watch::new(STORAGE_CLASSES, Wake::Nobody),
            Watch::new(ATTRIBUTES_CLASSES, Wake::Nobody),
            Watch::new(NODES, Wake::Nobody),
        ]),
        reconcile,
    }
}

/// The claim's key, unless only its finalizers changed, and the key of its clone source.
fn of_claim(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let key = |row: &CachedObject| Key::new(CLAIMS, row.key.clone());
    let is_new = delta.differs(|row| {
        let claim = row.facts::<PersistentVolumeClaim>();
        let names = [&claim.provisioner, &claim.selected_node, &claim.volume, &claim.phase];
        (names, &claim.class, claim.is_deleting)
    });
    let mut keys: Vec<Key> = is_new.then(|| key(delta.latest())).into_iter().collect();
    let sources = delta.old.map(CLONES.values).unwrap_or_default().into_iter();
    let sources = sources.filter_map(|source| {
        let (namespace, name) = source.split_once('/')?;
        view.get(CLAIMS, &ObjectKey::new(namespace, name))
    });
    keys.extend(sources.filter(|source| source.meta.deleting()).map(key));
    keys
}

fn of_volume(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_new = delta.differs(|row| {
        let volume = row.facts::<PersistentVolume>();
        (&volume.phase, &volume.reclaim_policy, volume.is_deleting)
    });
    is_new.then(|| Key::new(VOLUMES, delta.latest().key.clone())).into_iter().collect()
}

/// The key of a deleted attachment's volume.
fn of_attachment(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let gone = delta.old.filter(|_| delta.new.is_none()).map(VolumeAttachment::of);
    let key = |own: &VolumeAttachment| Key::new(VOLUMES, ObjectKey::new("", &*own.volume));
    gone.map(key).into_iter().collect()
}

/// The keys of the claims and volumes that wait for a driver.
fn waiting(view: &InformerCache, driver: &str) -> Vec<Key> {
    let claims = view.by_index(CLAIMS, &WAITING, driver);
    let volumes = view.by_index(VOLUMES, &RELEASED, driver);
    let claims = claims.map(|row| Key::new(CLAIMS, row.key.clone()));
    claims.chain(volumes.map(|row| Key::new(VOLUMES, row.key.clone()))).collect()
}

fn of_driver(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    waiting(view, &delta.latest().key.name)
}

fn of_csi_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    changed_drivers(delta).iter().flat_map(|driver| waiting(view, driver)).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(key.resource, &key.object) else { return Plan::none() };
    match key.resource {
        VOLUMES => reclaim(view, row, ctx),
        _ if is_cloned_no_more(view, row) => Plan::writes(
            [Write::put_exact(CLAIMS, row, "", without_finalizer(row, CLONING))].into(),
        ),
        _ => provision(view, row, ctx),
    }
}

/// Whether a clone source has no pending clones, and so can be deleted.
fn is_cloned_no_more(view: &InformerCache, row: &CachedObject) -> bool {
    let clones = || view.by_index(CLAIMS, &CLONES, &row.key.to_string());
    row.meta.deleting() && row.meta.has_finalizer(CLONING) && clones().next().is_none()
}

fn provision(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let claim = row.facts::<PersistentVolumeClaim>();
    let is_begun = row.meta.has_finalizer(PROVISIONING);
    let made = ObjectKey::new("", provisioned_name(&row.meta.uid));
    let is_wanted = claim.volume.is_empty()
        && view.get(VOLUMES, &made).is_none()
        && (is_begun || !row.meta.deleting());
    let driver = Controller::of(view, &claim.provisioner).filter(|_| is_wanted);
    let Some(driver) = driver else { return forget(row, Plan::none()) };
    let class = claim.class.as_deref().unwrap_or_default();
    let Some(class) = view.get(STORAGE_CLASSES, &ObjectKey::new("", class)) else {
        return refused(row, "the StorageClass is gone");
    };
    let facts = class.facts::<StorageClass>();
    if facts.provisioner != claim.provisioner || facts.waits() && claim.selected_node.is_empty() {
        return forget(row, Plan::none());
    }
    let (tree, class_tree) = (row.tree(), class.tree());
    let plan = driver.and_then(|driver| {
        let immediate = !facts.waits();
        let context =
            ClaimContext { row, claim, tree: &tree, class: &class_tree, driver, immediate };
        context.plan(ctx)
    });
    plan.unwrap_or_else(|why| refused(row, &why))
}

fn event(
    row: &CachedObject,
    kind: EventKind,
    reason: &'static str,
    message: impl Into<String>,
) -> Event {
    Event::about(row, "v1", "PersistentVolumeClaim", kind, reason, message)
}

/// Appends the removal of a claim's provisioning finalizer to a plan.
fn forget(row: &CachedObject, plan: Plan) -> Plan {
    let is_noted = row.meta.has_finalizer(PROVISIONING);
    let tree = || without_finalizer(row, PROVISIONING);
    plan.then(is_noted.then(|| Write::put_exact(CLAIMS, row, "", tree())).into_iter().collect())
}

/// Reports why CreateVolume cannot be called. A terminating claim does not wait, because the
/// missing object may never return.
fn refused(row: &CachedObject, why: &str) -> Plan {
    let plan = Plan::none().with_event(event(row, EventKind::Warning, "ProvisioningFailed", why));
    match row.meta.deleting() {
        true => forget(row, plan),
        false => plan.back_off(FIRST_RETRY),
    }
}

/// A claim that is being provisioned.
struct ClaimContext<'a> {
    row: &'a CachedObject,
    claim: &'a PersistentVolumeClaim,
    tree: &'a Value,
    class: &'a Value,
    driver: Controller<'a>,
    /// Whether the binding mode is Immediate.
    immediate: bool,
}

impl<'a> ClaimContext<'a> {
    fn plan(&self, ctx: &Ctx<'_>) -> Result<Plan, String> {
        let callee = self.callee(ctx);
        if self.is_out_of_place(callee.is_ok()) {
            let why = format!("cannot provision a volume for node {:?}", self.claim.selected_node);
            return Ok(self.reschedule(self.event(EventKind::Warning, "ProvisioningFailed", why)));
        }
        let callee = match callee {
            Ok(callee) => callee,
            // A terminating claim waits too: the driver may be creating its volume.
            Err(why) => return Ok(self.wait(why)),
        };
        let provision =
            Provision::new(self.tree, self.class, (self.driver.driver, &callee.capabilities));
        if let Some((request, answer)) = answered(ctx, "CreateVolume") {
            return match answer {
                Ok(answer) => self.made(&provision, request, &answer["volume"]),
                Err(error) => Ok(self.failed(&callee, &error)),
            };
        }
        let source = provision.data_source()?;
        if source == Some(DataSource::Other) {
            let why = "Assuming an external populator will provision the volume";
            return Ok(Plan::none().with_event(self.event(EventKind::Normal, "Provisioning", why)));
        }
        let key = provision.secret()?;
        let mut asks: Vec<Ask> = key.iter().map(secret).collect();
        if let Some(DataSource::Snapshot(name)) = &source {
            asks.push(Ask::get(SNAPSHOTS, ObjectKey::new(&*self.row.key.namespace, &**name)));
        }
        if !asks.is_empty() && asks.iter().any(|ask| ctx.answer(ask).is_none()) {
            return Ok(Plan::ask(asks));
        }
        let content_source = match &source {
            Some(DataSource::Claim(name)) => Some(self.clone_source(name)?),
            Some(DataSource::Snapshot(name)) => match self.snapshot_source(name, &asks, ctx)? {
                Ok(source) => Some(source),
                Err(content) => return Ok(Plan::ask([asks, [content].into()].concat())),
            },
            _ => None,
        };
        let places = self.topology_requirements(&callee);
        let request = provision.request(ProvisionInputs {
            secrets: read_secret(ctx, key.as_ref())?,
            places: Some(&places),
            content_source,
            attributes_class: provision.attributes_class().and_then(|name| self.attributes(&name)),
        })?;
        match self.begin(&callee, source.as_ref()) {
            Some(plan) => Ok(plan),
            None => Ok(Plan::ask([callee.call("CreateVolume", request)].into())),
        }
    }

    fn event(&self, kind: EventKind, reason: &'static str, message: impl Into<String>) -> Event {
        event(self.row, kind, reason, message)
    }

    /// Retries with back-off.
    fn wait(&self, why: String) -> Plan {
        let event = self.event(EventKind::Warning, "ProvisioningFailed", why);
        Plan::none().with_event(event).back_off(FIRST_RETRY)
    }

    fn view(&self) -> &'a InformerCache {
        self.driver.view
    }

    /// The driver instance to call; for node-local volumes, the one on the selected node. With
    /// Immediate binding, the next node is tried after a final error.
    fn callee(&self, ctx: &Ctx<'_>) -> Result<Callee<'a>, String> {
        let is_begun = self.row.meta.has_finalizer(PROVISIONING);
        if self.driver.mode == ControllerMode::Central || is_begun || !self.immediate {
            return self.driver.on(&self.claim.selected_node);
        }
        let all = self.driver.callees().count().max(1);
        let turn = self.row.meta.uid.bytes().map(usize::from).sum::<usize>();
        let at = turn.wrapping_add(ctx.setbacks as usize) % all;
        self.driver.callees().nth(at).ok_or_else(|| self.driver.missing())
    }

    /// Whether the selected node can never get the volume. A pending CreateVolume is awaited,
    /// unless its node was deleted.
    fn is_out_of_place(&self, is_served: bool) -> bool {
        let selected = &self.claim.selected_node;
        let is_gone = self.view().get(NODES, &ObjectKey::new("", &**selected)).is_none();
        let is_begun = self.row.meta.has_finalizer(PROVISIONING);
        match self.driver.mode {
            _ if selected.is_empty() => false,
            ControllerMode::Central => is_gone && !is_begun && !self.immediate,
            ControllerMode::Local => is_gone || !is_served && !is_begun,
        }
    }

    /// Removes the selected node, so that the scheduler picks another.
    fn reschedule(&self, event: Event) -> Plan {
        let mut tree = without_finalizer(self.row, PROVISIONING);
        let annotations = tree["metadata"]["annotations"].as_object_mut();
        annotations.map(|annotations| annotations.remove(SELECTED_NODE));
        Plan::writes([Write::put_exact(CLAIMS, self.row, "", tree)].into()).with_event(event)
    }

    fn attributes(&self, name: &str) -> Option<Value> {
        self.view().get(ATTRIBUTES_CLASSES, &ObjectKey::new("", name)).map(CachedObject::tree)
    }

    fn clone_source(&self, name: &str) -> Result<Value, String> {
        let source = ObjectKey::new(&*self.row.key.namespace, name);
        let source = self.view().get(CLAIMS, &source);
        let volume = source.map(|row| row.facts::<PersistentVolumeClaim>().volume.clone());
        let volume = volume.and_then(|name| self.view().get(VOLUMES, &ObjectKey::new("", &*name)));
        let [source, volume] =
            [source, volume].map(|row| row.map(CachedObject::tree).unwrap_or_default());
        clone_source(self.tree, name, (&source, &volume), self.driver.driver)
    }

    /// The snapshot's CSI source, or the requests needed to resolve it.
    fn snapshot_source(
        &self,
        name: &str,
        asks: &[Ask],
        ctx: &Ctx<'_>,
    ) -> Result<Result<Value, Ask>, String> {
        let snapshot = asks.last().and_then(|ask| ctx.answer(ask)).unwrap_or(&Value::Null);
        let content = text(snapshot, "/status/boundVolumeSnapshotContentName");
        let content = Ask::get(CONTENTS, ObjectKey::new("", content));
        match ctx.answer(&content) {
            None if snapshot["status"]["boundVolumeSnapshotContentName"].is_string() => {
                Ok(Err(content))
            }
            found => {
                let found = found.unwrap_or(&Value::Null);
                let driver = self.driver.driver;
                snapshot_source(self.tree, name, (snapshot, found), driver).map(Ok)
            }
        }
    }

    fn topology_requirements(&self, callee: &Callee<'_>) -> Places {
        let of = |csi_node: &Value, node: &CachedObject| -> Option<Segments> {
            let keys = topology_keys(csi_node, self.driver.driver);
            place(&node.meta.labels, keys.into_iter()).filter(|place| !place.is_empty())
        };
        if self.driver.mode == ControllerMode::Local {
            let selected = of(callee.csi_node, callee.node);
            let all = selected.iter().cloned().collect();
            return Places { selected, all, strictness: Strictness::Strict };
        }
        let nodes = self.view().by_index(CSI_NODES, &BY_DRIVER, self.driver.driver);
        let nodes = nodes.filter_map(|row| Some((row, self.view().get(NODES, &row.key)?)));
        let (mut selected, mut all) = (None, Vec::new());
        for (row, node) in nodes {
            let Some(place) = of(row.facts(), node) else { continue };
            if node.key.name == *self.claim.selected_node {
                selected = Some(place.clone());
            }
            all.push(place);
        }
        Places { selected, all, strictness: Strictness::Preferred }
    }

    /// Records that a volume is about to be created, and where. `None` if that is already recorded.
    fn begin(&self, callee: &Callee<'_>, source: Option<&DataSource>) -> Option<Plan> {
        let mut writes = Vec::new();
        if !self.row.meta.has_finalizer(PROVISIONING) {
            let mut tree = with_finalizer(self.row, PROVISIONING);
            if self.driver.mode == ControllerMode::Local {
                let node = callee.node.key.name.as_str();
                tree["metadata"]["annotations"][SELECTED_NODE] = node.into();
            }
            writes.push(Write::put_exact(CLAIMS, self.row, "", tree));
        }
        if let Some(DataSource::Claim(name)) = source {
            let source = ObjectKey::new(&*self.row.key.namespace, &**name);
            let source = self.view().get(CLAIMS, &source);
            let source = source.filter(|source| !source.meta.has_finalizer(CLONING));
            let protect = |row| Write::put_exact(CLAIMS, row, "", with_finalizer(row, CLONING));
            writes.extend(source.map(protect));
        }
        if writes.is_empty() {
            return None;
        }
        let claim = &self.row.key;
        let why = format!("External provisioner is provisioning volume for claim \"{claim}\"");
        Some(Plan::writes(writes).with_event(self.event(EventKind::Normal, "Provisioning", why)))
    }

    /// Creates the PersistentVolume for a new CSI volume.
    fn made(
        &self,
        provision: &Provision<'_>,
        request: &Value,
        made: &Value,
    ) -> Result<Plan, String> {
        // For a terminating claim, the volume only has to be recorded so that it is deleted.
        if !self.row.meta.deleting()
            && let Err(why) = provision.check(request, made)
        {
            return Ok(self.wait(why));
        }
        let volume = provision.persistent_volume(made)?;
        let done = format!("Successfully provisioned volume {}", text(&volume, "/metadata/name"));
        let event = self.event(EventKind::Normal, "ProvisioningSucceeded", done);
        Ok(Plan::writes([Write::create(VOLUMES, "", volume)].into()).with_event(event))
    }

    /// Handles a CreateVolume error. Only a final error removes the finalizer or reschedules the
    /// claim.
    fn failed(&self, callee: &Callee<'_>, error: &CallError) -> Plan {
        let event = |why| self.event(EventKind::Warning, "ProvisioningFailed", why);
        if error.is_invalid() {
            let why = format!(
                "Volume provisioning failed with infeasible error. Retries will be delayed. {error}"
            );
            return forget(self.row, Plan::none()).with_event(event(why)).back_off(HOPELESS);
        }
        let event = event(error.to_string());
        let is_full = error.is_out_of_resources();
        if error.may_be_in_progress() && !is_full {
            return Plan::none().with_event(event).back_off(FIRST_RETRY);
        }
        if !is_full || self.immediate || !callee.capabilities.has_topology() {
            return forget(self.row, Plan::none()).with_event(event).back_off(FIRST_RETRY);
        }
        self.reschedule(event)
    }
}

/// Deletes a Released volume: first through its driver, then the PersistentVolume.
fn reclaim(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let volume = row.facts::<PersistentVolume>();
    let Some(csi) = &volume.csi else { return Plan::none() };
    let by = &volume.provisioned_by;
    let is_its = by.is_empty() || *by == csi.driver;
    let Some(driver) = Controller::of(view, &csi.driver).filter(|_| is_its) else {
        return Plan::none();
    };
    let is_deleted_with_claim = &*volume.reclaim_policy == "Delete";
    let (is_noted, deleting) = (row.meta.has_finalizer(PROVISIONER_FINALIZER), row.meta.deleting());
    let put = |tree| Plan::writes([Write::put_exact(VOLUMES, row, "", tree)].into());
    match &*volume.phase {
        _ if !is_deleted_with_claim && is_noted => {
            put(without_finalizer(row, PROVISIONER_FINALIZER))
        }
        "Bound" if is_deleted_with_claim && !is_noted && !deleting => {
            put(with_finalizer(row, PROVISIONER_FINALIZER))
        }
        "Released" if !is_still_released(view, row) => Plan::view_is_behind(),
        "Released" if is_deleted_with_claim && (is_noted || !deleting) => {
            let plan = driver.and_then(|driver| delete(&driver, row, ctx));
            plan.unwrap_or_else(|why| {
                let (kind, reason) = (EventKind::Warning, "VolumeFailedDelete");
                let event = Event::about(row, "v1", "PersistentVolume", kind, reason, why);
                Plan::none().with_event(event).back_off(FIRST_RETRY)
            })
        }
        _ => Plan::none(),
    }
}

fn delete(driver: &Controller<'_>, row: &CachedObject, ctx: &Ctx<'_>) -> Result<Plan, String> {
    if let Some((_, answer)) = answered(ctx, "DeleteVolume") {
        answer.map_err(|error| error.to_string())?;
        let tree = without_finalizer(row, PROVISIONER_FINALIZER);
        let plan = Plan::writes([Write::put_exact(VOLUMES, row, "", tree)].into());
        return Ok(plan.then([Write::delete(VOLUMES, row)].into()));
    }
    let view = driver.view;
    if view.by_index(ATTACHMENTS, &ATTACHMENTS_OF, &row.key.name).next().is_some() {
        // The attachment's deletion requeues the volume.
        return Ok(Plan::none());
    }
    let (tree, volume) = (row.tree(), row.facts::<PersistentVolume>());
    let callee = driver.of_volume(row)?;
    callee.capabilities.require("CREATE_DELETE_VOLUME", "dynamic provisioning")?;
    let class =
        view.get(STORAGE_CLASSES, &ObjectKey::new("", &*volume.class)).map(CachedObject::tree);
    let key = deletion_secret(&tree, class.as_ref());

    let live = Ask::get(VOLUMES, (*row.key).clone());
    let asks: Vec<Ask> = [live].into_iter().chain(key.as_ref().map(secret)).collect();
    let Some(answers) = ctx.answers_to(&asks) else { return Ok(Plan::ask(asks)) };
    // DeleteVolume has no precondition, and a user may just have rescued the volume.
    let decisive = ["/metadata/uid", "/spec/claimRef/uid", "/spec/persistentVolumeReclaimPolicy"];
    if decisive.iter().any(|field| text(answers[0], field) != text(&tree, field)) {
        return Ok(Plan::view_is_behind());
    }

    // The Secret may be gone already; the driver decides whether it needs one.
    let secrets = read_secret(ctx, key.as_ref()).unwrap_or_default();
    let handle = &tree["spec"]["csi"]["volumeHandle"];
    let request = json!({"volume_id": handle, "secrets": secrets});
    Ok(Plan::ask([callee.call("DeleteVolume", request)].into()))
}
