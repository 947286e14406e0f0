//! The built-in external-resizer: controller-side volume expansion. The kubelet does the node side.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_csi_core::{CallError, Resize, bytes_of, size_of};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::storage::{PersistentVolume, PersistentVolumeClaim};
use knarr_reconcile_core::{
    CachedObject, Controller as ControllerRow, Ctx, Delta, Event, EventKind, Index, InformerCache,
    Key, Plan, Wake, Watch, Write,
};

use super::{
    BY_DRIVER, CSI_NODES, Controller, FIRST_RETRY, HOPELESS, answered, changed_drivers,
    read_secret, secret,
};
use crate::fields::{
    CSI_DRIVERS, NODES, PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES, stamp,
};

/// Finds claims that request more than their capacity.
const GROWING: Index = Index {
    name: "growing",
    values: |row| if wants_more(row.facts()) { [String::new()].into() } else { Vec::new() },
};

/// The controller's definition.
pub fn controller() -> ControllerRow {
    ControllerRow {
        name: "csi-resizer",
        user: "system:serviceaccount:kube-system:csi-resizer-controller",
        watches: Vec::from([
            Watch::new(CLAIMS, Wake::With(of_claim)).with_indexes(&[GROWING]),
            Watch::new(VOLUMES, Wake::Nobody),
            Watch::new(CSI_DRIVERS, Wake::With(of_driver)),
            Watch::new(CSI_NODES, Wake::With(of_csi_node)).with_indexes(&[BY_DRIVER]),
            Watch::new(NODES, Wake::Nobody),
        ]),
        reconcile,
    }
}

fn wants_more(claim: &PersistentVolumeClaim) -> bool {
    &*claim.phase == "Bound" && claim.terms.size > claim.capacity
}

/// The key of a claim that needs expansion, when its request, capacity, phase or node-side
/// feasibility changed.
fn of_claim(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let is_new = delta.differs(|row| {
        let claim = row.facts::<PersistentVolumeClaim>();
        (claim.terms.size, claim.capacity, &claim.phase, claim.is_infeasible_on_node)
    });
    let row = delta.new.filter(|row| is_new && wants_more(row.facts()));
    row.map(|row| Key::new(CLAIMS, row.key.clone())).into_iter().collect()
}

/// The keys of all claims that need expansion, which are few.
fn of_driver(view: &InformerCache, _: &Delta<'_>) -> Vec<Key> {
    view.by_index(CLAIMS, &GROWING, "").map(|row| Key::new(CLAIMS, row.key.clone())).collect()
}

fn of_csi_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if changed_drivers(delta).is_empty() { Vec::new() } else { of_driver(view, delta) }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CLAIMS, &key.object) else { return Plan::none() };
    let claim = row.facts::<PersistentVolumeClaim>();
    let Some(volume) = view.get(VOLUMES, &ObjectKey::new("", &*claim.volume)) else {
        return Plan::none();
    };
    let facts = volume.facts::<PersistentVolume>();
    let is_bound = facts.claim.as_ref().is_some_and(|own| own.uid == row.meta.uid);
    let csi = facts.csi.as_ref().filter(|_| is_bound && wants_more(claim));
    let driver = csi.and_then(|csi| Controller::of(view, &csi.driver));
    let Some(driver) = driver else { return Plan::none() };
    let (tree, volume_tree) = (row.tree(), volume.tree());
    let resize = Resize { claim: &tree, volume: &volume_tree };
    let growth = Growth { row, volume, resize, ctx };
    let plan = driver.and_then(|driver| growth.plan(&driver));
    plan.unwrap_or_else(|why| growth.refused(&why))
}

/// A volume that is being expanded.
struct Growth<'a> {
    row: &'a CachedObject,
    volume: &'a CachedObject,
    resize: Resize<'a>,
    ctx: &'a Ctx<'a>,
}

impl Growth<'_> {
    fn plan(&self, driver: &Controller<'_>) -> Result<Plan, String> {
        let callee = driver.of_volume(self.volume)?;
        if let Some((request, answer)) = answered(self.ctx, "ControllerExpandVolume") {
            let asked = request["capacity_range"]["required_bytes"].as_i64().unwrap_or_default();
            return Ok(match answer {
                Ok(answer) => self.grown(asked, answer),
                Err(error) => self.failed(&error),
            });
        }
        let Some(size) = self.resize.size() else { return Ok(Plan::none()) };
        let by_controller = callee.capabilities.controller_can("EXPAND_VOLUME");
        if !by_controller && !callee.capabilities.expands_on_nodes() {
            return Err("CSI driver neither supports controller resize nor node resize".into());
        }
        if let Some(begun) = self.resize.begun(&size, &stamp(self.ctx)) {
            let why = format!("External resizer is resizing volume {}", self.volume.key.name);
            let event = self.event(EventKind::Normal, "Resizing", why);
            return Ok(Plan::writes([self.put(begun)].into()).with_event(event));
        }
        if !by_controller {
            let answer = json!({"node_expansion_required": true});
            return Ok(self.grown(bytes_of(&size), &answer));
        }
        let key = self.resize.secret();
        if let Some(ask) = key.as_ref().map(secret).filter(|ask| self.ctx.answer(ask).is_none()) {
            return Ok(Plan::ask([ask].into()));
        }
        let secrets = read_secret(self.ctx, key.as_ref())?;
        let request = self.resize.request(&size, &callee.capabilities, &secrets)?;
        Ok(Plan::ask([callee.call("ControllerExpandVolume", request)].into()))
    }

    fn put(&self, claim: Value) -> Write {
        Write::put_exact(CLAIMS, self.row, "status", claim)
    }

    fn event(&self, kind: EventKind, reason: &'static str, why: impl ToString) -> Event {
        Event::about(self.row, "v1", "PersistentVolumeClaim", kind, reason, why.to_string())
    }

    /// Updates the volume's capacity, then the claim's status.
    fn grown(&self, asked: i64, answer: &Value) -> Plan {
        let capacity = answer["capacity_bytes"].as_i64().filter(|capacity| *capacity > 0);
        let size = size_of(capacity.unwrap_or(asked));
        let patch = json!({"spec": {"capacity": {"storage": size}}});
        let plan = Plan::writes([Write::patch_exact(VOLUMES, self.volume, patch)].into());
        if answer["node_expansion_required"] == true {
            let why = "Require file system resize of volume on node";
            let event = self.event(EventKind::Normal, "FileSystemResizeRequired", why);
            let pending = self.resize.pending_on_node(&stamp(self.ctx));
            return plan.then([self.put(pending)].into()).with_event(event);
        }
        let why = "Resize volume succeeded";
        let event = self.event(EventKind::Normal, "VolumeResizeSuccessful", why);
        plan.then([self.put(self.resize.finished(&size))].into()).with_event(event)
    }

    fn refused(&self, why: &str) -> Plan {
        let (volume, row) = (&self.volume.key.name, self.volume.facts::<PersistentVolume>());
        let driver = row.csi.as_ref().map_or("", |csi| &*csi.driver);
        let why = format!("resize volume {volume:?} by resizer {driver:?} failed: {why}");
        let event = self.event(EventKind::Warning, "VolumeResizeFailed", why);
        Plan::none().with_event(event).back_off(FIRST_RETRY)
    }

    fn failed(&self, error: &CallError) -> Plan {
        let plan = self.refused(&error.to_string());
        if error.may_be_in_progress() {
            return plan;
        }
        let plan = plan.then([self.put(self.resize.failed(error, &stamp(self.ctx)))].into());
        if error.is_infeasible() { plan.back_off(HOPELESS) } else { plan }
    }
}
