//! The table of plugins. A new one is a file here and a row in [`PLUGINS`].

mod default_preemption;
pub(crate) mod dynamic_resources;
mod extended_resources;
mod image_locality;
pub(crate) mod inter_pod_affinity;
pub(crate) mod node_affinity;
mod node_declared_features;
mod node_ports;
mod node_resources_balanced_allocation;
pub(crate) mod node_resources_fit;
mod node_unschedulable;
mod node_volume_limits;
pub(crate) mod pod_topology_spread;
mod scheduling_gates;
mod taint_toleration;
pub(crate) mod volume_binding;
pub(crate) mod volume_restrictions;
mod volume_zone;

use crate::framework::Plugin;

/// All plugins, with upstream's weights and order. A node is rejected by the first that fails.
///
/// NodeName is omitted, because a Pod with a node is never queued. The queue's order implements
/// PrioritySort, and the caller implements DefaultBinder.
pub(crate) const PLUGINS: &[Plugin] = &[
    scheduling_gates::PLUGIN,
    node_unschedulable::PLUGIN,
    taint_toleration::PLUGIN.with_weight(3),
    node_affinity::PLUGIN.with_weight(2),
    node_ports::PLUGIN,
    node_resources_fit::PLUGIN,
    volume_restrictions::PLUGIN,
    node_volume_limits::PLUGIN,
    volume_binding::PLUGIN,
    volume_zone::PLUGIN,
    pod_topology_spread::PLUGIN.with_weight(2),
    inter_pod_affinity::PLUGIN.with_weight(2),
    dynamic_resources::PLUGIN.with_weight(2),
    default_preemption::PLUGIN,
    node_resources_balanced_allocation::PLUGIN,
    image_locality::PLUGIN,
    node_declared_features::PLUGIN,
];
