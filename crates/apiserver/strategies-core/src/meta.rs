//! Object metadata: server-populated fields, immutable fields and validation.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Cause, Kind, ObjectKey, Reason, Status, names};
use knarr_apiserver_context_core::metadata::{
    generated_name, seconds, uid, validate_labels_and_annotations,
};
use knarr_apiserver_context_core::object::{remove, set, strings, text};
use knarr_json_core::{Str, Value, json};

use crate::{Generation, Strategy};

/// The finalizers without a domain prefix.
pub(crate) const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];
pub(crate) const BARE_FINALIZER: &str =
    "name is neither a standard finalizer name nor is it fully qualified";
/// Upstream's message for a body and a URL with different namespaces.
pub const OTHER_NAMESPACE: &str =
    "the namespace of the provided object does not match the namespace sent on the request";

/// Sets the server-owned metadata of a new object.
pub fn prepare_create(kind: &Kind, tree: &mut Value, namespace: &str, now: Timestamp, seed: u128) {
    let name = text(tree, "/metadata/name");
    let prefix = text(tree, "/metadata/generateName");
    if name.is_empty() && !prefix.is_empty() {
        let name = generated_name(prefix, seed >> 64);
        set(tree, &["metadata", "name"], name.into());
    }

    for key in ["deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "resourceVersion"] {
        remove(tree, &["metadata", key]);
    }
    if kind.namespaced() {
        set(tree, &["metadata", "namespace"], namespace.into());
    } else {
        remove(tree, &["metadata", "namespace"]);
    }

    set(tree, &["metadata", "uid"], uid(seed).into());
    set(tree, &["metadata", "creationTimestamp"], seconds(now).into());
    if !matches!(Strategy::of(kind).generation, Generation::Never | Generation::UpdateOnly) {
        set(tree, &["metadata", "generation"], 1.into());
    }

    if kind.has_status() && !Strategy::of(kind).created_with_status {
        tree.as_object_mut().map(|object| object.remove("status"));
    }
}

/// Copies the immutable metadata from the live object.
pub fn preserve_immutable(tree: &mut Value, live: &Value) {
    for key in [
        "namespace",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
        "uid",
    ] {
        match live["metadata"].get(key) {
            Some(value) => set(tree, &["metadata", key], value.clone()),
            None => drop(remove(tree, &["metadata", key])),
        }
    }

    remove(tree, &["metadata", "resourceVersion"]);
    remove(tree, &["metadata", "selfLink"]);
}

/// Raises the generation if the update changes what the kind's generation counts.
pub fn count_generation(kind: &Kind, tree: &mut Value, live: &Value) {
    let is_changed = match Strategy::of(kind).generation {
        Generation::Never | Generation::CreateOnly => false,
        Generation::Counted | Generation::UpdateOnly => desired(tree) != desired(live),
        Generation::CountedWith(field) => {
            desired(tree) != desired(live) || tree["metadata"][field] != live["metadata"][field]
        }
    };
    if is_changed {
        raise_generation(tree, live);
    }
}

/// Sets the generation that follows the live object's; 1 if that has none.
pub(crate) fn raise_generation(tree: &mut Value, live: &Value) {
    let generation = live.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0);
    set(tree, &["metadata", "generation"], generation.saturating_add(1).into());
}

/// The object without type, metadata and status.
fn desired(tree: &Value) -> Vec<(&Str, &Value)> {
    let parts = tree.as_object().into_iter().flatten();
    parts
        .filter(|(key, _)| !["metadata", "status", "kind", "apiVersion"].contains(&key.as_str()))
        .collect()
}

/// Checks that the body's name and namespace match the URL.
pub fn check_target(kind: &Kind, tree: &mut Value, target: &ObjectKey) -> Result<(), Status> {
    let namespace = text(tree, "/metadata/namespace");
    let name = text(tree, "/metadata/name");
    if kind.namespaced() && !namespace.is_empty() && namespace != target.namespace {
        return Err(Status::bad_request(OTHER_NAMESPACE));
    }
    if !target.name.is_empty() && name != target.name && !name.is_empty() {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }

    if !target.name.is_empty() && name.is_empty() {
        set(tree, &["metadata", "name"], target.name.as_str().into());
    }
    Ok(())
}

