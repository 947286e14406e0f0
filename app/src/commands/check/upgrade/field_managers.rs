//! Finds objects whose field managers were erased when release 0.4.0 or earlier scaled them.

use knarr_api_core::json::{items, text};
use knarr_json_core::{Value, json};

/// The key prefixes and resources of the built-in kinds that can be scaled.
const BUILT_IN: [(&str, &str); 4] = [
    ("/registry/deployments/", "deployment"),
    ("/registry/statefulsets/", "statefulset"),
    ("/registry/replicasets/", "replicaset"),
    ("/registry/controllers/", "replicationcontroller"),
];

/// The key prefix and the name for kubectl of each resource with a `scale` subresource.
pub(super) fn scalable_resources(crds: &[Value]) -> Vec<(String, String)> {
    let is_scalable = |crd: &&Value| {
        // Upstream stores subresources that all versions share in the spec.
        let mut parts = items(crd, "/spec/versions").chain([&crd["spec"]]);
        parts.any(|part| part["subresources"]["scale"].is_object())
    };
    let custom = crds.iter().filter(is_scalable).map(|crd| {
        let group = text(crd, "/spec/group");
        let plural = text(crd, "/spec/names/plural");
        (format!("/registry/{group}/{plural}/"), format!("{plural}.{group}"))
    });

    let built_in = BUILT_IN.map(|(prefix, resource)| (prefix.to_owned(), resource.to_owned()));
    built_in.into_iter().chain(custom).collect()
}

/// The warning for an object without field managers, or one that was applied in that state.
pub(super) fn lost_managers(resource: &str, object: &Value) -> Option<String> {
    let entries = Vec::from_iter(items(object, "/metadata/managedFields"));
    // An apply to the Scale alone leaves such an entry upstream too.
    let owns_all = |entry: &&Value| {
        entry["manager"] == "before-first-apply" && entry["subresource"] != "scale"
    };
    if !entries.is_empty() && !entries.iter().any(owns_all) {
        return None;
    }

    // Any manager keeps the next apply from giving all fields to `before-first-apply`.
    let placeholder = json!({"manager": "repair", "operation": "Update", "fieldsType": "FieldsV1",
        "apiVersion": object["apiVersion"].clone(), "fieldsV1": {"f:status": {}}});
    let patch = json!({"metadata": {"managedFields": [placeholder]}});
    let name = text(object, "/metadata/name");
    let namespace = match text(object, "/metadata/namespace") {
        "" => String::new(),
        namespace => format!(" -n {namespace}"),
    };

    Some(format!(
        "it has lost its field managers, so Helm 4 and server-side apply may report conflicts; \
         after the upgrade, run `kubectl patch {resource} {name}{namespace} --type merge -p \
         '{patch}'`, and apply its current manifest again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_that_lost_their_managers_are_named() {
        let is_named = |entries: Value| {
            lost_managers("deployment", &json!({"metadata": {"managedFields": entries}})).is_some()
        };
        let helm = json!({"manager": "helm"});

        assert!(is_named(Value::Null));
        assert!(is_named(json!([helm.clone(), {"manager": "before-first-apply"}])));
        assert!(!is_named(
            json!([helm, {"manager": "before-first-apply", "subresource": "scale"}])
        ));
    }

    #[test]
    fn custom_resources_count_if_they_can_be_scaled() {
        let crd = |plural: &str, mut spec: Value| {
            spec["group"] = "example.com".into();
            spec["names"] = json!({"plural": plural});
            json!({"spec": spec})
        };
        let scale = || json!({"subresources": {"scale": {}}});
        let crds = [
            crd("boxes", json!({"versions": [{"subresources": {"status": {}}}]})),
            crd("flocks", json!({"versions": [{}, scale()]})),
            crd("pools", scale()),
        ];

        let custom = scalable_resources(&crds).split_off(BUILT_IN.len());
        let names = Vec::from_iter(custom.iter().map(|(_, name)| name.as_str()));
        assert_eq!(names, ["flocks.example.com", "pools.example.com"]);
        assert_eq!(custom[0].0, "/registry/example.com/flocks/");
    }
}
