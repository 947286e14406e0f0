//! `kubectl expose`: a Service with the selector and the ports of another object.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::{elements, items};
use knarr_json_core::{Value, json};

use super::{Generator, object};
use crate::syntax::{int_or_string, labels, port};
use crate::tree::{group_kind, name, pod_spec_path, qualified};
use crate::{Error, Result};

impl Generator<'_> {
    /// The Service for a Pod, Service, ReplicationController, Deployment or ReplicaSet.
    pub fn expose(&self, source: &Value) -> Result<Value> {
        let flags = self.flags;
        match group_kind(source) {
            ("", "Pod" | "Service" | "ReplicationController") => {}
            ("apps", "Deployment" | "ReplicaSet") => {}
            (group, kind) => {
                return Err(format!("cannot expose a {}", qualified(kind, group)).into());
            }
        }

        let selector = match flags.text("selector") {
            "" => selector_of(source).map_err(|error| {
                format!("couldn't retrieve selectors via --selector flag or introspection: {error}")
            })?,
            spec => labels(spec)?,
        };
        let ports = self.exposed_ports(source)?;
        Error::when(is_empty(&selector), "selector must be specified")?;

        let service_labels = match flags.text("labels") {
            "" => source["metadata"]["labels"].clone(),
            spec => labels(spec)?,
        };
        let affinity = flags.text("session-affinity");
        let problem = format!("unknown session affinity: {affinity}");
        Error::when(!matches!(affinity, "" | "None" | "ClientIP"), &problem)?;

        let is_load_balancer = flags.text("type") == "LoadBalancer";
        let spec = json!({
            "selector": selector, "ports": ports, "type": flags.text("type"),
            "externalIPs": flags.has("external-ip").then(|| [flags.text("external-ip")]),
            "loadBalancerIP": is_load_balancer.then(|| flags.text("load-balancer-ip")),
            "sessionAffinity": affinity, "clusterIP": flags.text("cluster-ip"),
        });

        let default_name: String = name(source).chars().take(63).collect();
        let name = if flags.has("name") { flags.text("name") } else { &default_name };
        let fields = json!({"metadata": {"labels": service_labels}, "spec": spec});
        self.finish(self.apply_overrides(object("v1", "Service", name, fields))?)
    }

    fn exposed_ports(&self, source: &Value) -> Result<Vec<Value>> {
        let flags = self.flags;
        let declared = declared_ports(source);
        let numbers = self.port_numbers(&declared)?;

        let mut ports = Vec::new();
        for (position, number) in (1..).zip(&numbers) {
            let matching = declared.iter().filter(|(port, _)| port == number);
            let mut protocols: Vec<&str> = matching.map(|(_, protocol)| *protocol).collect();
            if flags.has("protocol") {
                protocols = alloc::vec![flags.text("protocol")];
            } else if protocols.is_empty() {
                protocols.push("TCP");
            }
            let target = match flags.text("target-port") {
                "" => Value::from(*number),
                target => int_or_string(target),
            };

            for protocol in &protocols {
                let name = match (numbers.len(), protocols.len()) {
                    (1, 1) => String::new(),
                    (_, 1) => format!("port-{position}"),
                    _ => format!("port-{position}-{}", protocol.to_lowercase()),
                };
                ports.push(json!({
                    "name": name, "port": number, "protocol": protocol, "targetPort": target,
                }));
            }
        }
        Ok(ports)
    }

    /// The numbers in `--port`, or else the distinct ones that the source declares.
    fn port_numbers(&self, declared: &[(i64, &str)]) -> Result<Vec<i64>> {
        let flags = self.flags;
        let mut numbers: Vec<i64> = Vec::new();
        if flags.has("port") {
            for text in flags.text("port").split(',') {
                numbers.push(port(text)?.into());
            }
        } else {
            for (number, _) in declared {
                if !numbers.contains(number) {
                    numbers.push(*number);
                }
            }
        }

        let problem = "couldn't find port via --port flag or introspection";
        Error::when(numbers.is_empty() && flags.text("cluster-ip") != "None", problem)?;
        Ok(numbers)
    }
}

fn is_empty(labels: &Value) -> bool {
    labels.as_object().is_none_or(|labels| labels.is_empty())
}

fn selector_of(source: &Value) -> core::result::Result<Value, String> {
    let kind = group_kind(source).1;
    let selector = &source["spec"]["selector"];
    let labels = match kind {
        "Pod" => &source["metadata"]["labels"],
        "Service" | "ReplicationController" => selector,
        _ => &selector["matchLabels"],
    };

    let expressions = elements(&selector["matchExpressions"]).map(format_expression);
    let expressions = expressions.collect::<Vec<_>>().join(" ");

    Err(match (kind, is_empty(labels)) {
        ("Pod", true) => "the pod has no labels and cannot be exposed".to_string(),
        ("Service", true) => "the service has no pod selector set".to_string(),
        ("Deployment" | "ReplicaSet", true) => {
            format!("invalid {}: no selectors, therefore cannot be exposed", kind.to_lowercase())
        }
        _ if expressions.is_empty() => return Ok(labels.clone()),
        _ => format!(
            "couldn't convert expressions - \"[{expressions}]\" to map-based selector format"
        ),
    })
}

/// A selector requirement, formatted as a Go struct.
fn format_expression(expression: &Value) -> String {
    let key = expression["key"].as_str().unwrap_or_default();
    let operator = expression["operator"].as_str().unwrap_or_default();
    let values: Vec<_> = elements(&expression["values"]).filter_map(Value::as_str).collect();
    format!("{{Key:{key} Operator:{operator} Values:[{}]}}", values.join(" "))
}

/// The numbers and protocols of a Service's or its containers' ports.
fn declared_ports(source: &Value) -> Vec<(i64, &str)> {
    let (ports, field): (Vec<&Value>, _) = match pod_spec_path(source) {
        Ok(path) => {
            let containers = items(source, &format!("{path}/containers"));
            (containers.flat_map(|container| items(container, "/ports")).collect(), "containerPort")
        }
        Err(_) => (items(source, "/spec/ports").collect(), "port"),
    };
    let declared = ports.into_iter();
    declared
        .filter_map(|it| Some((it[field].as_i64()?, it["protocol"].as_str().unwrap_or("TCP"))))
        .collect()
}