/// Checks the `resourceVersion` and `uid` preconditions.
pub fn check_expectations(kind: &Kind, sent: &Value, live: &Value) -> Result<(), Status> {
    let name = text(live, "/metadata/name");
    let conflict = |detail: &str| Status::conflict(kind.group_resource(), name, detail);

    let sent_version = text(sent, "/metadata/resourceVersion");
    if !sent_version.is_empty()
        && sent_version != "0"
        && sent_version != text(live, "/metadata/resourceVersion")
    {
        return Err(conflict(
            "the object has been modified; please apply your changes to the latest version and try \
             again",
        ));
    }

    let sent_uid = text(sent, "/metadata/uid");
    let uid = text(live, "/metadata/uid");
    if !sent_uid.is_empty() && sent_uid != uid {
        return Err(conflict(&format!(
            "Precondition failed: UID in precondition: {sent_uid}, UID in object meta: {uid}"
        )));
    }
    Ok(())
}

/// Validates the metadata of a new object.
pub(crate) fn validate(kind: &Kind, tree: &Value) -> Vec<Cause> {
    let mut causes = Vec::new();
    let name = text(tree, "/metadata/name");
    let prefix = text(tree, "/metadata/generateName");

    // A trailing dash is valid, since a suffix follows.
    let sample_name = prefix.strip_suffix('-').map_or(prefix.to_owned(), |head| format!("{head}a"));
    if !prefix.is_empty()
        && let Err(detail) = (Strategy::of(kind).name)(&sample_name)
    {
        causes.push(Cause::invalid("metadata.generateName", &prefix.into(), &detail));
    }

    if name.is_empty() {
        causes.push(Cause::required("metadata.name", "name or generateName is required"));
    } else if let Err(detail) = (Strategy::of(kind).name)(name) {
        causes.push(Cause::invalid("metadata.name", &tree["metadata"]["name"], &detail));
    }
    if kind.namespaced() && text(tree, "/metadata/namespace").is_empty() {
        causes.push(Cause::required("metadata.namespace", ""));
    }

    let generation = &tree["metadata"]["generation"];
    if generation.as_i64().is_some_and(|number| number < 0) {
        let detail = "must be greater than or equal to 0";
        causes.push(Cause::invalid("metadata.generation", generation, detail));
    }

    validate_labels_and_annotations(&tree["metadata"], "metadata", &mut causes);
    validate_owners(&tree["metadata"], &mut causes);
    validate_finalizers(kind, &tree["metadata"]["finalizers"], &mut causes);
    causes
}

fn validate_finalizers(kind: &Kind, list: &Value, causes: &mut Vec<Cause>) {
    const AT: &str = "metadata.finalizers";
    let finalizers = strings(list, "");
    for name in &finalizers {
        if let Err(detail) = names::qualified_name(name) {
            causes
                .extend(detail.split('\n').map(|detail| Cause::invalid(AT, &json!(name), detail)));
        }
    }

    if ["orphan", "foregroundDeletion"].iter().all(|name| finalizers.iter().any(|f| f == name)) {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        causes.push(Cause::invalid(AT, list, detail));
    }

    for (index, name) in finalizers.iter().enumerate() {
        let is_bare = !name.contains('/') && !STANDARD_FINALIZERS.contains(&name.as_str());
        if is_bare && !Strategy::of(kind).allows_bare_finalizers {
            causes.push(Cause::invalid(format!("{AT}[{index}]"), &json!(name), BARE_FINALIZER));
        }
    }
}

/// Removes owner references that repeat an earlier one exactly; returns upstream's warning if so.
pub fn deduplicate_owners(tree: &mut Value) -> Option<String> {
    let owners = tree.get_mut("metadata")?.get_mut("ownerReferences")?.as_array_mut()?;
    if owners.len() < 2 {
        return None;
    }

    let mut seen = BTreeSet::new();
    let mut repeated = Vec::new();
    owners.retain(|owner| {
        let is_new = seen.insert(owner.to_string());
        if !is_new {
            repeated.push(text(owner, "/uid").to_owned());
        }
        is_new
    });

    (!repeated.is_empty()).then(|| {
        format!(
            ".metadata.ownerReferences contains duplicate entries; API server dedups owner \
             references in 1.20+, and may reject such requests as early as 1.24; please fix your \
             requests; duplicate UID(s) observed: {}",
            repeated.join(", ")
        )
    })
}

