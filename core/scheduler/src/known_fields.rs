//! The fields that a KubeSchedulerConfiguration may have, so that all others are reported at once.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_gostd_core::spelling::nearest;
use knarr_json_core::Value;

/// The top-level fields. In knarr, those from `leaderElection` on are process flags or unused.
const TOP: &str = "apiVersion kind profiles extenders percentageOfNodesToScore \
    podInitialBackoffSeconds podMaxBackoffSeconds leaderElection clientConnection parallelism \
    delayCacheUntilActive enableProfiling enableContentionProfiling";
const PROFILE: &str = "schedulerName plugins pluginConfig percentageOfNodesToScore";
const SCORING_STRATEGY: &str = "type resources requestedToCapacityRatio";
/// The arguments of each plugin, besides `apiVersion` and `kind`.
const ARGS: [(&str, &str); 8] = [
    ("DefaultPreemption", "minCandidateNodesPercentage minCandidateNodesAbsolute"),
    ("DynamicResources", "bindingTimeout filterTimeout"),
    ("InterPodAffinity", "hardPodAffinityWeight ignorePreferredTermsOfExistingPods"),
    ("NodeAffinity", "addedAffinity"),
    ("NodeResourcesBalancedAllocation", "resources"),
    ("NodeResourcesFit", "scoringStrategy ignoredResources ignoredResourceGroups"),
    ("PodTopologySpread", "defaultConstraints defaultingType"),
    ("VolumeBinding", "bindTimeoutSeconds"),
];
const MAX_ERRORS: usize = 100;

/// Fails with a line for each unknown field. Extenders are checked when they are decoded.
pub(crate) fn check(tree: &Value) -> Result<(), String> {
    let mut errors = Vec::new();
    let mut check = |tree: &Value, at: &str, known: &str| {
        let names = tree.as_object().into_iter().flatten().map(|(name, _)| name);
        let unknown = names.filter(|name| !known.split(' ').any(|known| known == *name));
        let unknown = unknown.take(MAX_ERRORS - errors.len());
        errors.extend(unknown.map(|name| message(at, name, known)));
    };
    check(tree, "", TOP);
    for (index, profile) in items(&tree["profiles"]) {
        let at = format!("profiles[{index}].");
        check(profile, &at, PROFILE);
        for (point, set) in profile["plugins"].as_object().into_iter().flatten() {
            check(set, &format!("{at}plugins.{point}."), "enabled disabled");
        }
        for (index, config) in items(&profile["pluginConfig"]) {
            let Some((_, known)) = ARGS.iter().find(|row| config["name"] == row.0) else {
                continue;
            };
            let args = &config["args"];
            let at = format!("{at}pluginConfig[{index}].args.");
            check(args, &at, &format!("apiVersion kind {known}"));
            check(&args["scoringStrategy"], &format!("{at}scoringStrategy."), SCORING_STRATEGY);
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}

fn items(list: &Value) -> impl Iterator<Item = (usize, &Value)> {
    list.as_array().into_iter().flatten().enumerate()
}

fn message(at: &str, name: &str, known: &str) -> String {
    match nearest(name, known.split(' ')) {
        Some(known) => format!("{at}{name} is not supported; did you mean `{known}`?"),
        None => format!("{at}{name} is not supported; remove it"),
    }
}
