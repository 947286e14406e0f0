//! Scheduler profiles: the plugins and weights for each `schedulerName`.
//!
//! Each is read from an entry of a KubeSchedulerConfiguration.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

use knarr_gostd_core::duration::parse_lenient;
use knarr_json_core::Value;

use crate::framework::{MAX_NODE_SCORE, PluginSet};
use crate::plugins::PLUGINS;
use crate::plugins::node_affinity::NodeConstraints;
use crate::plugins::pod_topology_spread::TopologySpreadConstraint;
use crate::resources::{CPU, MEMORY, ResourceId, ResourceNames};

/// The scheduler of Pods that name none.
pub const DEFAULT_SCHEDULER: &str = "default-scheduler";
/// Upstream's plugins that are accepted but not in the plugin table, because their function is
/// built in or not implemented.
const WITHOUT_EFFECT: [&str; 4] = ["PrioritySort", "DefaultBinder", "NodeName", "SchedulingGates"];
/// The DRA allocator's default step budget. It stands in for upstream's default `filterTimeout`
/// ([`FILTER_TIMEOUT`] seconds), and scales with a configured timeout.
const DEVICE_STEPS: u64 = 500_000;
const FILTER_TIMEOUT: f64 = 10.0;
/// The extension points at which plugins can be enabled or disabled. Later ones override earlier.
const POINTS: [(&str, Point); 6] = [
    ("multiPoint", Point::Every),
    ("preScore", Point::PreScore),
    ("score", Point::Score),
    ("preFilter", Point::Filter),
    ("filter", Point::Filter),
    ("postFilter", Point::PostFilter),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Point {
    Every,
    Filter,
    PostFilter,
    /// Switches nothing: a plugin's PreScore runs as part of its Score.
    PreScore,
    Score,
}

/// The scoring strategy of NodeResourcesFit.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ScoringStrategy {
    /// Prefers emptier nodes.
    LeastAllocated,
    /// Prefers fuller nodes.
    MostAllocated,
    /// The points of the score function: utilization in percent, and score.
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

/// The enabled plugins, with their weights and arguments.
#[derive(Clone, Debug)]
pub struct Profile {
    /// The `schedulerName` of its Pods.
    pub(crate) name: String,
    /// The weight of each plugin's score; 0 disables it.
    pub(crate) weights: Vec<i64>,
    pub(crate) filters: PluginSet,
    pub(crate) preempts: bool,
    pub(crate) strategy: ScoringStrategy,
    /// The resources that NodeResourcesFit scores, with their weights.
    pub(crate) resources: Vec<(String, i64)>,
    resource_ids: Vec<(ResourceId, i64)>,
    /// The resources that NodeResourcesBalancedAllocation scores.
    balanced: Vec<String>,
    balanced_ids: Vec<ResourceId>,
    /// The default constraints for Pods without their own; `None` means the system defaults.
    pub(crate) spread: Option<Arc<[TopologySpreadConstraint]>>,
    /// `percentageOfNodesToScore`; `None` or 0 adapts it to the cluster's size.
    pub(crate) percentage_of_nodes: Option<u64>,
    /// The resources that NodeResourcesFit ignores.
    pub(crate) ignored_resources: Vec<String>,
    ignored_groups: Vec<String>,
    /// The node affinity that is added to all its Pods.
    pub(crate) added_affinity: Option<Arc<NodeConstraints>>,
    /// The score weight of an existing Pod's required affinity.
    pub(crate) hard_pod_affinity_weight: i64,
    /// `ignorePreferredTermsOfExistingPods`.
    pub(crate) ignores_preferences_of_others: bool,
    /// The minimum number of preemption candidates: as a percentage of nodes, and absolute.
    pub(crate) candidates: [usize; 2],
    /// The timeout for binding volumes, in seconds.
    pub(crate) bind_timeout: i64,
    /// VolumeBinding's `shape`, as points of utilization and score; `None` for the default.
    pub(crate) storage_shape: Option<Vec<(i64, i64)>>,
    /// The timeout for binding devices, in seconds.
    pub(crate) device_timeout: i64,
    /// The budget of device allocation steps for one Pod, across all nodes.
    pub(crate) device_steps: u64,
}

impl Profile {
    /// The default profile, for a `schedulerName`.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_string(),
            weights: PLUGINS.iter().map(|plugin| plugin.weight).collect(),
            filters: PluginSet::ALL,
            preempts: true,
            strategy: ScoringStrategy::LeastAllocated,
            resources: vec![("cpu".to_string(), 1), ("memory".to_string(), 1)],
            resource_ids: vec![(CPU, 1), (MEMORY, 1)],
            balanced: vec!["cpu".to_string(), "memory".to_string()],
            balanced_ids: vec![CPU, MEMORY],
            spread: None,
            percentage_of_nodes: None,
            ignored_resources: Vec::new(),
            ignored_groups: Vec::new(),
            added_affinity: None,
            hard_pod_affinity_weight: 1,
            ignores_preferences_of_others: false,
            candidates: [10, 100],
            bind_timeout: 600,
            storage_shape: None,
            device_timeout: 600,
            device_steps: DEVICE_STEPS,
        }
    }

    /// Whether NodeResourcesFit ignores a resource.
    pub(crate) fn ignores(&self, resource: &str) -> bool {
        let group = resource.split_once('/').map_or("", |(group, _)| group);
        let is_group = self.ignored_groups.iter().any(|ignored| ignored == group);
        is_group || self.ignored_resources.iter().any(|ignored| ignored == resource)
    }

    /// Parses an entry of `profiles` in a KubeSchedulerConfiguration. `at` is its field path.
    pub(crate) fn read(tree: &Value, at: &str) -> Result<Self, String> {
        let mut profile = Self::new(tree["schedulerName"].as_str().unwrap_or(DEFAULT_SCHEDULER));
        profile.percentage_of_nodes = tree["percentageOfNodesToScore"].as_u64();

        let plugins = &tree["plugins"];
        for (name, _) in plugins.as_object().into_iter().flatten() {
            if !POINTS.iter().any(|(known, _)| known == name) {
                return Err(format!("{at}.plugins.{name} cannot be changed here"));
            }
        }
        for (name, point) in POINTS {
            profile.switch(point, &plugins[name], &format!("{at}.plugins.{name}"))?;
        }

        for (index, config) in tree["pluginConfig"].as_array().into_iter().flatten().enumerate() {
            let name = config["name"].as_str().unwrap_or_default();
            let at = format!("{at}.pluginConfig[{index}].args");
            profile.configure(name, &config["args"], &at)?;
        }
        Ok(profile)
    }

    /// Enables and disables plugins at an extension point: `disabled` first, then `enabled`, as
    /// upstream.
    fn switch(&mut self, point: Point, set: &Value, path: &str) -> Result<(), String> {
        for (list, is_enabled) in [("disabled", false), ("enabled", true)] {
            for entry in set[list].as_array().into_iter().flatten() {
                let name = entry["name"].as_str().unwrap_or_default();
                let mut is_known = name == "*" || WITHOUT_EFFECT.contains(&name);
                for (plugin, hooks) in PLUGINS.iter().enumerate() {
                    if hooks.name == name || name == "*" {
                        is_known = true;
                        let weight = entry["weight"].as_i64().filter(|weight| *weight > 0);
                        let weight = if is_enabled { weight.unwrap_or(1) } else { 0 };
                        self.set(point, plugin, weight);
                    }
                }

                if !is_known && is_enabled {
                    return Err(format!("{path}: there is no plugin {name:?}"));
                }
            }
        }
        Ok(())
    }

    fn set(&mut self, point: Point, plugin: usize, weight: i64) {
        if matches!(point, Point::Every | Point::Score) {
            self.weights[plugin] = weight;
        }
        if matches!(point, Point::Every | Point::Filter) {
            self.filters.set(plugin, weight > 0);
        }
        let preempts = PLUGINS[plugin].post_filter.is_some();
        if preempts && matches!(point, Point::Every | Point::PostFilter) {
            self.preempts = weight > 0;
        }
    }

    fn configure(&mut self, name: &str, args: &Value, path: &str) -> Result<(), String> {
        match name {
            "NodeResourcesFit" => {
                self.ignored_resources = strings(&args["ignoredResources"]);
                self.ignored_groups = strings(&args["ignoredResourceGroups"]);
                self.configure_scoring(&args["scoringStrategy"], &format!("{path}.scoringStrategy"))
            }
            "PodTopologySpread" => self.configure_spread(args, path),
            "NodeResourcesBalancedAllocation" => self.configure_balance(args, path),
            "DynamicResources" => self.configure_dra(args, path),
            "NodeAffinity" => {
                let added = &args["addedAffinity"];
                let added = added.is_object().then(|| NodeConstraints::read(&Value::Null, added));
                self.added_affinity = added.map(Arc::new);
                Ok(())
            }
            "InterPodAffinity" => {
                self.hard_pod_affinity_weight = args["hardPodAffinityWeight"].as_i64().unwrap_or(1);
                self.ignores_preferences_of_others =
                    args["ignorePreferredTermsOfExistingPods"] == true;
                Ok(())
            }
            "DefaultPreemption" => {
                let names = ["minCandidateNodesPercentage", "minCandidateNodesAbsolute"];
                for (limit, name) in self.candidates.iter_mut().zip(names) {
                    *limit = args[name].as_u64().map_or(*limit, |number| number as usize);
                }
                Ok(())
            }
            "VolumeBinding" => self.configure_volume_binding(args, path),
            _ => Err(format!("{path}: the plugin {name:?} takes no arguments")),
        }
    }

    fn configure_volume_binding(&mut self, args: &Value, path: &str) -> Result<(), String> {
        self.bind_timeout = args["bindTimeoutSeconds"].as_i64().unwrap_or(600);

        let points = &args["shape"];
        if points.is_null() || points.as_array().is_some_and(Vec::is_empty) {
            return Ok(());
        }

        let shape = read_shape(points, path)?;
        let is_in_range = |(utilization, score): &(i64, i64)| {
            (0..=100).contains(utilization) && (0..=MAX_NODE_SCORE).contains(score)
        };
        if !shape.iter().all(is_in_range) {
            return Err(format!("{path}.shape: utilization must be 0 to 100, and score 0 to 10"));
        }
        self.storage_shape = Some(shape);
        Ok(())
    }

    fn configure_spread(&mut self, args: &Value, path: &str) -> Result<(), String> {
        let list = TopologySpreadConstraint::read_defaults(&args["defaultConstraints"]);
        let list = list.map_err(|error| format!("{path}.defaultConstraints{error}"))?;
        match args["defaultingType"].as_str() {
            Some("List") => self.spread = Some(list.into()),
            None | Some("System") if list.is_empty() => {}
            _ => {
                return Err(format!("{path}: defaultConstraints need defaultingType List"));
            }
        }
        Ok(())
    }

    fn configure_balance(&mut self, args: &Value, path: &str) -> Result<(), String> {
        let resources = weighted(&args["resources"]);
        if resources.iter().any(|(_, weight)| *weight != 1) {
            return Err(format!("{path}.resources: each weight must be 1"));
        }
        if !resources.is_empty() {
            self.balanced = resources.into_iter().map(|(name, _)| name).collect();
        }
        Ok(())
    }

    fn configure_scoring(&mut self, strategy: &Value, path: &str) -> Result<(), String> {
        self.strategy = match strategy["type"].as_str() {
            None | Some("LeastAllocated") => ScoringStrategy::LeastAllocated,
            Some("MostAllocated") => ScoringStrategy::MostAllocated,
            Some("RequestedToCapacityRatio") => {
                let points = &strategy["requestedToCapacityRatio"]["shape"];
                ScoringStrategy::RequestedToCapacityRatio(read_shape(points, path)?)
            }
            Some(other) => return Err(format!("{path}: there is no type {other:?}")),
        };

        let resources = weighted(&strategy["resources"]);
        if !resources.is_empty() {
            self.resources = resources;
        }
        Ok(())
    }

    /// Converts `filterTimeout` to a number of steps, so that allocation gives the same result on
    /// every machine.
    fn configure_dra(&mut self, args: &Value, path: &str) -> Result<(), String> {
        let seconds_at_least = |name: &str, shortest: i64| {
            let Some(text) = args[name].as_str() else { return Ok(None) };
            let duration = parse_lenient(text).ok().map(|parsed| parsed.as_secs_f64());
            match duration.filter(|seconds| *seconds >= shortest as f64) {
                None => Err(format!("{path}.{name}: must be a duration of at least {shortest}s")),
                duration => Ok(duration),
            }
        };

        if let Some(seconds) = seconds_at_least("bindingTimeout", 1)? {
            self.device_timeout = seconds as i64;
        }
        match seconds_at_least("filterTimeout", 0)? {
            None => {}
            Some(0.0) => self.device_steps = u64::MAX,
            Some(seconds) => {
                self.device_steps = (DEVICE_STEPS as f64 * seconds / FILTER_TIMEOUT) as u64;
            }
        }
        Ok(())
    }

    /// The resources that nodes are scored by.
    pub(crate) fn scored_resources(&self) -> &[(ResourceId, i64)] {
        &self.resource_ids
    }

    /// The resources that are to be used evenly.
    pub(crate) fn balanced_resources(&self) -> &[ResourceId] {
        &self.balanced_ids
    }
}

