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

use crate::conditions;
use crate::fields::{is_same_object, items, text};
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
            Watch::new(DEFINITIONS, Wake::With(concerned)),
            Watch::new(CUSTOM_KINDS, Wake::With(last_of_kind)),
        ]),
        reconcile,
    }
}

/// The CRDs to reconcile after a change: the CRD itself if it is new or terminating, and others in
/// its group with a name conflict. A conflicting CRD's status update does not queue it.
fn concerned(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let key = |row: &CachedObject| Key::new(DEFINITIONS, row.key.clone());
    let latest = delta.latest();
    let own = delta.old.is_none() || latest.meta.deleting();
    let mut keys: Vec<Key> = own.then(|| key(latest)).into_iter().collect();
    let names = |row: &CachedObject| row.tree()["status"]["acceptedNames"].clone();
    if delta.old.is_some() && delta.differs(names) {
        let group =
            |row: &CachedObject| row.key.name.split_once('.').map(|(_, group)| group.into());
        let same: Option<String> = group(latest);
        let others = view.all(DEFINITIONS).filter(|row| group(row) == same && waits(&row.tree()));
        keys.extend(others.map(key));
    }
    keys
}

/// The key of the CRD whose last object was deleted.
fn last_of_kind(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let Resource { plural, .. } = delta.resource;
    if delta.new.is_some() || view.all(delta.resource).next().is_some() {
        return Vec::new();
    }
    let name = format!("{plural}.{}", delta.resource.group());
    Vec::from([Key::new(DEFINITIONS, ObjectKey::new("", name))])
}

fn is_true(definition: &Value, kind: &str) -> bool {
    items(definition, "/status/conditions")
        .any(|condition| condition["type"] == kind && condition["status"] == "True")
}

fn waits(definition: &Value) -> bool {
    items(definition, "/status/conditions")
        .any(|condition| condition["type"] == "NamesAccepted" && condition["status"] == "False")
}

/// Whether no other CRD of its group holds one of its names. Without this check, a conflicting CRD
/// would be rewritten in a loop.
fn names_are_free(view: &InformerCache, row: &CachedObject, tree: &Value) -> bool {
    let names = |of: &Value| -> [Vec<String>; 2] {
        let word = |name: &str| of[name].as_str().map(String::from);
        let short = items(of, "/shortNames").filter_map(Value::as_str).map(String::from);
        let resources = ["plural", "singular"].into_iter().filter_map(word).chain(short);
        [resources.collect(), ["kind", "listKind"].into_iter().filter_map(word).collect()]
    };
    let wanted = names(&tree["spec"]["names"]);
    let others = view.all(DEFINITIONS).filter(|other| other.key != row.key);
    let others = others.map(|other| other.tree());
    let mut others = others.filter(|other| other["spec"]["group"] == tree["spec"]["group"]);
    !others.any(|other| {
        let held = names(&other["status"]["acceptedNames"]);
        wanted.iter().zip(&held).any(|(want, held)| want.iter().any(|name| held.contains(name)))
    })
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(DEFINITIONS, &key.object) else { return Plan::none() };
    let tree = row.tree();
    match row.meta.deleting() {
        true if row.meta.has_finalizer(CLEANUP) => clean_up(view, row, &tree, ctx),
        false if waits(&tree) && names_are_free(view, row, &tree) => {
            let mut tree = tree;
            if let Some(conditions) = tree["status"]["conditions"].as_array_mut() {
                conditions.retain(|condition| condition["type"] != "NamesAccepted");
            }
            Plan::writes([Write::put_exact(DEFINITIONS, row, "status", tree)].into())
        }
        _ => Plan::none(),
    }
}

/// Deletes a CRD's objects, and removes its finalizer once none is left.
fn clean_up(view: &InformerCache, row: &CachedObject, tree: &Value, ctx: &Ctx<'_>) -> Plan {
    let (group, plural) = (text(tree, "/spec/group"), text(tree, "/spec/names/plural"));
    let same = |resource: &Resource| resource.plural == plural && resource.group() == group;
    let kind = ctx.config.kinds.iter().map(|kind| kind.resource).find(same);
    let Some(resource) = kind.filter(|_| is_true(tree, "Established")) else {
        return let_go(row, tree, ctx, "NeverEstablished", "resource was never established");
    };
    let report = |reason: &str, message: &str| {
        let conditions = with_condition(tree, ctx, "True", reason, message);
        let status = Write::status(DEFINITIONS, row, &json!({"conditions": conditions}));
        Plan::writes(status.into_iter().collect())
    };

    if view.all(resource).next().is_none() {
        let list = Ask::Any { resource, namespace: "".into() };
        let Some(answer) = ctx.answer(&list) else { return Plan::try_ask([list].into()) };
        return match error_message(answer) {
            Some(error) => {
                report("InstanceDeletionFailed", &format!("could not list instances: {error}"))
                    .back_off(FIRST_RETRY)
            }
            None if !answer.is_null() => Plan::view_is_behind(),
            None => let_go(row, tree, ctx, "InstanceDeletionCompleted", "removed all instances"),
        };
    }

    let doomed = view.all(resource).filter(|object| !object.meta.deleting());
    let deletions: Vec<Write> = doomed.map(|object| Write::delete(resource, object)).collect();
    // If its finalizer was removed by hand, the objects may be those of a new CRD by now.
    let is_same = |live: &Value| is_same_object(live, row);
    if !deletions.is_empty()
        && let Some(plan) = unless_confirmed(ctx, DEFINITIONS, &row.key, is_same)
    {
        return plan;
    }

    let status = match ctx.refused.filter(|_| !deletions.is_empty()) {
        Some(error) => {
            report("InstanceDeletionFailed", &format!("could not issue all deletes: {error}"))
        }
        None => report("InstanceDeletionInProgress", "CustomResource deletion is in progress"),
    };
    Plan::writes(deletions).after_independent(status)
}

fn let_go(row: &CachedObject, tree: &Value, ctx: &Ctx<'_>, reason: &str, message: &str) -> Plan {
    let conditions = with_condition(tree, ctx, "False", reason, message);
    let status = Write::status(DEFINITIONS, row, &json!({"conditions": conditions}));
    let others = row.meta.finalizers.iter().filter(|finalizer| *finalizer != CLEANUP);
    let others: Vec<&String> = others.collect();
    let body = json!({"metadata": {"uid": &*row.meta.uid, "finalizers": others}});
    let (object, form) = ((*row.key).clone(), PatchType::Merge);
    let free = Write::Patch { resource: DEFINITIONS, object, subresource: "", form, body };
    Plan::writes(status.into_iter().collect()).then([free].into())
}

fn with_condition(
    tree: &Value,
    ctx: &Ctx<'_>,
    status: &str,
    reason: &str,
    message: &str,
) -> Vec<Value> {
    let mut all: Vec<Value> = items(tree, "/status/conditions").cloned().collect();
    let mut condition = conditions::new(ctx, "Terminating", status, reason, message);
    condition.as_object_mut().map(|condition| condition.remove("lastUpdateTime"));
    conditions::set(&mut all, condition);
    all
}
