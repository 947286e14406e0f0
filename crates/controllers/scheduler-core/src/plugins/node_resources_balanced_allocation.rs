//! NodeResourcesBalancedAllocation: prefers nodes where the Pod evens out the utilization of CPU,
//! memory and any other resources in the profile.

use crate::framework::{CycleState, MAX_NODE_SCORE, Plugin};
use crate::node_info::NodeInfo;
use crate::resources::{Resources, is_used_by_all};

pub(super) const PLUGIN: Plugin =
    Plugin { score: Some(score), ..Plugin::new("NodeResourcesBalancedAllocation") };

/// A Pod without requests scores 0.
fn score(state: &CycleState<'_>, node: &NodeInfo) -> i64 {
    let requests = &state.pod.requests;
    if state.profile().balanced_resources().iter().all(|id| requests.get(*id) == 0) {
        return 0;
    }
    let gain = balance(state, node, requests) - balance(state, node, &Resources::default());
    MAX_NODE_SCORE / 2 + (MAX_NODE_SCORE / 2 + gain) / 2
}

/// The balance of the node's usage with `extra` added: 100 minus the standard deviation of the used
/// percentages.
fn balance(state: &CycleState<'_>, node: &NodeInfo, extra: &Resources) -> i64 {
    let shares = state.profile().balanced_resources().iter().filter_map(|id| {
        let capacity = node.allocatable(*id);
        let is_concerned = is_used_by_all(*id) || state.pod.requests.get(*id) > 0;
        let used = node.requested.get(*id) + extra.get(*id);
        (capacity > 0 && is_concerned).then(|| (used as f64 / capacity as f64).min(1.0))
    });
    ((1.0 - standard_deviation(shares)) * MAX_NODE_SCORE as f64) as i64
}

fn standard_deviation(shares: impl Iterator<Item = f64> + Clone) -> f64 {
    let mut each = shares.clone();
    match (each.next(), each.next(), each.next()) {
        (Some(one), Some(other), None) => ((one - other) / 2.0).abs(),
        (_, _, Some(_)) => {
            let count = shares.clone().count() as f64;
            let mean = shares.clone().sum::<f64>() / count;
            square_root(shares.map(|share| (share - mean) * (share - mean)).sum::<f64>() / count)
        }
        _ => 0.0,
    }
}

/// The square root of a number up to 1, by Newton's method. `core` has none.
fn square_root(x: f64) -> f64 {
    if x <= 0.0 {
        return 0.0;
    }
    let mut root = 1.0;
    let mut next = (1.0 + x) / 2.0;
    while next < root {
        (root, next) = (next, (next + x / next) / 2.0);
    }
    root
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use alloc::string::ToString;

    use knarr_api_core::ObjectKey;
    use knarr_json_core::{Value, json};

    use super::*;
    use crate::configuration::Configuration;
    use crate::listers::Kind;
    use crate::pod_info::Pod;
    use crate::scheduler::Scheduler;

    fn pod(name: &str, node: Option<&str>, requests: &Value) -> Value {
        let containers = json!([{"name": "c", "resources": {"requests": requests}}]);
        json!({"metadata": {"name": name, "namespace": "x", "uid": name},
            "spec": {"nodeName": node, "containers": containers}})
    }

    /// The scores of two nodes with 3.5 CPUs and 40,000 bytes where CPU, memory and GPUs count.
    fn scores(running: [Option<Value>; 2], requests: &Value) -> [i64; 2] {
        let resources = ["cpu", "memory", "nvidia.com/gpu"].map(|name| json!({"name": name}));
        let args = json!({"resources": resources});
        let config = json!([{"name": "NodeResourcesBalancedAllocation", "args": args}]);
        let configuration = json!({"kind": "KubeSchedulerConfiguration",
            "profiles": [{"pluginConfig": config}]});
        let mut scheduler = Scheduler::new(Configuration::read(&configuration).unwrap(), 1);

        let mut put =
            |kind, tree: Value| scheduler.handle_put(kind, tree.to_string().as_bytes(), 1);
        for (name, running) in ["n1", "n2"].into_iter().zip(running) {
            let allocatable =
                json!({"cpu": "3500m", "memory": "40000", "nvidia.com/gpu": "8", "pods": "9"});
            let node = json!({"metadata": {"name": name}, "status": {"allocatable": allocatable}});
            put(Kind::Node, node);
            if let Some(requests) = running {
                put(Kind::Pod, pod(&["on-", name].concat(), Some(name), &requests));
            }
        }

        let cache = &mut scheduler.cache;
        let infos = &mut scheduler.infos;
        let bytes = pod("new", None, requests).to_string();
        let pod = Pod::read(bytes.as_bytes(), 0, &cache.profiles, infos, &mut cache.resources);
        let pod = pod.unwrap();

        let key = ObjectKey::new("x", "new");
        let state = CycleState::new(&key, &pod.info, cache);
        ["n1", "n2"].map(|name| score(&state, cache.node(cache.find(name).unwrap())))
    }

    /// Upstream's numbers (`balanced_allocation_test.go`).
    #[test]
    fn balanced_allocation_counts_only_requested_resources() {
        let used = json!({"cpu": "3", "memory": "5000"});
        let with_gpus = json!({"cpu": "3", "memory": "5000", "nvidia.com/gpu": "3"});
        let gpu = json!({"nvidia.com/gpu": "1"});
        let running = [Some(with_gpus), Some(used.clone())];
        assert_eq!(scores(running.clone(), &gpu), [75, 76]);
        let [with_gpus, without] = scores(running, &json!({"cpu": "500m"}));
        assert_eq!(with_gpus, without);
        assert_eq!(scores([None, None], &used), [56, 56]);
        assert_eq!(scores([None, Some(used)], &json!({})), [0, 0]);
    }
}
