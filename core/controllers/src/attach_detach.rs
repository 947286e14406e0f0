//! The attach/detach controller: attaches CSI volumes to the nodes whose Pods use them.
//!
//! It creates VolumeAttachments for the driver's controller (upstream's external-attacher). A
//! Node's status lists the volumes that it may mount (`volumesAttached`) and those that it uses
//! (`volumesInUse`). Before an attachment is deleted, the volume is removed from `volumesAttached`,
//! conditional on the Node version that shows it unused. A node therefore never starts to use a
//! volume that is being detached. A node that is not ready or was deleted may still write to its
//! mounts, so its volumes stay attached for a timeout, whose start is recorded on the attachment.
//!
//! Multi-attach volumes are attached under the Node's key. A single-attach volume has its own key
//! ([`exclusive`]), whichever nodes wait for it.

mod exclusive;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use jiff::Timestamp;
use knarr_api_core::ObjectKey;
use knarr_csi_core::{CsiDriver, attachment_name, unique_name};
use knarr_json_core::json;
use knarr_pod_api_core::storage::{CsiSource, PersistentVolume, PersistentVolumeClaim};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Event, EventKind, InformerCache, Key, Plan, Wake, Watch,
    Write,
};

use crate::facts::{
    ATTACHED_TO, ATTACHMENTS_OF, BY_HANDLE, BY_NODE, BY_VOLUME_CLAIM, Node, Pod, UNMOUNT_AWAITED,
    VolumeAttachment,
};
use crate::fields::{
    CSI_DRIVERS, NODES, PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, PODS,
    VOLUME_ATTACHMENTS as ATTACHMENTS, timestamp,
};

/// How long a NotReady or deleted node has to unmount an unused volume before a forced detach.
const UNMOUNTS_WITHIN: Duration = Duration::from_secs(360);

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "persistentvolume-attach-detach-controller",
        user: "system:serviceaccount:kube-system:attachdetach-controller",
        watches: Vec::from([
            Watch::new(NODES, Wake::With(of_node)),
            Watch::new(PODS, Wake::With(of_pod)).with_indexes(&[BY_NODE, BY_VOLUME_CLAIM]),
            Watch::new(CLAIMS, Wake::With(of_claim)),
            Watch::new(VOLUMES, Wake::With(of_volume)).with_indexes(&[BY_HANDLE]),
            Watch::new(ATTACHMENTS, Wake::With(of_attachment))
                .with_indexes(&[ATTACHED_TO, ATTACHMENTS_OF]),
            Watch::new(CSI_DRIVERS, Wake::With(of_driver)),
        ]),
        reconcile,
    }
}

fn node_key(name: &str) -> Key {
    Key::new(NODES, ObjectKey::new("", name))
}

/// The Node's key. If controller-managed attach was toggled, also the keys of its Pods' volumes.
fn of_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let name = delta.latest().key.name.as_str();
    let mut keys = Vec::from([node_key(name)]);
    if delta.differs(|row| Node::of(row).managed_attach) {
        let pods = view.by_index(PODS, &BY_NODE, name);
        keys.extend(pods.flat_map(|pod| exclusive::keys_of_pod(view, pod)));
    }
    keys
}

/// The node of a Pod, and the volumes that it uses.
fn of_pod(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let using =
        |row: &&CachedObject| !Pod::of(row).node.is_empty() && !Pod::of(row).claims.is_empty();
    let rows = delta.rows().filter(using);
    let keys = rows
        .flat_map(|row| exclusive::keys_of_pod(view, row).chain([node_key(&Pod::of(row).node)]));
    keys.collect::<BTreeSet<_>>().into_iter().collect()
}

fn nodes_using(view: &InformerCache, claim: &ObjectKey) -> Vec<Key> {
    let pods = view.by_index(PODS, &BY_VOLUME_CLAIM, &claim.to_string()).map(Pod::of);
    let nodes: BTreeSet<&str> = pods.map(|pod| &*pod.node).collect();
    nodes.into_iter().filter(|node| !node.is_empty()).map(node_key).collect()
}

fn of_claim(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let claim = &delta.latest().key;
    let mut keys = nodes_using(view, claim);
    keys.extend(exclusive::key_of_claim(view, claim));
    keys
}

/// The keys of a volume and of the nodes that use it. For a deleted volume, also those of the nodes
/// that it is attached to.
fn of_volume(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let volume = delta.latest();
    let mut keys = volume_and_nodes(view, volume);
    if delta.new.is_none() {
        let left = view.by_index(ATTACHMENTS, &ATTACHMENTS_OF, &volume.key.name);
        keys.extend(left.map(|row| node_key(&VolumeAttachment::of(row).node)));
    }
    keys
}

