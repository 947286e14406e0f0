//! One-line summaries of changes and writes, for the debug log.
//!
//! Invariant: a summary has no secret. It names the fields that changed, and shows a string only
//! where the API gives it a harmless meaning.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::Resource;
use knarr_json_core::Value;

use crate::object::CachedObject;
use crate::plan::{Ask, Write};
use crate::view::{Delta, InformerCache};

const MAX_FIELDS: usize = 40;
/// The limit of a field's path and value together, in characters.
const MAX_FIELD_LENGTH: usize = 200;

/// Fields that say nothing about a controller's decision.
const OMITTED: &[&str] = &["apiVersion", "managedFields", "resourceVersion", "uid"];
/// Fields that are shown without anything below them: users' data, or too long for a line.
const OPAQUE: &[&str] = &[
    "annotations",
    "attachmentMetadata",
    "binaryData",
    "containerStatuses",
    "containers",
    "data",
    "ephemeralContainers",
    "initContainerStatuses",
    "initContainers",
    "options",
    "parameters",
    "stringData",
    "tolerations",
    "value",
    "volumeAttributes",
    "volumes",
];
/// Fields whose strings are shown.
const PLAIN: &[&str] = &[
    "addresses",
    "concurrencyPolicy",
    "effect",
    "finalizers",
    "generateName",
    "ip",
    "kind",
    "maxSurge",
    "maxUnavailable",
    "minAvailable",
    "name",
    "nodeName",
    "op",
    "phase",
    "podIP",
    "propagationPolicy",
    "reason",
    "schedule",
    "status",
    "storageClassName",
    "type",
    "volumeName",
];
/// Maps whose strings are shown.
const LABEL_MAPS: &[&str] = &["labels", "matchLabels", "nodeSelector", "selector"];

impl Delta<'_> {
    /// The fields that changed, without secrets.
    pub fn summary(&self) -> String {
        let Some(new) = self.new else { return "deleted".into() };
        let verb = if self.old.is_some() { "changed" } else { "added" };

        let old = self.old.map(CachedObject::tree).unwrap_or_default();
        format!("{verb} {}", changed_fields(self.resource, &old, &new.tree()))
    }
}

impl Write {
    /// The request and the fields that it sets, without secrets.
    pub fn summary(&self, cache: &InformerCache) -> String {
        // An update holds the whole object, of which only the difference is of interest.
        let cached = match self {
            Self::Put { resource, object, .. } => cache.get(*resource, object),
            _ => None,
        };
        let old = cached.map(CachedObject::tree).unwrap_or_default();

        let request = self.request();
        let fields = changed_fields(self.resource(), &old, &request.body.unwrap_or_default());
        format!("{:?} {} {fields}", request.method, request.target)
    }
}

impl Ask {
    /// The request, without its body.
    pub fn summary(&self) -> String {
        match self.request() {
            Some(request) => format!("{:?} {}", request.method, request.target),
            None => "sign a certificate".into(),
        }
    }
}

fn changed_fields(resource: Resource, old: &Value, new: &Value) -> String {
    let group = resource.group();
    let is_built_in = !group.contains('.') || group.ends_with(".k8s.io");

    // Any field of a custom resource may be secret.
    let mut fields = Vec::new();
    if is_built_in {
        compare("", "", old, new, &mut fields);
    } else {
        compare(".metadata", "metadata", &old["metadata"], &new["metadata"], &mut fields);
    }

    if fields.len() > MAX_FIELDS {
        let omitted = fields.drain(MAX_FIELDS..).count();
        fields.push(format!("and {omitted} more"));
    }
    fields.join(" ")
}

/// Adds the differences at `path`. `field` is the name that decides whether its values are shown.
fn compare(path: &str, field: &str, old: &Value, new: &Value, fields: &mut Vec<String>) {
    if old == new || OMITTED.contains(&field) {
        return;
    }

    let is_opaque = OPAQUE.contains(&field);
    match new {
        Value::Object(members) if !is_opaque => {
            let old_keys = old.as_object().into_iter().flat_map(|members| members.keys());
            let removed_keys = old_keys.filter(|key| !members.contains_key(key));

            for key in members.keys().chain(removed_keys).map(|key| &**key) {
                let path = format!("{path}.{}", key.escape_debug());
                let field = if LABEL_MAPS.contains(&field) { field } else { key };
                compare(&path, field, &old[key], &new[key], fields);
            }
        }
        Value::Array(items) if !is_opaque => {
            let old_length = old.as_array().map_or(0, |items| items.len());
            for index in 0..items.len().max(old_length) {
                compare(&format!("{path}[{index}]"), field, &old[index], &new[index], fields);
            }
        }
        _ => {
            let change = match old {
                Value::Null => format!("{path}={}", redact(field, new)),
                _ => format!("{path}={}->{}", redact(field, old), redact(field, new)),
            };
            fields.push(change.chars().take(MAX_FIELD_LENGTH).collect());
        }
    }
}

fn redact(field: &str, value: &Value) -> String {
    let is_time = field.ends_with("Time") || field.ends_with("Timestamp");
    let is_shown = match value {
        Value::Object(_) | Value::Array(_) => false,
        Value::String(_) => is_time || PLAIN.contains(&field) || LABEL_MAPS.contains(&field),
        _ => true,
    };
    if is_shown { value.to_string() } else { "*".into() }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    const PODS: Resource = Resource::new("v1", "pods");

    #[test]
    fn summary_has_only_the_changed_fields() {
        let old = json!({"metadata": {"name": "a", "resourceVersion": "1", "finalizers": ["f"]},
            "status": {"phase": "Pending"}});
        let new = json!({"metadata": {"name": "a", "resourceVersion": "2"},
            "spec": {"priority": 3}, "status": {"phase": "Running"}});

        assert_eq!(
            changed_fields(PODS, &old, &new),
            r#".metadata.finalizers=*->null .spec.priority=3 .status.phase="Pending"->"Running""#
        );
    }

    #[test]
    fn summary_has_no_secret() {
        let secrets = Resource::new("v1", "secrets");
        let charts = Resource::new("helm.cattle.io/v1", "helmcharts");
        let cases = [
            (secrets, json!({"data": {"name": "4711"}, "stringData": {"type": "4711"}})),
            (secrets, json!({"metadata": {"annotations": {"name": "4711"}}})),
            (secrets, json!([{"op": "add", "path": "/data", "value": {"name": "4711"}}])),
            (PODS, json!({"spec": {"containers": [{"args": ["4711"]}]}})),
            (PODS, json!({"status": {"message": "4711"}})),
            (charts, json!({"spec": {"set": {"pin": 4711, "name": "4711"}}})),
        ];

        for (resource, object) in cases {
            let added = changed_fields(resource, &Value::Null, &object);
            let removed = changed_fields(resource, &object, &json!({}));
            assert!(!added.contains("4711") && !removed.contains("4711"), "{added} {removed}");
        }
    }

    #[test]
    fn summary_is_one_line_of_limited_length() {
        let names = alloc::vec!["a\nb".repeat(1000); 1000];
        let object = json!({"metadata": {"a\nb": 1, "finalizers": names}});

        let summary = changed_fields(PODS, &Value::Null, &object);

        assert!(summary.len() < 10_000 && !summary.contains('\n'), "{summary}");
        assert!(summary.ends_with("and 961 more"));
    }
}
