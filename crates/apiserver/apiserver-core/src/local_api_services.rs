//! Local APIServices: one for each group version that the API server serves itself.
//!
//! They are informational; routing and discovery do not read them. There is none for
//! `metrics.k8s.io`, because a metrics server has to be able to install its own.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Kind, Method};
use knarr_apiserver_context_core::Context;
use knarr_apiserver_context_core::object::{text, tree};
use knarr_json_core::{Value, json};

use crate::aggregation::API_SERVICES;

const PATH: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
/// The auto-management label: `onstart` for a built-in group version, `true` for a CRD's.
const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
const CUSTOM_PRIORITIES: (u16, u16) = (1000, 100);
/// Upstream's group and version priorities.
const PRIORITIES: &[(&str, (u16, u16))] = &[
    ("v1.", (18_000, 1)),
    ("v1.apps", (17_800, 15)),
    ("v1.events.k8s.io", (17_750, 15)),
    ("v1.authentication.k8s.io", (17_700, 15)),
    ("v1.authorization.k8s.io", (17_600, 15)),
    ("v1.autoscaling", (17_500, 15)),
    ("v2.autoscaling", (17_500, 30)),
    ("v1.batch", (17_400, 15)),
    ("v1.certificates.k8s.io", (17_300, 15)),
    ("v1.networking.k8s.io", (17_200, 15)),
    ("v1.policy", (17_100, 15)),
    ("v1.rbac.authorization.k8s.io", (17_000, 15)),
    ("v1.storage.k8s.io", (16_800, 15)),
    ("v1.admissionregistration.k8s.io", (16_700, 15)),
    ("v1.apiextensions.k8s.io", (16_700, 15)),
    ("v1.scheduling.k8s.io", (16_600, 15)),
    ("v1.coordination.k8s.io", (16_500, 15)),
    ("v1.node.k8s.io", (16_300, 15)),
    ("v1.discovery.k8s.io", (16_200, 15)),
    ("v1.resource.k8s.io", (16_200, 21)),
    ("v1.flowcontrol.apiserver.k8s.io", (16_100, 21)),
    ("v1.storagemigration.k8s.io", (15_800, 15)),
];

/// The requests that create missing local APIServices and delete those of removed CRDs, as method,
/// path and body. APIServices of users are never changed.
pub fn local_api_service_writes(ctx: &Context) -> Vec<(Method, String, Value)> {
    let Some(kind) = ctx.catalog().preferred(API_SERVICES) else { return Vec::new() };
    let named = ctx.catalog().kinds().map(|it| (format!("{}.{}", it.version, it.group), &**it));
    let mut missing: BTreeMap<String, &Kind> = named.collect();

    let mut writes = Vec::new();
    let prefix = kind.prefix();
    for stored in ctx.snapshot.prefix(&prefix) {
        let name = String::from_utf8_lossy(&stored.key[prefix.len()..]);
        if missing.remove(&*name).is_some() {
            continue;
        }

        let object = tree(&stored.value).unwrap_or_default();
        if object["metadata"]["labels"][AUTOMANAGED] == "true"
            && object["spec"]["service"].is_null()
        {
            let version = format!("{}", stored.mod_revision.0);
            let preconditions =
                json!({"uid": text(&object, "/metadata/uid"), "resourceVersion": version});
            let options = json!({"preconditions": preconditions});
            writes.push((Method::Delete, format!("{PATH}/{name}"), options));
        }
    }

    let objects = missing.iter().filter_map(|(name, kind)| api_service(name, kind));
    writes.extend(objects.map(|object| (Method::Post, PATH.into(), object)));
    writes
}

fn api_service(name: &str, kind: &Kind) -> Option<Value> {
    let (managed, (group, version)) = match PRIORITIES.iter().find(|it| it.0 == name) {
        Some((_, priorities)) => ("onstart", *priorities),
        None if kind.custom => ("true", CUSTOM_PRIORITIES),
        None => return None,
    };

    Some(json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": name, "labels": {AUTOMANAGED: managed}},
        "spec": {"group": kind.group, "version": kind.version,
            "groupPriorityMinimum": group, "versionPriority": version}}))
}
