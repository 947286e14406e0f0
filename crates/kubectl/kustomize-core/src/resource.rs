//! One object during a build.
//!
//! Its history, such as earlier names, is kept in annotations that are removed at the end. This is
//! observable: patches and selectors see these annotations, and a JSON patch can add to
//! `/metadata/annotations` of an object that was written without any.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::error::{Result, fail};
use crate::go;
use crate::id::{Gvk, Id};
use crate::kustomization::StringMap;
use crate::openapi::OpenApi;
use crate::yaml::{Kind, Link, Node, Source, parse_documents};

const PREVIOUS_KINDS: &str = "internal.config.kubernetes.io/previousKinds";
const PREVIOUS_NAMES: &str = "internal.config.kubernetes.io/previousNames";
const PREVIOUS_NAMESPACES: &str = "internal.config.kubernetes.io/previousNamespaces";
pub(crate) const PREFIXES: &str = "internal.config.kubernetes.io/prefixes";
pub(crate) const SUFFIXES: &str = "internal.config.kubernetes.io/suffixes";
pub(crate) const BEHAVIOR: &str = "internal.config.kubernetes.io/generatorBehavior";
pub(crate) const NEEDS_HASH: &str = "internal.config.kubernetes.io/needsHashSuffix";
pub(crate) const ALLOW_NAME_CHANGE: &str = "internal.config.kubernetes.io/allowNameChange";
pub(crate) const ALLOW_KIND_CHANGE: &str = "internal.config.kubernetes.io/allowKindChange";
pub(crate) const HELM_GENERATED: &str = "internal.config.kubernetes.io/helm-generated";

/// The annotations that never reach the output.
pub(crate) const BUILD_ANNOTATIONS: &[&str] = &[
    PREVIOUS_KINDS,
    PREVIOUS_NAMES,
    PREVIOUS_NAMESPACES,
    PREFIXES,
    SUFFIXES,
    BEHAVIOR,
    NEEDS_HASH,
    ALLOW_NAME_CHANGE,
    ALLOW_KIND_CHANGE,
    HELM_GENERATED,
    "internal.config.kubernetes.io/refBy",
    "internal.config.kubernetes.io/path",
    "internal.config.kubernetes.io/index",
    "internal.config.kubernetes.io/seqindent",
    "internal.config.kubernetes.io/id",
    "internal.config.kubernetes.io/annotations-migration-resource-id",
    "config.kubernetes.io/path",
    "config.kubernetes.io/index",
    "config.k8s.io/id",
];

#[derive(Clone, Debug)]
pub(crate) struct Resource {
    /// Null after a patch deleted the object.
    pub node: Node,
    /// The vars that take their value from this object.
    pub var_names: Vec<String>,
    link_count: usize,
}

impl Resource {
    pub fn new(node: Node) -> Self {
        Self { node, var_names: Vec::new(), link_count: 0 }
    }

    /// The objects of a YAML stream. The items of a list take the list's place only if it is a
    /// `List` and the only document; otherwise they follow the other objects.
    pub fn parse_all(text: &str) -> Result<Vec<Resource>> {
        let mut documents = parse_documents(text)?;
        if let [only] = documents.as_slice()
            && matches!(only.field("kind"), "List" | "ResourceList")
            && let Some(items) = only.get("items").or(only.get("functionConfig"))
        {
            documents = items.items().to_vec();
        }

        let mut queue = VecDeque::from(documents);
        let mut resources = Vec::new();
        while let Some(node) = queue.pop_front() {
            let resource = Resource::new(node);
            if resource.node.is_empty() {
                continue;
            }
            resource.validate()?;

            let kind = resource.kind();
            let items = if kind.ends_with("List") { resource.node.get("items") } else { None };
            let Some(items) = items else {
                resources.push(resource);
                continue;
            };
            match items.to_json()? {
                Value::Array(items) => {
                    queue.extend(items.iter().map(|item| Node::from_json(item, Source::Json)));
                }
                Value::Null => {}
                _ => fail!("expected array in {kind}/items"),
            }
        }
        Ok(resources)
    }

    /// Requires a kind, and a name unless the object is a list.
    pub fn validate(&self) -> Result<()> {
        let missing = match self.kind() {
            "" => "kind",
            kind if self.name().is_empty() && !kind.ends_with("List") => "metadata.name",
            _ => return Ok(()),
        };

        let api_version = self.api_version();
        let kind = self.kind();
        let name = self.name();
        let namespace = self.namespace();
        let go_map =
            |map: StringMap| go::list(map.iter().map(|(key, value)| format!("{key}:{value}")));
        let labels = go_map(self.labels());
        let annotations = go_map(self.annotations());

        let has_no_identity = [api_version, kind, name, namespace].concat().is_empty();
        if has_no_identity && labels == "[]" && annotations == "[]" {
            fail!("missing Resource metadata");
        }
        fail!(
            "missing {missing} in object \
             {{{{{api_version} {kind}}} {{{{{name} {namespace}}} map{labels} map{annotations}}}}}"
        )
    }

    pub fn api_version(&self) -> &str {
        self.node.field("apiVersion")
    }

    pub fn kind(&self) -> &str {
        self.node.field("kind")
    }

    pub fn name(&self) -> &str {
        self.metadata("name").map_or("", Node::value)
    }

    pub fn namespace(&self) -> &str {
        self.metadata("namespace").map_or("", Node::value)
    }

    pub fn gvk(&self) -> Gvk {
        Gvk::from_api_version(self.api_version(), self.kind())
    }

    /// The current identity without its scope.
    pub fn unscoped_id(&self) -> Id {
        Id::new(self.gvk(), self.name(), self.namespace())
    }

