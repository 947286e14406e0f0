//! Finds stored objects that this version treats differently, or that an earlier one has damaged.

use std::path::Path;

use knarr_api_core::json::text;
use knarr_backup::history;
use knarr_ingress_annotations_core as ingress_annotations;
use knarr_json_core::Value;
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_process::fatal::Fatal;
use knarr_schema_core::{content_fields, is_bare_schema};
use knarr_store::Past;
use knarr_store::mvcc::KeyRange;
use knarr_upgrade_core::defaults::internal_service;

use super::field_managers::{lost_managers, scalable_resources};

const CRDS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// Why an object needs attention before an upgrade.
type Check = fn(&Value, &ReservedPorts) -> Option<String>;

/// Key prefix, kind and check.
const CHECKS: [(&str, &str, Check); 9] = [
    ("/registry/ingress/", "ingress", |it, _| ingress_annotations::refusal(it)),
    ("/registry/ingress/", "ingress", |it, _| source_list(it)),
    ("/registry/ingress/", "ingress", |it, _| applied_annotations(it)),
    ("/registry/services/specs/", "service", reserved_port),
    ("/registry/services/specs/", "service", |it, _| {
        knarr_network_api_core::source_ranges::problem(it)
    }),
    ("/registry/gateway.networking.k8s.io/gateways/", "gateway", reserved_listener),
    ("/registry/pods/", "pod", |pod, ports| ports.host_port_problems(&pod["spec"]).next()),
    ("/registry/namespaces/", "namespace", |it, _| lost_finalizer(it)),
    (CRDS, "crd", |it, _| lost_schema(it)),
];

/// The ports of the API servers and kubelets, which every release has stored, and those that
/// servers have published.
fn reserved_ports(past: &Past) -> Result<ReservedPorts, Fatal> {
    let published = objects(past, "/registry/services/specs/kube-system/reserved-ports")?;
    let mut ports = ReservedPorts::of_service(published.first().unwrap_or(&Value::Null));
    let number = |port: &Value| port.as_u64()?.try_into().ok();

    for service in objects(past, "/registry/services/specs/default/kubernetes")? {
        // The prefix also matches longer names.
        let is_api_server = service["metadata"]["name"] == "kubernetes";
        let port =
            if is_api_server { number(&service["spec"]["ports"][0]["targetPort"]) } else { None };
        ports.add("TCP", port.unwrap_or(0), "api-server");
    }

    for node in objects(past, "/registry/minions/")? {
        let port = number(&node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"]);
        ports.add_kubelet(port.unwrap_or(0));
    }
    Ok(ports)
}

/// The objects under a key prefix that are not encrypted.
pub(super) fn objects(past: &Past, prefix: &'static str) -> Result<Vec<Value>, Fatal> {
    let stored = past.state(&KeyRange::prefix(prefix), past.newest())?.kvs;
    Ok(stored.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok()).collect())
}

/// One warning for each affected object in the store of a data directory, which may be in use.
pub(crate) fn warnings(data: &Path) -> Result<Vec<String>, Fatal> {
    let past = history::past(data)?;
    let mut warnings = Vec::new();
    let classes = objects(&past, "/registry/ingressclasses/")?;
    let ports = reserved_ports(&past)?;
    let is_foreign = |ingress: &Value| {
        let name = ingress_annotations::effective_class(ingress, &classes);
        classes.iter().any(|class| {
            class["metadata"]["name"] == name && !ingress_annotations::is_served(class)
        })
    };

    for (prefix, kind, check) in CHECKS {
        warnings.extend(check_each(&past, prefix, kind, |object| match kind {
            "ingress" if is_foreign(object) => None,
            _ => check(object, &ports),
        })?);
    }

    let nodes = objects(&past, "/registry/minions/")?;
    for service in objects(&past, "/registry/services/specs/")? {
        let namespace = text(&service, "/metadata/namespace");
        let name = text(&service, "/metadata/name");
        let problem = internal_service(&service, &nodes);
        warnings.extend(problem.map(|problem| format!("service {namespace}/{name}: {problem}")));
    }

    let crds = objects(&past, CRDS)?;
    for crd in crds.iter().filter(|crd| has_bare_schema(crd)) {
        warnings.extend(pruning_warnings(&past, crd)?);
    }
    for (prefix, resource) in scalable_resources(&crds) {
        let check = |object: &Value| lost_managers(&resource, object);
        warnings.extend(check_each(&past, &prefix, &resource, check)?);
    }
    Ok(warnings)
}

/// The warnings of one check, for the objects under a key prefix.
fn check_each(
    past: &Past,
    prefix: &str,
    kind: &str,
    check: impl Fn(&Value) -> Option<String>,
) -> Result<Vec<String>, Fatal> {
    let mut warnings = Vec::new();
    for stored in past.state(&KeyRange::prefix(prefix.to_owned()), past.newest())?.kvs {
        let problem = match serde_json::from_slice(&stored.value) {
            Ok(object) => check(&object),
            Err(_) => Some("not checked: it is encrypted".to_owned()),
        };
        let name = String::from_utf8_lossy(&stored.key[prefix.len()..]);
        warnings.extend(problem.map(|problem| format!("{kind} {name}: {problem}")));
    }
    Ok(warnings)
}

fn has_bare_schema(crd: &Value) -> bool {
    let spec = &crd["spec"];
    let versions = spec["versions"].as_array().into_iter().flatten();
    // Upstream stores a schema that all versions share in `validation`.
    let mut schemas = versions.map(|version| &version["schema"]).chain([&spec["validation"]]);

    spec["preserveUnknownFields"] != true
        && schemas.any(|schema| is_bare_schema(&schema["openAPIV3Schema"]))
}

