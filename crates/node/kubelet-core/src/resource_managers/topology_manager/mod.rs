//! The topology manager: aligns a container's resources on NUMA nodes.
//!
//! The CPU, memory and device managers each offer topology hints ([`HintProvider`]). These are
//! merged into one hint, which all of them then follow. The policy may reject the Pod.

mod merge;
mod numa;

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::str::FromStr;

use knarr_typed_core::{Container, Pod};

use crate::error::ConfigError;
use crate::pod::{Rejection, is_sidecar};

pub(crate) use numa::{MAX_ID, combinations};
pub use numa::{NumaNode, NumaNodes};

/// The default limit on NUMA nodes. With more, there may be too many subsets to enumerate.
const DEFAULT_MAX_NODES: usize = 8;

/// NUMA nodes that a resource can be allocated from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopologyHint {
    /// `None` if there is no preference.
    pub affinity: Option<NumaNodes>,
    /// Whether it uses the minimum number of NUMA nodes.
    pub preferred: bool,
}

/// Hints by resource. `None` is no preference; an empty list means that it cannot be allocated.
pub type Hints = BTreeMap<String, Option<Vec<TopologyHint>>>;

/// A resource manager that provides topology hints and allocates by them.
pub trait HintProvider {
    /// The possible NUMA placements for a container's resources.
    fn topology_hints(&self, pod: &Pod, container: &Container) -> Hints;

    /// The possible NUMA placements for a whole Pod's resources.
    fn pod_topology_hints(&self, pod: &Pod) -> Hints;

    /// Allocates a container's resources according to the hint. Existing allocations are kept.
    ///
    /// # Errors
    /// The resources are not available.
    fn allocate(
        &mut self,
        pod: &Pod,
        container: &Container,
        hint: TopologyHint,
    ) -> Result<(), Rejection>;

    /// Releases a Pod's allocations.
    fn release(&mut self, uid: &str);
}

/// The topology manager policy: how strictly resources must be aligned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TopologyManagerPolicy {
    /// No alignment: hints are not collected.
    #[default]
    None,
    /// Prefers aligned resources, but admits the Pod regardless.
    BestEffort,
    /// Uses the minimum number of NUMA nodes, or the Pod is rejected.
    Restricted,
    /// Everything on one NUMA node, or the Pod is rejected.
    SingleNumaNode,
}

/// The scope of alignment: container or Pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TopologyManagerScope {
    /// Aligns each container separately.
    #[default]
    Container,
    /// Aligns all containers of a Pod together.
    Pod,
}

const POLICIES: [(&str, TopologyManagerPolicy); 4] = [
    ("none", TopologyManagerPolicy::None),
    ("best-effort", TopologyManagerPolicy::BestEffort),
    ("restricted", TopologyManagerPolicy::Restricted),
    ("single-numa-node", TopologyManagerPolicy::SingleNumaNode),
];
const SCOPES: [(&str, TopologyManagerScope); 2] =
    [("container", TopologyManagerScope::Container), ("pod", TopologyManagerScope::Pod)];

impl TopologyManagerPolicy {
    /// Upstream's name for it.
    #[must_use]
    pub fn name(self) -> &'static str {
        POLICIES.iter().find(|(_, policy)| *policy == self).map_or("", |(name, _)| name)
    }
}

impl TopologyManagerScope {
    /// Upstream's name for it.
    #[must_use]
    pub fn name(self) -> &'static str {
        SCOPES.iter().find(|(_, scope)| *scope == self).map_or("", |(name, _)| name)
    }
}

impl FromStr for TopologyManagerPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = POLICIES.iter().find(|(name, _)| *name == text).map(|(_, policy)| *policy);
        known.ok_or_else(|| format!("unknown policy: {text:?}"))
    }
}

impl FromStr for TopologyManagerScope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = SCOPES.iter().find(|(name, _)| *name == text).map(|(_, scope)| *scope);
        known.ok_or_else(|| format!("unknown scope: {text:?}"))
    }
}

/// The topology manager's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopologyManagerConfig {
    /// The alignment policy.
    pub policy: TopologyManagerPolicy,
    /// The scope of alignment: container or Pod.
    pub scope: TopologyManagerScope,
    /// `topologyManagerPolicyOptions`
    pub options: BTreeMap<String, String>,
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub(crate) fn switch(name: &str, value: &str) -> Result<bool, String> {
    match value {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
        _ => Err(format!("bad value for option {name:?}: {value:?} is neither true nor false")),
    }
}

/// Decides at which NUMA nodes containers get their resources.
#[derive(Debug, Default)]
pub struct TopologyManager {
    policy: TopologyManagerPolicy,
    scope: TopologyManagerScope,
    /// `prefer-closest-numa-nodes`: whether NUMA distance ranks before node ID.
    prefer_closest: bool,
    distances: merge::Distances,
}

