//! Builds the allocation result (`status.allocation`).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Map, Value, json};

use crate::allocator::ClaimData;
use crate::claim::DeviceConfig;
use crate::device::{Node, NodeSelection};
use crate::search::ChosenDevice;

/// The allocation of a claim.
pub(crate) fn allocation(
    claim: &ClaimData<'_>,
    chosen: &[ChosenDevice<'_>],
    node: &Node<'_>,
    share_id: &mut dyn FnMut() -> String,
) -> Value {
    let results: Vec<Value> = chosen.iter().map(|device| result(claim, device, share_id)).collect();
    let config = config(claim, chosen);

    let mut allocation = json!({"devices": {}});
    for (field, list) in [("results", results), ("config", config)] {
        if !list.is_empty() {
            allocation["devices"][field] = list.into();
        }
    }
    if let Some(selector) = node_selector(chosen, node) {
        allocation["nodeSelector"] = selector;
    }
    allocation
}

fn result(
    claim: &ClaimData<'_>,
    chosen: &ChosenDevice<'_>,
    share_id: &mut dyn FnMut() -> String,
) -> Value {
    let request = claim.requests[chosen.request][chosen.alternative].request;
    let device = chosen.candidate.device;
    let mut result = json!({"request": request.name, "driver": &*device.id.pool.driver,
        "pool": &*device.id.pool.pool, "device": &*device.id.device});

    if request.admin_access {
        result["adminAccess"] = true.into();
    }
    if !request.tolerations.is_empty() {
        result["tolerations"] = json!(request.tolerations);
    }
    for (field, conditions) in [
        ("bindingConditions", &device.fields.binding_conditions),
        ("bindingFailureConditions", &device.fields.binding_failure_conditions),
    ] {
        if !conditions.is_empty() {
            result[field] = json!(conditions);
        }
    }

    if let Some(consumed) = &chosen.consumed {
        result["shareID"] = share_id().into();
        let amounts = consumed.iter().map(|(name, amount)| (name.to_string(), amount.to_string()));
        let amounts: Map = amounts.map(|(name, text)| (name, text.into())).collect();
        if !amounts.is_empty() {
            result["consumedCapacity"] = amounts.into();
        }
    }
    result
}

fn configuration(source: &str, requests: &[impl AsRef<str>], config: &DeviceConfig) -> Value {
    let mut entry = json!({"source": source, "opaque": config.opaque});
    if !requests.is_empty() {
        entry["requests"] = requests.iter().map(|name| name.as_ref().to_owned()).collect();
    }
    entry
}

/// The drivers' configuration: first that of the classes, each once for all its requests, and then
/// the claim's.
fn config(claim: &ClaimData<'_>, chosen: &[ChosenDevice<'_>]) -> Vec<Value> {
    let mut classes: Vec<(&[DeviceConfig], Vec<&str>)> = Vec::new();
    let mut class_indexes: BTreeMap<&str, usize> = BTreeMap::new();
    let mut request_names = Vec::new();

    for (index, alternatives) in claim.requests.iter().enumerate() {
        let of_request = chosen.iter().find(|chosen| chosen.request == index);
        let alternative = of_request.map_or(0, |chosen| chosen.alternative);
        let data = &alternatives[alternative];
        let alternative_name = &*data.request.name;

        let class_index = *class_indexes.entry(&data.class.name).or_insert(classes.len());
        if class_index == classes.len() {
            classes.push((&data.class.config, Vec::new()));
        }
        let (_, class_requests) = &mut classes[class_index];
        class_requests.push(alternative_name);

        let request_name = &*claim.claim.devices.requests[index].name;
        request_names.push((request_name, alternative_name));
    }

    let mut configurations = Vec::new();
    for (configs, requests) in &classes {
        for config in *configs {
            configurations.push(configuration("FromClass", requests, config));
        }
    }

    for config in &claim.claim.devices.config {
        for _ in 0..config_repetitions(config, &request_names) {
            configurations.push(configuration("FromClaim", &config.requests, config));
        }
    }
    configurations
}

/// As upstream, a claim's configuration is repeated once for each request that it names.
/// `request_names` pairs each request's name with that of its chosen alternative.
fn config_repetitions(config: &DeviceConfig, request_names: &[(&str, &str)]) -> usize {
    if config.requests.is_empty() {
        return 1;
    }

    let is_named = |name: &str| config.requests.iter().any(|it| **it == *name);
    request_names.iter().filter(|(request, chosen)| is_named(request) || is_named(chosen)).count()
}

/// The selector of the nodes that can access all the devices; `None` means all nodes.
fn node_selector(chosen: &[ChosenDevice<'_>], node: &Node<'_>) -> Option<Value> {
    let mut term = json!({});
    for chosen in chosen {
        let device = chosen.candidate.device;
        let slice = chosen.candidate.slice;
        let nodes = match &slice.nodes {
            NodeSelection::PerDevice => &device.nodes,
            nodes => nodes,
        };

        let is_local = matches!(nodes, NodeSelection::Name(_)) || device.fields.binds_to_node;
        if is_local {
            let field = json!({"key": "metadata.name", "operator": "In", "values": [node.name]});
            return Some(json!({"nodeSelectorTerms": [{"matchFields": [field]}]}));
        }

        if let NodeSelection::Selector(selector) = nodes {
            let first = &selector.tree["nodeSelectorTerms"][0];
            for field in ["matchFields", "matchExpressions"] {
                add_new(&mut term, first, field);
            }
        }
    }

    (term != json!({})).then(|| json!({"nodeSelectorTerms": [term]}))
}

/// Adds the requirements that a term lacks.
fn add_new(term: &mut Value, from: &Value, field: &str) {
    for requirement in from[field].as_array().into_iter().flatten() {
        let mut there = term[field].as_array().into_iter().flatten();
        if !there.any(|other| is_same(other, requirement)) {
            match &mut term[field] {
                Value::Array(list) => list.push(requirement.clone()),
                none => *none = json!([requirement]),
            }
        }
    }
}

fn is_same(one: &Value, other: &Value) -> bool {
    let values = |requirement: &Value| {
        let values = requirement["values"].as_array().into_iter().flatten();
        let mut values: Vec<String> = values.map(Value::to_string).collect();
        values.sort_unstable();
        values.dedup();
        values
    };
    one["key"] == other["key"]
        && one["operator"] == other["operator"]
        && values(one) == values(other)
}
