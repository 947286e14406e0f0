//! Pod Security admission: applies the Pod Security Standards that a namespace's labels select.
//!
//! Pods that violate the enforced level are rejected; warnings cover both Pods and workloads.
//! Tightening a namespace's policy returns warnings for its existing Pods that violate it.
//! Upstream: `plugin/pkg/admission/security/podsecurity`.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{KubernetesVersion, Status};
use knarr_apiserver_context_core::lookup::{core, find_labels};
use knarr_apiserver_context_core::object::tree;
use knarr_apiserver_context_core::pod_security::{Level, LevelVersion, Policy};
use knarr_apiserver_context_core::pod_security_config::PodSecurity;
use knarr_apiserver_context_core::workloads::pod_template;
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::Value;
use knarr_views_core::{Container, EphemeralContainer, Namespace, Pod, PodSpec};

use checks::Violation;
pub(crate) use checks::evaluate;

mod checks;

/// How many of a namespace's Pods are checked when its policy becomes stricter.
const MAX_PODS_CHECKED: usize = 3000;
/// Subresources of Pods that cannot change what a Pod may do.
const IGNORED_SUBRESOURCES: [&str; 8] =
    ["exec", "attach", "binding", "eviction", "log", "portforward", "proxy", "status"];

/// Enforces and warns according to the policy of the object's namespace.
pub(crate) fn validate(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    if attributes.target() == ("", "namespaces", "") {
        return validate_namespace(ctx, attributes, object);
    }

    if !matches!(attributes.operation, Operation::Create | Operation::Update) {
        return Ok(());
    }

    let is_pod =
        matches!(attributes.target(), ("", "pods", sub) if !IGNORED_SUBRESOURCES.contains(&sub));
    // A template has the same metadata and spec as a Pod.
    let pod = if is_pod {
        Pod(object)
    } else if let Some((_, template)) = pod_template(attributes, object) {
        Pod(template)
    } else {
        return Ok(());
    };

    if let Some(detail) = exempt(ctx, attributes) {
        annotate_audit(ctx, "exempt", &|| detail.to_owned());
        return Ok(());
    }

    let policy = policy_of(ctx, attributes.namespace);
    if !policy.is_privileged() {
        let is_unchanged =
            is_pod && attributes.old.is_some_and(|old| !is_significant(Pod(object), Pod(old)));
        if is_unchanged {
            return Ok(());
        }
        if has_exempt_class(ctx, pod) {
            annotate_audit(ctx, "exempt", &|| "runtimeClass".to_owned());
            return Ok(());
        }
    }

    if is_pod {
        annotate_audit(ctx, "enforce-policy", &|| policy.enforce.to_string());
    }
    if policy.is_privileged() {
        return Ok(());
    }

    apply_policy(ctx, attributes, &policy, pod, is_pod)
}

/// Audits, enforces and warns. Unless `is_pod`, `pod` is a workload's Pod template.
fn apply_policy(
    ctx: &Context,
    attributes: &Attributes<'_>,
    policy: &Policy,
    pod: Pod<'_>,
    is_pod: bool,
) -> Result<(), Status> {
    let cluster = ctx.config.features.version();
    if let Some(message) = would_violate(policy.audit, cluster, pod) {
        annotate_audit(ctx, "audit-violations", &|| message.clone());
    }

    // A template is never refused: the Pods made from it are.
    let violations = if is_pod { evaluate(policy.enforce, cluster, pod) } else { Vec::new() };
    if !violations.is_empty() {
        let message =
            format!("violates PodSecurity \"{}\": {}", policy.enforce, details(&violations));
        let name = pod.metadata().name();
        return Err(Status::forbidden(attributes.resource, name, &message));
    }

    if let Some(message) = would_violate(policy.warn, cluster, pod) {
        attributes.warn(message);
    }
    Ok(())
}

fn annotate_audit(ctx: &Context, key: &str, text: &dyn Fn() -> String) {
    ctx.audit.annotate(&format!("pod-security.kubernetes.io/{key}"), text);
}

/// The message of the `audit` and `warn` modes, if the Pod violates `level`.
fn would_violate(level: LevelVersion, cluster: KubernetesVersion, pod: Pod<'_>) -> Option<String> {
    let violations = evaluate(level, cluster, pod);
    if violations.is_empty() {
        return None;
    }
    Some(format!("would violate PodSecurity \"{level}\": {}", details(&violations)))
}

fn policy_of(ctx: &Context, namespace: &str) -> Policy {
    let labels = find_labels(ctx, "namespaces", namespace);
    Policy::of(&labels, ctx.config.pod_security.defaults).0
}

