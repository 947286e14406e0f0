//! Defaults that depend on a switchable feature gate, and so cannot be in `defaults.txt`.

use knarr_api_core::Feature;
use knarr_schema_core::TypeId;
use serde_json::Value;

use crate::call::World;

/// Adds them to an object that has the other defaults.
pub(crate) fn apply(world: &World, id: TypeId, tree: &mut Value) {
    if world.config.features.has(Feature::MaxUnavailableStatefulSet)
        && world.schema().kind_type("apps", "v1", "StatefulSet") == Some(id)
        && let Some(strategy) = tree.pointer_mut("/spec/updateStrategy")
        && strategy["type"] == "RollingUpdate"
        && let Some(Value::Object(rolling)) = strategy.get_mut("rollingUpdate")
    {
        rolling.entry("maxUnavailable").or_insert(1.into());
    }
}