impl TopologyManager {
    /// Creates the manager for a machine.
    ///
    /// # Errors
    /// If the options are invalid or the policy does not suit this machine, with upstream's
    /// message.
    pub fn new(config: &TopologyManagerConfig, nodes: &[NumaNode]) -> Result<Self, ConfigError> {
        let TopologyManagerConfig { policy, scope, options } = config;
        let mut prefer_closest = false;
        let mut max_nodes = DEFAULT_MAX_NODES;
        for (name, value) in options {
            match &**name {
                "prefer-closest-numa-nodes" => prefer_closest = switch(name, value)?,
                "max-allowable-numa-nodes" => max_nodes = max_allowable(name, value)?,
                _ => return Err(format!("unknown Topology Manager Policy option: {name:?}").into()),
            }
        }

        if *policy == TopologyManagerPolicy::None {
            return Ok(Self::default());
        }
        if nodes.len() > max_nodes || nodes.iter().any(|node| node.id > MAX_ID) {
            return Err(
                format!("unsupported on machines with more than {max_nodes} NUMA Nodes").into()
            );
        }
        if prefer_closest && nodes.iter().any(|node| node.distances.is_empty()) {
            return Err("cannot discover NUMA topology: error getting NUMA distances".into());
        }

        let distances = nodes.iter().map(|node| (node.id, node.distances.clone())).collect();
        Ok(Self { policy: *policy, scope: *scope, prefer_closest, distances })
    }

    fn nodes(&self) -> NumaNodes {
        self.distances.keys().copied().collect()
    }

    /// Allocates the resources of a new Pod's containers, all or nothing.
    ///
    /// # Errors
    /// If the Pod does not fit, with upstream's reason and message.
    pub fn admit(
        &self,
        pod: &Pod,
        providers: &mut [&mut dyn HintProvider],
    ) -> Result<(), Rejection> {
        let admitted = self.allocate(pod, providers);
        if admitted.is_err() {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            providers.iter_mut().for_each(|provider| provider.release(uid));
        }
        admitted
    }

    fn allocate(
        &self,
        pod: &Pod,
        providers: &mut [&mut dyn HintProvider],
    ) -> Result<(), Rejection> {
        let is_none = self.policy == TopologyManagerPolicy::None;
        let pod_hint = match self.scope {
            _ if is_none => Some(TopologyHint::default()),
            TopologyManagerScope::Pod => {
                let hints = providers.iter().map(|provider| provider.pod_topology_hints(pod));
                Some(self.aligned(&hints.collect::<Vec<_>>())?)
            }
            TopologyManagerScope::Container => None,
        };

        for container in containers(pod) {
            let hint = match pod_hint {
                Some(hint) => hint,
                None => {
                    let hints = providers.iter();
                    let hints = hints.map(|provider| provider.topology_hints(pod, container));
                    self.aligned(&hints.collect::<Vec<_>>())?
                }
            };

            for provider in &mut *providers {
                provider.allocate(pod, container, hint)?;
            }
        }
        Ok(())
    }

    fn aligned(&self, hints: &[Hints]) -> Result<TopologyHint, Rejection> {
        match self.merge(hints) {
            (hint, true) => Ok(hint),
            (_, false) => Err(Rejection {
                reason: "TopologyAffinityError".into(),
                message: "Resources cannot be allocated with Topology locality".to_owned(),
            }),
        }
    }
}

/// Completes the allocations of an already started Pod, without alignment. Existing allocations are
/// kept.
///
/// # Errors
/// The resources are not available.
pub fn resume(pod: &Pod, providers: &mut [&mut dyn HintProvider]) -> Result<(), Rejection> {
    for container in containers(pod) {
        for provider in &mut *providers {
            provider.allocate(pod, container, TopologyHint::default())?;
        }
    }
    Ok(())
}

fn max_allowable(name: &str, value: &str) -> Result<usize, String> {
    let count: usize = value.parse().map_err(|why| {
        format!("unable to convert policy option to integer {name:?}: {value:?}: {why}")
    })?;
    match count < DEFAULT_MAX_NODES {
        true => Err(format!(
            "the minimum value of {name:?} should not be less than {DEFAULT_MAX_NODES}"
        )),
        false => Ok(count),
    }
}

/// The containers that get resources, in the order that they begin.
pub fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    spec.flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers))
}

/// The rejection for an allocation that failed unexpectedly.
#[must_use]
pub fn unexpected(why: &dyn ToString) -> Rejection {
    Rejection {
        reason: "UnexpectedAdmissionError".into(),
        message: format!("Allocate failed due to {}, which is unexpected", why.to_string()),
    }
}

/// A Pod's peak demand for a resource. Later containers reuse what an init container had.
pub(crate) fn pod_request(pod: &Pod, of: impl Fn(&Container) -> u64) -> u64 {
    let mut most = 0_u64;
    let mut sidecars = 0_u64;
    for init in pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten()) {
        let with = sidecars.saturating_add(of(init));
        if is_sidecar(init) {
            sidecars = with;
        }
        most = most.max(with);
    }
    let apps = pod.spec.iter().flat_map(|spec| &spec.containers).map(of);
    apps.fold(sidecars, u64::saturating_add).max(most)
}
