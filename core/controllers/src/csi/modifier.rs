//! Applies a claim's VolumeAttributesClass to its volume, as external-resizer does.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_csi_core::{CallError, Modify};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::{PersistentVolume, PersistentVolumeClaim};
use knarr_reconcile_core::{
    CachedObject, Controller as ControllerRow, Ctx, Delta, Event, EventKind, Index, InformerCache,
    Key, Plan, Wake, Watch, Write,
};

use super::{
    ATTRIBUTES_CLASSES, BY_DRIVER, CSI_NODES, Controller, FIRST_RETRY, HOPELESS, answered,
    read_secret, secret,
};
use crate::fields::{
    CSI_DRIVERS, NODES, PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, stamp,
};

/// Finds claims by their requested VolumeAttributesClass.
const ASKING: Index = Index {
    name: "asking for attributes class",
    values: |row| match &*row.facts::<PersistentVolumeClaim>().terms.attributes_class {
        "" => Vec::new(),
        name => [name.to_string()].into(),
    },
};

/// The controller's definition.
pub fn controller() -> ControllerRow {
    ControllerRow {
        name: "csi-modifier",
        user: "system:serviceaccount:kube-system:csi-resizer-controller",
        watches: Vec::from([
            Watch::new(CLAIMS, Wake::With(of_claim)).with_indexes(&[ASKING]),
            Watch::new(VOLUMES, Wake::Nobody),
            Watch::new(ATTRIBUTES_CLASSES, Wake::With(of_class)),
            Watch::new(CSI_DRIVERS, Wake::Nobody),
            Watch::new(CSI_NODES, Wake::Nobody).with_indexes(&[BY_DRIVER]),
            Watch::new(NODES, Wake::Nobody),
        ]),
        reconcile,
    }
}

fn of_claim(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_new = delta.differs(|row| {
        let claim = row.facts::<PersistentVolumeClaim>();
        (&claim.terms.attributes_class, &claim.phase)
    });
    let row = delta.new.filter(|row| is_new && !(ASKING.values)(row).is_empty());
    row.map(|row| Key::new(CLAIMS, row.key.clone())).into_iter().collect()
}

/// The claims that wait for a new class.
fn of_class(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let new = delta.new.filter(|_| delta.old.is_none()).into_iter();
    let claims = new.flat_map(|class| view.by_index(CLAIMS, &ASKING, &class.key.name));
    claims.map(|row| Key::new(CLAIMS, row.key.clone())).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CLAIMS, &key.object) else { return Plan::none() };
    let claim = row.facts::<PersistentVolumeClaim>();
    let Some(volume) = view.get(VOLUMES, &ObjectKey::new("", &*claim.volume)) else {
        return Plan::none();
    };
    let csi = volume.facts::<PersistentVolume>().csi.as_ref();
    let driver = csi.filter(|_| &*claim.phase == "Bound");
    let driver = driver.and_then(|csi| Controller::of(view, &csi.driver));
    let Some(driver) = driver else { return Plan::none() };
    let (tree, volume_tree) = (row.tree(), volume.tree());
    let modify = Modify { claim: &tree, volume: &volume_tree };
    let Some(class) = modify.class() else { return Plan::none() };
    let change = AttributesChange { row, volume, modify, class, ctx };
    let plan = driver.and_then(|driver| change.plan(&driver));
    plan.unwrap_or_else(|why| change.refused(&why))
}

/// A pending change of a volume's VolumeAttributesClass.
struct AttributesChange<'a> {
    row: &'a CachedObject,
    volume: &'a CachedObject,
    modify: Modify<'a>,
    class: String,
    ctx: &'a Ctx<'a>,
}

impl AttributesChange<'_> {
    fn plan(&self, driver: &Controller<'_>) -> Result<Plan, String> {
        let callee = driver.of_volume(self.volume)?;
        if let Some((_, answer)) = answered(self.ctx, "ControllerModifyVolume") {
            return Ok(match answer {
                Ok(_) => self.modified(),
                Err(error) => self.failed(&error),
            });
        }
        let class = driver.view.get(ATTRIBUTES_CLASSES, &ObjectKey::new("", &*self.class));
        let Some(class) = class else {
            let why = format!("VAC {:?} does not exist.", self.class);
            let event = self.event(EventKind::Warning, "VolumeModifyFailed", why);
            let pending = self.modify.pending(&self.class).map(|claim| self.put(claim));
            return Ok(Plan::writes(pending.into_iter().collect()).with_event(event));
        };
        callee.capabilities.require("MODIFY_VOLUME", "VolumeAttributesClass")?;
        if let Some(begun) = self.modify.begun(&self.class, &stamp(self.ctx)) {
            let (volume, class) = (&self.row.key.name, &self.class);
            let why = format!("external resizer is modifying volume {volume} with vac {class}");
            let event = self.event(EventKind::Normal, "VolumeModify", why);
            return Ok(Plan::writes([self.put(begun)].into()).with_event(event));
        }
        let key = self.modify.secret();
        if let Some(ask) = key.as_ref().map(secret).filter(|ask| self.ctx.answer(ask).is_none()) {
            return Ok(Plan::ask([ask].into()));
        }
        let request = self.modify.request(&class.tree(), &read_secret(self.ctx, key.as_ref())?);
        Ok(Plan::ask([callee.call("ControllerModifyVolume", request)].into()))
    }

    fn put(&self, claim: Value) -> Write {
        Write::put_exact(CLAIMS, self.row, "status", claim)
    }

    fn event(&self, kind: EventKind, reason: &'static str, why: impl Into<String>) -> Event {
        Event::about(self.row, "v1", "PersistentVolumeClaim", kind, reason, why)
    }

    fn modified(&self) -> Plan {
        let (volume, class) = (&self.row.key.name, &self.class);
        let why =
            format!("external resizer modified volume {volume} with vac {class} successfully");
        let event = self.event(EventKind::Normal, "VolumeModifySuccessful", why);
        let patch = json!({"spec": {"volumeAttributesClassName": class}});
        let plan = Plan::writes([Write::patch_exact(VOLUMES, self.volume, patch)].into());
        plan.then([self.put(self.modify.finished(class))].into()).with_event(event)
    }

    fn refused(&self, why: &str) -> Plan {
        let event = self.event(EventKind::Warning, "VolumeModifyFailed", why);
        Plan::none().with_event(event).back_off(FIRST_RETRY)
    }

    fn failed(&self, error: &CallError) -> Plan {
        let plan = self.refused(&error.to_string());
        if error.may_be_in_progress() {
            return plan;
        }
        let failed = self.modify.failed(&self.class, error, &stamp(self.ctx));
        let plan = plan.then([self.put(failed)].into());
        if error.is_invalid() { plan.back_off(HOPELESS) } else { plan }
    }
}