/// Parses the points of a score function: utilization in percent, and score.
fn read_shape(points: &Value, path: &str) -> Result<Vec<(i64, i64)>, String> {
    let mut shape = Vec::new();
    for point in points.as_array().into_iter().flatten() {
        let utilization = point["utilization"].as_i64().unwrap_or(0);
        // The configured scores range from 0 to 10.
        let score = point["score"].as_i64().unwrap_or(0).saturating_mul(MAX_NODE_SCORE / 10);
        shape.push((utilization, score));
    }

    let is_increasing = shape.is_sorted_by(|(previous, _), (next, _)| previous < next);
    if shape.is_empty() || !is_increasing {
        return Err(format!("{path}: the shape needs points with increasing utilization"));
    }
    Ok(shape)
}

/// Parses resource names with their weights.
fn weighted(resources: &Value) -> Vec<(String, i64)> {
    let resources = resources.as_array().into_iter().flatten();
    let resources = resources.filter_map(|resource| {
        let weight = resource["weight"].as_i64().filter(|weight| *weight > 0).unwrap_or(1);
        Some((resource["name"].as_str()?.to_string(), weight))
    });
    resources.collect()
}

fn strings(list: &Value) -> Vec<String> {
    let list = list.as_array().into_iter().flatten();
    list.filter_map(|text| text.as_str().map(ToString::to_string)).collect()
}

