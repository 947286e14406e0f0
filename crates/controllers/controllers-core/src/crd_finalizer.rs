//! The CRD finalizer: deletes the custom resources of a deleted CustomResourceDefinition, and
//! retries definitions with a name conflict when the name may be free.
//!
//! The API server checks names on every write of a definition, so a retry rewrites the definition
//! without the previous result.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{ObjectKey, PatchType, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Ask, CUSTOM_KINDS, CachedObject, Controller, Ctx, DEFINITIONS, Delta, InformerCache, Key, Plan,
    Wake, Watch, Write, error_message,
};
use knarr_views_core as api;

use crate::conditions;
use crate::fields::is_same_object;
use crate::live_read::unless_confirmed;

const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The first delay before a list that failed is tried again.
const FIRST_RETRY: Duration = Duration::from_secs(1);

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "custom-resource-definition-controller",
        // Upstream does this in the API server. Only the garbage collector may delete every kind.
        user: "system:serviceaccount:kube-system:generic-garbage-collector",
        watches: Vec::from([
            Watch::new(DEFINITIONS, Wake::With(keys_of_crd)),
            Watch::new(CUSTOM_KINDS, Wake::With(last_of_kind)),
        ]),
        reconcile,
    }
}

/// The CRDs to reconcile after a change: the CRD itself if it is new or terminating, and others in
/// its group with a name conflict. A conflicting CRD's status update does not queue it.
fn keys_of_crd(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let key = |crd: &CachedObject| Key::new(DEFINITIONS, crd.key.clone());
    let latest = delta.latest();
    let is_new_or_terminating = delta.old.is_none() || latest.meta.deleting();
    let mut keys: Vec<Key> = is_new_or_terminating.then(|| key(latest)).into_iter().collect();

    let accepted_names = |crd: &CachedObject| crd.field(&["status", "acceptedNames"]);
    if delta.old.is_some() && delta.differs(accepted_names) {
        let same_group = cache.all(DEFINITIONS).filter(|crd| group_of(crd) == group_of(latest));
        keys.extend(same_group.filter(|crd| has_name_conflict(&crd.tree())).map(key));
    }
    keys
}

fn group_of(crd: &CachedObject) -> Option<&str> {
    crd.key.name.split_once('.').map(|(_, group)| group)
}

/// The key of the CRD whose last object was deleted.
fn last_of_kind(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let Resource { plural, .. } = delta.resource;
    if delta.new.is_some() || cache.all(delta.resource).next().is_some() {
        return Vec::new();
    }
    let name = format!("{plural}.{}", delta.resource.group());
    Vec::from([Key::new(DEFINITIONS, ObjectKey::new("", name))])
}

fn is_true(definition: &Value, kind: &str) -> bool {
    api::CustomResourceDefinition(definition).status().conditions().any(|condition| {
        condition.type_() == kind && condition.status() == api::ConditionStatus::True
    })
}

fn has_name_conflict(definition: &Value) -> bool {
    api::CustomResourceDefinition(definition).status().conditions().any(|condition| {
        condition.type_() == "NamesAccepted" && condition.status() == api::ConditionStatus::False
    })
}

/// Whether no other CRD of its group holds one of its names. Without this check, a conflicting CRD
/// would be rewritten in a loop.
fn names_are_free(cache: &InformerCache, crd: &CachedObject, tree: &Value) -> bool {
    let spec = api::CustomResourceDefinition(tree).spec();
    let mut others = cache.all(DEFINITIONS).filter(|other| other.key != crd.key);
    !others.any(|other| {
        let other = other.tree();
        let other = api::CustomResourceDefinition(&other);
        other.spec().group() == spec.group()
            && names_overlap(spec.names(), other.status().accepted_names())
    })
}

fn names_overlap(
    wanted: api::CustomResourceDefinitionNames<'_>,
    held: api::CustomResourceDefinitionNames<'_>,
) -> bool {
    resource_names(wanted).any(|name| resource_names(held).any(|other| other == name))
        || kind_names(wanted).any(|name| kind_names(held).any(|other| other == name))
}

fn resource_names(names: api::CustomResourceDefinitionNames<'_>) -> impl Iterator<Item = &str> {
    [names.plural(), names.singular()].into_iter().flatten().chain(names.short_names())
}

fn kind_names(names: api::CustomResourceDefinitionNames<'_>) -> impl Iterator<Item = &str> {
    [names.kind(), names.list_kind()].into_iter().flatten()
}

fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(crd) = cache.get(DEFINITIONS, &key.object) else { return Plan::none() };
    let tree = crd.tree();

    match crd.meta.deleting() {
        true if crd.meta.has_finalizer(CLEANUP) => clean_up(cache, crd, &tree, ctx),
        false if has_name_conflict(&tree) && names_are_free(cache, crd, &tree) => {
            let mut tree = tree;
            if let Some(conditions) = tree["status"]["conditions"].as_array_mut() {
                conditions::remove(conditions, "NamesAccepted");
            }
            Plan::writes([Write::put_exact(DEFINITIONS, crd, "status", tree)].into())
        }
        _ => Plan::none(),
    }
}

