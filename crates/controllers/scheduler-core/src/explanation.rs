//! Collects every reason why a Pod does not fit each node, for `knarr why`.
//!
//! Scheduling stops at a node's first failed filter. A user needs all of them, and the size of each
//! shortfall.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;

use crate::algorithm::{NamedNodes, pre_filter};
use crate::framework::{CycleState, Plugin, Rejection};
use crate::node_info::NodeInfo;
use crate::plugins::PLUGINS;
use crate::plugins::node_resources_fit::lacking;
use crate::pod_info::Pod;
use crate::scheduler::Scheduler;

/// The taint of a cordoned node.
const CORDONED: &str = "node.kubernetes.io/unschedulable";

/// A reason why a Pod does not fit a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Objection {
    /// The node has too little of a resource left.
    Insufficient {
        /// The resource's name.
        resource: String,
        /// The missing amount.
        missing: String,
    },
    /// The Pod does not tolerate a taint: `KEY=VALUE:EFFECT`.
    UntoleratedTaint(String),
    /// A rejection by any other plugin.
    Rejection {
        /// The plugin's name.
        plugin: &'static str,
        /// Upstream's message.
        reason: String,
    },
}

/// A node and the reasons why the Pod does not fit it; none if it fits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeObjections {
    /// The node's name.
    pub node: String,
    /// In the order of the plugins.
    pub objections: Vec<Objection>,
}

impl Scheduler {
    /// The reasons why a Pod does not fit each known node, ordered by node name.
    ///
    /// # Errors
    /// If there is a problem that affects all nodes, such as a missing claim.
    pub fn objections(&mut self, pod: &[u8]) -> Result<Vec<NodeObjections>, String> {
        let cache = &mut self.cache;
        let pod = Pod::read(pod, 0, &cache.profiles, &mut self.infos, &mut cache.resources);
        let pod = pod.ok_or_else(|| String::from("not a Pod"))?;

        let state = CycleState::new(&pod.key, &pod.info, &self.cache);
        let named = pre_filter(&state).map_err(|Rejection { status, .. }| {
            status.reasons.iter().map(|reason| &**reason).collect::<Vec<_>>().join(", ")
        })?;

        let mut names: Vec<&str> = self.cache.node_names().map(|name| &**name).collect();
        names.sort_unstable();
        let nodes = names.into_iter().filter_map(|name| {
            let node = self.cache.node(self.cache.find(name)?);
            let objections = objections(&state, node, named.as_ref());
            Some(NodeObjections { node: name.into(), objections })
        });
        Ok(nodes.collect())
    }
}

fn objections(
    state: &CycleState<'_>,
    node: &NodeInfo,
    named: Option<&NamedNodes>,
) -> Vec<Objection> {
    let mut objections = Vec::new();
    // A PreFilter plugin has limited the Pod to other nodes.
    if let Some(named) = named
        && !named.names.contains(&*node.node.name)
    {
        objections.push(Objection::Rejection {
            plugin: PLUGINS[named.plugin].name,
            reason: "node(s) didn't match Pod's node affinity/selector".into(),
        });
    }

    objections.extend(PLUGINS.iter().flat_map(|hooks| plugin_objections(state, node, hooks)));
    objections
}

/// One plugin's objections to a node.
fn plugin_objections(state: &CycleState<'_>, node: &NodeInfo, hooks: &Plugin) -> Vec<Objection> {
    match hooks.name {
        "NodeResourcesFit" => {
            let lacking = lacking(state, node).into_iter();
            let objections = lacking.map(|lacking| {
                let resource = state.cache.resources.name(lacking.id);
                let missing = lacking.requested - (lacking.capacity - lacking.used);
                Objection::Insufficient {
                    resource: resource.into(),
                    missing: amount(resource, missing),
                }
            });
            objections.collect()
        }
        "TaintToleration" => {
            let taints = node.node.taints.iter().filter(|taint| taint.forbids());
            // The NodeUnschedulable plugin reports that taint.
            let taints = taints.filter(|taint| *taint.key != *CORDONED);
            let taints = taints.filter(|taint| !state.pod.tolerates(taint));
            taints.map(|taint| Objection::UntoleratedTaint(taint.to_string())).collect()
        }
        plugin => {
            let filters = [hooks.filter, hooks.cluster_filter].into_iter().flatten();
            let reasons = filters.filter_map(|filter| filter(state, node).err());
            let reasons = reasons.flat_map(|status| status.reasons);
            reasons.map(|reason| Objection::Rejection { plugin, reason: reason.into() }).collect()
        }
    }
}

/// Formats an amount for people. Bytes are rounded up to whole mebibytes.
fn amount(resource: &str, missing: i64) -> String {
    let is_bytes = matches!(resource, "memory" | "ephemeral-storage");
    match resource {
        "cpu" => Quantity::from_milli(missing).to_string(),
        _ if is_bytes || resource.starts_with("hugepages-") => {
            format!("{}Mi", (missing + (1 << 20) - 1) >> 20)
        }
        _ => missing.to_string(),
    }
}
