//! Deletion: immediate, graceful, or deferred until the last finalizer is removed.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{Cause, GroupResource, Kind, Status};
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::{set, strings, text};
use knarr_apiserver_context_core::request::RequestInfo;
use knarr_json_core::{Value, json};
use knarr_strategies_core::Strategy;

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";
/// The delete option for corrupt objects, which cannot be decrypted or decoded.
const IGNORE_READ_ERROR: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";

/// metav1.DeletionPropagation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Propagation {
    Orphan,
    Background,
    Foreground,
}

/// metav1.DeleteOptions, from body and query.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeleteOptions {
    grace: Option<i64>,
    propagation: Option<Propagation>,
    uid: Option<String>,
    revision: Option<String>,
    pub(crate) dry_run: bool,
    pub(crate) ignores_read_error: bool,
}

impl DeleteOptions {
    /// Whether a propagation policy is set.
    pub(crate) fn propagates(&self) -> bool {
        self.propagation.is_some()
    }

    /// The DeleteOptions object that is passed to admission.
    pub(crate) fn to_json(&self) -> Value {
        let mut options = json!({});
        if let Some(seconds) = self.grace {
            options["gracePeriodSeconds"] = seconds.into();
        }
        if let Some(propagation) = self.propagation {
            options["propagationPolicy"] = format!("{propagation:?}").into();
        }

        for (name, wanted) in [("uid", &self.uid), ("resourceVersion", &self.revision)] {
            if let Some(wanted) = wanted {
                options["preconditions"][name] = wanted.as_str().into();
            }
        }
        if self.dry_run {
            options["dryRun"] = json!(["All"]);
        }
        options
    }

    pub(crate) fn parse(body: &[u8], info: &RequestInfo) -> Result<Self, Status> {
        let tree: Value = match body {
            [] => Value::Null,
            body => {
                serde_json::from_slice(body).map_err(|e| Status::bad_request(format!("{e}")))?
            }
        };

        let query_value = |key: &str| Some(info.query.get(key)).filter(|value| !value.is_empty());
        let grace = info.query.int("gracePeriodSeconds")?.or(tree["gracePeriodSeconds"].as_i64());
        let policy = query_value("propagationPolicy").or(tree["propagationPolicy"].as_str());

        // As upstream, the other query parameters are ignored if the request has a body.
        let comes_from_query = |key: &str| body.is_empty() && info.query.has(key);
        let orphan = if comes_from_query("orphanDependents") {
            Some(info.query.flag("orphanDependents"))
        } else {
            tree["orphanDependents"].as_bool()
        };
        let propagation = parse_propagation(policy, orphan)?;

        let ignores_read_error = if comes_from_query(IGNORE_READ_ERROR) {
            info.query.flag(IGNORE_READ_ERROR)
        } else {
            tree[IGNORE_READ_ERROR] == true
        };
        let precondition = |key: &str| {
            let is_from_query = comes_from_query(key) && info.verb == "delete";
            let value =
                if is_from_query { query_value(key) } else { tree["preconditions"][key].as_str() };
            value.map(str::to_owned)
        };

        let options = Self {
            grace,
            propagation,
            uid: precondition("uid"),
            revision: precondition("resourceVersion"),
            dry_run: strings(&tree, "/dryRun").iter().any(|word| word == "All"),
            ignores_read_error,
        };
        options.check_ignore_read_error(info, orphan.is_some())?;
        Ok(options)
    }

    /// Rejects `ignoreStoreReadErrorWithClusterBreakingPotential` together with other options.
    fn check_ignore_read_error(&self, info: &RequestInfo, has_orphan: bool) -> Result<(), Status> {
        if !self.ignores_read_error {
            return Ok(());
        }

        let others = [
            ("dryRun", self.dry_run || info.query.has("dryRun")),
            ("orphanDependents", has_orphan),
            ("propagationPolicy", self.propagates()),
            ("gracePeriodSeconds", self.grace.is_some()),
            ("preconditions", self.uid.is_some() || self.revision.is_some()),
        ];

        let detail = match (others.iter().find(|(_, is_set)| *is_set), info.verb) {
            (Some((other, _)), _) => format!("cannot be set together with .{other}"),
            (None, "delete") => return Ok(()),
            (None, "deletecollection") => {
                "is not allowed with DELETECOLLECTION, try again after removing the option".into()
            }
            (None, _) => "is not allowed with an eviction".into(),
        };
        Err(refused(ignore_read_error_cause(&detail)))
    }
}

