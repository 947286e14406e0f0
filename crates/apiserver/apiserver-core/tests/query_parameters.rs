//! No value of a query parameter causes a panic or a 500.

use std::collections::BTreeSet;

use knarr_api_core::KubernetesVersion;
use knarr_apiserver_core::{Body, Method, Views, openapi_document};
use knarr_json_core::{Value, json};
use knarr_schema_core::Schema;
use knarr_test_runner::seeds;

use crate::cluster::{Cluster, ScriptRequest, scattered};

const POD: &str = "/api/v1/namespaces/default/pods/p";
const PODS: &str = "/api/v1/namespaces/default/pods";
/// Parameters of streams and of kubectl, which the OpenAPI document does not list.
const UNLISTED: &str = "command container follow includeObject limitBytes ports previous \
    sinceSeconds sinceTime stderr stdin stdout stream tailLines timeout timestamps tty uid";
const VALUES: &str = "0 1 -1 true 2147483647 2147483648 -2147483649 4294967296 \
    9223372036854775807 9223372036854775808 -9223372036854775808 18446744073709551615 \
    18446744073709551616 253402300800 1e400 0x10 1.5 NaN %2B1 %00 %FF %E2%82%AC 2562047h48m \
    9223372036854775807h -1ns 9999-12-31T23:59:59Z Exact NotOlderThan a%3E9223372036854775808";

/// The names of the query parameters in an OpenAPI document.
fn collect_parameters<'a>(value: &'a Value, names: &mut BTreeSet<&'a str>) {
    names.extend(value["name"].as_str().filter(|_| value["in"] == "query"));
    let fields = value.as_object().into_iter().flat_map(|fields| fields.values());
    let children = fields.chain(value.as_array().into_iter().flatten());
    children.for_each(|child| collect_parameters(child, names));
}

fn core_document() -> Value {
    let views = Views::new(Schema::of_version(KubernetesVersion::DEFAULT));
    openapi_document(&views, "openapi/v3/api/v1").unwrap()
}

fn targets() -> Vec<(Method, String)> {
    let streams = ["log", "exec", "attach", "portforward", "proxy"];
    let streams = streams.map(|name| (Method::Get, format!("{POD}/{name}?")));
    let others = [
        (Method::Get, format!("{PODS}?")),
        (Method::Get, format!("{PODS}?watch=true&")),
        (Method::Get, format!("{POD}?")),
        (Method::Post, format!("{PODS}?")),
        (Method::Put, format!("{POD}?")),
        (Method::Patch, format!("{POD}?")),
        (Method::Delete, format!("{POD}?")),
        (Method::Delete, format!("{PODS}?")),
    ];
    streams.into_iter().chain(others).collect()
}

fn check(cluster: &mut Cluster, (method, target): &(Method, String), query: &str) {
    let pod = json!({"metadata": {"name": "p"},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}});
    let mut sent = ScriptRequest::new(*method, &format!("{target}{query}"));
    if matches!(method, Method::Post | Method::Put | Method::Patch) {
        sent.body = pod.to_string();
    }
    if *method == Method::Patch {
        sent.content_type = "application/merge-patch+json".into();
    }

    let response = cluster.respond(&sent);
    assert_ne!(response.code, 500, "{method:?} {}", sent.target);
    if let Body::Watch(spec) = &response.body {
        // The server adds the timeout to the current time, which must not overflow.
        assert!(spec.timeout.unwrap_or(0) <= u64::from(u32::MAX), "{}", sent.target);
    }

    if *method == Method::Delete && response.code < 300 || query.is_empty() {
        cluster
            .respond(&ScriptRequest::new(Method::Delete, &format!("{POD}?gracePeriodSeconds=0")));
        cluster.respond(&ScriptRequest {
            body: pod.to_string(),
            ..ScriptRequest::new(Method::Post, PODS)
        });
    }
}

#[test]
fn arbitrary_query_parameter_values_are_handled() {
    let mut cluster = Cluster::new();
    cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
        "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.5"}]}}));
    let targets = targets();
    let document = core_document();
    check(&mut cluster, &targets[0], "");

    let mut names: BTreeSet<&str> = UNLISTED.split_whitespace().collect();
    collect_parameters(&document, &mut names);
    assert!(names.contains("timeoutSeconds") && names.contains("gracePeriodSeconds"));
    let pairs = names.iter().flat_map(|name| VALUES.split(' ').map(move |v| format!("{name}={v}")));
    let pairs: Vec<String> = pairs.collect();

    for target in &targets {
        pairs.iter().for_each(|pair| check(&mut cluster, target, pair));
    }

    seeds::for_each(3000, |seed| {
        let random = scattered(seed).to_le_bytes();
        let pick =
            |index: usize| usize::from(u16::from_le_bytes([random[index], random[index + 1]]));
        let query = [2, 4, 6].map(|index| pairs[pick(index) % pairs.len()].as_str()).join("&");
        check(&mut cluster, &targets[pick(0) % targets.len()], &query);
    });
}

#[test]
fn metric_labels_name_only_served_and_authorized_resources() {
    let mut cluster = Cluster::new();
    for (user, path, expected) in [
        ("admin system:masters", PODS.to_owned(), "LIST,,v1,pods,,namespace,"),
        ("admin system:masters", format!("{POD}/status"), "GET,,v1,pods,status,resource,"),
        ("admin system:masters", format!("{POD}/invented"), "GET,,,,,resource,"),
        ("-", PODS.to_owned(), "LIST,,,,,,"),
    ] {
        let response = cluster.respond(&ScriptRequest {
            user: user.into(),
            ..ScriptRequest::new(Method::Get, &path)
        });
        assert_eq!(response.labels.values()[1..].join(","), expected);
    }
}
