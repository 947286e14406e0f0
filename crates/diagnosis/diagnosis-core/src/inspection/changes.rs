//! Finds configuration and images that changed after a container started.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;

use super::Inspection;
use crate::finding::{abbreviated_list, quoted};
use crate::object::{containers, pairs};
use crate::{CONFIG_MAPS, Code, Finding, Object, SECRETS, items, text};

/// The age up to which an edit is reported if the program may have seen it, or not need it.
const UNCERTAIN_MINUTES: i64 = 60;

pub(super) fn check(inspection: &Inspection<'_>) -> Vec<Finding> {
    let started = text(inspection.container.status, "/state/running/startedAt").parse();
    let Ok(started) = started else { return Vec::new() };
    let mut findings = Vec::from_iter(image(inspection));
    findings.extend(changed_variables(inspection, started));
    findings.extend(changed_mount(inspection, started));
    findings.into_iter().map(|cause| cause.suspicion().remedy(restart(inspection.pod))).collect()
}

/// The sources of environment variables that changed after `started`.
fn changed_variables(inspection: &Inspection<'_>, started: Timestamp) -> Vec<Finding> {
    let keys = || inspection.environment.variables.iter().filter_map(|variable| variable.key);
    let effect = "environment variables are set only at the start";

    let mut findings = Vec::new();
    let mut seen = BTreeSet::new();
    for object in keys().map(|key| key.object) {
        let is_used =
            |name: &str| keys().any(|key| key.name == name && key.object.tree == object.tree);
        if seen.insert(object.id()) {
            findings.extend(changed(inspection, object, started, is_used, effect));
        }
    }
    findings
}

/// The first mounted ConfigMap or Secret whose change the program may have missed.
fn changed_mount(inspection: &Inspection<'_>, started: Timestamp) -> Option<Finding> {
    inspection.environment.mounts.iter().find_map(|mount| {
        let object = mount.source?;
        let sub_path = text(mount.spec, "/subPath");
        let effect = match sub_path {
            "" if object.kind == "secret" || has_reloader(inspection) => return None,
            "" if !inspection.cluster.is_recent(object.edited(), UNCERTAIN_MINUTES) => return None,
            "" => "the mounted files are updated, but many programs read them only at the start",
            _ => "a file that is mounted with subPath is never updated",
        };

        let is_renamed = items(&mount.volume[mount.kind()], "/items").next().is_some();
        let is_used = |key: &str| sub_path.is_empty() || is_renamed || key == sub_path;
        changed(inspection, object, started, is_used, effect)
    })
}

fn has_reloader(it: &Inspection<'_>) -> bool {
    containers(it.pod.at("/spec")).any(|container| text(container, "/name").contains("reload"))
}

fn restart(pod: &Object<'_>) -> alloc::string::String {
    let kind = text(pod.controller(), "/kind");
    let name = text(pod.controller(), "/name");
    let hash = format!("-{}", text(pod.labels(), "/pod-template-hash"));
    let (kind, name) = match (kind, name.strip_suffix(&hash)) {
        ("ReplicaSet", Some(name)) => ("deployment", name),
        ("StatefulSet", _) => ("statefulset", name),
        ("DaemonSet", _) => ("daemonset", name),
        _ => return "recreate the Pod".into(),
    };
    format!("kubectl rollout restart {}{}", quoted(&format!("{kind}/{name}")), pod.namespace_flag())
}

fn image(it: &Inspection<'_>) -> Option<Finding> {
    it.facts.image_replaced.then(|| {
        let image = text(it.container.spec, "/image");
        Finding::new(
            Code::ImageReplaced,
            format!("it runs an older image than the one that {image} now names on its node"),
        )
    })
}

/// A ConfigMap or Secret in which a used key changed after `started`.
fn changed(
    inspection: &Inspection<'_>,
    object: Object<'_>,
    started: Timestamp,
    is_used: impl Fn(&str) -> bool,
    effect: &str,
) -> Option<Finding> {
    let resource = if object.kind == "secret" { SECRETS } else { CONFIG_MAPS };
    let edited = object.edited();
    let change: String = match inspection.cluster.at_start(resource, &object, started) {
        Ok(None) => return None,
        Ok(Some(old)) => {
            let differs = |(key, value): &(&str, &str)| is_used(key) && old["data"][key] != *value;
            let keys =
                abbreviated_list(pairs(object.at("/data")).filter(differs).map(|(key, _)| key));
            if keys.is_empty() {
                return None;
            }
            format!("had its key {keys} changed")
        }
        // Without the old version, only a recent edit counts: it may have been of its labels only.
        Err(_) if inspection.cluster.is_recent(edited, UNCERTAIN_MINUTES) => "was edited".into(),
        Err(_) => return None,
    };

    let message = format!("{change} at {edited}, after the container started: {effect}");
    Some(object.finding(Code::ConfigurationChanged, &message))
}
