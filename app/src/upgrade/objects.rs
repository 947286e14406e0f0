//! Stored objects that this version treats differently from release 0.1.

use std::path::Path;

use knarr_api::ingress_annotations;
use knarr_api::reserved_ports::ReservedPorts;
use knarr_store::mvcc::KeyRange;
use serde_json::Value;

use crate::history;
use crate::process::Fatal;

/// Why an object needs attention before an upgrade.
type Check = fn(&Value) -> Option<String>;

/// Key prefix, kind and check.
const CHECKS: [(&str, &str, Check); 5] = [
    ("/registry/ingress/", "ingress", ingress_annotations::refusal),
    ("/registry/ingress/", "ingress", source_list),
    ("/registry/services/specs/", "service", reserved_port),
    ("/registry/services/specs/", "service", knarr_api::source_ranges::problem),
    ("/registry/namespaces/", "namespace", lost_finalizer),
];

/// One warning for each affected object in the store of a data directory, which may be in use.
pub(super) fn warnings(data: &Path) -> Result<Vec<String>, Fatal> {
    let (past, mut warnings) = (history::past(data)?, Vec::new());
    let classes = past.state(&KeyRange::prefix("/registry/ingressclasses/"), past.newest())?.kvs;
    let classes = classes.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok());
    let classes: Vec<Value> = classes.collect();
    let is_foreign = |ingress: &Value| {
        classes.iter().any(|class| {
            class["metadata"]["name"] == ingress_annotations::class(ingress)
                && class["spec"]["controller"] != knarr_api::names::GATEWAY_CONTROLLER
        })
    };
    for (prefix, kind, check) in CHECKS {
        for stored in past.state(&KeyRange::prefix(prefix), past.newest())?.kvs {
            let why = match serde_json::from_slice(&stored.value) {
                Ok(ingress) if kind == "ingress" && is_foreign(&ingress) => None,
                Ok(object) => check(&object),
                Err(_) => Some("not checked: it is encrypted".to_owned()),
            };
            let name = String::from_utf8_lossy(&stored.key[prefix.len()..]);
            warnings.extend(why.map(|why| format!("{kind} {name}: {why}")));
        }
    }
    Ok(warnings)
}

/// A restarted member cannot reach its peers past the packet rules of a node that is not upgraded.
fn reserved_port(service: &Value) -> Option<String> {
    let spec = &service["spec"];
    let is_exposed = spec["type"] == "LoadBalancer" || spec["externalIPs"].is_array();
    let refusal = spec["ports"].as_array().filter(|_| is_exposed)?.iter().find_map(|port| {
        let number = port["port"].as_u64()?.try_into().ok()?;
        ReservedPorts::default().refusal(port["protocol"].as_str()?, number)
    })?;
    Some(format!("{refusal}; if it has a node's address, change its port before the upgrade"))
}

fn source_list(ingress: &Value) -> Option<String> {
    let review = ingress_annotations::Review::of(ingress);
    let is_filtered = !review.is_refused() && !review.sources.is_open();
    is_filtered.then(|| "clients outside its source lists will get 403".to_owned())
}

fn lost_finalizer(namespace: &Value) -> Option<String> {
    let is_lost = namespace["spec"]["finalizers"].is_null()
        && namespace["metadata"]["deletionTimestamp"].is_null();
    is_lost.then(|| "it has no finalizer: deleting it leaves its contents behind".to_owned())
}
