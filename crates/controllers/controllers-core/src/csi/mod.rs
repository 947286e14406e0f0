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
use knarr_reconcile_core::{Ask, CachedObject, Ctx, Delta, Index, InformerCache, Plan};

use crate::facts::Node;
use crate::fields::{CSI_DRIVERS, NODES};

const CSI_NODES: Resource = Resource::new("storage.k8s.io/v1", "csinodes");
const SECRETS: Resource = Resource::new("v1", "secrets");
const ATTRIBUTES_CLASSES: Resource = Resource::new("storage.k8s.io/v1", "volumeattributesclasses");
/// The initial back-off, as the sidecars' `--retry-interval-start`.
const FIRST_RETRY: Duration = Duration::from_secs(1);
/// The back-off after an infeasible request, as the sidecars' `--retry-interval-max`.
const INFEASIBLE_RETRY: Duration = Duration::from_secs(300);

/// Finds CSINodes by their drivers.
const BY_DRIVER: Index = Index { name: "driver", values: drivers };

fn drivers(csi_node: &CachedObject) -> Vec<String> {
    capabilities(csi_node.facts::<Value>()).into_keys().collect()
}

/// The drivers of a CSINode whose capabilities changed.
fn changed_drivers(delta: &Delta<'_>) -> Vec<String> {
    let old: BTreeMap<String, DriverCapabilities> =
        delta.old.map(|csi_node| capabilities(csi_node.facts())).unwrap_or_default();
    let new = delta.new.map(|csi_node| capabilities(csi_node.facts())).unwrap_or_default();
    let changed = new.into_iter().filter(|(name, current)| old.get(name) != Some(current));
    changed.map(|(name, _)| name).collect()
}

/// A driver whose Controller service knarr calls in place of sidecars.
struct Driver<'a> {
    cache: &'a InformerCache,
    name: &'a str,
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

impl<'a> Driver<'a> {
    /// `None` if there is no CSIDriver object, or it leaves the calls to the driver's sidecars.
    fn of(cache: &'a InformerCache, driver: &'a str) -> Option<Result<Self, String>> {
        let csi_driver = cache.get(CSI_DRIVERS, &ObjectKey::new("", driver))?;
        let setting = csi_driver.facts::<CsiDriver>().controller()?;
        Some(setting.map(|(mode, nodes)| Self { cache, name: driver, mode, nodes }))
    }

    /// The instances that have a Controller service, ordered by node name.
    fn callees(&self) -> impl Iterator<Item = Callee<'a>> + '_ {
        let nodes = self.cache.by_index(CSI_NODES, &BY_DRIVER, self.name);
        nodes.filter_map(|cached_csi_node| {
            let node = self.cache.get(NODES, &cached_csi_node.key)?;
            let csi_node = cached_csi_node.facts::<Value>();
            let capabilities = capabilities(csi_node).remove(self.name)?;
            let is_allowed = self.nodes.matches_map(&node.meta.labels);
            let serves = is_allowed && !capabilities.has_controller_elsewhere();
            serves.then_some(Callee { driver: self.name, node, csi_node, capabilities })
        })
    }

    /// Picks the same node for as long as it is ready, because a driver may keep state about
    /// pending operations.
    fn first(&self, is_eligible: impl Fn(&Callee<'a>) -> bool) -> Result<Callee<'a>, String> {
        let mut not_ready = None;
        for callee in self.callees().filter(is_eligible) {
            if Node::of(callee.node).ready {
                return Ok(callee);
            }
            not_ready = not_ready.or(Some(callee));
        }
        not_ready.ok_or_else(|| self.missing())
    }

    fn missing(&self) -> String {
        format!("no node serves the controller of CSI driver {}", self.name)
    }

    /// The instance to call for a volume on a node.
    fn callee_on(&self, node: &str) -> Result<Callee<'a>, String> {
        match self.mode {
            ControllerMode::Central => self.first(|_| true),
            ControllerMode::Local => self.first(|callee| callee.node.key.name == node),
        }
    }

    /// The instance to call for a PersistentVolume.
    fn callee_for(&self, volume: &CachedObject) -> Result<Callee<'a>, String> {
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
fn response_to<'a>(
    ctx: &Ctx<'a>,
    method: &str,
) -> Option<(&'a Value, Result<&'a Value, CallError>)> {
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

/// The plan that reads a Secret; `None` if there is none to read, or it has been read.
fn ask_for_secret(ctx: &Ctx<'_>, key: Option<&ObjectKey>) -> Option<Plan> {
    let ask = secret(key?);
    ctx.answer(&ask).is_none().then(|| Plan::ask([ask].into()))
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

pub(crate) fn with_finalizer(object: &CachedObject, finalizer: &str) -> Value {
    let mut tree = object.tree();
    let finalizers = object.meta.finalizers.iter().map(|name| &**name).chain([finalizer]);
    tree["metadata"]["finalizers"] = finalizers.collect();
    tree
}

pub(crate) fn without_finalizer(object: &CachedObject, finalizer: &str) -> Value {
    let mut tree = object.tree();
    let others =
        object.meta.finalizers.iter().map(|name| &**name).filter(|name| *name != finalizer);
    tree["metadata"]["finalizers"] = others.collect();
    tree
}
