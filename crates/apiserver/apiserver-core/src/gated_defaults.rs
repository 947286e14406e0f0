//! Defaults that a switchable feature gate adds, and so cannot be in `defaults.txt`.

use knarr_api_core::Feature;
use knarr_apiserver_context_core::Context;
use knarr_json_core::Value;
use knarr_schema_core::TypeId;

/// Applies the gated defaults. The other defaults must be applied first.
pub(crate) fn apply(ctx: &Context, id: TypeId, tree: &mut Value) {
    let schema = ctx.schema();
    // Comparing the name first spares most writes the lookup.
    let is_kind = |group: &str, kind: &str| {
        schema.get(id).short_name() == kind && schema.kind_type(group, "v1", kind) == Some(id)
    };

    if ctx.config.features.has(Feature::MaxUnavailableStatefulSet)
        && is_kind("apps", "StatefulSet")
        && let Some(strategy) = tree.pointer_mut("/spec/updateStrategy")
        && strategy["type"] == "RollingUpdate"
        && let Some(Value::Object(rolling)) = strategy.get_mut("rollingUpdate")
    {
        rolling.entry("maxUnavailable").or_insert(1.into());
    }

    if ctx.config.features.has(Feature::VolumeLimitScaling)
        && is_kind("storage.k8s.io", "CSIDriver")
        && let Some(Value::Object(spec)) = tree.get_mut("spec")
    {
        spec.entry("preventPodSchedulingIfMissing").or_insert(false.into());
    }
}
