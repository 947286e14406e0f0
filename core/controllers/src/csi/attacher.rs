//! The built-in external-attacher: attaches and detaches volumes as the attach/detach controller
//! decides.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_csi_core::{
    CallError, NODE_ID, attached, attacher_finalizer, node_id, publish_request, publish_secret,
    unpublish_request, volume_error,
};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::PersistentVolume;
use knarr_reconcile_core::{
    CachedObject, Controller as ControllerRow, Ctx, Delta, Index, InformerCache, Key, Plan, Wake,
    Watch, Write,
};

use super::{
    BY_DRIVER, CSI_NODES, Controller, FIRST_RETRY, answered, changed_drivers, read_secret, secret,
    with_finalizer, without_finalizer,
};
use crate::facts::{ATTACHMENTS_OF, VolumeAttachment};
use crate::fields::{
    CSI_DRIVERS, NODES, PERSISTENT_VOLUMES as VOLUMES, VOLUME_ATTACHMENTS as ATTACHMENTS, stamp,
};

/// Finds VolumeAttachments that wait for their drivers.
const WAITING: Index = Index {
    name: "waiting for attacher",
    values: |row| {
        let own = VolumeAttachment::of(row);
        let waits = !own.is_attached || row.meta.deleting();
        waits.then(|| own.attacher.to_string()).into_iter().collect()
    },
};

/// The controller's definition.
pub fn controller() -> ControllerRow {
    ControllerRow {
        name: "csi-attacher",
        user: "system:serviceaccount:kube-system:csi-attacher-controller",
        watches: Vec::from([
            Watch::new(ATTACHMENTS, Wake::With(of_attachment))
                .with_indexes(&[WAITING, ATTACHMENTS_OF]),
            Watch::new(VOLUMES, Wake::With(of_volume)),
            Watch::new(CSI_DRIVERS, Wake::With(of_driver)),
            Watch::new(CSI_NODES, Wake::With(of_csi_node)).with_indexes(&[BY_DRIVER]),
            Watch::new(NODES, Wake::Nobody),
        ]),
        reconcile,
    }
}

/// The keys for a changed attachment: its own, unless only its errors changed, or its volume's if
/// it was deleted.
fn of_attachment(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_new = delta.differs(|row| (VolumeAttachment::of(row).is_attached, row.meta.deleting()));
    let own = delta.latest();
    let mut keys: Vec<Key> =
        is_new.then(|| Key::new(ATTACHMENTS, own.key.clone())).into_iter().collect();
    if delta.new.is_none() {
        keys.push(Key::new(VOLUMES, ObjectKey::new("", &*VolumeAttachment::of(own).volume)));
    }
    keys
}

fn of_volume(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_new = delta.differs(|row| row.meta.deleting());
    is_new.then(|| Key::new(VOLUMES, delta.latest().key.clone())).into_iter().collect()
}

fn waiting(view: &InformerCache, driver: &str) -> Vec<Key> {
    let waiting = view.by_index(ATTACHMENTS, &WAITING, driver);
    waiting.map(|row| Key::new(ATTACHMENTS, row.key.clone())).collect()
}

fn of_driver(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    waiting(view, &delta.latest().key.name)
}

fn of_csi_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    changed_drivers(delta).iter().flat_map(|driver| waiting(view, driver)).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(key.resource, &key.object) else { return Plan::none() };
    if key.resource == VOLUMES {
        return release(view, row);
    }
    let own = VolumeAttachment::of(row);
    let finalizer = attacher_finalizer(&own.attacher);
    let is_over = match row.meta.deleting() {
        true => !row.meta.has_finalizer(&finalizer),
        false => own.is_attached,
    };
    let Some(driver) = Controller::of(view, &own.attacher).filter(|_| !is_over) else {
        return Plan::none();
    };
    let attachment = Attachment { view, row, own, finalizer, ctx };
    let (plan, field) = match row.meta.deleting() {
        true => (driver.and_then(|driver| attachment.detach(&driver)), "detachError"),
        false => (driver.and_then(|driver| attachment.attach(&driver)), "attachError"),
    };
    plan.unwrap_or_else(|why| attachment.failed(field, &why, None))
}

/// Removes the finalizer of a terminating volume that has no attachment.
fn release(view: &InformerCache, row: &CachedObject) -> Plan {
    let Some(csi) = &row.facts::<PersistentVolume>().csi else { return Plan::none() };
    let finalizer = attacher_finalizer(&csi.driver);
    let is_attached =
        || view.by_index(ATTACHMENTS, &ATTACHMENTS_OF, &row.key.name).next().is_some();
    let is_held = row.meta.deleting() && row.meta.has_finalizer(&finalizer);
    if !is_held || Controller::of(view, &csi.driver).is_none() || is_attached() {
        return Plan::none();
    }
    Plan::writes([Write::put_exact(VOLUMES, row, "", without_finalizer(row, &finalizer))].into())
}

/// A VolumeAttachment that waits to be attached or detached.
struct Attachment<'a> {
    view: &'a InformerCache,
    row: &'a CachedObject,
    own: &'a VolumeAttachment,
    finalizer: String,
    ctx: &'a Ctx<'a>,
}

