//! Admission control: the plugins that run after authorization and before storage.
//!
//! Each plugin is a file with upstream's name and an entry in [`plugins`]. `admit` may mutate the
//! object and runs before field validation; `validate` sees the object as it will be stored. Both
//! see every write and every connection to a Pod or node, and filter by [`Attributes`]. They reject
//! with [`Attributes::forbidden`].
//!
//! To add a plugin, add the file, an entry at upstream's position (`AllOrderedPlugins` in
//! `pkg/kubeapiserver/options/plugins.go`) and a golden script in `tests/golden`.

mod always_pull_images;
mod certificates;
mod claim_resize;
mod default_class;
mod default_toleration_seconds;
mod deny_service_external_ips;
pub(crate) mod expression;
mod extended_resource_toleration;
pub(crate) mod external_ip_ranger;
mod limit_pod_hard_anti_affinity_topology;
mod limit_ranger;
pub(crate) mod match_conditions;
mod matching;
pub(crate) mod mutating_admission_policy;
mod namespace_lifecycle;
pub(crate) mod node_restriction;
mod node_taint;
mod plugins;
mod pod_resize;
pub(crate) mod pod_security;
mod pod_size;
mod pod_topology_labels;
pub(crate) mod policy;
mod priority;
mod reinvocation;
pub(crate) mod resource_quota;
mod runtime_class;
mod service_account;
mod storage_object_in_use_protection;
pub(crate) mod traffic_warnings;
pub(crate) mod validating_admission_policy;
mod versions;
pub(crate) mod webhook;

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::Ordering;

use knarr_api_core::{Features, GroupResource, Kind, ObjectKey, Status};
use serde_json::Value;
use spin::Mutex;

pub(crate) use certificates::{certificate_request, may_use_signer};
pub(crate) use namespace_lifecycle::{namespace_key, namespace_missing};
pub use plugins::Plugins;

use crate::call::World;
use crate::exchange::Exchange;
use crate::kinds::{Strategy, warnings};
use crate::object::text;
use crate::request::User;
use crate::unimplemented_fields;
use crate::views::ADMISSION;
use reinvocation::Round;

/// How many bytes of warnings a client gets (upstream's limit).
const MAX_WARNINGS: usize = 4096;

/// The operation under admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    /// Updates and patches.
    Update,
    /// A collection is admitted object by object.
    Delete,
    /// `exec`, `attach`, `portforward`, `proxy`.
    Connect,
}

/// The request as admission plugins see it (upstream's `admission.Attributes`).
pub(crate) struct Attributes<'a> {
    pub(crate) operation: Operation,
    /// The kind, in the version of the request.
    pub(crate) kind: &'a Arc<Kind>,
    pub(crate) resource: GroupResource<'a>,
    /// `status`, `binding`, …; empty for the object itself.
    pub(crate) subresource: &'a str,
    pub(crate) namespace: &'a str,
    /// Empty while the name is still to be generated.
    pub(crate) name: &'a str,
    /// The object before an update or a delete.
    pub(crate) old: Option<&'a Value>,
    pub(crate) user: &'a User,
    /// The request's options, such as CreateOptions; `Null` for CONNECT.
    pub(crate) options: &'a Value,
    pub(crate) features: Features,
    warnings: Mutex<Vec<String>>,
}

impl<'a> Attributes<'a> {
    pub(crate) fn new(
        operation: Operation,
        (kind, subresource): (&'a Arc<Kind>, &'a str),
        object: &'a ObjectKey,
        old: Option<&'a Value>,
        (user, options): (&'a User, &'a Value),
        features: Features,
    ) -> Self {
        let ObjectKey { namespace, name } = object;
        let (resource, warnings) = (kind.group_resource(), Mutex::default());
        Self {
            operation,
            kind,
            resource,
            subresource,
            namespace,
            name,
            old,
            user,
            options,
            features,
            warnings,
        }
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.options["dryRun"].is_array()
    }

    /// The `apiVersion` and kind of the request body, which a subresource may change.
    pub(crate) fn shown_as(&self, kind: &Kind) -> (String, String) {
        match kind.subresource(self.subresource) {
            Some(sub) => (sub.api_version.clone(), sub.kind.clone()),
            None => (kind.api_version(), kind.kind.clone()),
        }
    }

    /// Group, resource and subresource, to match on.
    pub(crate) fn target(&self) -> (&'a str, &'a str, &'a str) {
        (self.resource.group, self.resource.resource, self.subresource)
    }

    /// A Forbidden status for `object`, named by its name or else its `generateName`.
    pub(crate) fn forbidden(&self, object: &Value, why: &str) -> Status {
        let generated = text(object, "/metadata/generateName");
        let name = match (self.name, generated) {
            ("", "") => "Unknown",
            ("", generated) => generated,
            (name, _) => name,
        };
        Status::forbidden(self.resource, name, why)
    }