/// Whether an update removes finalizers and changes nothing else. No rule may prevent that.
pub fn only_removes_finalizers(tree: &Value, live: &Value) -> bool {
    let [new, old] = [tree, live].map(|tree| strings(tree, "/metadata/finalizers"));
    let rest = |tree: &Value| {
        let mut rest = tree.clone();
        for key in ["finalizers", "managedFields", "resourceVersion"] {
            remove(&mut rest, &["metadata", key]);
        }
        for key in ["kind", "apiVersion"] {
            remove(&mut rest, &[key]);
        }
        rest
    };
    new.len() < old.len() && new.iter().all(|name| old.contains(name)) && rest(tree) == rest(live)
}

/// Rejects deletion fields set by an update: only a delete request starts a deletion. Call it
/// before [`preserve_immutable`].
pub fn validate_deletion(sent: &Value, live: &Value) -> Vec<Cause> {
    let fields = ["deletionTimestamp", "deletionGracePeriodSeconds"].into_iter();
    let added = fields.filter(|key| !sent["metadata"][key].is_null());
    let added = added.filter(|_| live["metadata"]["deletionTimestamp"].is_null());
    let cause = |key| {
        Cause::invalid(format!("metadata.{key}"), &sent["metadata"][key], "field is immutable")
    };
    added.map(cause).collect()
}

fn validate_owners(metadata: &Value, causes: &mut Vec<Cause>) {
    let path = "metadata.ownerReferences";
    let mut controller = None;
    for owner in metadata["ownerReferences"].as_array().into_iter().flatten() {
        for (field, detail) in [
            ("apiVersion", "version must not be empty"),
            ("kind", "must not be empty"),
            ("name", "must not be empty"),
            ("uid", "must not be empty"),
        ] {
            if text(owner, &format!("/{field}")).is_empty() {
                causes.push(Cause::invalid(format!("{path}.{field}"), &json!(""), detail));
            }
        }

        let name = || format!("{}/{}", text(owner, "/kind"), text(owner, "/name"));
        match &controller {
            _ if owner["controller"] != true => {}
            None => controller = Some(name()),
            Some(first) => {
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in \
                     references for {first} and {}",
                    name()
                );
                causes.push(Cause::invalid(path, &metadata["ownerReferences"], &detail));
            }
        }
    }
}

pub(crate) fn validate_update(tree: &Value, live: &Value) -> Vec<Cause> {
    if text(live, "/metadata/deletionTimestamp").is_empty() {
        return Vec::new();
    }

    let old = strings(live, "/metadata/finalizers");
    let new = strings(tree, "/metadata/finalizers");
    let added: Vec<String> =
        new.iter().filter(|name| !old.contains(name)).map(|name| format!("{name:?}")).collect();
    if added.is_empty() {
        return Vec::new();
    }

    let detail = format!(
        "no new finalizers can be added if the object is being deleted, found new finalizers \
             []string{{{}}}",
        added.join(", ")
    );
    Vec::from([Cause::forbidden("metadata.finalizers", &detail)])
}

/// The error when every generated name already existed.
pub fn name_exhausted(kind: &Kind, prefix: &str) -> Status {
    let resource = kind.group_resource();
    let mut status = Status::new(
        Reason::AlreadyExists,
        format!(
            "{resource} {prefix:?} already exists, the server was not able to generate \
             a unique name for the object"
        ),
    );
    status.details = Some(json!({"name": prefix, "kind": kind.plural, "retryAfterSeconds": 1}));
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uids_are_uuid_version_4() {
        let uid = uid(u128::MAX);
        assert_eq!(uid.len(), 36);
        assert_eq!((&uid[14..15], &uid[19..20]), ("4", "b"));
        assert_ne!(super::uid(1), super::uid(2));
    }

    #[test]
    fn generation_increments_only_on_spec_changes() {
        let catalog = knarr_api_core::Catalog::builtin();
        let kind = catalog.kind("apps/v1", "Deployment").expect("served");
        let live = json!({"metadata": {"name": "a", "generation": 4}, "spec": {"replicas": 1}});
        let mut same = json!({"metadata": {"name": "a", "labels": {"a": "b"}},
            "spec": {"replicas": 1}, "status": {"replicas": 1}});
        preserve_immutable(&mut same, &live);
        count_generation(kind, &mut same, &live);
        assert_eq!(same["metadata"]["generation"], 4);
        let mut other = json!({"metadata": {"name": "a"}, "spec": {"replicas": 2}});
        preserve_immutable(&mut other, &live);
        count_generation(kind, &mut other, &live);
        assert_eq!(other["metadata"]["generation"], 5);
    }
}
