//! The decisions behind the manifests directory: what a file holds, what is pruned, and the status
//! that is kept for each file.
//!
//! An object is pruned only if a file's [`Status`] lists it, no file names it any more, this server
//! applied it last, and the live object is still the one that was applied ([`is_prunable`]).
#![no_std]

extern crate alloc;

use alloc::borrow::ToOwned;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use core::fmt;

use knarr_api_core::json::{items, text};
use knarr_gostd_core::fnv::fnv64a;
use knarr_json_core::{Value, json};
use knarr_kubectl_core::resource::documents;
use serde::{Deserialize, Serialize};

/// The field manager of all files, so that an object can move between them.
pub const FIELD_MANAGER: &str = "knarr-manifests";
/// The label of the ConfigMaps that hold a [`Status`], and the annotation of applied objects.
pub const LABEL: &str = "knarr.io/manifest";
/// The namespace of the status ConfigMaps.
pub const NAMESPACE: &str = "kube-system";
/// Deleting one of these destroys data. A release may have claims, which its values enable.
const NEVER_PRUNED: [&str; 6] = [
    "CustomResourceDefinition",
    "HelmChart",
    "HelmChartConfig",
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
];

/// Identifies an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reference {
    /// Group and version.
    pub api_version: String,
    /// The kind.
    pub kind: String,
    /// Empty for a cluster-scoped object, and where a manifest names none.
    pub namespace: String,
    /// The name.
    pub name: String,
    /// Empty until the object is applied.
    pub uid: String,
    /// The server that applied it last. Another server's copy of the file may be older.
    pub server: String,
}

impl Reference {
    /// The reference to a manifest or a live object.
    pub fn of(object: &Value) -> Self {
        let field = |pointer| text(object, pointer).to_owned();
        Self {
            api_version: field("/apiVersion"),
            kind: field("/kind"),
            namespace: field("/metadata/namespace"),
            name: field("/metadata/name"),
            uid: field("/metadata/uid"),
            server: String::new(),
        }
    }

    /// The namespace, if the kind has one.
    pub fn namespace_or_default(&self) -> &str {
        if self.namespace.is_empty() { "default" } else { &self.namespace }
    }

    /// Whether two manifests name the same object, in any API version.
    pub fn is_same(&self, other: &Self) -> bool {
        self.is_like(other) && self.namespace_or_default() == other.namespace_or_default()
    }

    /// Whether a manifest names this live object. A cluster-scoped one ignores its namespace.
    pub fn is_named_by(&self, manifest: &Self) -> bool {
        self.is_same(manifest) || self.namespace.is_empty() && self.is_like(manifest)
    }

    fn is_like(&self, other: &Self) -> bool {
        (&self.name, &self.kind, self.group()) == (&other.name, &other.kind, other.group())
    }

    fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        write!(f, "{} {}{slash}{}", self.kind, self.namespace, self.name)
    }
}

/// The objects of a file, with Namespaces and CRDs first.
///
/// # Errors
/// A document is not an object with a name. A file with neither objects nor a comment counts as
/// an interrupted write.
pub fn parse(bytes: &[u8]) -> Result<Vec<Value>, String> {
    let mut objects = Vec::new();
    for (index, document) in documents(bytes).into_iter().enumerate() {
        let in_document = |error: &str| format!("document {}: {error}", index + 1);
        let document = document.map_err(|error| in_document(&error))?;

        let members = match document["items"].as_array() {
            Some(members) if text(&document, "/kind").ends_with("List") => members.clone(),
            _ => vec![document],
        };
        for object in members {
            let required = ["/apiVersion", "/kind", "/metadata/name"];
            if let Some(field) = required.iter().find(|field| text(&object, field).is_empty()) {
                return Err(in_document(&format!("{} is missing", field[1..].replace('/', "."))));
            }
            objects.push(object);
        }
    }

    if objects.is_empty() && !bytes.contains(&b'#') {
        return Err("the file is empty; to prune its objects, leave a comment in it".to_owned());
    }
    objects
        .sort_by_key(|it| !matches!(text(it, "/kind"), "Namespace" | "CustomResourceDefinition"));
    Ok(objects)
}

/// An object as it is applied: annotated with its file. Without any field, as in a bare
/// ServiceAccount, the API server would record no field manager, which [`is_prunable`] needs.
pub fn annotated(object: &Value, file: &str) -> Value {
    let mut object = object.clone();
    let annotations = &mut object["metadata"]["annotations"];
    // The API server refuses any other type.
    if annotations.is_null() || annotations.is_object() {
        annotations[LABEL] = file.into();
    }
    object
}

/// Whether a live object that was removed from its file may be deleted. The status that lists it
/// is only a ConfigMap, so the object itself must show that it was applied from a file.
pub fn is_prunable(applied: &Reference, live: &Value) -> bool {
    let mut managers = items(live, "/metadata/managedFields");
    text(live, "/metadata/uid") == applied.uid
        && !NEVER_PRUNED.contains(&text(live, "/kind"))
        && managers.any(|it| it["manager"] == FIELD_MANAGER && it["operation"] == "Apply")
}

/// The outcome for a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// All objects are applied, and those that were removed are pruned.
    Applied,
    /// All objects are applied. Those that were removed are pruned once the directory has settled.
    Pruning,
    /// The file is unusable, or the API server refused something.
    Failed,
    /// The file is gone or skipped. Its objects stay.
    Missing,
}

/// The status of a file, which is stored in a ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Status {
    /// The path below the manifests directory.
    pub file: String,
    /// The server that applied it last.
    pub server: String,
    /// The outcome.
    pub state: State,
    /// The errors, if any.
    pub message: String,
    /// The objects that were applied from it and have not been pruned.
    pub objects: Vec<Reference>,
}