/// Reads `propagationPolicy`, or the deprecated `orphanDependents`.
fn parse_propagation(
    policy: Option<&str>,
    orphan: Option<bool>,
) -> Result<Option<Propagation>, Status> {
    match (policy, orphan) {
        (None, None) => Ok(None),
        (Some("Orphan"), None) | (None, Some(true)) => Ok(Some(Propagation::Orphan)),
        (Some("Background"), None) | (None, Some(false)) => Ok(Some(Propagation::Background)),
        (Some("Foreground"), None) => Ok(Some(Propagation::Foreground)),
        (Some(other), None) => {
            let allowed = ["Foreground", "Background", "Orphan", "nil"];
            Err(refused(Cause::not_supported("propagationPolicy", &other.into(), &allowed)))
        }
        (Some(policy), Some(_)) => {
            let detail = "orphanDependents and deletionPropagation cannot be both set";
            Err(refused(Cause::invalid("propagationPolicy", &policy.into(), detail)))
        }
    }
}

pub(crate) fn ignore_read_error_cause(why: &str) -> Cause {
    Cause::invalid(IGNORE_READ_ERROR, &true.into(), why)
}

fn refused(cause: Cause) -> Status {
    Status::invalid_options("DeleteOptions.meta.k8s.io", &[cause])
}

/// The effect of a delete on an object.
pub(crate) enum Deletion {
    /// The object is removed immediately.
    Gone,
    /// The object gets a `deletionTimestamp`, and waits for its finalizers or its kubelet.
    Marked(Value),
}

pub(crate) fn check_preconditions(
    kind: &Kind,
    live: &Value,
    options: &DeleteOptions,
) -> Result<(), Status> {
    let checks = [
        ("UID", &options.uid, "/metadata/uid", "deleted and then recreated"),
        ("ResourceVersion", &options.revision, "/metadata/resourceVersion", "modified"),
    ];

    for (what, wanted, field, explanation) in checks {
        let actual = text(live, field);
        if let Some(wanted) = wanted.as_ref().filter(|wanted| *wanted != actual) {
            let message = format!(
                "the {what} in the precondition ({wanted}) does not match the {what} in record \
                 ({actual}). The object might have been {explanation}"
            );
            let resource = GroupResource { group: &kind.group, resource: &kind.kind };
            return Err(Status::conflict(resource, text(live, "/metadata/name"), &message));
        }
    }
    Ok(())
}

/// Decides whether a delete removes an object or marks it.
pub(crate) fn deletion(
    kind: &Kind,
    live: &Value,
    options: &DeleteOptions,
    now: Timestamp,
) -> Deletion {
    let is_marked = !text(live, "/metadata/deletionTimestamp").is_empty();
    let mut tree = live.clone();
    if let Some(mark) = Strategy::of(kind).mark_deleted {
        if !is_marked {
            mark(&mut tree, now);
        }
        return Deletion::Marked(tree);
    }

    set_finalizers(&mut tree, wanted_finalizers(kind, live, options));
    let grace = (Strategy::of(kind).grace)(live, options.grace);
    if !has_finalizers(kind, &tree) && grace == 0 {
        return Deletion::Gone;
    }

    if let Some(phase) = Strategy::of(kind).terminating_phase {
        if !is_marked {
            set(&mut tree, &["metadata", "deletionTimestamp"], seconds(now).into());
        }
        set(&mut tree, &["status", "phase"], phase.into());
        return Deletion::Marked(tree);
    }

    // A repeated delete can only shorten the grace period.
    let is_shorter =
        tree["metadata"]["deletionGracePeriodSeconds"].as_i64().is_none_or(|g| grace < g);
    if !is_marked || is_shorter {
        let deadline = now.saturating_add(SignedDuration::from_secs(grace)).unwrap_or(now);
        set(&mut tree, &["metadata", "deletionTimestamp"], seconds(deadline).into());
        set(&mut tree, &["metadata", "deletionGracePeriodSeconds"], grace.into());
        if !is_marked && let Some(generation) = tree["metadata"]["generation"].as_i64() {
            set(&mut tree, &["metadata", "generation"], (generation + 1).into());
        }
    }
    Deletion::Marked(tree)
}

/// The object's finalizers after applying the propagation policy.
fn wanted_finalizers(kind: &Kind, live: &Value, options: &DeleteOptions) -> Vec<String> {
    let mut finalizers = strings(live, "/metadata/finalizers");
    let is_decided = finalizers.iter().any(|name| name == ORPHAN || name == FOREGROUND);
    let orphans = Strategy::of(kind).orphans.is_some() && !is_decided;
    if let Some(propagation) = options.propagation.or(orphans.then_some(Propagation::Orphan)) {
        finalizers.retain(|finalizer| finalizer != ORPHAN && finalizer != FOREGROUND);
        match propagation {
            Propagation::Orphan => finalizers.push(ORPHAN.to_owned()),
            Propagation::Foreground => finalizers.push(FOREGROUND.to_owned()),
            Propagation::Background => {}
        }
    }
    finalizers
}

