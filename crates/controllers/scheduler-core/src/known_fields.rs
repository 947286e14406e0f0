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
    ("VolumeBinding", "bindTimeoutSeconds shape"),
];
const MAX_ERRORS: usize = 100;

/// Fails with a line for each unknown field. Extenders are checked when they are decoded.
pub(crate) fn check(tree: &Value) -> Result<(), String> {
    let mut errors = Vec::new();
    let mut check_fields = |tree: &Value, path: &str, known: &str| {
        for (name, _) in tree.as_object().into_iter().flatten() {
            let is_known = known.split(' ').any(|field| field == name);
            if !is_known && errors.len() < MAX_ERRORS {
                errors.push(message(path, name, known));
            }
        }
    };

    check_fields(tree, "", TOP);
    for (index, profile) in items(&tree["profiles"]) {
        let path = format!("profiles[{index}].");
        check_fields(profile, &path, PROFILE);
        for (point, set) in profile["plugins"].as_object().into_iter().flatten() {
            check_fields(set, &format!("{path}plugins.{point}."), "enabled disabled");
        }

        for (index, config) in items(&profile["pluginConfig"]) {
            let Some((_, known)) = ARGS.iter().find(|(name, _)| config["name"] == *name) else {
                continue;
            };
            let args = &config["args"];
            let path = format!("{path}pluginConfig[{index}].args.");
            check_fields(args, &path, &format!("apiVersion kind {known}"));
            check_fields(
                &args["scoringStrategy"],
                &format!("{path}scoringStrategy."),
                SCORING_STRATEGY,
            );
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
