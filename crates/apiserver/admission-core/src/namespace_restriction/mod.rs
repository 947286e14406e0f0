//! The NamespaceRestriction admission plugin (upstream has none): a write that reaches beyond its
//! namespace needs an author who could make the same write in `kube-system`, or an administrator's
//! setting that allows it.
//!
//! Enforcing the Pod Security level `baseline` everywhere would also refuse the charts that an
//! administrator installs. Here the author decides, so a template is checked when it is written,
//! and the Pods that a controller makes from it pass.
//!
//! The settings are on the Namespace, so that its users can read them and they end with it. The
//! same rule protects them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{GroupResource, ObjectKey, Status};
use knarr_apiserver_context_core::lookup::find;
use knarr_apiserver_context_core::object::set;
use knarr_apiserver_context_core::{Attributes, Context, Operation, authz, rbac};
use knarr_ingress_annotations_core::RESTRICTED_AUTHOR;
use knarr_json_core::Value;

mod gateway_ports;
mod grants;
mod migration;
mod namespaces;
mod pods;

pub use migration::{MIGRATION, MIGRATIONS_ANNOTATION, RESOURCES, is_migrated, record_host_access};
pub use namespaces::settings;

/// The plugin's name in `--disable-admission-plugins`.
pub const NAME: &str = "NamespaceRestriction";
const SYSTEM: &str = "kube-system";

/// A part of a request that reaches beyond its namespace, and that no setting allows.
struct Violation {
    /// The fields or values.
    detail: String,
    /// The command with which an administrator allows it; `None` for a change of a setting.
    command: Option<String>,
}

/// Marks the objects with hostnames that a restricted author writes. The gateway decides who gets a
/// released hostname long after that write, and knows no authors.
pub(crate) fn admit(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &mut Value,
) -> Result<(), Status> {
    let has_hosts = matches!(
        attributes.target(),
        ("networking.k8s.io", "ingresses", _)
            | (
                grants::GATEWAY_API,
                "gateways" | "listenersets" | "httproutes" | "grpcroutes" | "tlsroutes",
                _
            )
    );
    if !has_hosts || attributes.operation == Operation::Delete {
        return Ok(());
    }

    // A write of the status claims no host, but must not remove the mark.
    let is_marked = |old: &Value| old["metadata"]["annotations"].get(RESTRICTED_AUTHOR).is_some();
    let needs_mark = attributes.subresource.is_empty() || attributes.old.is_some_and(is_marked);
    if needs_mark && is_restricted(ctx, attributes) {
        set(object, &["metadata", "annotations", RESTRICTED_AUTHOR], "true".into());
    }
    Ok(())
}

pub(crate) fn validate(
    ctx: &Context,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    let violations: Vec<Violation> = match (attributes.operation, attributes.target()) {
        (Operation::Delete, _) => return Ok(()),
        (Operation::Connect, ("", "pods", "exec" | "attach")) => {
            pods::of_session(ctx, attributes).into_iter().collect()
        }
        (Operation::Connect, _) => return Ok(()),
        // Its subresources can change labels too.
        (_, ("", "namespaces", _)) => namespaces::loosened(&ctx.config, attributes.old, object),
        _ => {
            let mut violations = pods::of_write(ctx, attributes, object);
            violations.extend(grants::of_write(ctx, attributes, object));
            violations
        }
    };

    let message = match !violations.is_empty() && is_restricted(ctx, attributes) {
        true => Some(refusal(&attributes.user.name, &violations)),
        false => gateway_ports::refusal(ctx, attributes, object),
    };
    message.map_or(Ok(()), |message| Err(attributes.forbidden(object, &message)))
}

/// Whether the rule is in force and applies to the request's author.
fn is_restricted(ctx: &Context, attributes: &Attributes<'_>) -> bool {
    is_enforced(ctx) && !may_write_in_kube_system(ctx, attributes)
}

/// Before the migration, the settings that existing workloads need are missing.
fn is_enforced(ctx: &Context) -> bool {
    ctx.config.assumes_migrations || is_migrated(&namespace(ctx, SYSTEM))
}

fn may_write_in_kube_system(ctx: &Context, attributes: &Attributes<'_>) -> bool {
    let may = |verb: &str, resource: (GroupResource<'_>, &str), name: &str| {
        let wanted = rbac::Attributes::on(verb, resource, &ObjectKey::new(SYSTEM, name));
        authz::allowed(ctx, attributes.user, &wanted)
    };
    let resource = (attributes.resource, attributes.subresource);
    let may_change = |name: &str| may("update", resource, name) || may("patch", resource, name);

    match (attributes.operation, attributes.target()) {
        // An operator that runs Pods anywhere often may only create its namespaces.
        (_, ("", "namespaces", _)) => {
            let pods = GroupResource { group: "", resource: "pods" };
            may_change(SYSTEM) || may("create", (pods, ""), "")
        }
        (Operation::Create, _) => may("create", resource, ""),
        (Operation::Connect, _) => may("create", resource, attributes.name),
        _ => may_change(attributes.name),
    }
}

/// A Namespace. One that is missing is null, and so has no setting that allows anything.
fn namespace(ctx: &Context, name: &str) -> Value {
    find(ctx, "namespaces", "", name).unwrap_or_default()
}

/// `knarr why` parses this message.
fn refusal(user: &str, violations: &[Violation]) -> String {
    let details: Vec<&str> = violations.iter().map(|it| it.detail.as_str()).collect();
    let commands: Vec<&str> = violations.iter().filter_map(|it| it.command.as_deref()).collect();
    let remedy = match commands.is_empty() {
        true => "ask an administrator to make this change".into(),
        false => format!("an administrator can allow it with: {}", commands.join(" && ")),
    };

    format!(
        "violates {NAME}: {}: this reaches beyond the namespace, and user {user:?} may not do the \
         same in {SYSTEM}; {remedy}",
        details.join(", ")
    )
}
