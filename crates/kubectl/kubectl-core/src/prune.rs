//! The scope of `apply --prune`: an allowlist of kinds, or the members of an ApplySet.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use knarr_json_core::{Value, json};
use sha2::{Digest, Sha256};

use crate::resource::{ApiResource, Mapper, Target};
use crate::tree::{map_at, qualified};
use crate::{Error, Result};

const DEFAULT_KINDS: [&str; 16] = [
    "core/v1/ConfigMap",
    "core/v1/Endpoints",
    "core/v1/PersistentVolumeClaim",
    "core/v1/Pod",
    "core/v1/ReplicationController",
    "core/v1/Secret",
    "core/v1/Service",
    "batch/v1/Job",
    "batch/v1/CronJob",
    "networking.k8s.io/v1/Ingress",
    "apps/v1/DaemonSet",
    "apps/v1/Deployment",
    "apps/v1/ReplicaSet",
    "apps/v1/StatefulSet",
    "core/v1/Namespace",
    "core/v1/PersistentVolume",
];

const ID: &str = "applyset.kubernetes.io/id";
const PART_OF: &str = "applyset.kubernetes.io/part-of";
const TOOLING: &str = "applyset.kubernetes.io/tooling";
const KINDS: &str = "applyset.kubernetes.io/contains-group-kinds";
const NAMESPACES: &str = "applyset.kubernetes.io/additional-namespaces";

/// The label of a CustomResourceDefinition whose objects may be the parents of ApplySets.
pub const PARENT_TYPE: &str = "applyset.kubernetes.io/is-parent-type";

/// The resources of `--prune-allowlist`, or the default ones.
pub fn allowlist<'m>(mapper: &'m Mapper, specs: &[String]) -> Result<Vec<&'m ApiResource>> {
    let resolve = |spec: &str| match spec.split('/').collect::<Vec<_>>()[..] {
        ["core", version, kind] => mapper.by_kind(version, kind),
        [group, version, kind] => mapper.by_kind(&format!("{group}/{version}"), kind),
        _ => Err(format!(
            "invalid GroupVersionKind format: {spec}, please follow <group/version/kind>"
        )
        .into()),
    };
    match specs {
        [] => DEFAULT_KINDS.into_iter().map(resolve).collect(),
        _ => specs.iter().map(|spec| resolve(spec)).collect(),
    }
}

/// The kinds and namespaces in which an ApplySet has members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    /// As `Kind.group`.
    pub kinds: BTreeSet<String>,
    /// The namespaces.
    pub namespaces: BTreeSet<String>,
}

impl Extent {
    /// Includes a member.
    pub fn add(&mut self, member: &Target<'_>) {
        self.kinds.insert(qualified(&member.resource.kind, &member.resource.group));
        self.namespaces.extend(Some(member.namespace.clone()).filter(|it| !it.is_empty()));
    }

    /// The resources of its kinds.
    pub fn resources<'m>(&self, mapper: &'m Mapper) -> Result<Vec<&'m ApiResource>> {
        let find = |kind: &String| {
            let found =
                mapper.resources().iter().find(|it| qualified(&it.kind, &it.group) == *kind);
            let problem = "could not find mapping for kind in";
            found.ok_or_else(|| Error::NoMatch(format!("{problem} {KINDS:?} annotation: {kind}")))
        };
        self.kinds.iter().map(find).collect()
    }
}

/// A set of applied objects, which a parent object identifies.
#[derive(Clone, Debug)]
pub struct ApplySet<'m> {
    /// The parent.
    pub parent: Target<'m>,
    id: String,
}

impl<'m> ApplySet<'m> {
    /// The set of a parent.
    pub fn new(parent: Target<'m>) -> Self {
        let Target { resource, namespace, name } = &parent;
        let hash =
            Sha256::digest(format!("{name}.{namespace}.{}.{}", resource.kind, resource.group));
        Self { id: format!("applyset-{}-v1", URL_SAFE_NO_PAD.encode(hash)), parent }
    }

    /// The label selector of its members.
    pub fn selector(&self) -> String {
        format!("{PART_OF}={}", self.id)
    }

    /// Labels an object as a member.
    pub fn adopt(&self, object: &mut Value) -> Result<()> {
        let old = map_at(object, "/metadata/labels").insert(PART_OF, self.id.as_str().into());
        Error::when(old.is_some(), &format!("ApplySet label {PART_OF:?} already set in input data"))
    }

    /// The extent that an existing parent records. It must belong to kubectl and to this set.
    pub fn recorded(&self, parent: &Value) -> Result<Extent> {
        self.check_parent(parent)?;

        let annotations = &parent["metadata"]["annotations"];

        let words = |key: &str| {
            let words = annotations[key].as_str().unwrap_or_default().split(',');
            words.filter(|word| !word.is_empty()).map(String::from).collect()
        };
        let mut extent = Extent { kinds: words(KINDS), namespaces: words(NAMESPACES) };
        if !self.parent.namespace.is_empty() {
            extent.namespaces.insert(self.parent.namespace.clone());
        }
        Ok(extent)
    }

    fn check_parent(&self, parent: &Value) -> Result<()> {
        let parent_name = format!(
            "{}.{}/{}",
            self.parent.resource.plural, self.parent.resource.group, self.parent.name
        );
        let refuse = |problem: String| {
            Err(format!("ApplySet parent object {parent_name:?} {problem}").into())
        };

        let annotations = &parent["metadata"]["annotations"];
        let Some(tooling) = annotations[TOOLING].as_str() else {
            return refuse(format!(
                "already exists and is missing required annotation {TOOLING:?}"
            ));
        };
        let tool = tooling.rsplit_once('/').map_or(tooling, |it| it.0);
        if tool != "kubectl" {
            return refuse(format!(
                "already exists and is managed by tooling {tool:?} instead of \"kubectl\""
            ));
        }

        match parent["metadata"]["labels"][ID].as_str() {
            None => return refuse(format!("exists and does not have required label {ID}")),
            Some(id) if id != self.id => {
                let values = format!("(got: {id}, want: {})", self.id);
                return refuse(format!("exists and has incorrect value for label {ID:?} {values}"));
            }
            Some(_) => {}
        }
        if !annotations[KINDS].is_string() {
            return refuse(format!("is missing required annotation {KINDS:?}"));
        }
        Ok(())
    }

    /// The server-side apply configuration that records an extent in the parent.
    pub fn parent_object(&self, extent: &Extent, version: &str) -> Value {
        let Target { resource, namespace, name } = &self.parent;
        let kinds: Vec<_> = extent.kinds.iter().map(String::as_str).collect();
        let others = extent.namespaces.iter().filter(|it| *it != namespace);
        let others: Vec<_> = others.map(String::as_str).collect();
        let annotations = json!({
            TOOLING: format!("kubectl/{version}"), KINDS: kinds.join(","),
            NAMESPACES: others.join(","),
        });
        let metadata = json!({"name": name, "labels": {ID: self.id}, "annotations": annotations});
        json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": metadata})
    }
}
