//! Finds NetworkPolicies that admit the replaced ingress controller, but not the gateway.

use alloc::format;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use knarr_network_api_core::network_policy::{NetworkPolicy, Peer, Rule};
use serde::Deserialize;

use super::{Effect, PredictionSettings, Problem, is, text};

/// The usual Pods of a controller: its class, its namespace, and the name of its Helm release.
const CONTROLLERS: [(&str, &str, &str); 4] = [
    ("traefik", "kube-system", "traefik-kube-system"),
    ("traefik", "kube-system", "traefik"),
    ("traefik", "traefik", "traefik-traefik"),
    ("nginx", "ingress-nginx", "ingress-nginx"),
];

struct Pod {
    namespace: &'static str,
    namespace_labels: Value,
    labels: Value,
}

impl Pod {
    fn new(namespace: &'static str, labels: Value, objects: &[&Value]) -> Self {
        let mut namespaces = objects.iter().filter(|it| is(it, "", "Namespace"));
        let found = namespaces.find(|it| it["metadata"]["name"] == namespace);
        let namespace_labels = found.map(|it| it["metadata"]["labels"].clone());
        let usual = || json!({"kubernetes.io/metadata.name": namespace});
        Self { namespace, namespace_labels: namespace_labels.unwrap_or_else(usual), labels }
    }

    fn is_admitted(&self, object: &Value, policy: &NetworkPolicy) -> bool {
        let selects = |peer: &Peer| {
            let Peer::Pods(peers) = peer else { return false };
            let is_local = text(object, "/metadata/namespace") == self.namespace;
            let namespaces = peers.namespaces.as_ref();
            namespaces.map_or(is_local, |selector| selector.matches(&self.namespace_labels))
                && peers.pods.matches(&self.labels)
        };
        let admits = |rule: &Rule| *rule == Rule::default() || rule.peers.iter().any(selects);
        policy.ingress.iter().flatten().any(admits)
    }
}

pub(super) fn problems<C>(objects: &[&Value], settings: &PredictionSettings<C>) -> Vec<Problem> {
    let mut policies = Vec::new();
    for &object in objects {
        if is(object, "networking.k8s.io", "NetworkPolicy")
            && let Ok(policy) = NetworkPolicy::deserialize(object)
        {
            policies.push((object, policy));
        }
    }

    let gateway = Pod::new("kube-system", json!({"k8s-app": "knarr-gateway"}), objects);
    // Policies add up, so any policy that covers the same Pods may admit the gateway.
    let admits_gateway = |object: &Value, policy: &NetworkPolicy| {
        policies.iter().any(|(other_object, other)| {
            let is_same_namespace =
                other_object["metadata"]["namespace"] == object["metadata"]["namespace"];
            let covers_pods =
                other.pods.as_ref().is_some_and(|it| it.is_empty() || other.pods == policy.pods);
            is_same_namespace && covers_pods && gateway.is_admitted(other_object, other)
        })
    };

    let mut problems = Vec::new();
    for (class, namespace, release) in CONTROLLERS.into_iter().filter(|it| settings.serves(it.0)) {
        let name = if class == "nginx" { "ingress-nginx" } else { class };
        let labels = json!({"app": name, "app.kubernetes.io/name": name,
            "app.kubernetes.io/part-of": name, "app.kubernetes.io/instance": release,
            "app.kubernetes.io/component": "controller"});
        let controller = Pod::new(namespace, labels, objects);

        let message = format!(
            "it admits the Pods of {name}, but not the gateway, so Ingresses to its Pods answer \
             502; add a peer for Pods in kube-system with the label k8s-app: knarr-gateway"
        );
        for (object, policy) in &policies {
            if controller.is_admitted(object, policy) && !admits_gateway(object, policy) {
                problems.push(Problem::new(object, Effect::NotServed, &*message));
            }
        }
    }
    problems
}