impl Attachment<'_> {
    fn volume(&self) -> Result<&CachedObject, String> {
        let name = &self.own.volume;
        let found = self.view.get(VOLUMES, &ObjectKey::new("", &**name));
        found.ok_or_else(|| format!("persistentvolume {name:?} not found"))
    }

    /// The driver's ID for the node. Falls back to the attachment's annotation if the CSINode is
    /// gone.
    fn node_id(&self) -> Result<String, String> {
        let (node, driver) = (&self.own.node, &self.own.attacher);
        let csi_node = self.view.get(CSI_NODES, &ObjectKey::new("", &**node));
        let csi_node = csi_node.map(CachedObject::facts::<Value>);
        if let Some(id) = csi_node.and_then(|csi_node| node_id(csi_node, driver)) {
            return Ok(id.to_string());
        }
        let noted = &self.row.tree()["metadata"]["annotations"][NODE_ID];
        let noted = noted.as_str().filter(|_| self.row.meta.deleting()).map(ToString::to_string);
        noted.ok_or_else(|| match csi_node {
            Some(_) => format!("CSINode {node} does not contain driver {driver}"),
            None => format!("csinode.storage.k8s.io {node:?} not found"),
        })
    }

    fn attach(&self, driver: &Controller<'_>) -> Result<Plan, String> {
        let callee = driver.on(&self.own.node)?;
        if !callee.capabilities.controller_can("PUBLISH_UNPUBLISH_VOLUME") {
            return Ok(self.update_status(&json!({"attached": true})));
        }
        if let Some((_, answer)) = answered(self.ctx, "ControllerPublishVolume") {
            return Ok(match answer {
                Ok(answer) => self.update_status(&attached(answer)),
                Err(error) => self.failed("attachError", &error.to_string(), Some(&error)),
            });
        }
        let volume = self.volume()?;
        if volume.meta.deleting() {
            let name = &volume.key.name;
            return Err(format!("PersistentVolume {name:?} is marked for deletion"));
        }
        let (tree, node_id) = (volume.tree(), self.node_id()?);
        let key = publish_secret(&tree);
        if let Some(ask) = key.as_ref().map(secret).filter(|ask| self.ctx.answer(ask).is_none()) {
            return Ok(Plan::ask([ask].into()));
        }
        let secrets = read_secret(self.ctx, key.as_ref())?;
        let request = publish_request(&tree, &node_id, &callee.capabilities, &secrets)?;
        let noted = self.record_intent(volume, &node_id);
        Ok(match noted.is_empty() {
            true => Plan::ask([callee.call("ControllerPublishVolume", request)].into()),
            false => Plan::writes(noted),
        })
    }

    /// Records the node ID and that the volume may be attached. This must precede the CSI call.
    fn record_intent(&self, volume: &CachedObject, node_id: &str) -> Vec<Write> {
        let is_noted = self.row.meta.has_finalizer(&self.finalizer)
            && self.row.tree()["metadata"]["annotations"][NODE_ID] == node_id;
        let own = || {
            let mut tree = match self.row.meta.has_finalizer(&self.finalizer) {
                true => self.row.tree(),
                false => with_finalizer(self.row, &self.finalizer),
            };
            tree["metadata"]["annotations"][NODE_ID] = node_id.into();
            Write::put_exact(ATTACHMENTS, self.row, "", tree)
        };
        let is_held = volume.meta.has_finalizer(&self.finalizer);
        let hold =
            || Write::put_exact(VOLUMES, volume, "", with_finalizer(volume, &self.finalizer));
        (!is_noted).then(own).into_iter().chain((!is_held).then(hold)).collect()
    }

    fn detach(&self, driver: &Controller<'_>) -> Result<Plan, String> {
        if let Some((_, answer)) = answered(self.ctx, "ControllerUnpublishVolume") {
            return Ok(match answer {
                Ok(_) => {
                    let tree = without_finalizer(self.row, &self.finalizer);
                    Plan::writes([Write::put_exact(ATTACHMENTS, self.row, "", tree)].into())
                }
                Err(error) => self.failed("detachError", &error.to_string(), None),
            });
        }
        let callee = driver.on(&self.own.node)?;
        let (tree, node_id) = (self.volume()?.tree(), self.node_id()?);
        let key = publish_secret(&tree);
        if let Some(ask) = key.as_ref().map(secret).filter(|ask| self.ctx.answer(ask).is_none()) {
            return Ok(Plan::ask([ask].into()));
        }
        let secrets = read_secret(self.ctx, key.as_ref())?;
        let request = unpublish_request(&tree, &node_id, &secrets);
        Ok(Plan::ask([callee.call("ControllerUnpublishVolume", request)].into()))
    }

    fn update_status(&self, status: &Value) -> Plan {
        Plan::writes(Write::status(ATTACHMENTS, self.row, status).into_iter().collect())
    }

    fn failed(&self, field: &str, why: &str, error: Option<&CallError>) -> Plan {
        let mut status = json!({});
        status[field] = volume_error(why, error, &stamp(self.ctx));
        self.update_status(&status).back_off(FIRST_RETRY)
    }
}
