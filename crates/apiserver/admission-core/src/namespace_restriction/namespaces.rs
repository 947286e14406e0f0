//! The settings of a Namespace that allow its users to reach beyond it, and the changes that loosen
//! them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_apiserver_context_core::config::Config;
use knarr_apiserver_context_core::pod_security::{Level, LevelVersion, Policy};
use knarr_json_core::Value;
use knarr_views_core::Namespace;

use super::Violation;
use super::grants::GRANTS;
use super::pods::BASELINE;

pub(super) const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

/// The labels and annotations of a Namespace that allow its users to reach beyond it, each as
/// `KEY=VALUE`.
pub fn settings(namespace: &Value) -> Vec<String> {
    let is_privileged = Namespace(namespace).metadata().labels()[ENFORCE] == "privileged";
    let label = is_privileged.then(|| format!("{ENFORCE}=privileged"));

    let grants = GRANTS.iter().filter_map(|grant| {
        let entries = Vec::from_iter(grant.entries(namespace));
        (!entries.is_empty()).then(|| format!("{}={}", grant.annotation, entries.join(",")))
    });
    label.into_iter().chain(grants).collect()
}

/// The enforced Pod Security level, if a label or the configured default states one.
pub(super) fn explicit_level(config: &Config, namespace: &Value) -> Option<LevelVersion> {
    let has_label = Namespace(namespace).metadata().labels().get(ENFORCE).is_some();
    let is_explicit = has_label || config.pod_security.has_default_level;
    is_explicit.then(|| policy(config, namespace).enforce)
}

/// The settings that a write loosens. A new Namespace is compared with one without settings.
pub(super) fn loosened(config: &Config, old: Option<&Value>, new: &Value) -> Vec<Violation> {
    let old = old.unwrap_or(&Value::Null);
    let levels = |namespace: &Value| {
        let Policy { enforce, audit, .. } = policy(config, namespace);
        [enforce, audit, explicit_level(config, namespace).unwrap_or(BASELINE)]
    };
    let mut changes = levels(old).into_iter().zip(levels(new));
    let weaker = changes.find(|(old, new)| is_weaker(config, *new, *old));
    let level = weaker.map(|(old, new)| format!("Pod Security level ({old} to {new})"));

    let grants = GRANTS.iter().filter(|it| !it.entries(new).is_subset(&it.entries(old)));
    let grants = grants.map(|grant| format!("annotation {}", grant.annotation));
    level.into_iter().chain(grants).map(|detail| Violation { detail, command: None }).collect()
}

fn policy(config: &Config, namespace: &Value) -> Policy {
    Policy::of(Namespace(namespace).metadata().labels(), config.pod_security.defaults).0
}

/// An earlier version lacks the checks that were added since, at every level.
fn is_weaker(config: &Config, new: LevelVersion, old: LevelVersion) -> bool {
    let latest = config.features.version().minor();
    let minor = |it: LevelVersion| it.version.0.map_or(latest, |minor| minor.min(latest));
    new.level < old.level || (old.level != Level::Privileged && minor(new) < minor(old))
}
