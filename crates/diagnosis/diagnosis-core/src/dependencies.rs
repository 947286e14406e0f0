//! Checks the objects that a Pod spec refers to.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Resource;
use knarr_json_core::Value;

use crate::node::RUNTIME_CLASSES;
use crate::object::{containers, pairs};
use crate::references::{alternatives, dangling};
use crate::{
    CLAIMS, CONFIG_MAPS, Code, Finding, SECRETS, SERVICE_ACCOUNTS, Snapshot, items, quantities,
    text,
};

const PRIORITY_CLASSES: Resource = Resource::new("scheduling.k8s.io/v1", "priorityclasses");

/// A use of a ConfigMap or Secret.
struct Source<'a> {
    /// The part of the spec that uses it.
    user: String,
    resource: Resource,
    /// The selector, with the name and the keys.
    reference: &'a Value,
}

impl<'a> Source<'a> {
    fn name(&self) -> &'a str {
        self.reference.get("name").unwrap_or(&self.reference["secretName"]).as_str().unwrap_or("")
    }

    fn check(&self, namespace: &str, cluster: &Snapshot) -> Vec<Finding> {
        let Some(object) = cluster.find(self.resource, namespace, self.name()) else {
            return Vec::from_iter(dangling(
                &self.user,
                self.resource,
                namespace,
                self.name(),
                cluster,
            ));
        };

        let entries = pairs(object.at("/data")).chain(pairs(object.at("/binaryData")));
        let keys: Vec<&str> = entries.map(|(key, _)| key).collect();
        let mut findings = Vec::new();
        // A volume names its keys in `items`; a variable's reference has one `key` itself.
        for selector in items(self.reference, "/items").chain([self.reference]) {
            let Some(key) = selector["key"].as_str() else { continue };
            if keys.contains(&key) {
                continue;
            }

            let message =
                format!("{} needs the key {key:?}, which {} lacks", self.user, object.id());
            let finding = Finding::new(Code::KeyNotFound, message)
                .about(object.reference())
                .because(alternatives(key, &keys, "its keys are"))
                .remedy(format!("correct the key, or add it to {}", object.id()));
            findings.push(finding);
        }
        findings
    }
}

/// The ConfigMaps and Secrets in the volumes and environment of a Pod spec.
fn sources(spec: &Value) -> Vec<Source<'_>> {
    let mut sources = Vec::new();
    let mut add = |user: String, tree, [config_map, secret]: [&str; 2]| {
        for (resource, pointer) in [(CONFIG_MAPS, config_map), (SECRETS, secret)] {
            if let Some(reference) = Value::pointer(tree, pointer) {
                sources.push(Source { user: user.clone(), resource, reference });
            }
        }
    };

    for volume in items(spec, "/volumes") {
        for source in items(volume, "/projected/sources").chain([volume]) {
            add(format!("volume {:?}", text(volume, "/name")), source, ["/configMap", "/secret"]);
        }
    }

    for container in containers(spec) {
        let name = text(container, "/name");
        for source in items(container, "/envFrom") {
            add(format!("container {name}: envFrom"), source, ["/configMapRef", "/secretRef"]);
        }
        for variable in items(container, "/env") {
            let user = format!("container {name}: env {}", text(variable, "/name"));
            add(user, variable, ["/valueFrom/configMapKeyRef", "/valueFrom/secretKeyRef"]);
        }
    }

    sources
}

/// The resource and name of each ConfigMap and Secret.
pub(crate) fn source_names(spec: &Value) -> Vec<(Resource, &str)> {
    sources(spec).iter().map(|it| (it.resource, it.name())).collect()
}

/// The names of the Secrets whose values the containers can read.
pub(crate) fn secret_names(spec: &Value) -> BTreeSet<&str> {
    sources(spec).iter().filter(|it| it.resource == SECRETS).map(Source::name).collect()
}

/// The missing ConfigMaps, Secrets and keys that containers need to start.
pub(crate) fn of_containers(spec: &Value, namespace: &str, cluster: &Snapshot) -> Vec<Finding> {
    let required = sources(spec).into_iter().filter(|it| it.reference["optional"] != true);
    required.flat_map(|source| source.check(namespace, cluster)).collect()
}

/// The missing ConfigMaps, Secrets and keys that containers start without.
pub(crate) fn optional(spec: &Value, namespace: &str, cluster: &Snapshot) -> Vec<Finding> {
    let optional = sources(spec).into_iter().filter(|it| it.reference["optional"] == true);
    let found = optional.flat_map(|source| source.check(namespace, cluster));
    found
        .map(|it| Finding { text: format!("{}; the reference is optional", it.text), ..it })
        .collect()
}

/// The missing objects for which the API server rejects a Pod.
pub(crate) fn of_admission(spec: &Value, namespace: &str, cluster: &Snapshot) -> Vec<Finding> {
    let fields = [
        ("serviceAccountName", SERVICE_ACCOUNTS, namespace),
        ("priorityClassName", PRIORITY_CLASSES, ""),
        ("runtimeClassName", RUNTIME_CLASSES, ""),
    ];
    let check = |(field, resource, namespace): (&str, Resource, &str)| {
        dangling(field, resource, namespace, spec[field].as_str()?, cluster)
    };
    fields.into_iter().filter_map(check).collect()
}

/// Everything that would keep a Pod of this spec from starting.
pub(crate) fn of_template(spec: &Value, namespace: &str, cluster: &Snapshot) -> Vec<Finding> {
    let claims = items(spec, "/volumes").filter_map(|volume| {
        let user = format!("volume {:?}", text(volume, "/name"));
        dangling(
            &user,
            CLAIMS,
            namespace,
            text(volume, "/persistentVolumeClaim/claimName"),
            cluster,
        )
    });

    let mut findings = quantities::of_pod(spec);
    findings.extend(of_admission(spec, namespace, cluster));
    findings.extend(of_containers(spec, namespace, cluster));
    findings.extend(claims);
    findings
}