/// A warning for each object that has fields which its CRD's bare schema prunes.
fn pruning_warnings(past: &Past, crd: &Value) -> Result<Vec<String>, Fatal> {
    let group = crd["spec"]["group"].as_str().unwrap_or_default();
    let plural = crd["spec"]["names"]["plural"].as_str().unwrap_or_default();
    let prefix = format!("/registry/{group}/{plural}/");

    let mut warnings = Vec::new();
    for stored in past.state(&KeyRange::prefix(prefix.clone()), past.newest())?.kvs {
        let problem = match serde_json::from_slice(&stored.value) {
            Ok(object) => pruned_fields(&object),
            Err(_) => Some("not checked for fields to be pruned: it is encrypted".to_owned()),
        };
        let name = String::from_utf8_lossy(&stored.key[prefix.len()..]);
        warnings.extend(problem.map(|problem| format!("{plural}.{group} {name}: {problem}")));
    }
    Ok(warnings)
}

fn pruned_fields(object: &Value) -> Option<String> {
    let names: Vec<&str> = content_fields(object).map(|(name, _)| name.as_str()).collect();
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "a write will prune {}: set x-kubernetes-preserve-unknown-fields in each schema of its \
         CRD that has no properties",
        names.join(", ")
    ))
}

/// Warns of a Service on a reserved port: the packet rules of a node that is not upgraded would
/// keep a restarted member from reaching its peers.
fn reserved_port(service: &Value, reserved: &ReservedPorts) -> Option<String> {
    let spec = &service["spec"];
    let is_exposed = spec["type"] == "LoadBalancer" || spec["externalIPs"].is_array();
    let refusal = spec["ports"].as_array().filter(|_| is_exposed)?.iter().find_map(|port| {
        let number = port["port"].as_u64()?.try_into().ok()?;
        reserved.refusal(port["protocol"].as_str()?, number)
    })?;
    Some(format!("{refusal}; if it has a node's address, change its port before the upgrade"))
}

fn reserved_listener(gateway: &Value, reserved: &ReservedPorts) -> Option<String> {
    gateway["spec"]["listeners"].as_array()?.iter().find_map(|listener| {
        let protocol = if listener["protocol"] == "UDP" { "UDP" } else { "TCP" };
        reserved.refusal(protocol, listener["port"].as_u64()?.try_into().ok()?)
    })
}

fn source_list(ingress: &Value) -> Option<String> {
    let review = ingress_annotations::Review::of(ingress);
    let is_filtered = !review.is_refused() && !review.sources.is_open();
    is_filtered.then(|| "clients outside its source lists will get 403".to_owned())
}

fn applied_annotations(ingress: &Value) -> Option<String> {
    let review = ingress_annotations::Review::of(ingress);
    let applies = !review.is_refused() && !review.applied.is_empty();
    applies.then(|| format!("these annotations will take effect: {}", review.applied.join(", ")))
}

fn lost_finalizer(namespace: &Value) -> Option<String> {
    let is_lost = namespace["spec"]["finalizers"].is_null()
        && namespace["metadata"]["deletionTimestamp"].is_null();
    is_lost.then(|| "it has no finalizer: deleting it leaves its contents behind".to_owned())
}

/// Release 0.2.0 dropped these fields at the first write of a CRD that upstream had stored. Only a
/// CRD that was created through v1beta1, with `preserveUnknownFields`, may lack a schema.
fn lost_schema(crd: &Value) -> Option<String> {
    let spec = &crd["spec"];
    let lacks_schema = spec["preserveUnknownFields"] != true
        && spec["versions"].as_array()?.iter().any(|version| version["schema"].is_null());
    let lacks_webhook =
        spec["conversion"]["strategy"] == "Webhook" && spec["conversion"]["webhook"].is_null();
    let lost = match () {
        () if crd["apiVersion"] != "apiextensions.k8s.io/v1" => return None,
        () if lacks_schema => "schema, subresources and printer columns",
        () if lacks_webhook => "conversion webhook",
        () => return None,
    };
    Some(format!("it has lost its {lost}: apply its manifest again after the upgrade"))
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn crds_that_lost_their_schema_or_webhook_are_named() {
        let warning = |version: &str, spec: Value| {
            let api_version = format!("apiextensions.k8s.io/{version}");
            lost_schema(&json!({"apiVersion": api_version, "spec": spec}))
        };
        let bare = json!([{"name": "v1"}]);
        let whole = json!([{"name": "v1", "schema": {}}]);
        assert!(warning("v1", json!({"versions": bare})).unwrap().contains("lost its schema"));
        let spec = json!({"versions": whole, "conversion": {"strategy": "Webhook"}});
        assert!(warning("v1", spec).unwrap().contains("conversion webhook"));
        assert_eq!(warning("v1", json!({"versions": whole})), None);
        assert_eq!(warning("v1", json!({"versions": bare, "preserveUnknownFields": true})), None);
        assert_eq!(warning("v1beta1", json!({"versions": bare, "validation": {}})), None);
    }

    #[test]
    fn fields_that_a_bare_schema_will_prune_are_named() {
        let is_bare = |schema: Value| {
            let version = json!({"schema": {"openAPIV3Schema": schema}});
            has_bare_schema(&json!({"spec": {"versions": [version]}}))
        };
        assert!(is_bare(json!({"type": "object"})));
        assert!(!is_bare(json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})));
        assert!(!is_bare(json!({"type": "object", "properties": {"spec": {}}})));

        let mut object = json!({"apiVersion": "example.org/v1", "kind": "Box", "metadata": {}});
        assert_eq!(pruned_fields(&object), None);
        object["spec"] = json!({"size": 1});
        assert!(pruned_fields(&object).unwrap().starts_with("a write will prune spec:"));
    }
}
