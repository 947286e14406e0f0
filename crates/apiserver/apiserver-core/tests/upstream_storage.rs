//! Reads what upstream's kube-apiserver stored, and compares the result with what it served.
//! `upstream_storage/generate` writes the fixtures.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use knarr_api_core::{Catalog, Features, KubernetesVersion};
use knarr_apiserver_core::{Method, Unreadable, canonical, needs_conversion};
use knarr_json_core::{Value, json};
use knarr_schema_core::Schema;

use crate::cluster::{Cluster, ScriptRequest};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

struct Fixture {
    key: String,
    version: String,
    stored: Bytes,
    served: Value,
}

impl Fixture {
    fn all() -> Vec<Self> {
        let parse = |line| {
            let record: Value = serde_json::from_str(line).unwrap();
            let text = |name: &str| record[name].as_str().unwrap().to_owned();
            let stored = BASE64_STANDARD.decode(text("stored")).unwrap().into();
            let mut served = without_revision(record["served"].clone());
            // Upstream 1.34 serves these kinds as v1beta1.
            if served["apiVersion"] == "admissionregistration.k8s.io/v1beta1" {
                served["apiVersion"] = "admissionregistration.k8s.io/v1".into();
            }
            Self { key: text("key"), version: text("version"), stored, served }
        };
        include_str!("upstream_storage/stored.jsonl").lines().map(parse).collect()
    }

    fn crds() -> impl Iterator<Item = Self> {
        Self::all().into_iter().filter(|it| it.text("/kind") == "CustomResourceDefinition")
    }

    fn text(&self, pointer: &str) -> &str {
        self.served.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    /// The fields of these kinds have moved since v1beta1.
    fn is_unsupported(&self) -> bool {
        self.version == "resource.k8s.io/v1beta1" && self.text("/kind") != "DeviceClass"
    }

    fn collection(&self, catalog: &Catalog) -> String {
        let version = self.text("/apiVersion");
        let Some(kind) = catalog.kind(version, self.text("/kind")) else { return WIDGETS.into() };
        let root = if kind.group.is_empty() { "api" } else { "apis" };
        match self.text("/metadata/namespace") {
            "" => format!("/{root}/{version}/{}", kind.plural),
            namespace => format!("/{root}/{version}/namespaces/{namespace}/{}", kind.plural),
        }
    }

    /// Asserts that a get and a list return what upstream returned.
    #[track_caller]
    fn assert_served(&self, cluster: &mut Cluster, catalog: &Catalog) {
        let collection = self.collection(catalog);
        let name = self.text("/metadata/name");
        let got = without_revision(cluster.get(&format!("{collection}/{name}")));
        assert_eq!(got.to_string(), self.served.to_string(), "{}", self.key);
        let list = cluster.get(&collection);
        let item = list["items"].as_array().unwrap().iter();
        let item = { item }.find(|item| item["metadata"]["name"] == name).unwrap();
        assert_eq!(item["spec"], self.served["spec"], "{}", self.key);
    }
}

fn without_revision(mut object: Value) -> Value {
    object["metadata"].as_object_mut().unwrap().remove("resourceVersion");
    object
}

fn send(cluster: &mut Cluster, method: Method, path: &str, body: &Value) -> String {
    let mut sent = ScriptRequest::new(method, path);
    if method == Method::Patch {
        sent.content_type = "application/merge-patch+json".into();
    }
    sent.body = body.to_string();
    cluster.send(&sent).lines().filter(|line| !line.starts_with("warning")).collect()
}

/// Stores every fixture, converted if `is_converted` says so, and reads it back.
fn assert_all_served(is_converted: fn(&Catalog, &[u8]) -> bool) {
    let catalog = Catalog::storable();
    let schema = Schema::builtin();
    let mut cluster = Cluster::with_features(Features::ALL.at(KubernetesVersion::DEFAULT));

    for fixture in Fixture::all().iter().filter(|it| !it.is_unsupported()) {
        let mut value = fixture.stored.clone();
        if is_converted(&catalog, &value) {
            let converted = canonical(&catalog, &schema, &fixture.key, &value);
            let converted = converted.unwrap_or_else(|error| panic!("{}: {error}", fixture.key));
            assert_eq!(converted.key, fixture.key);
            assert!(!needs_conversion(&catalog, &converted.value), "{}", fixture.key);
            value = converted.value;
        }

        cluster.put(&fixture.key, value);
        fixture.assert_served(&mut cluster, &catalog);
    }
}

#[test]
fn fixtures_cover_every_stored_kind() {
    let catalog = Catalog::storable();
    let fixtures = Fixture::all();
    let missing = catalog.kinds().filter(|kind| {
        kind.serves("watch") && !fixtures.iter().any(|it| it.key.starts_with(&kind.prefix()))
    });
    let mut missing = Vec::from_iter(missing.map(|kind| &kind.kind));
    missing.dedup();

    // Upstream 1.34 has these only as alpha, with other fields.
    assert_eq!(missing, ["PodCertificateRequest", "DeviceTaintRule", "StorageVersionMigration"]);
}

#[test]
fn imported_objects_are_served_as_upstream_serves_them() {
    assert_all_served(|_, _| true);
}

#[test]
fn objects_in_a_shared_etcd_are_served_as_upstream_serves_them() {
    assert_all_served(needs_conversion);
}

#[test]
fn crds_that_release_0_2_imported_unconverted_are_repaired_on_read() {
    let mut cluster = Cluster::new();
    let catalog = Catalog::storable();
    for crd in Fixture::crds() {
        let object = serde_json::from_slice(&crd.stored).unwrap();
        let imported = knarr_schema_core::encode(crd.text("/kind"), &crd.version, &object);
        cluster.put(&crd.key, imported.into());
        crd.assert_served(&mut cluster, &catalog);
    }

    let widget = |size: u8| {
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"},
            "spec": {"size": size}})
    };
    assert!(send(&mut cluster, Method::Post, WIDGETS, &widget(99)).starts_with("422"));
    assert!(send(&mut cluster, Method::Post, WIDGETS, &widget(2)).starts_with("201"));
    cluster.get(&format!("{WIDGETS}/w/status"));

    for crd in Fixture::crds() {
        let path = format!("{CRDS}/{}", crd.text("/metadata/name"));
        let label = json!({"metadata": {"labels": {"a": "b"}}});
        let answer = send(&mut cluster, Method::Patch, &path, &label);
        assert!(answer.starts_with("200"), "{answer}");

        let written = cluster.get(&path);
        assert_eq!(written["spec"], crd.served["spec"]);
        assert_eq!(written["metadata"]["generation"], 1);
    }
}