/// The exemption that applies to a request, if any.
fn exempt(ctx: &Context, attributes: &Attributes<'_>) -> Option<&'static str> {
    let config = &ctx.config.pod_security;
    if config.exempt_namespaces.iter().any(|name| name == attributes.namespace) {
        return Some("namespace");
    }
    config.exempt_usernames.contains(&attributes.user.name).then_some("user")
}

fn has_exempt_class(ctx: &Context, pod: Pod<'_>) -> bool {
    let class = pod.spec().runtime_class_name().unwrap_or_default();
    ctx.config.pod_security.exempt_runtime_classes.iter().any(|exempt| exempt == class)
}

/// `host namespaces (hostPID=true), privileged (container "a" must …)`
pub(crate) fn details(violations: &[Violation]) -> String {
    let each = violations.iter().map(|Violation { reason, detail }| format!("{reason} ({detail})"));
    each.collect::<Vec<_>>().join(", ")
}

/// Whether an update needs a new check: it changes containers or images.
pub(crate) fn is_significant(pod: Pod<'_>, old: Pod<'_>) -> bool {
    images(pod.spec()) != images(old.spec())
}

/// The images of the init, regular and ephemeral containers.
fn images(spec: PodSpec<'_>) -> [Vec<&str>; 3] {
    [
        spec.init_containers().map(Container::image).collect(),
        spec.containers().map(Container::image).collect(),
        spec.ephemeral_containers().map(EphemeralContainer::image).collect(),
    ]
}

/// Validates a namespace's labels, and warns of existing Pods that violate a stricter policy.
fn validate_namespace(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    let config = &ctx.config.pod_security;
    let read = |tree: &Value| Policy::of(Namespace(tree).metadata().labels(), config.defaults);
    let (policy, causes) = read(object);
    let (old_policy, old_causes) = attributes.old.map(read).unwrap_or_default();
    let name = Namespace(object).metadata().name();

    if !causes.is_empty() && causes != old_causes {
        let kind = core(ctx, "namespaces").ok_or_else(Status::no_such_path)?;
        return Err(Status::invalid(kind, name, &causes));
    }

    let new = policy.enforce;
    let old = old_policy.enforce;
    let is_stricter = new.level != Level::Privileged
        && new != old
        && (new.version != old.version || new.level > old.level);

    let is_update = attributes.operation == Operation::Update;
    let is_exempt = config.exempt_namespaces.iter().any(|exempt| exempt == name);
    if is_exempt
        && (is_stricter || !is_update)
        && let Some(warning) = exempt_warning(Namespace(object), policy, config)
    {
        attributes.warn(warning);
    }
    if !is_exempt && is_stricter && is_update {
        for warning in violating_pods(ctx, name, new) {
            attributes.warn(warning);
        }
    }
    Ok(())
}

/// Warns that labels have no effect on an exempt namespace.
fn exempt_warning(
    namespace: Namespace<'_>,
    policy: Policy,
    config: &PodSecurity,
) -> Option<String> {
    if policy.is_privileged() || policy == config.defaults {
        return None;
    }

    let labels = namespace.metadata().labels();
    let modes = [("enforce", policy.enforce), ("audit", policy.audit), ("warn", policy.warn)];
    let labelled_modes = modes.iter().filter(|(mode, level)| {
        let key = format!("pod-security.kubernetes.io/{mode}");
        let is_labelled = labels.get(&key).is_some() || labels.get(key + "-version").is_some();
        level.level != Level::Privileged && is_labelled
    });
    let labelled_modes: Vec<String> =
        labelled_modes.map(|(mode, level)| format!("{mode}={level}")).collect();

    let name = namespace.metadata().name();
    let labelled_modes = labelled_modes.join(", ");
    Some(format!(
        "namespace {name:?} is exempt from Pod Security, and the policy ({labelled_modes}) will be \
         ignored"
    ))
}

/// Warnings for a namespace's violating Pods, grouped by violation.
fn violating_pods(ctx: &Context, namespace: &str, enforce: LevelVersion) -> Vec<String> {
    let Some(kind) = core(ctx, "pods") else { return Vec::new() };
    let stored = ctx.snapshot.prefix(&format!("{}{namespace}/", kind.prefix()));
    let pods: Vec<Value> = stored.iter().filter_map(|kv| tree(&kv.value).ok()).collect();
    let pods = pods.iter().map(Pod).filter(|pod| !has_exempt_class(ctx, *pod));
    let pods = one_of_each_controller(pods);

    let by_reasons = group_by_violations(&pods, enforce, ctx.config.features.version());

    let mut warnings = Vec::new();
    if pods.len() > MAX_PODS_CHECKED {
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {MAX_PODS_CHECKED} of {} \
             existing pods",
            pods.len()
        ));
    }
    if !by_reasons.is_empty() {
        warnings.push(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \
             \"{enforce}\""
        ));
    }

    let pod_warnings: BTreeSet<String> =
        by_reasons.iter().map(|(reasons, names)| format_warning(reasons, names)).collect();
    warnings.into_iter().chain(pod_warnings).collect()
}

/// The names of the Pods with each list of violations, among the first [`MAX_PODS_CHECKED`].
fn group_by_violations<'a>(
    pods: &[Pod<'a>],
    enforce: LevelVersion,
    cluster: KubernetesVersion,
) -> Vec<(String, Vec<&'a str>)> {
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for &pod in pods.iter().take(MAX_PODS_CHECKED) {
        let violations = evaluate(enforce, cluster, pod);
        if violations.is_empty() {
            continue;
        }

        let reasons: Vec<&str> = violations.iter().map(|it| it.reason.as_str()).collect();
        let reasons = reasons.join(", ");
        let name = pod.metadata().name();
        match groups.iter_mut().find(|(it, _)| *it == reasons) {
            Some((_, names)) => names.push(name),
            None => groups.push((reasons, [name].into())),
        }
    }
    groups
}

/// `a (and 2 other pods): privileged`
fn format_warning(reasons: &str, names: &[&str]) -> String {
    let first = names.iter().min().copied().unwrap_or_default();
    match names.len() - 1 {
        0 => format!("{first}: {reasons}"),
        1 => format!("{first} (and 1 other pod): {reasons}"),
        others => format!("{first} (and {others} other pods): {reasons}"),
    }
}

/// Orders Pods so that the first of each controller comes before its other replicas.
fn one_of_each_controller<'a>(pods: impl Iterator<Item = Pod<'a>>) -> Vec<Pod<'a>> {
    let mut controllers = BTreeSet::new();
    let (first, replicas): (Vec<_>, Vec<_>) = pods.partition(|pod| {
        pod.metadata().controller().is_none_or(|owner| controllers.insert(owner.uid()))
    });
    first.into_iter().chain(replicas).collect()
}
