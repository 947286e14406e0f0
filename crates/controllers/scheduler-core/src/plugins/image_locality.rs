//! ImageLocality: prefers nodes that have the Pod's images, weighted by image size and by how many
//! nodes have them, so that one node does not attract all Pods.

use crate::framework::{CycleState, MAX_NODE_SCORE, Plugin};
use crate::node_info::NodeInfo;

pub(super) const PLUGIN: Plugin = Plugin { score: Some(score), ..Plugin::new("ImageLocality") };

/// Image sizes below the minimum score 0, and sizes above the maximum per container score 100.
const MIN_THRESHOLD: i64 = 23 << 20;
const MAX_CONTAINER_THRESHOLD: i64 = 1000 << 20;

fn score(state: &CycleState<'_>, node: &NodeInfo) -> i64 {
    let present = state.pod.images.iter().filter_map(|name| {
        let size = *node.node.images.get(name.as_str())?;
        let spread = state.cache.nodes_with_image(name) as f64 / state.cache.len() as f64;
        Some((size as f64 * spread) as i64)
    });
    let most = MAX_CONTAINER_THRESHOLD * state.pod.containers as i64;
    let sum = present.sum::<i64>().clamp(MIN_THRESHOLD, most.max(MIN_THRESHOLD));
    MAX_NODE_SCORE * (sum - MIN_THRESHOLD) / (most - MIN_THRESHOLD).max(1)
}
