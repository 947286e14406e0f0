//! Finds the Pods and Pod templates that exceed the Pod Security level `baseline`, or that have a
//! system priority class.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::GroupResource;
use knarr_apiserver_context_core::config::Config;
use knarr_apiserver_context_core::lookup::find;
use knarr_apiserver_context_core::object::remove;
use knarr_apiserver_context_core::pod_security::{Level, LevelVersion, Version};
use knarr_apiserver_context_core::workloads::template_path;
use knarr_apiserver_context_core::{Attributes, Context};
use knarr_json_core::Value;
use knarr_views_core::Pod;

use super::grants::PRIORITY_CLASSES;
use super::namespaces::{ENFORCE, explicit_level};
use super::{Violation, namespace};
use crate::pod_security::{self, evaluate};

pub(super) const BASELINE: LevelVersion =
    LevelVersion { level: Level::Baseline, version: Version(None) };
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// A Pod, or the Pod template of a workload, which has the same fields.
pub(super) fn pod_of<'a>(resource: GroupResource<'_>, object: &'a Value) -> Option<Pod<'a>> {
    let path = match (resource.group, resource.resource) {
        ("", "pods") => return Some(Pod(object)),
        // The StatefulSet controller makes Pods from earlier revisions.
        ("apps", "controllerrevisions") => "data.spec.template",
        (group, resource) => template_path(group, resource)?,
    };
    path.split('.').try_fold(object, |parent, field| parent.get(field)).map(Pod)
}

/// The violations of a write that creates or changes what a Pod runs.
pub(super) fn of_write(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Vec<Violation> {
    let Some(pod) = written_pod(attributes, object) else { return Vec::new() };

    let priority = system_priority_class(pod).and_then(|class| {
        PRIORITY_CLASSES.violation(&namespace(ctx, attributes.namespace), [class.into()].into())
    });
    host_access(ctx, attributes, pod).into_iter().chain(priority).collect()
}

/// The violation of an `exec` or `attach` request.
pub(super) fn of_session(ctx: &Context, attributes: &Attributes<'_>) -> Option<Violation> {
    let pod = find(ctx, "pods", attributes.namespace, attributes.name)?;
    host_access(ctx, attributes, Pod(&pod))
}

pub(super) fn system_priority_class(pod: Pod<'_>) -> Option<&str> {
    // Validation reserves the prefix for the built-in classes.
    Some(pod.spec().priority_class_name()).filter(|name| name.starts_with("system-"))
}

/// Whether a Pod exceeds `baseline`, and no exemption of its namespace or runtime class applies.
pub(super) fn needs_host_access(config: &Config, namespace: &str, pod: Pod<'_>) -> bool {
    let exemptions = &config.pod_security;
    let class = pod.spec().runtime_class_name().unwrap_or_default();

    !evaluate(BASELINE, config.features.version(), pod).is_empty()
        && !exemptions.exempt_namespaces.iter().any(|name| name == namespace)
        && !exemptions.exempt_runtime_classes.iter().any(|name| name == class)
}

/// The Pod or template of a write, unless the write leaves what it runs as it is.
fn written_pod<'a>(attributes: &Attributes<'_>, object: &'a Value) -> Option<Pod<'a>> {
    if !["", "ephemeralcontainers"].contains(&attributes.subresource) {
        return None;
    }

    let pod = pod_of(attributes.resource, object)?;
    let is_changed = match attributes.old.and_then(|old| pod_of(attributes.resource, old)) {
        None => true,
        Some(old) if attributes.resource.resource == "pods" => {
            pod_security::is_significant(pod, old)
        }
        Some(old) => pod.0 != old.0 && without_restart(pod) != without_restart(old),
    };
    is_changed.then_some(pod)
}

/// The parts of a template that `kubectl rollout restart` leaves alone. Its other metadata counts:
/// the downward API and injecting webhooks turn labels and annotations into commands.
fn without_restart(template: Pod<'_>) -> [Value; 3] {
    let metadata = &template.0["metadata"];
    let mut annotations =
        Value::from(metadata["annotations"].as_object().cloned().unwrap_or_default());
    remove(&mut annotations, &[RESTARTED_AT]);
    [template.0["spec"].clone(), metadata["labels"].clone(), annotations]
}

fn host_access(ctx: &Context, attributes: &Attributes<'_>, pod: Pod<'_>) -> Option<Violation> {
    let config = &ctx.config;
    let name = attributes.namespace;
    if !needs_host_access(config, name, pod)
        || config.pod_security.exempt_usernames.contains(&attributes.user.name)
    {
        return None;
    }

    // The PodSecurity plugin enforces what `restricted` adds.
    let allowed = explicit_level(config, &namespace(ctx, name)).unwrap_or(BASELINE);
    let allowed = LevelVersion { level: allowed.level.min(Level::Baseline), ..allowed };
    let violations = evaluate(allowed, config.features.version(), pod);

    (!violations.is_empty()).then(|| Violation {
        detail: pod_security::details(&violations),
        command: Some(format!("kubectl label --overwrite namespace {name} {ENFORCE}=privileged")),
    })
}