fn volume_and_nodes(view: &InformerCache, volume: &CachedObject) -> Vec<Key> {
    let claim = volume.facts::<PersistentVolume>().claim.as_ref();
    let mut keys = claim.map(|claim| nodes_using(view, &claim.key())).unwrap_or_default();
    keys.extend(exclusive::key_of_volume(volume));
    keys
}

/// The keys of an attachment's node and volume, and of the nodes that wait for the volume.
fn of_attachment(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let attachment = VolumeAttachment::of(delta.latest());
    let mut keys = Vec::from([node_key(&attachment.node)]);
    let volume = view.get(VOLUMES, &ObjectKey::new("", &*attachment.volume));
    keys.extend(volume.map(|volume| volume_and_nodes(view, volume)).unwrap_or_default());
    keys
}

/// The keys to reconcile when a CSIDriver changes: all nodes, and the driver's volumes.
fn of_driver(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let nodes = view.all(NODES).map(|node| Key::new(NODES, node.key.clone()));
    let driver = delta.latest().key.name.as_str();
    let is_served = |volume: &&CachedObject| {
        let csi = volume.facts::<PersistentVolume>().csi.as_ref();
        csi.is_some_and(|csi| &*csi.driver == driver)
    };
    let volumes = view.all(VOLUMES).filter(is_served).filter_map(exclusive::key_of_volume);
    nodes.chain(volumes).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    if key.resource == VOLUMES {
        return exclusive::attach(view, &key.object.name);
    }
    let (name, row) = (key.object.name.as_str(), view.get(NODES, &key.object));
    let wanted = wanted(view, name);
    let own = view.by_index(ATTACHMENTS, &ATTACHED_TO, name);
    let gone = Node::default();
    let node = row.map_or(&gone, Node::of);
    let own = own.filter_map(|row| {
        Attachment::of(view, row, name).or_else(|| Attachment::of_gone(view, row, name, node))
    });
    let own: Vec<Attachment<'_>> = own.collect();
    match row.is_some() && !node.managed_attach {
        true => Plan::none(),
        false => NodeVolumes { view, name, row, node, wanted, own, now: ctx.now }.plan(),
    }
}

/// The volume's unique name in a Node's status.
fn volume_name(csi: &CsiSource) -> String {
    unique_name(&csi.driver, &csi.volume_handle)
}

fn attach(name: &str, node: &str, volume: &CachedObject, csi: &CsiSource) -> Write {
    let object = json!({"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment",
        "metadata": {"name": name}, "spec": {"attacher": csi.driver, "nodeName": node,
            "source": {"persistentVolumeName": volume.key.name}}});
    Write::create(ATTACHMENTS, "", object)
}

/// A volume that Pods of the node use.
struct Wanted<'a> {
    volume: &'a CachedObject,
    csi: &'a CsiSource,
    pods: Vec<&'a CachedObject>,
}

/// The volumes that must be attached to a node, by attachment name.
fn wanted<'a>(view: &'a InformerCache, node: &str) -> BTreeMap<String, Wanted<'a>> {
    let mut all = BTreeMap::new();
    for pod in view.by_index(PODS, &BY_NODE, node).filter(|pod| !Pod::of(pod).finished()) {
        for claim in &Pod::of(pod).claims {
            let claim = ObjectKey::new(&*pod.key.namespace, &**claim);
            let Some((volume, csi)) = volume_to_attach(view, &claim) else { continue };
            let name = attachment_name(&csi.driver, &csi.volume_handle, node);
            let new = || Wanted { volume, csi, pods: Vec::new() };
            all.entry(name).or_insert_with(new).pods.push(pod);
        }
    }
    all
}

/// The volume of a bound claim, if its driver requires attachment.
fn volume_to_attach<'a>(
    view: &'a InformerCache,
    claim: &ObjectKey,
) -> Option<(&'a CachedObject, &'a CsiSource)> {
    let row = view.get(CLAIMS, claim)?;
    let claim = row.facts::<PersistentVolumeClaim>();
    let volume = view.get(VOLUMES, &ObjectKey::new("", &*claim.volume))?;
    let facts = volume.facts::<PersistentVolume>();
    let is_bound = facts.claim.as_ref().is_some_and(|own| own.uid == row.meta.uid);
    let csi = facts.csi.as_ref().filter(|_| is_bound && &*claim.phase == "Bound")?;
    let driver = view.get(CSI_DRIVERS, &ObjectKey::new("", &*csi.driver));
    let requires_attach = driver.is_none_or(|driver| driver.facts::<CsiDriver>().requires_attach());
    requires_attach.then_some((volume, csi))
}