#[test]
fn unknown_storage_versions_are_not_imported() {
    let catalog = Catalog::storable();
    let schema = Schema::builtin();
    let is_refused = |key: &str, value: &[u8]| {
        needs_conversion(&catalog, value)
            && matches!(canonical(&catalog, &schema, key, value), Err(Unreadable::Kind(..)))
    };

    for fixture in Fixture::all().iter().filter(|it| it.is_unsupported()) {
        assert!(is_refused(&fixture.key, &fixture.stored), "{}", fixture.key);
    }

    for (key, version, kind) in [
        ("apiextensions.k8s.io/customresourcedefinitions/a", "v2", "CustomResourceDefinition"),
        ("apiregistration.k8s.io/apiservices/a", "v2", "APIService"),
        ("ingress/default/a", "v1beta1", "Ingress"),
    ] {
        let group = &catalog.kinds().find(|it| it.kind == kind).unwrap().group;
        let object = json!({"apiVersion": format!("{group}/{version}"), "kind": kind,
            "metadata": {"name": "a", "namespace": "default"}});
        assert!(is_refused(&format!("/registry/{key}"), object.to_string().as_bytes()), "{key}");
    }
}

#[test]
fn stored_object_in_an_unknown_version_is_neither_served_nor_overwritten() {
    let mut cluster = Cluster::new();
    let crd = Fixture::crds().next().unwrap();
    let stored = String::from_utf8_lossy(&crd.stored).replacen("k8s.io/v1beta1", "k8s.io/v2", 1);
    cluster.put(&crd.key, stored.into());
    let path = format!("{CRDS}/{}", crd.text("/metadata/name"));
    for (method, path) in [(Method::Get, CRDS), (Method::Get, &path), (Method::Patch, &path)] {
        let answer = send(&mut cluster, method, path, &json!({}));
        assert!(answer.starts_with("500") && answer.contains("k8s.io/v2"), "{answer}");
    }
    assert!(send(&mut cluster, Method::Get, WIDGETS, &Value::Null).starts_with("404"));
}
