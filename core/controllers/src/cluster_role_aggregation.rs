//! The ClusterRole aggregation controller: merges the rules of the roles that the selectors match.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::LabelSelector;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Index, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::fields::{CLUSTER_ROLES, items};

/// Finds the roles whose JSON mentions `aggregationRule`, all under the empty index value.
const AGGREGATED: Index = Index {
    name: "aggregated",
    values: |role| {
        let word = b"aggregationRule";
        let has_word = role.bytes.windows(word.len()).any(|bytes| bytes == word);
        has_word.then(String::new).into_iter().collect()
    },
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "clusterrole-aggregation-controller",
        user: "system:serviceaccount:kube-system:clusterrole-aggregation-controller",
        watches: Vec::from([
            Watch::new(CLUSTER_ROLES, Wake::With(aggregates)).with_indexes(&[AGGREGATED])
        ]),
        reconcile,
    }
}

fn selectors(tree: &Value) -> Vec<LabelSelector> {
    let selectors = items(tree, "/aggregationRule/clusterRoleSelectors");
    selectors.filter_map(LabelSelector::from_object).collect()
}

/// Any role may match any aggregation rule, and aggregated roles are few, so all are queued.
fn aggregates(view: &InformerCache, _: &Delta<'_>) -> Vec<Key> {
    let all = view.by_index(CLUSTER_ROLES, &AGGREGATED, "");
    all.map(|role| Key::new(CLUSTER_ROLES, role.key.clone())).collect()
}

fn reconcile(view: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CLUSTER_ROLES, &key.object) else { return Plan::none() };
    let tree = row.tree();
    let selectors = selectors(&tree);
    if selectors.is_empty() {
        return Plan::none();
    }
    let mut rules: Vec<Value> = Vec::new();
    for selector in &selectors {
        let found =
            |role: &&CachedObject| role.key != row.key && selector.matches_map(&role.meta.labels);
        for role in view.all(CLUSTER_ROLES).filter(found) {
            for rule in items(&role.tree(), "/rules") {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
        }
    }
    if items(&tree, "/rules").eq(&rules) {
        return Plan::none();
    }
    Plan::writes([Write::patch_exact(CLUSTER_ROLES, row, json!({"rules": rules}))].into())
}