/// A VolumeAttachment that this controller created, with its volume's unique name.
struct Attachment<'a> {
    row: &'a CachedObject,
    facts: &'a VolumeAttachment,
    volume: String,
    is_exclusive: bool,
}

impl<'a> Attachment<'a> {
    /// `None` for a foreign attachment, whose name is not derived from the volume.
    fn of(view: &InformerCache, row: &'a CachedObject, node: &str) -> Option<Self> {
        let facts = VolumeAttachment::of(row);
        let volume = view.get(VOLUMES, &ObjectKey::new("", &*facts.volume))?;
        let csi = volume.facts::<PersistentVolume>().csi.as_ref()?;
        let is_ours = attachment_name(&csi.driver, &csi.volume_handle, node) == row.key.name;
        let is_exclusive = exclusive::is_exclusive(volume);
        let volume = volume_name(csi);
        is_ours.then_some(Self { row, facts, volume, is_exclusive })
    }

    /// An attachment whose PersistentVolume was deleted. Its name is a hash of the volume handle
    /// and the node, so the handle is found among the volumes in the Node's status.
    fn of_gone(
        view: &InformerCache,
        row: &'a CachedObject,
        name: &str,
        node: &Node,
    ) -> Option<Self> {
        let facts = VolumeAttachment::of(row);
        let volume = ObjectKey::new("", &*facts.volume);
        if !row.key.name.starts_with("csi-") || view.get(VOLUMES, &volume).is_some() {
            return None;
        }
        let is_it = |used: &&str| {
            let handle = used.split_once('^').map_or("", |(_, handle)| handle);
            attachment_name(&facts.attacher, handle, name) == row.key.name
        };
        let all = node.volumes_in_use.iter().chain(&node.volumes_attached);
        let used = all.map(|name| &**name).find(is_it);
        let volume = used.map(ToString::to_string).unwrap_or_default();
        Some(Self { row, facts, volume, is_exclusive: false })
    }

    /// Deletes the VolumeAttachment, unless it is already being deleted.
    fn detach(&self) -> Option<Write> {
        (!self.row.meta.deleting()).then(|| Write::delete(ATTACHMENTS, self.row))
    }

    /// Annotates the attachment with the start of the wait for the unmount, if that changed.
    fn annotate_unmount_wait(&self, since: Option<Timestamp>) -> Option<Write> {
        let note = json!({"metadata": {"annotations": {UNMOUNT_AWAITED: since.map(timestamp)}}});
        let is_new = since != self.facts.unmount_awaited && !self.row.meta.deleting();
        is_new.then(|| Write::patch(ATTACHMENTS, self.row, "", note))
    }
}

/// A node and its attachments.
struct NodeVolumes<'a> {
    view: &'a InformerCache,
    name: &'a str,
    /// `None` if the Node was deleted. Its volumes may still be mounted.
    row: Option<&'a CachedObject>,
    node: &'a Node,
    wanted: BTreeMap<String, Wanted<'a>>,
    own: Vec<Attachment<'a>>,
    now: Timestamp,
}

/// The decision about one attachment.
enum Judgement {
    Keep,
    /// No Pod uses it, but it may still be mounted. Holds the start of the wait.
    AwaitUnmount(Timestamp),
    Detach,
}

impl<'a> NodeVolumes<'a> {
    fn plan(&self) -> Plan {
        let (mut attached, mut wait) = (BTreeSet::new(), None);
        let (mut writes, mut detach, mut events) = (Vec::new(), Vec::new(), Vec::new());
        for own in &self.own {
            let awaited = match self.judge(own) {
                Judgement::Detach => {
                    detach.extend(own.detach());
                    continue;
                }
                Judgement::AwaitUnmount(since) if !self.node.ready => Some(since),
                Judgement::AwaitUnmount(_) | Judgement::Keep => None,
            };
            writes.extend(own.annotate_unmount_wait(awaited));
            wait = wait.into_iter().chain(awaited.map(|since| self.time_left(since))).min();
            if own.facts.is_attached && !own.row.meta.deleting() {
                attached.insert(own.volume.clone());
            }
            events.extend(self.row.map(|_| self.pod_events(own)).unwrap_or_default());
        }
        if let Some(row) = self.row {
            writes.extend(self.status(row, &attached));
            self.attach(&mut writes, &mut events);
        }
        let plan = Plan { events, ..Plan::writes(writes).then(detach) };
        match wait {
            Some(wait) => plan.again_after(wait),
            None => plan,
        }
    }

    /// Creates missing attachments, or Events that say why a volume cannot be attached.
    fn attach(&self, writes: &mut Vec<Write>, events: &mut Vec<Event>) {
        for (name, wanted) in &self.wanted {
            if self.view.get(ATTACHMENTS, &ObjectKey::new("", &**name)).is_some() {
                continue;
            }
            if exclusive::is_exclusive(wanted.volume) {
                events.extend(self.attached_elsewhere(wanted));
            } else {
                writes.push(attach(name, self.name, wanted.volume, wanted.csi));
            }
        }
    }

