//! Requires the author of an admission policy or binding to have read access to its parameters.
//! Otherwise the policy's messages and patches could leak them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, GroupResource, Kind, ObjectKey, Status};
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::{Attributes, Context, User, authz, rbac};
use knarr_json_core::Value;

use crate::ADMISSION;

const ALL: &str = "*";

/// Checks that the user may read the policy's `paramKind`.
pub(crate) fn authorize_policy(
    ctx: &Context,
    attributes: &Attributes<'_>,
    tree: &Value,
) -> Result<(), Status> {
    let param_kind = &tree["spec"]["paramKind"];
    if is_settled(attributes, tree, &["paramKind"]) {
        return Ok(());
    }

    let any_object = ObjectKey::new(ALL, ALL);
    let wanted = wanted("get", kind_of(ctx, param_kind), param_kind, &any_object);
    if authz::decide(ctx, attributes.user, &wanted).is_ok() {
        return Ok(());
    }

    let user = go_user(attributes.user);
    let kind = text(param_kind, "/kind");
    let detail = format!(
        "user {user} must have \"get\" permission on all objects of the referenced paramKind \
         (kind={kind}, apiVersion={})",
        text(param_kind, "/apiVersion")
    );
    refused(attributes, "spec.paramKind", &detail)
}

/// Checks that the user may read the binding's parameters.
pub(crate) fn authorize_binding(
    ctx: &Context,
    attributes: &Attributes<'_>,
    tree: &Value,
) -> Result<(), Status> {
    if is_settled(attributes, tree, &["paramRef", "policyName"]) {
        return Ok(());
    }

    let spec = &tree["spec"];
    let name = text(spec, "/policyName");
    let resource = match attributes.resource.resource {
        "mutatingadmissionpolicybindings" => "mutatingadmissionpolicies",
        _ => "validatingadmissionpolicies",
    };
    let policies = ctx.catalog().preferred(GroupResource { group: ADMISSION, resource });
    let policy = policies.and_then(|kind| ctx.snapshot.tree(kind, &ObjectKey::new("", name)));
    let param_kind = policy.as_ref().map_or(&Value::Null, |policy| &policy["spec"]["paramKind"]);
    let resolved_kind = kind_of(ctx, param_kind);

    let params = ObjectKey::new(text(spec, "/paramRef/namespace"), text(spec, "/paramRef/name"));
    let verb = if params.name.is_empty() { "list" } else { "get" };
    if authz::decide(ctx, attributes.user, &wanted(verb, resolved_kind, param_kind, &params))
        .is_ok()
    {
        return Ok(());
    }

    let user = go_user(attributes.user);
    let problem = match (&policy, resolved_kind) {
        (None, _) => format!("unable to get policy {name}"),
        (Some(_), None) if param_kind.is_object() => {
            let version = text(param_kind, "/apiVersion");
            let kind = text(param_kind, "/kind");
            format!("unable to resolve paramKind &ParamKind{{APIVersion:{version},Kind:{kind},}}")
        }
        _ => {
            // Upstream's message swaps the two for mutating policies.
            let (subject, permission) = match resource {
                "mutatingadmissionpolicies" => (verb, user.as_str()),
                _ => (user.as_str(), verb),
            };
            let detail = format!(
                "user {subject} does not have \"{permission}\" permission on the object \
                 referenced by paramRef"
            );
            return refused(attributes, "spec.paramRef", &detail);
        }
    };

    let detail = format!(
        "{problem} to determine minimum required permissions and user {user} does not have \
         \"{verb}\" permission for all groups, versions and resources"
    );
    refused(attributes, "spec.paramRef", &detail)
}

/// Whether the object has no parameter reference, or an unchanged one.
fn is_settled(attributes: &Attributes<'_>, tree: &Value, fields: &[&str]) -> bool {
    let same = |old: &Value| fields.iter().all(|field| old["spec"][field] == tree["spec"][field]);
    tree["spec"][fields[0]].is_null() || attributes.old.is_some_and(same)
}

fn kind_of<'a>(ctx: &'a Context, param_kind: &Value) -> Option<&'a Kind> {
    let kind = ctx.catalog().kind(text(param_kind, "/apiVersion"), text(param_kind, "/kind"));
    kind.map(|kind| &**kind)
}

/// The required permission, with wildcards for unknown parts.
fn wanted(
    verb: &str,
    kind: Option<&Kind>,
    param_kind: &Value,
    object: &ObjectKey,
) -> rbac::Attributes {
    let group = param_kind["apiVersion"].as_str();
    let group = group.map_or(ALL, |version| version.split_once('/').map_or("", |(g, _)| g));
    let resource = GroupResource { group, resource: kind.map_or(ALL, |kind| &kind.plural) };
    rbac::Attributes::on(verb, (resource, ""), object)
}

fn refused(attributes: &Attributes<'_>, field: &str, why: &str) -> Result<(), Status> {
    Err(Status::invalid(attributes.kind, attributes.name, &[Cause::forbidden(field, why)]))
}

/// Formats a user as Go does.
fn go_user(user: &User) -> String {
    let extra = user.extra.iter().map(|(key, values)| format!("{key}:[{}]", values.join(" ")));
    let extra: Vec<String> = extra.collect();
    let groups = user.groups.join(" ");
    format!("&{{{} {} [{groups}] map[{}]}}", user.name, user.uid, extra.join(" "))
}
