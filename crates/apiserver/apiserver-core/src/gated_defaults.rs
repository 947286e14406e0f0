//! Defaults that a switchable feature gate adds, and so cannot be in `defaults.txt`.

use knarr_api_core::Feature;
use knarr_apiserver_context_core::Context;
use knarr_json_core::Value;
use knarr_schema_core::TypeId;

/// Applies the gated defaults. The other defaults must be applied first.
pub(crate) fn apply(ctx: &Context, id: TypeId, tree: &mut Value) {
    if ctx.config.features.has(Feature::MaxUnavailableStatefulSet)
        && ctx.schema().kind_type("apps", "v1", "StatefulSet") == Some(id)
        && let Some(strategy) = tree.pointer_mut("/spec/updateStrategy")
        && strategy["type"] == "RollingUpdate"
        && let Some(Value::Object(rolling)) = strategy.get_mut("rollingUpdate")
    {
        rolling.entry("maxUnavailable").or_insert(1.into());
    }
}
