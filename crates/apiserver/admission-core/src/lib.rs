//! Admission control: the plugins that run after authorization and before storage.
//!
//! Each plugin is a file with upstream's name and an entry in [`plugins`]. `admit` may mutate the
//! object and runs before field validation; `validate` sees the object as it will be stored. Both
//! see every write and every connection to a Pod or node, and filter by [`Attributes`]. They reject
//! with [`Attributes::forbidden`].
//!
//! To add a plugin, add the file, an entry at upstream's position (`AllOrderedPlugins` in
//! `pkg/kubeapiserver/options/plugins.go`) and a golden script in
//! `crates/apiserver/apiserver-core/tests/golden`.
#![no_std]

extern crate alloc;

mod always_pull_images;
mod certificates;
mod claim_resize;
mod default_class;
mod default_toleration_seconds;
mod deny_service_external_ips;
mod extended_resource_toleration;
mod external_ip_ranger;
mod limit_pod_hard_anti_affinity_topology;
mod limit_ranger;
mod mutating_admission_policy;
mod namespace_lifecycle;
pub mod namespace_restriction;
pub mod node_restriction;
mod node_taint;
mod plugins;
mod pod_resize;
mod pod_security;
mod pod_size;
mod pod_topology_labels;
mod priority;
mod reinvocation;
pub mod resource_quota;
mod runtime_class;
mod service_account;
mod storage_object_in_use_protection;
mod traffic_warnings;
mod unimplemented_fields;
mod validating_admission_policy;
mod variables;
mod versions;
mod webhook;

use core::sync::atomic::Ordering;

use knarr_api_core::Status;
use knarr_apiserver_context_core::views::ADMISSION;
use knarr_apiserver_context_core::{Attributes, Context, Exchange};
use knarr_json_core::Value;
use knarr_strategies_core::warnings;
use knarr_views_core::Object;

use reinvocation::Round;

pub use namespace_lifecycle::{namespace_key, namespace_missing};
pub use plugins::{choose_plugins, toggled_plugins};

/// Mutating admission: plugins, then policies, then webhooks. If the last two change the object,
/// all run once more.
pub async fn admit(
    exchange: &Exchange,
    attributes: &Attributes<'_>,
    object: &mut Value,
) -> Result<(), Status> {
    service_account::await_default(exchange, attributes, object).await;
    let mut policies = mutating_admission_policy::Mutating::new(&exchange.context());
    let mut webhooks = webhook::Mutating::new(&exchange.context(), attributes);

    for round in [Round::First, Round::Reinvocation] {
        let mut plugins = plugins::mutating(exchange.context().config.plugins);
        plugins.try_for_each(|admit| admit(&exchange.context(), attributes, object))?;
        if exchange.is_bootstrap {
            break;
        }

        let changed_by_policy = policies.dispatch(exchange, attributes, object, round).await?;
        let changed_by_webhook = webhooks.dispatch(exchange, attributes, object, round).await?;
        if !changed_by_policy && !changed_by_webhook {
            break;
        }
    }
    Ok(())
}

/// Validating admission of the final object, whose generated name is known by now.
pub async fn validate<'a>(
    exchange: &Exchange,
    attributes: &mut Attributes<'a>,
    object: &'a Value,
) -> Result<(), Status> {
    if attributes.name.is_empty() {
        attributes.name = Object(object).metadata().name();
    }

    pod_size::validate(attributes, object)?;
    let mut validators = plugins::validating(exchange.context().config.plugins);
    validators.try_for_each(|validate| validate(&exchange.context(), attributes, object))?;
    if exchange.is_bootstrap {
        return Ok(());
    }

    validating_admission_policy::validate(exchange, attributes, object).await?;
    webhook::validate(exchange, attributes, object).await?;

    unimplemented_fields::warn(attributes, object);
    warnings::warn(attributes, object);
    traffic_warnings::warn(&exchange.context(), attributes, object);
    all_was_readable(&exchange.context(), attributes)
}

/// Fails closed if policies or limits cannot be decrypted. An administrator may still delete them.
fn all_was_readable(ctx: &Context, attributes: &Attributes<'_>) -> Result<(), Status> {
    let has_policies = ctx.views.has_all_policies() || attributes.resource.group == ADMISSION;
    match has_policies && !ctx.snapshot.unreadable.load(Ordering::Relaxed) {
        true => Ok(()),
        false => Err(Status::internal("a stored object that may forbid this cannot be decrypted")),
    }
}

/// Runs both phases, for requests that store no body: subresources, connections and deletes
/// (`Null`).
pub async fn review<'a>(
    exchange: &Exchange,
    attributes: &mut Attributes<'a>,
    object: &'a mut Value,
) -> Result<(), Status> {
    admit(exchange, attributes, object).await?;
    validate(exchange, attributes, object).await
}