impl Status {
    /// The name of a file's ConfigMap.
    pub fn name(file: &str) -> String {
        format!("knarr-manifest-{:016x}", fnv64a(file.as_bytes()))
    }

    /// Reads a ConfigMap; `None` if it is damaged.
    pub fn read(map: &Value) -> Option<Self> {
        let data = &map["data"];
        let status = Self {
            file: data["file"].as_str()?.to_owned(),
            server: text(data, "/server").to_owned(),
            state: State::deserialize(&data["state"]).ok()?,
            message: text(data, "/message").to_owned(),
            objects: serde_json::from_str(data["objects"].as_str()?).ok()?,
        };
        (text(map, "/metadata/name") == Self::name(&status.file)).then_some(status)
    }

    /// The ConfigMap that stores this status.
    pub fn to_config_map(&self) -> Value {
        let Self { file, server, state, message, objects } = self;
        json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": Self::name(file), "namespace": NAMESPACE, "labels": {LABEL: ""}},
            "data": {"file": file, "server": server, "state": state, "message": message,
                "objects": json!(objects).to_string()}})
    }

    /// Records a live object that was applied.
    pub fn record(&mut self, live: &Value) {
        let applied = Reference { server: self.server.clone(), ..Reference::of(live) };
        match self.objects.iter_mut().find(|known| known.is_same(&applied)) {
            Some(known) => *known = applied,
            None => self.objects.push(applied),
        }
    }

    /// The recorded objects that none of `manifests` names.
    pub fn removed(&self, manifests: &[Reference]) -> Vec<Reference> {
        let is_named = |applied: &Reference| manifests.iter().any(|it| applied.is_named_by(it));
        self.objects.iter().filter(|applied| !is_named(applied)).cloned().collect()
    }

    /// [`Self::removed`], split into those that this server applied last and those of others.
    pub fn removed_by_server(&self, manifests: &[Reference]) -> (Vec<Reference>, Vec<Reference>) {
        self.removed(manifests).into_iter().partition(|object| object.server == self.server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(api_version: &str, kind: &str, namespace: &str) -> Value {
        json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "a", "uid": "1",
            "namespace": namespace,
            "managedFields": [{"manager": FIELD_MANAGER, "operation": "Apply"}]}})
    }

    #[test]
    fn manifest_with_an_invalid_document_is_rejected_entirely() {
        let list = json!({"kind": "List", "items": [object("v1", "Secret", "a")]});
        let text = format!("# a\n---\n{list}\n---\n{}", object("v1", "Namespace", ""));
        let objects = parse(text.as_bytes()).unwrap();
        assert_eq!([&objects[0]["kind"], &objects[1]["kind"]], ["Namespace", "Secret"]);
        let cut = format!("{text}\n---\napiVersion: v1\nkind: Pod");
        assert_eq!(parse(cut.as_bytes()), Err("document 3: metadata.name is missing".into()));
        assert!(parse(b"\n").is_err() && parse(b"---\n").is_err() && parse(b"a: [").is_err());
        assert_eq!(parse(b"# nothing\n"), Ok(Vec::new()));
    }

    #[test]
    fn changed_api_version_or_default_namespace_is_not_a_removal() {
        let (file, server, message) = Default::default();
        let mut status = Status { file, server, state: State::Applied, message, objects: vec![] };
        status.record(&object("a.io/v1", "Role", "default"));
        status.record(&object("a.io/v1", "ClusterRole", ""));

        let count_removed = |objects: [(&str, &str, &str); 2]| {
            status.removed(&objects.map(|(a, b, c)| Reference::of(&object(a, b, c)))).len()
        };
        assert_eq!(count_removed([("a.io/v2", "Role", ""), ("a.io/v1", "ClusterRole", "x")]), 0);
        assert_eq!(count_removed([("a.io/v1", "Role", "x"), ("b.io/v1", "ClusterRole", "")]), 2);
        assert_eq!(Status::read(&status.to_config_map()), Some(status));
    }

    #[test]
    fn server_with_an_older_file_does_not_prune_objects_of_another() {
        let (file, message) = Default::default();
        let mut status =
            Status { file, server: "a".into(), state: State::Applied, message, objects: vec![] };
        status.record(&object("v1", "Secret", "new"));
        status.server = "b".into();
        status.record(&object("v1", "Secret", "old"));
        let (local, foreign) = status.removed_by_server(&[]);
        assert_eq!((local.len(), &*local[0].namespace, &*foreign[0].namespace), (1, "old", "new"));
    }

    #[test]
    fn applied_objects_are_annotated_with_their_file() {
        let of = |annotations: Value| {
            let object = json!({"metadata": {"annotations": annotations}});
            annotated(&object, "a.yaml")["metadata"]["annotations"].clone()
        };
        assert_eq!(of(Value::Null), json!({LABEL: "a.yaml"}));
        assert_eq!(of(json!({"b": "c"})), json!({"b": "c", LABEL: "a.yaml"}));
        assert_eq!(of(json!(["b"])), json!(["b"]));
    }

    #[test]
    fn pruning_requires_the_applied_uid_and_spares_data_kinds() {
        let live = object("v1", "Secret", "a");
        let applied = Reference::of(&live);
        assert!(is_prunable(&applied, &live));
        assert!(!is_prunable(&Reference { uid: "2".into(), ..applied.clone() }, &live));
        assert!(!is_prunable(&applied, &json!({"kind": "Secret", "metadata": {"uid": "1"}})));
        for kind in ["Namespace", "PersistentVolumeClaim", "CustomResourceDefinition", "HelmChart"]
        {
            assert!(!is_prunable(&applied, &object("v1", kind, "")));
        }
    }
}
