//! Properties of created patches, checked with the server's own code for applying them.

use knarr_json_core::{Value, json};
use knarr_kubectl_core::patch::{
    Conflicts, DiffError, MergeRules, apply_patch, merge_three_way, merge_two_way,
    strategic_three_way, strategic_two_way, with_last_applied,
};
use knarr_random_core::Random;
use knarr_schema_core::{Schema, merge_patch};
use knarr_test_runner::seeds;

fn pod(random: &mut Random) -> Value {
    let mut containers = Vec::new();
    for name in random.sample(&["a", "b", "c"]) {
        let mut container = json!({"name": name});
        for field in random.sample(&["image", "workingDir"]) {
            container[field] = random.pick(&["x", "y"]).into();
        }
        let names = random.sample(&["A", "B", "C"]).into_iter();
        container["env"] =
            names.map(|it| json!({"name": it, "value": random.pick(&["1", "2"])})).collect();
        containers.push(container);
    }

    let labels = random.sample(&["k", "l"]).into_iter().map(|key| (key.to_owned(), json!("v")));
    let metadata = json!({"labels": labels.collect::<knarr_json_core::Map>()});
    let spec = json!({"containers": containers});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}

/// Every leaf, by a path that names list elements by their `name`.
fn leaves(path: String, value: &Value) -> Vec<(String, Value)> {
    match value {
        Value::Object(fields) => {
            fields.iter().flat_map(|(key, it)| leaves(format!("{path}/{key}"), it)).collect()
        }
        Value::Array(items) => {
            items.iter().flat_map(|it| leaves(format!("{path}/{}", it["name"]), it)).collect()
        }
        leaf => vec![(path, leaf.clone())],
    }
}

#[test]
fn two_way_patch_turns_the_old_object_into_the_new_one() {
    let schema = Schema::builtin();
    let id = schema.kind_type("", "v1", "Pod").unwrap();
    seeds::for_each(500, |seed| {
        let mut random = Random(seed);
        let mut old = pod(&mut random);
        let new = pod(&mut random);

        let rules = MergeRules::builtin(&schema, &old).unwrap();
        assert_eq!(strategic_two_way(rules, &old, &old), Ok(json!({})));
        let patch = strategic_two_way(rules, &old, &new).unwrap();
        assert_eq!(schema.strategic_merge(id, old.clone(), patch).as_ref(), Ok(&new));

        let patch = merge_two_way(&old, &new);
        merge_patch(&mut old, patch).unwrap();
        assert_eq!(old, new);
    });
}

#[test]
fn three_way_patch_removes_only_previously_applied_fields() {
    let schema = Schema::builtin();
    let id = schema.kind_type("", "v1", "Pod").unwrap();
    seeds::for_each(500, |seed| {
        let mut random = Random(seed);
        let applied = pod(&mut random);
        let wanted = pod(&mut random);

        // Others have added to the applied object.
        let mut live = applied.clone();
        live["metadata"]["labels"]["other"] = "v".into();
        live["spec"]["containers"].as_array_mut().unwrap().push(json!({"name": "injected"}));

        let old = leaves(String::new(), &applied);
        let live_leaves = leaves(String::new(), &live);
        let mut expected = leaves(String::new(), &wanted);
        expected.extend(live_leaves.into_iter().filter(|leaf| !old.contains(leaf)));

        let rules = MergeRules::builtin(&schema, &live).unwrap();
        let patch = strategic_three_way(rules, [&applied, &wanted, &live], Conflicts::Overwrite);
        let patched = schema.strategic_merge(id, live.clone(), patch.unwrap()).unwrap();
        let mut actual = leaves(String::new(), &patched);
        for list in [&mut actual, &mut expected] {
            list.sort_by(|a, b| a.0.cmp(&b.0));
        }
        assert_eq!(actual, expected);

        let patch = merge_three_way(&applied, &wanted, &live);
        merge_patch(&mut live, patch).unwrap();
        assert_eq!(
            (&live["spec"], &live["metadata"]["labels"]["other"]),
            (&wanted["spec"], &json!("v"))
        );
        assert_eq!(merge_three_way(&wanted, &wanted, &live), json!({}));
    });
}

