//! Compares the operations in the OpenAPI documents with upstream v1.36's. Generated clients take
//! their function names and response types from them.

use std::collections::BTreeSet;

use knarr_api_core::KubernetesVersion;
use knarr_apiserver_core::{Views, openapi_document};
use knarr_schema_core::{Schema, openapi_v2};

/// One operation per line: `operationId method path response-type`.
const UPSTREAM: &str = include_str!("operations.txt");
const GROUPS: [&str; 4] =
    ["/api/v1/", "/apis/apps/v1/", "/apis/autoscaling/v2/", "/apis/policy/v1/"];

#[test]
fn openapi_operations_match_upstream() {
    let views = Views::new(Schema::of_version(KubernetesVersion::DEFAULT));
    let document = openapi_document(&views, "openapi/v2").unwrap();
    let document = openapi_v2(document);

    let mut ours = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let of_group = GROUPS.iter().any(|group| path.starts_with(group));
        for (method, operation) in item.as_object().unwrap().iter().filter(|_| of_group) {
            let Some(id) = operation["operationId"].as_str() else { continue };
            let answer = &operation["responses"]["200"]["schema"];
            let answer = answer["$ref"].as_str().or(answer["type"].as_str()).unwrap_or_default();
            let answer = answer.rsplit('.').next().unwrap_or_default();
            ours.insert(format!("{id} {method} {path} {answer}"));
        }
    }

    let upstream: BTreeSet<String> = UPSTREAM.lines().map(String::from).collect();
    let missing: Vec<&String> = upstream.difference(&ours).collect();
    let extra: Vec<&String> = ours.difference(&upstream).collect();
    assert!(missing.is_empty() && extra.is_empty(), "missing: {missing:#?}\nmore: {extra:#?}");
}
