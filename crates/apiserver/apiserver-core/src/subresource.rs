//! Subresources that are part of an object: the fields that each exposes and may change.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Kind, LabelSelector, Status};
use knarr_apiserver_context_core::object::{copy, remove, set};
use knarr_json_core::{Map, Value, json};
use knarr_strategies_core::value_at;

/// Upstream's marker for unset replicas.
const UNSET: i64 = i32::MIN as i64;

/// Which part of an object a write may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subresource {
    /// The object itself. Its status is kept if it has a status subresource.
    Object,
    /// Everything, status included. Used for Bindings.
    Whole,
    /// `status` and metadata.
    Status,
    /// `spec.replicas`, shown as an autoscaling/v1 Scale.
    Scale,
    /// `spec.finalizers` of a Namespace.
    Finalize,
    /// `status.conditions` of a CertificateSigningRequest, and metadata.
    Approval,
    /// `spec.ephemeralContainers` of a Pod.
    EphemeralContainers,
    /// The resources of a Pod and its containers, and their `resizePolicy`.
    Resize,
}

/// The subresources that a path can name.
const NAMED: [Subresource; 7] = [
    Subresource::Object,
    Subresource::Status,
    Subresource::Scale,
    Subresource::Finalize,
    Subresource::Approval,
    Subresource::EphemeralContainers,
    Subresource::Resize,
];

impl Subresource {
    /// The subresource of this name; `None` if `kind` lacks it or it is not a view of the object.
    pub(crate) fn of(kind: &Kind, name: &str) -> Option<Self> {
        let served = name.is_empty() || kind.subresource(name).is_some();
        NAMED.into_iter().find(|subresource| served && subresource.name() == name)
    }