    /// The time left until a forced detach.
    fn time_left(&self, since: Timestamp) -> Duration {
        let waited = Duration::try_from(self.now.duration_since(since)).unwrap_or_default();
        UNMOUNTS_WITHIN.saturating_sub(waited)
    }

    fn judge(&self, own: &Attachment<'_>) -> Judgement {
        let has_node = self.row.is_some();
        let may_lose = has_node && own.is_exclusive && !self.is_reported(own);
        if may_lose && exclusive::has_rival(self.view, own) {
            return Judgement::Detach;
        }
        if self.wanted.contains_key(&own.row.key.name) {
            return Judgement::Keep;
        }
        let is_in_use = self.node.volumes_in_use.iter().any(|name| **name == *own.volume);
        if has_node && !is_in_use || self.node.is_out_of_service() {
            return Judgement::Detach;
        }
        let since = own.facts.unmount_awaited.unwrap_or(self.now);
        match !self.node.ready && self.time_left(since).is_zero() {
            true => Judgement::Detach,
            false => Judgement::AwaitUnmount(since),
        }
    }

    /// Whether the Node's `volumesAttached` lists the volume.
    fn is_reported(&self, own: &Attachment<'_>) -> bool {
        self.node.volumes_attached.iter().any(|name| **name == *own.volume)
    }

    /// Events about an attachment, for the Pods that use its volume.
    fn pod_events(&self, own: &Attachment<'_>) -> Vec<Event> {
        let Some(wanted) = self.wanted.get(&own.row.key.name) else { return Vec::new() };
        let volume = &wanted.volume.key.name;
        let is_new = !self.is_reported(own);
        let (kind, reason, text) = match (own.facts.is_attached, &*own.facts.error) {
            (true, _) if is_new => {
                let text = format!("AttachVolume.Attach succeeded for volume {volume:?}");
                (EventKind::Normal, "SuccessfulAttachVolume", text)
            }
            (true, _) | (false, "") => return Vec::new(),
            (false, why) => {
                let text = format!("AttachVolume.Attach failed for volume {volume:?} : {why}");
                (EventKind::Warning, "FailedAttachVolume", text)
            }
        };
        let about =
            |pod: &&CachedObject| Event::about(pod, "v1", "Pod", kind, reason, text.clone());
        wanted.pods.iter().map(about).collect()
    }

    /// Multi-Attach Events for Pods whose volume is attached to another node.
    fn attached_elsewhere(&self, wanted: &Wanted<'_>) -> Vec<Event> {
        let volume = &*wanted.volume.key.name;
        let all = exclusive::attachments(self.view, &volume_name(wanted.csi));
        let elsewhere = all.iter().map(|row| &*VolumeAttachment::of(row).node);
        let elsewhere: BTreeSet<&str> = elsewhere.filter(|node| *node != self.name).collect();
        let claim = wanted.volume.facts::<PersistentVolume>().claim.as_ref();
        let Some(claim) = claim.filter(|_| !elsewhere.is_empty()) else { return Vec::new() };
        let users = self.view.by_index(PODS, &BY_VOLUME_CLAIM, &claim.key().to_string());
        let users = users.filter(|pod| elsewhere.contains(&*Pod::of(pod).node));
        let users: Vec<&str> = users.map(|pod| pod.key.name.as_str()).collect();
        let why = match users.is_empty() {
            true => "Volume is already exclusively attached to one node and can't be attached to \
                     another"
                .to_string(),
            false => format!("Volume is already used by pod(s) {}", users.join(", ")),
        };
        let text = format!("Multi-Attach error for volume {volume:?} {why}");
        let about = |pod: &&CachedObject| {
            let (kind, reason) = (EventKind::Warning, "FailedAttachVolume");
            Event::about(pod, "v1", "Pod", kind, reason, text.clone())
        };
        wanted.pods.iter().map(about).collect()
    }

    /// Updates the Node's `volumesAttached`, if it changed.
    fn status(&self, row: &CachedObject, attached: &BTreeSet<String>) -> Option<Write> {
        let told: BTreeSet<&str> = self.node.volumes_attached.iter().map(|name| &**name).collect();
        if told.iter().copied().eq(attached.iter().map(String::as_str)) {
            return None;
        }
        let volumes = attached.iter().map(|name| json!({"name": name, "devicePath": ""}));
        let mut tree = row.tree();
        tree["status"]["volumesAttached"] = volumes.collect();
        Some(Write::put_exact(NODES, row, "status", tree))
    }
}