    pub fn id(&self, openapi: &OpenApi) -> Id {
        let is_cluster_scoped = openapi.is_cluster_scoped(self.api_version(), self.kind());
        Id { is_cluster_scoped, ..self.unscoped_id() }
    }

    /// The object's previous identities, oldest first.
    pub fn previous_ids(&self) -> Vec<Id> {
        let names = self.history(PREVIOUS_NAMES).zip(self.history(PREVIOUS_NAMESPACES));
        let ids = names.zip(self.history(PREVIOUS_KINDS)).map(|((name, namespace), kind)| {
            Id::new(Gvk::from_api_version(self.api_version(), kind), name, namespace)
        });
        ids.collect()
    }

    pub fn original_id(&self, openapi: &OpenApi) -> Id {
        self.previous_ids().into_iter().next().unwrap_or_else(|| self.id(openapi))
    }

    /// Whether the current identity or an earlier one satisfies a condition.
    pub fn had_id(&self, openapi: &OpenApi, condition: impl Fn(&Id) -> bool) -> bool {
        !self.node.is_empty()
            && (condition(&self.id(openapi)) || self.previous_ids().iter().any(condition))
    }

    /// Records the current identity before a change, so that references to it are still found.
    pub fn remember_id(&mut self, openapi: &OpenApi) -> Result<()> {
        let id = self.id(openapi);
        self.append_history(PREVIOUS_NAMES, &id.name)?;
        self.append_history(PREVIOUS_NAMESPACES, id.effective_namespace())?;
        self.append_history(PREVIOUS_KINDS, &id.gvk.kind)
    }

    /// The entries of a comma-separated annotation.
    pub fn history<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.annotation(key).into_iter().flat_map(|list| list.split(','))
    }

    pub fn append_history(&mut self, key: &str, entry: &str) -> Result<()> {
        if entry.is_empty() {
            return Ok(());
        }
        let list = Vec::from_iter(self.history(key).chain([entry])).join(",");
        self.annotate(key, &list)
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        Some(self.metadata("annotations")?.get(key)?.text())
    }

    pub fn is_enabled(&self, key: &str) -> bool {
        self.annotation(key) == Some("enabled")
    }

    /// Sets one annotation and leaves the others as they are.
    pub fn annotate(&mut self, key: &str, value: &str) -> Result<()> {
        let Some(metadata) = self.node.get_or_create("metadata", Kind::Map) else { return Ok(()) };
        metadata.expect_kind(Kind::Map)?;
        if metadata.get("annotations").is_some_and(|a| a.is_empty() || a.kind() == Kind::Scalar) {
            metadata.remove("annotations");
        }
        if let Some(annotations) = metadata.get_or_create("annotations", Kind::Map) {
            annotations.expect_kind(Kind::Map)?;
            annotations.set(key, Node::string(value));
        }
        Ok(())
    }

    pub fn labels(&self) -> StringMap {
        self.metadata_map("labels")
    }

    pub fn annotations(&self) -> StringMap {
        self.metadata_map("annotations")
    }

    /// Rewrites all annotations, which makes every value a string.
    pub fn edit_annotations(&mut self, edit: impl FnOnce(&mut StringMap)) {
        let mut annotations = self.annotations();
        edit(&mut annotations);
        self.set_metadata_map("annotations", &annotations);
    }

    /// Replaces the labels or annotations. An empty map removes the field.
    pub fn set_metadata_map(&mut self, field: &str, map: &StringMap) {
        self.set_metadata(field, None);
        self.set_metadata(field, (!map.is_empty()).then(|| Node::string_map(map)));
    }

    pub fn set_name(&mut self, name: &str) {
        self.set_metadata("name", Some(Node::untagged(name)));
    }

    pub fn set_namespace(&mut self, namespace: &str) {
        self.set_metadata("namespace", (!namespace.is_empty()).then(|| Node::untagged(namespace)));
    }

    /// Takes over the name, history and metadata of an object that this one replaces. Its own
    /// labels and annotations win.
    pub fn inherit_metadata(&mut self, old: &Resource) {
        let mut labels = old.labels();
        labels.extend(self.labels());
        self.set_metadata_map("labels", &labels);

        let mut annotations = old.annotations();
        if self.annotation(NEEDS_HASH).is_none() {
            annotations.remove(NEEDS_HASH);
        }
        let overrides = self.annotations().into_iter();
        annotations.extend(overrides.filter(|(key, _)| !BUILD_ANNOTATIONS.contains(&key.as_str())));
        self.set_metadata_map("annotations", &annotations);

        self.set_name(old.name());
        self.set_namespace(old.namespace());
        self.var_names.clone_from(&old.var_names);
    }

    pub fn new_link(&mut self) -> Link {
        self.link_count += 1;
        Link { id: self.link_count, changed: false }
    }

    /// Propagates changes between linked labels and annotations. Call it after any change to them.
    pub fn sync_links(&mut self) {
        if self.link_count > 0 {
            self.node.sync_links();
        }
    }

    fn metadata(&self, field: &str) -> Option<&Node> {
        self.node.get("metadata")?.get(field)
    }

    fn metadata_map(&self, field: &str) -> StringMap {
        let entries = self.metadata(field).into_iter().flat_map(Node::entries);
        entries.map(|(key, value)| (key.text.clone(), value.text().into())).collect()
    }

    fn set_metadata(&mut self, field: &str, value: Option<Node>) {
        match (self.node.get_or_create("metadata", Kind::Map), value) {
            (Some(metadata), Some(value)) => metadata.set(field, value),
            (Some(metadata), None) => _ = metadata.remove(field),
            (None, _) => {}
        }
    }
}
