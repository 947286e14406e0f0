//! RBAC privilege escalation prevention: writing or binding a role requires holding its rules
//! already, or the verb `escalate` on roles, or `bind` on that role.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{GroupResource, ObjectKey, Status};
use knarr_apiserver_context_core::object::{remove, text};
use knarr_apiserver_context_core::rbac::{self, GROUP, Rule, quoted};
use knarr_apiserver_context_core::{Attributes, Context, Operation, User, authz};
use knarr_json_core::Value;

/// Metadata that the garbage collector may change without an escalation check.
const COLLECTORS: [&str; 4] = ["ownerReferences", "finalizers", "selfLink", "managedFields"];

/// The maximum number of single permissions to compare. A short role can expand to a billion.
const MAX_PARTS: usize = 20_000;

/// Checks a role or binding for privilege escalation.
pub(crate) fn check(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    let user = attributes.user;
    if user.in_group("system:masters")
        || attributes.old.is_some_and(|old| only_collected(object, old))
    {
        return Ok(());
    }

    let refusal = match attributes.resource.resource {
        "roles" | "clusterroles" => role_refusal(ctx, attributes, object),
        _ => binding_refusal(ctx, attributes, object)?,
    };
    refusal.map_or(Ok(()), |refusal| Err(attributes.forbidden(object, &refusal)))
}

/// Whether an update changes only the garbage collector's fields.
fn only_collected(new: &Value, old: &Value) -> bool {
    let rest = |object: &Value| {
        let mut object = object.clone();
        COLLECTORS.iter().for_each(|field| drop(remove(&mut object, &["metadata", field])));
        object
    };
    rest(new) == rest(old)
}

fn role_refusal(ctx: &Context, attributes: &Attributes<'_>, object: &Value) -> Option<String> {
    let Attributes { operation, resource, namespace, user, .. } = attributes;
    // The name of a new role is not known yet.
    let name = if *operation == Operation::Create { "" } else { attributes.name };
    if may(ctx, user, "escalate", namespace, (resource.resource, name)) {
        return None;
    }

    let rules = object["rules"].as_array().into_iter().flatten().map(Rule::of);
    if let Some(refusal) = missing(ctx, user, namespace, &rules.collect::<Vec<_>>()) {
        return Some(refusal);
    }

    // An aggregated role can gain any permission.
    let is_aggregated =
        has_aggregation_rule(object) || attributes.old.is_some_and(has_aggregation_rule);
    if is_aggregated && missing(ctx, user, namespace, &Rule::everything()).is_some() {
        return Some("must have cluster-admin privileges to use the aggregationRule".to_owned());
    }
    None
}

fn has_aggregation_rule(role: &Value) -> bool {
    let selectors = role.pointer("/aggregationRule/clusterRoleSelectors");
    selectors.and_then(Value::as_array).is_some_and(|list| !list.is_empty())
}

fn binding_refusal(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<Option<String>, Status> {
    let Attributes { namespace, user, .. } = attributes;
    let name = text(object, "/roleRef/name");
    let (resource, role_namespace) = match text(object, "/roleRef/kind") {
        "ClusterRole" => ("clusterroles", ""),
        "Role" => ("roles", *namespace),
        // Validation gives a better message.
        _ => return Ok(None),
    };
    if may(ctx, user, "bind", namespace, (resource, name)) {
        return Ok(None);
    }

    let missing_role = || Status::not_found(GroupResource { group: GROUP, resource }, name);
    let rules = ctx.views.rbac.role(role_namespace, name).ok_or_else(missing_role)?;
    Ok(missing(ctx, user, namespace, rules))
}

fn may(
    ctx: &Context,
    user: &User,
    verb: &str,
    namespace: &str,
    (resource, name): (&str, &str),
) -> bool {
    let place = (GroupResource { group: GROUP, resource }, "");
    authz::allowed(ctx, user, &rbac::Attributes::on(verb, place, &ObjectKey::new(namespace, name)))
}

/// The rules that a user does not hold, in upstream's wording.
fn missing(ctx: &Context, user: &User, namespace: &str, rules: &[Rule]) -> Option<String> {
    let held_rules: Vec<&Rule> = ctx.views.rbac.rules_for(user, namespace).collect();
    let is_held = |part: &Rule| held_rules.iter().any(|rule| rule.covers(part));
    let rules: Vec<&Rule> = rules.iter().filter(|rule| !is_held(rule)).collect();
    if rules.iter().fold(0, |sum: usize, rule| sum.saturating_add(rule.count())) > MAX_PARTS {
        return Some(
            "the rules grant too many permissions to compare with those currently held".to_owned(),
        );
    }

    // Merge parts that differ only in their verb, except for non-resource URLs.
    let lines = describe_lacking(rules.into_iter().flat_map(Rule::parts).filter(|it| !is_held(it)));
    if lines.is_empty() {
        return None;
    }
    Some(format!(
        "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        quoted(&user.groups),
        lines.join("\n")
    ))
}

/// A sorted line for each group of parts.
fn describe_lacking(parts: impl Iterator<Item = Rule>) -> Vec<String> {
    let mut lacking: BTreeMap<Rule, Vec<String>> = BTreeMap::new();
    for mut part in parts {
        let is_resource_rule = part.paths.is_empty();
        let verbs = if is_resource_rule { core::mem::take(&mut part.verbs) } else { Vec::new() };
        lacking.entry(part).or_default().extend(verbs);
    }

    let mut descriptions = BTreeSet::new();
    for (mut part, verbs) in lacking {
        part.verbs.extend(verbs);
        descriptions.insert(part.to_string());
    }
    descriptions.into_iter().collect()
}