/// Deletes a CRD's objects, and removes its finalizer once none is left.
fn clean_up(cache: &InformerCache, crd: &CachedObject, tree: &Value, ctx: &Ctx<'_>) -> Plan {
    let spec = api::CustomResourceDefinition(tree).spec();
    let is_its_resource = |resource: &Resource| {
        Some(resource.plural) == spec.names().plural() && resource.group() == spec.group()
    };
    // Removing a CSI driver's snapshot CRDs must not erase the snapshots of local volumes.
    if ctx.config.predefined_kinds.iter().any(|kind| is_its_resource(&kind.resource)) {
        let message = "the resource is also served without a definition, so its instances stay";
        return remove_finalizer(crd, tree, ctx, "InstancesKept", message);
    }

    let kind = ctx.config.kinds.iter().map(|kind| kind.resource).find(is_its_resource);
    let resource = match kind {
        Some(resource) if is_true(tree, "Established") => resource,
        _ => {
            let message = "resource was never established";
            return remove_finalizer(crd, tree, ctx, "NeverEstablished", message);
        }
    };

    if cache.all(resource).next().is_none() {
        return finalize(resource, crd, tree, ctx);
    }

    let remaining = cache.all(resource).filter(|object| !object.meta.deleting());
    let deletions: Vec<Write> = remaining.map(|object| Write::delete(resource, object)).collect();
    // If its finalizer was removed by hand, the objects may be those of a new CRD by now.
    let is_same = |live: &Value| is_same_object(live, crd);
    if !deletions.is_empty()
        && let Some(plan) = unless_confirmed(ctx, DEFINITIONS, &crd.key, is_same)
    {
        return plan;
    }

    let status = if let Some(error) = ctx.refused
        && !deletions.is_empty()
    {
        let message = format!("could not issue all deletes: {error}");
        report(crd, tree, ctx, "InstanceDeletionFailed", &message)
    } else {
        let message = "CustomResource deletion is in progress";
        report(crd, tree, ctx, "InstanceDeletionInProgress", message)
    };
    Plan::writes(deletions).after_independent(status)
}

/// Removes the finalizer once a live list confirms that no object is left: the cache may lag.
fn finalize(resource: Resource, crd: &CachedObject, tree: &Value, ctx: &Ctx<'_>) -> Plan {
    let list = Ask::Any { resource, namespace: "".into() };
    let Some(answer) = ctx.answer(&list) else { return Plan::try_ask([list].into()) };

    if let Some(error) = error_message(answer) {
        let message = format!("could not list instances: {error}");
        return report(crd, tree, ctx, "InstanceDeletionFailed", &message).back_off(FIRST_RETRY);
    }
    if !answer.is_null() {
        return Plan::cache_is_stale();
    }
    remove_finalizer(crd, tree, ctx, "InstanceDeletionCompleted", "removed all instances")
}

/// Sets the condition Terminating to True.
fn report(crd: &CachedObject, tree: &Value, ctx: &Ctx<'_>, reason: &str, message: &str) -> Plan {
    let conditions = with_condition(tree, ctx, "True", reason, message);
    let status = Write::status(DEFINITIONS, crd, &json!({"conditions": conditions}));
    Plan::writes(status.into_iter().collect())
}

fn remove_finalizer(
    crd: &CachedObject,
    tree: &Value,
    ctx: &Ctx<'_>,
    reason: &str,
    message: &str,
) -> Plan {
    let conditions = with_condition(tree, ctx, "False", reason, message);
    let status = Write::status(DEFINITIONS, crd, &json!({"conditions": conditions}));

    let others = crd.meta.finalizers.iter().filter(|finalizer| *finalizer != CLEANUP);
    let others: Vec<&String> = others.collect();
    let body = json!({"metadata": {"uid": &*crd.meta.uid, "finalizers": others}});
    let object = (*crd.key).clone();
    let form = PatchType::Merge;
    let patch = Write::Patch { resource: DEFINITIONS, object, subresource: "", form, body };
    Plan::writes(status.into_iter().collect()).then([patch].into())
}

fn with_condition(
    tree: &Value,
    ctx: &Ctx<'_>,
    status: &str,
    reason: &str,
    message: &str,
) -> Vec<Value> {
    let mut new_conditions = api::CustomResourceDefinition(tree).status().conditions().to_vec();
    let mut condition = conditions::new(ctx, "Terminating", status, reason, message);
    condition.as_object_mut().map(|condition| condition.remove("lastUpdateTime"));
    conditions::set(&mut new_conditions, condition);
    new_conditions
}
