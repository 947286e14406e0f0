//! The CEL variables of webhook match conditions and of policies.

use knarr_api_core::{Kind, Status};
use knarr_apiserver_context_core::dynamic_admission::expression::Variables;
use knarr_apiserver_context_core::dynamic_admission::matching::NAMESPACES;
use knarr_apiserver_context_core::dynamic_admission::policy::Uses;
use knarr_apiserver_context_core::lookup::find;
use knarr_apiserver_context_core::{Attributes, Context};
use knarr_json_core::Value;

use crate::webhook::review;

/// The variables of a policy invocation. Fails if the namespace does not exist.
pub(crate) fn policy_variables<'a>(
    ctx: &'a Context,
    attributes: &'a Attributes<'_>,
    uses: &Uses,
    trees: &[Value; 2],
) -> Result<Variables<'a>, Status> {
    let mut variables = variables(ctx, attributes, &uses.kind, trees);
    if let Some(namespace) = namespace(ctx, attributes)? {
        variables.set("namespaceObject", &namespace);
    }
    variables.set("params", &uses.params);
    Ok(variables)
}

fn namespace(ctx: &Context, attributes: &Attributes<'_>) -> Result<Option<Value>, Status> {
    let name = attributes.namespace;
    if name.is_empty() || attributes.resource == NAMESPACES {
        return Ok(None);
    }
    let namespace = find(ctx, "namespaces", "", name);
    namespace.ok_or_else(|| Status::not_found(NAMESPACES, name)).map(Some)
}

/// The CEL variables of a request, for one version of the object.
pub(crate) fn variables<'a>(
    ctx: &'a Context,
    attributes: &'a Attributes<'_>,
    kind: &Kind,
    trees: &[Value; 2],
) -> Variables<'a> {
    let request = review::admission_request(attributes, kind, "");
    Variables::new((ctx, attributes), request, trees.each_ref())
}