#[test]
fn only_a_field_changed_on_both_sides_conflicts() {
    let schema = Schema::builtin();
    let pod = |image: &str, dir: &str| {
        let container = json!({"name": "a", "image": image, "workingDir": dir});
        json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [container]}})
    };
    let applied = pod("1", "/");
    let wanted = pod("2", "/");
    let rules = MergeRules::builtin(&schema, &applied).unwrap();
    let patch =
        |live: Value| strategic_three_way(rules, [&applied, &wanted, &live], Conflicts::Refuse);
    assert!(patch(pod("1", "/")).is_ok());
    assert!(matches!(patch(pod("1", "/other")), Err(DiffError::Conflict { .. })));
}

#[test]
fn merge_keys_come_from_openapi_if_strategic_patch_is_accepted() {
    let gvk = json!({"group": "example.org", "version": "v1", "kind": "Boat"});
    let crew = json!({
        "x-kubernetes-patch-merge-key": "id", "x-kubernetes-patch-strategy": "merge", "items": {},
    });
    let mut document = json!({
        "paths": {"/boats/{name}": {"patch": {"x-kubernetes-group-version-kind": gvk}}},
        "components": {"schemas": {
            "Boat": {
                "x-kubernetes-group-version-kind": [gvk],
                "properties": {"spec": {"allOf": [{"$ref": "#/components/schemas/Spec"}]}},
            },
            "Spec": {"properties": {"crew": crew}},
        }},
    });

    let version = "example.org/v1";
    let boat = |crew: Value| json!({"apiVersion": version, "kind": "Boat", "spec": {"crew": crew}});
    let old = boat(json!([{"id": 1}]));
    let new = boat(json!([]));
    assert!(MergeRules::from_openapi(&document, &old).is_none());

    document["paths"]["/boats/{name}"]["patch"]["requestBody"] =
        json!({"content": {"application/strategic-merge-patch+json": {}}});
    let patch = strategic_two_way(MergeRules::from_openapi(&document, &old).unwrap(), &old, &new);
    assert_eq!(patch, Ok(json!({"spec": {"crew": [{"id": 1, "$patch": "delete"}]}})));
}

/// With quadratic time this takes many minutes.
#[test]
fn apply_takes_linear_time_in_the_length_of_lists() {
    const COUNT: usize = 30_000;
    let pod = |numbers: std::ops::Range<usize>, field: &str| {
        let names = numbers.rev().map(|number| format!("V{number}"));
        let env: Value = names.clone().map(|name| json!({"name": name, field: "x"})).collect();
        let metadata = json!({"finalizers": names.collect::<Value>()});
        let spec = json!({"containers": [{"name": "a", "env": env}]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    };

    let old = pod(0..COUNT, "value");
    let new = pod(COUNT / 2..COUNT * 3 / 2, "other");
    let schema = Schema::builtin();
    let rules = MergeRules::builtin(&schema, &old).unwrap();

    let patch = strategic_three_way(rules, [&old, &new, &old], Conflicts::Refuse).unwrap();
    let merged = schema.strategic_merge(schema.kind_type("", "v1", "Pod").unwrap(), old, patch);
    assert!(merged == Ok(new));
}

#[test]
fn annotation_without_a_value_is_applied_as_empty() {
    let manifest = json!({"metadata": {"annotations": {"note": null}}});
    let live = with_last_applied(&manifest);
    assert_eq!(live["metadata"]["annotations"]["note"], "");
    let patch = apply_patch(None, &with_last_applied(&manifest), &live, Conflicts::Overwrite);
    assert!(patch.unwrap().is_empty());
}