    /// Adds a warning, which is sent even if the request fails.
    pub(crate) fn warn(&self, text: String) {
        let mut warnings = self.warnings.lock();
        let length = warnings.iter().map(String::len).sum::<usize>() + text.len();
        if length <= MAX_WARNINGS && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    pub(crate) fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner()
    }
}

/// Mutating admission: plugins, then policies, then webhooks. If the last two change the object,
/// all run once more.
pub(crate) async fn admit(
    exchange: &Exchange,
    attributes: &Attributes<'_>,
    object: &mut Value,
) -> Result<(), Status> {
    service_account::await_default(exchange, attributes, object).await;
    let mut policies = mutating_admission_policy::Mutating::new(&exchange.world());
    let mut webhooks = webhook::Mutating::new(&exchange.world(), attributes);
    for round in [Round::First, Round::Reinvocation] {
        let mut plugins = exchange.world().config.plugins.admit();
        plugins.try_for_each(|admit| admit(&exchange.world(), attributes, object))?;
        if exchange.is_bootstrap {
            break;
        }
        let patched = policies.dispatch(exchange, attributes, object, round).await?;
        if !webhooks.dispatch(exchange, attributes, object, round).await? && !patched {
            break;
        }
    }
    Ok(())
}

/// Validating admission of the final object, whose generated name is known by now.
pub(crate) async fn validate<'a>(
    exchange: &Exchange,
    attributes: &mut Attributes<'a>,
    object: &'a Value,
) -> Result<(), Status> {
    if attributes.name.is_empty() {
        attributes.name = text(object, "/metadata/name");
    }
    pod_size::validate(attributes, object)?;
    let mut judges = exchange.world().config.plugins.validate();
    judges.try_for_each(|judge| judge(&exchange.world(), attributes, object))?;
    if exchange.is_bootstrap {
        return Ok(());
    }
    validating_admission_policy::validate(exchange, attributes, object).await?;
    webhook::validate(exchange, attributes, object).await?;
    unimplemented_fields::warn(attributes, object);
    warnings::warn(attributes, object);
    traffic_warnings::warn(&exchange.world(), attributes, object);
    all_was_readable(&exchange.world(), attributes)
}

/// Fails closed if policies or limits cannot be decrypted. An administrator may still delete them.
fn all_was_readable(world: &World, attributes: &Attributes<'_>) -> Result<(), Status> {
    let has_policies = world.views.has_all_policies() || attributes.resource.group == ADMISSION;
    match has_policies && !world.snapshot.unreadable.load(Ordering::Relaxed) {
        true => Ok(()),
        false => Err(Status::internal("a stored object that may forbid this cannot be decrypted")),
    }
}

/// A workload's Pod template and its path.
pub(crate) fn pod_template<'a>(
    attributes: &Attributes<'_>,
    object: &'a Value,
) -> Option<(&'static str, &'a Value)> {
    let (group, resource, subresource) = attributes.target();
    let at = Strategy::named(group, resource).pod_template.filter(|_| subresource.is_empty())?;
    Some((at, object.pointer(&format!("/{}", at.replace('.', "/")))?))
}

/// Runs both phases, for requests that store no body: subresources, connections and deletes
/// (`Null`).
pub(crate) async fn review<'a>(
    exchange: &Exchange,
    attributes: &mut Attributes<'a>,
    object: &'a mut Value,
) -> Result<(), Status> {
    admit(exchange, attributes, object).await?;
    validate(exchange, attributes, object).await
}

fn core<'a>(world: &'a World, resource: &str) -> Option<&'a Kind> {
    world.catalog().preferred(GroupResource { group: "", resource }).map(|kind| &**kind)
}

pub(crate) fn stored_namespace(world: &World, name: &str) -> Option<knarr_mvcc_core::KeyValue> {
    world.snapshot.get(core(world, "namespaces")?, &ObjectKey::new("", name))
}

fn find(world: &World, resource: &str, namespace: &str, name: &str) -> Option<Value> {
    world.snapshot.tree(core(world, resource)?, &ObjectKey::new(namespace, name))
}

/// One field of a cluster-scoped object, null if it is absent. `None` if the object is missing or
/// cannot be decrypted.
fn find_field(world: &World, resource: &str, name: &str, path: &[&str]) -> Option<Value> {
    let kind = core(world, resource)?;
    let stored = world.snapshot.get(kind, &ObjectKey::new("", name))?;
    crate::stored::readable(kind, &stored).ok().map(|()| crate::object::field(&stored.value, path))
}

/// The labels of a cluster-scoped object; null if there are none.
fn find_labels(world: &World, resource: &str, name: &str) -> Value {
    find_field(world, resource, name, &["metadata", "labels"]).unwrap_or_default()
}