    /// Its name in paths; empty for the object itself.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Object => "",
            Self::Whole => "binding",
            Self::Status => "status",
            Self::Scale => "scale",
            Self::Finalize => "finalize",
            Self::Approval => "approval",
            Self::EphemeralContainers => "ephemeralcontainers",
            Self::Resize => "resize",
        }
    }

    /// Whether the subresource has a different kind than its object, as Scale does.
    pub(crate) fn projects(self) -> bool {
        self == Self::Scale
    }

    /// Its `apiVersion` and kind.
    pub(crate) fn shows(self, kind: &Kind) -> (String, String) {
        match self {
            Self::Scale => ("autoscaling/v1".to_owned(), "Scale".to_owned()),
            _ => (kind.api_version(), kind.kind.clone()),
        }
    }

    /// The subresource's view of an object.
    pub(crate) fn read(self, kind: &Kind, object: &Value) -> Value {
        if self != Self::Scale {
            return object.clone();
        }

        let mut metadata = Map::new();
        for key in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
            if let Some(value) = object["metadata"].get(key) {
                metadata.insert(key.to_owned(), value.clone());
            }
        }
        let mut scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1",
            "metadata": metadata});

        if let Some(paths) = &kind.definition.scale {
            let count = |path| value_at(object, path).and_then(Value::as_i64);
            let selector = value_at(object, &paths.label_selector).and_then(Value::as_str);
            scale["spec"] = json!({"replicas": count(&paths.spec_replicas).unwrap_or(UNSET)});
            scale["status"] = json!({"replicas": count(&paths.status_replicas).unwrap_or(0)});
            if let Some(selector) = selector.filter(|selector| !selector.is_empty()) {
                scale["status"]["selector"] = selector.into();
            }
            return scale;
        }

        let count = |pointer: &str| object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
        scale["spec"] = json!({"replicas": count("/spec/replicas")});
        scale["status"] =
            json!({"replicas": count("/status/replicas"), "selector": selector_text(object)});
        scale
    }

    /// Rejects a read of the Scale if the custom object has no replicas field.
    pub(crate) fn check_read(self, kind: &Kind, object: &Value) -> Result<(), Status> {
        match &kind.definition.scale {
            Some(paths) if self == Self::Scale => {
                let at = &paths.spec_replicas;
                let found = value_at(object, at).map(drop);
                let why =
                    || format!("the spec replicas field \".{}\" does not exist", at.join("."));
                found.ok_or_else(|| Status::internal(why()))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a Scale without replicas if the custom object has none either.
    pub(crate) fn check_sent(self, kind: &Kind, sent: &Value) -> Result<(), Status> {
        match &kind.definition.scale {
            Some(paths) if self == Self::Scale && sent["spec"]["replicas"] == UNSET => {
                let at = paths.spec_replicas.join(".");
                let why = format!("the spec replicas field \".{at}\" cannot be empty");
                Err(Status::bad_request(why))
            }
            _ => Ok(()),
        }
    }

    /// Merges what was `sent` to this subresource into the object.
    pub(crate) fn write(self, kind: &Kind, live: &Value, mut sent: Value) -> Value {
        let with_sent_field = |path: &[&str]| with_field_from(live, &sent, path);

        match self {
            Self::Object => {
                if kind.has_status() {
                    copy(live, &mut sent, "status");
                }
                // A Namespace's spec has only finalizers, which only `/finalize` changes.
                if (&*kind.group, &*kind.plural) == ("", "namespaces") {
                    copy(live, &mut sent, "spec");
                }
                sent
            }
            Self::Whole => sent,
            Self::Status => with_status_and_metadata(live, sent),
            Self::Scale => {
                // A Scale omits zero replicas when it is encoded.
                let replicas = sent["spec"]["replicas"].as_i64().unwrap_or(0);
                let mut object = live.clone();
                if let Some(path) = replicas_path(kind) {
                    set(&mut object, &path, replicas.into());
                }
                object
            }
            Self::Finalize => with_sent_field(&["spec", "finalizers"]),
            Self::Approval => {
                let mut object = with_sent_field(&["status", "conditions"]);
                copy(&sent, &mut object, "metadata");
                object
            }
            Self::EphemeralContainers => with_sent_field(&["spec", "ephemeralContainers"]),
            Self::Resize => resized(live, &sent),
        }
    }
}

/// The field that a kind's Scale sets; `None` if it has no Scale.
pub(crate) fn replicas_path(kind: &Kind) -> Option<Vec<&str>> {
    match &kind.definition.scale {
        Some(paths) => Some(paths.spec_replicas.iter().map(|name| &**name).collect()),
        None => kind.subresource("scale").map(|_| Vec::from(["spec", "replicas"])),
    }
}

/// A copy of `live` in which the field at `path` is set or absent as in `sent`.
fn with_field_from(live: &Value, sent: &Value, path: &[&str]) -> Value {
    let mut object = live.clone();
    let pointer = path.iter().fold(String::new(), |pointer, step| pointer + "/" + step);
    if let Some(value) = sent.pointer(&pointer) {
        set(&mut object, path, value.clone());
    } else {
        remove(&mut object, path);
    }
    object
}

/// A copy of `live` with the status and metadata of `sent`.
fn with_status_and_metadata(live: &Value, mut sent: Value) -> Value {
    let is_writable = |name: &str| name == "status" || name == "metadata";
    let live_fields = live.as_object().into_iter().flatten();
    let sent_fields = sent.as_object_mut().map(core::mem::take).unwrap_or_default();

    let unchanged = live_fields
        .filter(|(name, _)| !is_writable(name))
        .map(|(name, value)| (name.clone(), value.clone()));
    let written = sent_fields.into_iter().filter(|(name, _)| is_writable(name));
    unchanged.chain(written).collect()
}

/// Applies a resize. Changed container lists are copied as sent, for validation to reject.
fn resized(live: &Value, sent: &Value) -> Value {
    const LISTS: [&str; 2] = ["containers", "initContainers"];
    let mut object = live.clone();
    if LISTS.iter().any(|list| container_names(live, list) != container_names(sent, list)) {
        object["spec"] = sent["spec"].clone();
        return object;
    }

    copy(&sent["spec"], &mut object["spec"], "resources");
    for list in LISTS {
        let containers = object["spec"].get_mut(list).and_then(Value::as_array_mut);
        let sent_containers = sent["spec"][list].as_array().into_iter().flatten();
        for (container, sent) in containers.into_iter().flatten().zip(sent_containers) {
            copy(sent, container, "resources");
            copy(sent, container, "resizePolicy");
        }
    }
    object
}

fn container_names<'a>(pod: &'a Value, list: &str) -> Vec<&'a Value> {
    let containers = pod["spec"][list].as_array().into_iter().flatten();
    containers.map(|container| &container["name"]).collect()
}

/// `spec.selector` in the form of a query, for autoscalers.
fn selector_text(object: &Value) -> String {
    let selector = &object["spec"]["selector"];
    let is_structured =
        ["matchLabels", "matchExpressions"].iter().any(|f| selector.get(f).is_some());
    match is_structured {
        true => LabelSelector::from_object(selector).unwrap_or_default().to_string(),
        false => LabelSelector::from_map(selector).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_api_core::Catalog;

    #[test]
    fn subresource_write_changes_only_its_own_fields() {
        let catalog = Catalog::builtin();
        let kind = catalog.kind("apps/v1", "Deployment").expect("served");
        let live = json!({"metadata": {"name": "a"}, "spec": {"replicas": 1, "paused": true},
            "status": {"replicas": 1}});
        let sent = json!({"metadata": {"name": "a", "labels": {"x": "y"}}, "spec": {"replicas": 3},
            "status": {"replicas": 9}});
        let by = |subresource: Subresource| subresource.write(kind, &live, sent.clone());

        assert_eq!(by(Subresource::Object)["status"]["replicas"], 1);
        assert_eq!(by(Subresource::Object)["spec"], json!({"replicas": 3}));
        assert_eq!(by(Subresource::Status)["spec"], live["spec"]);
        assert_eq!(by(Subresource::Status)["status"]["replicas"], 9);
        assert_eq!(by(Subresource::Scale)["spec"], json!({"replicas": 3, "paused": true}));
        assert_eq!(by(Subresource::Scale)["metadata"], live["metadata"]);
    }
}
