//! The storage of kinds that are served as v1 and stored as beta, while only v1 is served.

use knarr_api_core::{Catalog, Features, KubernetesVersion};
use knarr_apiserver_core::{Method, canonical, needs_conversion};
use knarr_json_core::{Value, json};
use knarr_schema_core::Schema;

use crate::cluster::{Cluster, ScriptRequest};
use crate::timeline::timeline;

const V1: &str = "resource.k8s.io/v1";
const BETA: &str = "resource.k8s.io/v1beta2";
const RULES: &str = "/apis/resource.k8s.io/v1/devicetaintrules";
const KEY: &str = "/registry/devicetaintrules/r";

fn cluster() -> Cluster {
    Cluster::with_features(Features::of(KubernetesVersion::V1_37))
}

fn rule(api_version: &str) -> Value {
    json!({"apiVersion": api_version, "kind": "DeviceTaintRule", "metadata": {"name": "r"},
        "spec": {"deviceSelector": {"pool": "p"}, "taint": {"key": "k", "effect": "NoSchedule"}}})
}

fn stored(cluster: &Cluster, key: &str) -> Value {
    serde_json::from_slice(&cluster.snapshot().key(key).unwrap().value).unwrap()
}

#[test]
fn object_is_stored_as_beta_and_watched_and_recalled_as_v1() {
    let mut cluster = cluster();
    cluster.send(&ScriptRequest::new(Method::Get, &format!("{RULES}?watch=true")));
    cluster.create(&rule(V1));
    assert_eq!(stored(&cluster, KEY)["apiVersion"], BETA);

    let event: Value = serde_json::from_str(&cluster.events()).unwrap();
    assert_eq!(event["object"]["apiVersion"], V1);

    let query = "resource=devicetaintrules.resource.k8s.io&name=r";
    let timeline = timeline(&mut cluster, "admin system:masters", query);
    assert_eq!(timeline.entries[0].object.api_version, V1);
}

#[test]
fn every_storage_version_of_upstream_is_imported_as_beta() {
    let catalog = Catalog::storable();
    let schema = Schema::builtin();
    let mut cluster = cluster();

    for api_version in ["resource.k8s.io/v1alpha3", BETA, V1] {
        let json = knarr_schema_core::encode("DeviceTaintRule", api_version, &rule(api_version));
        assert_eq!(needs_conversion(&catalog, &json), api_version != BETA);

        let protobuf = schema.json_to_protobuf(&json).unwrap();
        for value in [json, protobuf] {
            cluster.put(KEY, canonical(&catalog, &schema, KEY, &value).unwrap().value);
            assert_eq!(stored(&cluster, KEY)["apiVersion"], BETA);

            let served = cluster.get(&format!("{RULES}/r"));
            assert_eq!(served["apiVersion"], V1);
            assert_eq!(served["spec"], rule(V1)["spec"]);
        }
    }
}

#[test]
fn beta_field_managers_survive_a_v1_write() {
    let mut cluster = cluster();
    let manager = json!({"manager": "old", "operation": "Apply", "apiVersion": BETA,
        "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:taint": {"f:key": {}}}}});
    let mut object = rule(BETA);
    object["metadata"]["managedFields"] = json!([manager]);
    cluster.put(KEY, knarr_schema_core::encode("DeviceTaintRule", BETA, &object).into());

    let mut sent = ScriptRequest::new(Method::Patch, &format!("{RULES}/r"));
    sent.content_type = "application/merge-patch+json".into();
    sent.body = json!({"metadata": {"labels": {"a": "b"}}}).to_string();
    assert_eq!(cluster.respond(&sent).code, 200);

    assert_eq!(stored(&cluster, KEY)["metadata"]["managedFields"][0]["manager"], "old");
}
