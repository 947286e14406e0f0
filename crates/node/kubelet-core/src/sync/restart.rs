//! Decides whether an exited container restarts. Checks its restart rules, then its restart policy,
//! then the Pod's.

use knarr_typed_core::Container;
use knarr_typed_core::k8s_openapi::api::core::v1::ContainerRestartRule;

/// Whether a container restarts after exit `code` (KEP-5307); `policy` applies if it has none of
/// its own.
pub(crate) fn restarts(container: &Container, policy: &str, code: i32) -> bool {
    if matching_rule(container, code).is_some() {
        return true;
    }
    match container.restart_policy.as_deref().unwrap_or(policy) {
        "Never" => false,
        "OnFailure" => code != 0,
        _ => true,
    }
}

/// Whether exit `code` restarts all containers in the sandbox (KEP-5532).
pub(crate) fn restarts_all(container: &Container, code: i32) -> bool {
    matching_rule(container, code).is_some_and(|rule| rule.action == "RestartAllContainers")
}

/// Whether the container has a `RestartAllContainers` rule.
pub(crate) fn may_restart_all(container: &Container) -> bool {
    let mut rules = container.restart_policy_rules.iter().flatten();
    rules.any(|rule| rule.action == "RestartAllContainers")
}

fn matching_rule(container: &Container, code: i32) -> Option<&ContainerRestartRule> {
    container.restart_policy_rules.iter().flatten().find(|rule| matches(rule, code))
}

fn matches(rule: &ContainerRestartRule, code: i32) -> bool {
    let Some(codes) = &rule.exit_codes else { return false };
    let listed = codes.values.iter().flatten().any(|listed| *listed == code);
    match codes.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        _ => false,
    }
}