/// The profiles of a scheduler; at least one.
#[derive(Clone, Debug)]
pub(crate) struct Profiles(Arc<[Profile]>);

impl Default for Profiles {
    fn default() -> Self {
        Self([Profile::new(DEFAULT_SCHEDULER)].into())
    }
}

impl Profiles {
    pub(crate) fn new(mut profiles: Vec<Profile>, names: &mut ResourceNames) -> Self {
        for profile in &mut profiles {
            let ids = profile.resources.iter().map(|(name, weight)| (names.id(name), *weight));
            profile.resource_ids = ids.collect();
            profile.balanced_ids = profile.balanced.iter().map(|name| names.id(name)).collect();
        }
        Self(profiles.into())
    }

    /// The profile for a `schedulerName`.
    pub(crate) fn find(&self, name: Option<&str>) -> Option<usize> {
        let name = name.filter(|name| !name.is_empty()).unwrap_or(DEFAULT_SCHEDULER);
        self.0.iter().position(|profile| profile.name == name)
    }

    pub(crate) fn get(&self, at: usize) -> &Profile {
        &self.0[at]
    }

    /// Whether a profile has hard default spread constraints, so that Services and controllers
    /// affect feasibility.
    pub(crate) fn has_hard_defaults(&self) -> bool {
        let defaults = self.0.iter().filter_map(|profile| profile.spread.as_deref()).flatten();
        defaults.into_iter().any(TopologySpreadConstraint::is_hard)
    }
}
