//! The schema of each Kubernetes version, and the one that has all versions.

use knarr_api_core::KubernetesVersion::{self, V1_36, V1_37};
use knarr_api_core::{Catalog, Feature, Features};
use knarr_json_core::{Value, json};
use knarr_schema_core::{ListKind, Schema, Shape, TypeId, strict_error};

use crate::grow::SCHEMA;

fn type_id(schema: &Schema, name: &str) -> TypeId {
    schema.type_id(&format!("io.k8s.api.{name}")).expect(name)
}

fn normalized(schema: &Schema, name: &str, mut tree: Value) -> Value {
    schema.normalize(type_id(schema, name), &mut tree);
    tree
}

/// A shape without the ids of one schema.
fn shape_name(schema: &Schema, shape: &Shape) -> String {
    match shape {
        Shape::List(element) => format!("[]{}", shape_name(schema, element)),
        Shape::Map(element) => format!("{{}}{}", shape_name(schema, element)),
        Shape::Ref(id)
        | Shape::SchemaOrArray(id)
        | Shape::SchemaOrBool(id)
        | Shape::SchemaOrStrings(id) => schema.get(*id).name.clone(),
        scalar => format!("{scalar:?}"),
    }
}

#[test]
fn every_kind_that_a_version_can_serve_has_a_type() {
    for version in KubernetesVersion::ALL {
        let schema = Schema::of_version(version);
        for kind in Catalog::enabled(Features::ALL.at(version)).kinds() {
            let id = schema.kind_type(&kind.group, &kind.version, &kind.kind);
            assert_eq!(id.map(|id| &schema.get(id).name), Some(&kind.type_name), "{version}");
        }
    }

    let old = Schema::of_version(V1_36);
    assert_eq!(old.kind_type("certificates.k8s.io", "v1", "ClusterTrustBundle"), None);
}

#[test]
fn field_of_a_later_version_is_unknown() {
    let info = json!({"runningInUserNamespace": true});
    let decode = |schema: &Schema| {
        schema.decode_value(type_id(schema, "core.v1.NodeSystemInfo"), &info).unwrap()
    };

    let old = decode(&Schema::of_version(V1_36));
    assert_eq!(old.tree, json!({}));
    assert!(strict_error(&old.issues).ends_with(r#"unknown field "runningInUserNamespace""#));

    for schema in [&Schema::of_version(V1_37), &SCHEMA] {
        let decoded = decode(schema);
        assert_eq!((&decoded.tree, decoded.issues.len()), (&info, 0));
    }
}

#[test]
fn alpha_fields_of_1_37_are_dropped_without_an_issue() {
    let schema = Schema::of_version(V1_37);
    for (name, object) in [
        ("authentication.v1.TokenRequestSpec", json!({"attestations": {"a": ["b"]}})),
        ("core.v1.VolumeMount", json!({"bindMountOptions": ["noexec"]})),
        ("resource.v1.DeviceCounterConsumption", json!({"compatibilityGroups": ["a"]})),
        ("resource.v1.ExactDeviceRequest", json!({"derivedAttributes": [{"name": "a/b"}]})),
    ] {
        let decoded = schema.decode_value(type_id(&schema, name), &object).unwrap();
        assert_eq!((decoded.tree, decoded.issues.len()), (json!({}), 0), "{name}");
    }
}

#[test]
fn attributes_of_a_field_are_those_of_the_version() {
    let attributes = |schema: &Schema| {
        let field = |name, field| schema.get(type_id(schema, name)).field(field).unwrap();
        let claims = field("core.v1.PodStatus", "nodeAllocatableResourceClaimStatuses");
        (field("apps.v1.Deployment", "spec").is_required(), claims.list().clone())
    };

    let latest = (true, ListKind::Map(vec!["resourceClaimName".into()]));
    assert_eq!(attributes(&Schema::of_version(V1_36)), (false, ListKind::Atomic));
    assert_eq!(attributes(&Schema::of_version(V1_37)), latest);
    assert_eq!(attributes(&SCHEMA), latest);
}

#[test]
fn builtin_schema_encodes_every_field_of_every_version_alike() {
    for version in KubernetesVersion::ALL {
        let schema = Schema::of_version(version);
        for def in schema.type_ids().map(|id| schema.get(id)) {
            let builtin = SCHEMA.get(SCHEMA.type_id(&def.name).expect(&def.name));
            for field in &def.fields {
                let name = format!("{}.{} in {version}", def.name, field.name);
                let other = builtin.field(&field.name).expect(&name);

                assert_eq!(other.proto, field.proto, "{name}");
                assert_eq!(shape_name(&SCHEMA, &other.shape), shape_name(&schema, &field.shape));
            }
        }
    }
}

#[test]
fn builtin_schema_neither_adds_nor_removes_a_field_that_only_some_versions_have() {
    const CSI_NODE: &str = "storage.v1.CSINode";
    let id = type_id(&SCHEMA, CSI_NODE);

    for (version, status) in [(V1_36, None), (V1_37, Some(json!({})))] {
        let stored = normalized(&Schema::of_version(version), CSI_NODE, json!({}));
        assert_eq!(stored.get("status"), status.as_ref());

        let read = SCHEMA.decode_protobuf(id, &SCHEMA.encode_protobuf(id, &stored)).unwrap();
        assert_eq!(normalized(&SCHEMA, CSI_NODE, read), stored, "{version}");
    }
}

#[test]
fn changed_type_is_one_type_in_the_schema_of_all_versions() {
    let table = "package p\ntype A until=1.36\ntype A atomic since=1.37\n b 1 B !\ntype B\n";
    let schema = Schema::parse(table);
    let id = schema.type_id("p.A").unwrap();

    let mut tree = json!({});
    schema.normalize(id, &mut tree);
    assert!(schema.get(id).atomic);
    assert_eq!(tree, json!({"b": {}}));
    assert_eq!(schema.get(schema.type_id("p.B").unwrap()).name, "p.B");
}

#[test]
fn object_that_another_version_completed_is_walked_again() {
    const CONDITION: &str = "autoscaling.v2.HorizontalPodAutoscalerCondition";
    let [old, new] = [V1_36, V1_37].map(Schema::of_version);
    assert_eq!(type_id(&old, CONDITION), type_id(&new, CONDITION));

    let mut tree = json!({"observedGeneration": 1});
    new.complete(type_id(&new, CONDITION), &mut tree);

    assert_eq!(normalized(&old, CONDITION, tree).get("observedGeneration"), None);
}

#[test]
fn pod_level_resources_are_not_defaulted_early_with_the_fix() {
    let requests = |features| {
        let schema = Schema::enabled(features);
        let mut pod = json!({"spec": {"resources": {"limits": {"cpu": "1"}}}});
        schema.default(type_id(&schema, "core.v1.Pod"), &mut pod);
        pod["spec"]["resources"]["requests"].take()
    };

    let without_fix = Features::of(V1_37).with(Feature::PodLevelResourcesFixDefaulting, false);
    assert_eq!(requests(Features::of(V1_36)), json!({"cpu": "1"}));
    assert_eq!(requests(without_fix), json!({"cpu": "1"}));
    assert_eq!(requests(Features::of(V1_37)), Value::Null);
}