fn set_finalizers(tree: &mut Value, finalizers: Vec<String>) {
    if finalizers.is_empty() {
        knarr_apiserver_context_core::object::remove(tree, &["metadata", "finalizers"]);
    } else {
        set(tree, &["metadata", "finalizers"], finalizers.into());
    }
}

fn has_finalizers(kind: &Kind, tree: &Value) -> bool {
    let has_any = |list: &str| !strings(tree, list).is_empty();
    has_any("/metadata/finalizers")
        || Strategy::of(kind).terminating_phase.is_some() && has_any("/spec/finalizers")
}

/// Whether an object that is being deleted has nothing left to wait for.
pub(crate) fn finished(kind: &Kind, tree: &Value) -> bool {
    let waiting = has_finalizers(kind, tree);
    let grace = tree.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64);
    !text(tree, "/metadata/deletionTimestamp").is_empty() && !waiting && grace.unwrap_or(0) == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_api_core::Catalog;
    use knarr_json_core::json;

    fn deletion_of(kind: &str, live: Value, options: &DeleteOptions) -> Option<Value> {
        let catalog = Catalog::builtin();
        let kind = catalog.kind("v1", kind).expect("served");
        match deletion(kind, &live, options, Timestamp::UNIX_EPOCH) {
            Deletion::Gone => None,
            Deletion::Marked(tree) => Some(tree),
        }
    }

    #[test]
    fn only_scheduled_pods_get_a_deletion_grace_period() {
        let running = json!({"metadata": {}, "spec": {"nodeName": "n"}});
        let marked =
            deletion_of("Pod", running.clone(), &DeleteOptions::default()).expect("marked");
        assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 30);
        assert_eq!(marked["metadata"]["deletionTimestamp"], "1970-01-01T00:00:30Z");
        let force = DeleteOptions { grace: Some(0), ..DeleteOptions::default() };
        assert!(deletion_of("Pod", running, &force).is_none());
        let pending = json!({"metadata": {}, "spec": {}});
        assert!(deletion_of("Pod", pending, &DeleteOptions::default()).is_none());
        assert!(
            deletion_of("ConfigMap", json!({"metadata": {}}), &DeleteOptions::default()).is_none()
        );
    }

    #[test]
    fn terminating_namespace_has_no_grace_period_and_keeps_its_deletion_time() {
        let live = json!({"metadata": {}, "spec": {"finalizers": ["kubernetes"]}});
        let mut marked = deletion_of("Namespace", live, &DeleteOptions::default()).expect("marked");
        assert_eq!(marked["metadata"], json!({"deletionTimestamp": "1970-01-01T00:00:00Z"}));
        marked["metadata"]["deletionTimestamp"] = "1969-01-01T00:00:00Z".into();
        assert_eq!(
            deletion_of("Namespace", marked.clone(), &DeleteOptions::default()),
            Some(marked)
        );
    }

    #[test]
    fn custom_resource_named_namespaces_is_not_held_by_its_spec() {
        let mut kind = Kind::clone(Catalog::builtin().kind("v1", "Namespace").expect("served"));
        kind.group = "example.com".into();
        let mut live = json!({"metadata": {}, "spec": {"finalizers": ["kubernetes"]}});

        let outcome = deletion(&kind, &live, &DeleteOptions::default(), Timestamp::UNIX_EPOCH);
        assert!(matches!(outcome, Deletion::Gone));

        live["metadata"]["deletionTimestamp"] = "1970-01-01T00:00:00Z".into();
        assert!(finished(&kind, &live));
    }

    #[test]
    fn finalizers_defer_deletion() {
        let held = json!({"metadata": {"finalizers": ["a/b"]}});
        let marked = deletion_of("ConfigMap", held, &DeleteOptions::default()).expect("marked");
        assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 0);
        let foreground = DeleteOptions {
            propagation: Some(Propagation::Foreground),
            ..DeleteOptions::default()
        };
        let marked =
            deletion_of("ConfigMap", json!({"metadata": {}}), &foreground).expect("marked");
        assert_eq!(marked["metadata"]["finalizers"], json!([FOREGROUND]));
    }
}
