//! Built-in CSI sidecars (external-provisioner, external-attacher and external-resizer), for
//! drivers whose CSIDriver opts in.
//!
//! A driver's Controller service is called through a node on which it has registered ([`Callee`]).
//! CSI calls are idempotent. The intent is persisted before each call, so that it is retried after
//! a controller restart. Names, annotations and finalizers match the sidecars', so either can take
//! over from the other.

pub mod attacher;
pub mod capacity;
pub mod modifier;
pub mod provisioner;
pub mod resizer;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{LabelSelector, ObjectKey, Resource};
use knarr_csi_core::{
    CallError, ControllerMode, CsiDriver, DriverCapabilities, call_path, capabilities, credentials,
};
use knarr_json_core::Value;
use knarr_pod_api_core::storage::PersistentVolume;
use knarr_reconcile_core::{Ask, CachedObject, Ctx, Delta, Index, InformerCache};

use crate::facts::Node;
use crate::fields::{CSI_DRIVERS, NODES};

const CSI_NODES: Resource = Resource::new("storage.k8s.io/v1", "csinodes");
const SECRETS: Resource = Resource::new("v1", "secrets");
const ATTRIBUTES_CLASSES: Resource = Resource::new("storage.k8s.io/v1", "volumeattributesclasses");
/// The initial back-off, as the sidecars' `--retry-interval-start`.
const FIRST_RETRY: Duration = Duration::from_secs(1);
/// The back-off after an infeasible request, as the sidecars' `--retry-interval-max`.
const HOPELESS: Duration = Duration::from_secs(300);

/// Finds CSINodes by their drivers.
const BY_DRIVER: Index = Index { name: "driver", values: drivers };

fn drivers(csi_node: &CachedObject) -> Vec<String> {
    capabilities(csi_node.facts::<Value>()).into_keys().collect()
}

/// The drivers of a CSINode whose capabilities changed.
fn changed_drivers(delta: &Delta<'_>) -> Vec<String> {
    let of =
        |row: Option<&CachedObject>| row.map(|row| capabilities(row.facts())).unwrap_or_default();
    let (old, new): (BTreeMap<String, DriverCapabilities>, BTreeMap<_, _>) =
        (of(delta.old), of(delta.new));
    new.into_iter().filter(|(name, own)| old.get(name) != Some(own)).map(|(name, _)| name).collect()
}

/// A driver whose Controller service knarr calls in place of sidecars.
struct Controller<'a> {
    view: &'a InformerCache,
    driver: &'a str,
    mode: ControllerMode,
    nodes: LabelSelector,
}

/// The instance of a driver on one node that receives a call.
struct Callee<'a> {
    driver: &'a str,
    node: &'a CachedObject,
    csi_node: &'a Value,
    capabilities: DriverCapabilities,
}

impl<'a> Controller<'a> {
    /// `None` if there is no CSIDriver object, or it leaves the calls to the driver's sidecars.
    fn of(view: &'a InformerCache, driver: &'a str) -> Option<Result<Self, String>> {
        let row = view.get(CSI_DRIVERS, &ObjectKey::new("", driver))?;
        let said = row.facts::<CsiDriver>().controller()?;
        Some(said.map(|(mode, nodes)| Self { view, driver, mode, nodes }))
    }

    /// The instances that have a Controller service, ordered by node name.
    fn callees(&self) -> impl Iterator<Item = Callee<'a>> + '_ {
        let nodes = self.view.by_index(CSI_NODES, &BY_DRIVER, self.driver);
        nodes.filter_map(|row| {
            let node = self.view.get(NODES, &row.key)?;
            let csi_node = row.facts::<Value>();
            let capabilities = capabilities(csi_node).remove(self.driver)?;
            let is_allowed = self.nodes.matches_map(&node.meta.labels);
            let is_there = is_allowed && !capabilities.has_controller_elsewhere();
            is_there.then_some(Callee { driver: self.driver, node, csi_node, capabilities })
        })
    }

    /// Picks the same node for as long as it is ready, because a driver may keep state about
    /// pending operations.
    fn first(&self, will_do: impl Fn(&Callee<'a>) -> bool) -> Result<Callee<'a>, String> {
        let mut other = None;
        for callee in self.callees().filter(will_do) {
            if Node::of(callee.node).ready {
                return Ok(callee);
            }
            other = other.or(Some(callee));
        }
        other.ok_or_else(|| self.missing())
    }

    fn missing(&self) -> String {
        format!("no node serves the controller of CSI driver {}", self.driver)
    }

    /// The instance to call for a volume on a node.
    fn on(&self, node: &str) -> Result<Callee<'a>, String> {
        match self.mode {
            ControllerMode::Central => self.first(|_| true),
            ControllerMode::Local => self.first(|callee| callee.node.key.name == node),
        }
    }

    /// The instance to call for a PersistentVolume.
    fn of_volume(&self, volume: &CachedObject) -> Result<Callee<'a>, String> {
        let affinity = &volume.facts::<PersistentVolume>().node_affinity;
        let reaches = |node: &CachedObject| {
            let label = |name: &str| node.meta.labels.get(name).map(String::as_str);
            affinity.matches(&node.key.name, label)
        };
        match self.mode {
            ControllerMode::Central => self.first(|_| true),
            ControllerMode::Local => self.first(|callee| reaches(callee.node)),
        }
    }
}

impl Callee<'_> {
    /// The request that calls a CSI method.
    fn call(&self, method: &str, message: Value) -> Ask {
        Ask::Post { path: call_path(&self.node.key.name, self.driver, method), body: message }
    }
}

/// The CSI request and its response, if the key's previous plan called this method.
fn answered<'a>(ctx: &Ctx<'a>, method: &str) -> Option<(&'a Value, Result<&'a Value, CallError>)> {
    ctx.answers.iter().find_map(|(ask, answer)| match ask {
        Ask::Post { path, body } if path.ends_with(&format!("/{method}")) => {
            Some((body, CallError::check(answer)))
        }
        _ => None,
    })
}

/// The request that reads a Secret.
fn secret(key: &ObjectKey) -> Ask {
    Ask::get(SECRETS, key.clone())
}

/// The data of a Secret that was requested with [`secret`].
fn read_secret(ctx: &Ctx<'_>, key: Option<&ObjectKey>) -> Result<BTreeMap<String, String>, String> {
    let Some(key) = key else { return Ok(BTreeMap::new()) };
    let failed = |why: &str| {
        let ObjectKey { namespace, name } = key;
        format!("error getting secret {name} in namespace {namespace}: {why}")
    };
    match ctx.answer(&secret(key)) {
        None | Some(Value::Null) => Err(failed(&format!("secrets {:?} not found", key.name))),
        Some(found) => credentials(found).map_err(|why| failed(&why)),
    }
}

pub(crate) fn with_finalizer(row: &CachedObject, finalizer: &str) -> Value {
    let mut tree = row.tree();
    let all = row.meta.finalizers.iter().map(|own| &**own).chain([finalizer]);
    tree["metadata"]["finalizers"] = all.collect();
    tree
}

pub(crate) fn without_finalizer(row: &CachedObject, finalizer: &str) -> Value {
    let mut tree = row.tree();
    let others = row.meta.finalizers.iter().map(|own| &**own).filter(|own| *own != finalizer);
    tree["metadata"]["finalizers"] = others.collect();
    tree
}
