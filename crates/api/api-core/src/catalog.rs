//! The catalog of API resources: one entry per served (group, version, resource).
//!
//! The catalog is immutable and is rebuilt when a CustomResourceDefinition is added or removed.
//! Entries are shared, so a request, a cache and a plan can each keep the entry they started with.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use crate::definition::{DefinitionVersion, compare_versions};
use crate::{
    Features, KubernetesVersion, OptionalResource, Resource, VersionedRow, optional_resource,
};

const BUILTIN: &str = include_str!("../data/kinds.txt");
const SELECTABLE: &str = include_str!("../data/selectable.txt");

/// Whether objects of a kind live in namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Namespaced.
    Namespaced,
    /// Cluster-scoped.
    Cluster,
}

/// A resource without its version: how storage, authorization and controllers name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupResource<'a> {
    /// API group, empty for the core group.
    pub group: &'a str,
    /// Plural name.
    pub resource: &'a str,
}

impl fmt::Display for GroupResource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.group {
            "" => f.write_str(self.resource),
            group => write!(f, "{}.{group}", self.resource),
        }
    }
}

/// A subresource, such as `status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// Its name, such as `status`.
    pub name: String,
    /// The `apiVersion` of its requests and responses.
    pub api_version: String,
    /// The kind of its requests and responses.
    pub kind: String,
    /// Verbs it serves.
    pub verbs: Vec<String>,
}

/// One entry of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kind {
    /// API group, empty for the core group.
    pub group: String,
    /// Version.
    pub version: String,
    /// Kind, such as `Pod`.
    pub kind: String,
    /// Kind of a list of them, such as `PodList`.
    pub list_kind: String,
    /// Plural name, such as `pods`.
    pub plural: String,
    /// Singular name, such as `pod`.
    pub singular: String,
    /// Namespaced or cluster-wide.
    pub scope: Scope,
    /// Verbs served on the resource itself.
    pub verbs: Vec<String>,
    /// Short names, such as `po`.
    pub short_names: Vec<String>,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
    /// Subresources, such as `status`.
    pub subresources: Vec<Subresource>,
    /// Name of the type in the schema, such as `io.k8s.api.core.v1.Pod`.
    pub type_name: String,
    /// Paths that a field selector may name, beside `metadata.name` and `metadata.namespace`.
    pub selectable: Vec<String>,
    /// Whether a CustomResourceDefinition declared it.
    pub custom: bool,
    /// The CRD's settings for this version.
    pub definition: Arc<DefinitionVersion>,
}

impl Kind {
    /// `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        match self.group.as_str() {
            "" => self.version.clone(),
            group => format!("{group}/{}", self.version),
        }
    }

    /// The resource without its version.
    pub fn group_resource(&self) -> GroupResource<'_> {
        GroupResource { group: &self.group, resource: &self.plural }
    }

    /// The kind's name for error messages: `Deployment.apps`, `Pod`.
    pub fn group_kind(&self) -> String {
        match self.group.as_str() {
            "" => self.kind.clone(),
            group => format!("{}.{group}", self.kind),
        }
    }

    /// Whether objects live in namespaces.
    pub fn namespaced(&self) -> bool {
        self.scope == Scope::Namespaced
    }

    /// Whether the resource itself serves `verb`.
    pub fn serves(&self, verb: &str) -> bool {
        self.verbs.iter().any(|v| v == verb)
    }

    /// The subresource of that name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    /// Whether writes to the object itself leave `status` alone.
    pub fn has_status(&self) -> bool {
        self.subresource("status").is_some()
    }

    /// Key prefix of all its objects, ending in `/`; the layout is upstream's, so that an existing
    /// cluster's data can be taken over.
    pub fn prefix(&self) -> String {
        let folder = match (self.group.as_str(), self.plural.as_str()) {
            ("", "replicationcontrollers") => "controllers",
            ("", "endpoints") => "services/endpoints",
            ("", "nodes") => "minions",
            ("", "services") => "services/specs",
            ("networking.k8s.io", "ingresses") => "ingress",
            ("events.k8s.io", "events") => "events",
            ("apiextensions.k8s.io" | "apiregistration.k8s.io", plural) => {
                return format!("/registry/{}/{plural}/", self.group);
            }
            (group, plural) if self.custom => return format!("/registry/{group}/{plural}/"),
            (_, plural) => plural,
        };
        format!("/registry/{folder}/")
    }

    /// Key of one object.
    pub fn key(&self, object: &ObjectKey) -> String {
        match object.namespace.as_str() {
            "" => format!("{}{}", self.prefix(), object.name),
            namespace => format!("{}{namespace}/{}", self.prefix(), object.name),
        }
    }

    /// Key prefix of the objects of one namespace; all objects when `namespace` is empty.
    pub fn namespace_prefix(&self, namespace: &str) -> String {
        match namespace {
            "" => self.prefix(),
            namespace => format!("{}{namespace}/", self.prefix()),
        }
    }
}

/// The namespace and name of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// Namespace, empty for cluster-wide kinds.
    pub namespace: String,
    /// Name.
    pub name: String,
}

impl ObjectKey {
    /// A key from its parts.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

/// The deprecated built-in resources, with their warnings.
const DEPRECATED: [(&str, &str); 2] = [
    ("componentstatuses", "v1 ComponentStatus is deprecated in v1.19+"),
    ("endpoints", "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
];

/// All kinds served at one moment.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    kinds: Vec<Arc<Kind>>,
    by_resource: BTreeMap<(String, String, String), usize>,
}

impl Catalog {
    /// The kinds that every server has, as the default version serves them.
    pub fn builtin() -> Self {
        Self::enabled(Features::default())
    }

    /// The built-in kinds that a store of any version can hold, whether or not they are served.
    pub fn storable() -> Self {
        Self::enabled(Features::ALL)
    }

    /// The built-in kinds of a server with these features.
    pub fn enabled(features: Features) -> Self {
        let rows = |table| VersionedRow::of_version(table, features.version());

        let mut kinds: Vec<Kind> = Vec::new();
        for line in rows(BUILTIN).chain(rows(optional_resource::TABLE)) {
            match (line.strip_prefix("  /"), kinds.last_mut()) {
                (Some(line), Some(kind)) => kind.subresources.push(parse_subresource(line)),
                _ => kinds.push(parse_kind(line)),
            }
        }

        for optional in OptionalResource::all().iter().filter(|it| !features.serves(it)) {
            let Resource { api_version, plural } = optional.resource;
            kinds.retain(|kind| kind.plural != plural || kind.api_version() != api_version);
        }

        for kind in &mut kinds {
            kind.selectable = selectable(kind, features.version());
            let deprecated = DEPRECATED.iter().find(|(plural, _)| *plural == kind.plural);
            let definition = Arc::make_mut(&mut kind.definition);
            definition.deprecation_warning = deprecated.map(|(_, text)| text.to_string());
        }

        Self::default().with(kinds)
    }

    /// Adds entries, replacing those with the same group, version and resource.
    #[must_use]
    pub fn with(mut self, kinds: impl IntoIterator<Item = impl Into<Arc<Kind>>>) -> Self {
        for kind in kinds.into_iter().map(Into::into) {
            let key = (kind.group.clone(), kind.version.clone(), kind.plural.clone());
            match self.by_resource.get(&key) {
                Some(&index) => self.kinds[index] = kind,
                None => {
                    self.by_resource.insert(key, self.kinds.len());
                    self.kinds.push(kind);
                }
            }
        }
        self
    }

    /// All entries in a fixed order, built-in groups first.
    pub fn kinds(&self) -> impl Iterator<Item = &Arc<Kind>> {
        self.kinds.iter()
    }

    /// Looks up a resource by group, version and plural name.
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Kind>> {
        let key = (group.to_owned(), version.to_owned(), plural.to_owned());
        self.by_resource.get(&key).map(|&at| &self.kinds[at])
    }

    /// The preferred (first) version of a resource.
    pub fn preferred(&self, resource: GroupResource<'_>) -> Option<&Arc<Kind>> {
        self.kinds.iter().find(|kind| kind.group_resource() == resource)
    }

    /// Looks up a resource by `apiVersion` and kind.
    pub fn kind(&self, api_version: &str, kind: &str) -> Option<&Arc<Kind>> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        self.kinds.iter().find(|k| k.kind == kind && k.group == group && k.version == version)
    }

    /// Groups with their versions, in catalog order.
    pub fn groups(&self) -> Vec<(&str, Vec<&str>)> {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for kind in &self.kinds {
            let index = match groups.iter().position(|(group, _)| *group == kind.group) {
                Some(index) => index,
                None => {
                    groups.push((&kind.group, Vec::new()));
                    groups.len() - 1
                }
            };
            let (_, versions) = &mut groups[index];
            if !versions.contains(&kind.version.as_str()) {
                versions.push(&kind.version);
            }
        }

        // The preferred version comes first.
        for (group, versions) in &mut groups {
            match *group {
                "autoscaling" => versions.reverse(),
                group if self.is_custom(group) => {
                    versions.sort_by(|one, other| compare_versions(one, other));
                }
                _ => {}
            }
        }
        groups
    }

    /// Whether all kinds of a group are custom resources.
    fn is_custom(&self, group: &str) -> bool {
        self.kinds.iter().filter(|kind| kind.group == group).all(|kind| kind.custom)
    }
}

fn parse_kind(line: &str) -> Kind {
    let words: Vec<&str> = line.split(' ').collect();
    let [plural, group, version, kind, singular, scope, verbs, short, categories, type_name, ..] =
        words[..]
    else {
        panic!("a row of kinds.txt has ten words: {line}")
    };

    Kind {
        group: undash(group),
        version: version.to_string(),
        kind: kind.to_string(),
        list_kind: format!("{kind}List"),
        plural: plural.to_string(),
        singular: undash(singular),
        scope: if scope == "Namespaced" { Scope::Namespaced } else { Scope::Cluster },
        verbs: list(verbs),
        short_names: list(short),
        categories: list(categories),
        subresources: Vec::new(),
        type_name: undash(type_name),
        selectable: Vec::new(),
        custom: false,
        definition: Arc::default(),
    }
}

fn parse_subresource(line: &str) -> Subresource {
    let words: Vec<&str> = line.split(' ').collect();
    let [name, kind, verbs] = words[..] else {
        panic!("a subresource row of kinds.txt has three words: {line}")
    };
    let (api_version, kind) = kind.rsplit_once('.').expect("apiVersion.Kind");
    Subresource {
        name: name.to_string(),
        api_version: api_version.to_string(),
        kind: kind.to_string(),
        verbs: list(verbs),
    }
}

fn selectable(kind: &Kind, version: KubernetesVersion) -> Vec<String> {
    let resource = kind.group_resource().to_string();
    let rows = VersionedRow::of_version(SELECTABLE, version);
    let paths = rows.filter_map(|row| row.strip_prefix(&resource)?.strip_prefix(' '));
    paths.flat_map(str::split_whitespace).map(str::to_owned).collect()
}

fn undash(word: &str) -> String {
    if word == "-" { String::new() } else { word.to_owned() }
}

fn list(word: &str) -> Vec<String> {
    undash(word).split(',').filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use super::*;
    use crate::KubernetesVersion::{V1_36, V1_37};

    /// The resources, subresources and selectable fields of a catalog.
    fn contents(catalog: &Catalog) -> BTreeSet<String> {
        let mut contents = BTreeSet::new();
        for kind in catalog.kinds() {
            let resource = format!("{}/{}", kind.api_version(), kind.plural);
            contents.extend(kind.subresources.iter().map(|it| format!("{resource}/{}", it.name)));
            contents.extend(kind.selectable.iter().map(|path| format!("{resource}?{path}")));
            contents.insert(resource);
        }
        contents
    }

    fn added(before: Features, after: Features) -> Vec<String> {
        let [before, after] = [before, after].map(|it| contents(&Catalog::enabled(it)));
        assert!(before.is_subset(&after));
        after.difference(&before).cloned().collect()
    }

    #[test]
    fn version_1_37_adds_four_kinds_a_subresource_and_a_field_selector() {
        let expected = [
            "certificates.k8s.io/v1/clustertrustbundles",
            "certificates.k8s.io/v1/clustertrustbundles?spec.signerName",
            "certificates.k8s.io/v1/podcertificaterequests",
            "certificates.k8s.io/v1/podcertificaterequests/status",
            "certificates.k8s.io/v1/podcertificaterequests?spec.nodeName",
            "certificates.k8s.io/v1/podcertificaterequests?spec.podName",
            "certificates.k8s.io/v1/podcertificaterequests?spec.signerName",
            "resource.k8s.io/v1/devicetaintrules",
            "resource.k8s.io/v1/devicetaintrules/status",
            "resource.k8s.io/v1/resourceslices?spec.pool.name",
            "storage.k8s.io/v1/csinodes/status",
            "storagemigration.k8s.io/v1/storageversionmigrations",
            "storagemigration.k8s.io/v1/storageversionmigrations/status",
        ];
        assert_eq!(added(Features::of(V1_36), Features::of(V1_37)), expected);
    }

    #[test]
    fn beta_kinds_can_be_enabled_and_stored_in_every_version() {
        let expected = [
            "certificates.k8s.io/v1beta1/clustertrustbundles",
            "certificates.k8s.io/v1beta1/podcertificaterequests",
            "certificates.k8s.io/v1beta1/podcertificaterequests/status",
            "resource.k8s.io/v1beta2/devicetaintrules",
            "resource.k8s.io/v1beta2/devicetaintrules/status",
            "storagemigration.k8s.io/v1beta1/storageversionmigrations",
            "storagemigration.k8s.io/v1beta1/storageversionmigrations/status",
        ];

        for version in KubernetesVersion::ALL {
            let all = Features::ALL.at(version);
            let mut resources = added(Features::of(version), all);
            resources.retain(|it| !it.contains('?'));

            assert_eq!(resources, expected, "{version}");
            assert!(contents(&Catalog::enabled(all)).is_subset(&contents(&Catalog::storable())));
        }
    }

    #[test]
    fn stable_version_is_preferred_to_beta() {
        let catalog = Catalog::storable();
        for OptionalResource { resource, .. } in OptionalResource::all() {
            let group = resource.group();
            let kind = catalog.preferred(GroupResource { group, resource: resource.plural });
            let (_, versions) = catalog.groups().into_iter().find(|it| it.0 == group).unwrap();

            assert_eq!((&*kind.unwrap().version, versions[0]), ("v1", "v1"), "{resource}");
        }
    }

    #[test]
    fn builtin_kinds_are_found_by_resource_and_by_kind() {
        let catalog = Catalog::builtin();
        let deployments = catalog.resource("apps", "v1", "deployments").expect("served");
        assert_eq!(deployments.kind, "Deployment");
        assert_eq!(
            deployments.subresource("scale").expect("has scale").api_version,
            "autoscaling/v1"
        );
        assert_eq!(catalog.kind("v1", "Pod").expect("served").short_names, ["po"]);
        assert!(catalog.kind("v1", "Deployment").is_none());
    }

    #[test]
    fn storage_keys_follow_upstream_layout() {
        let catalog = Catalog::builtin();
        let key = |group, plural, object: &ObjectKey| {
            catalog
                .preferred(GroupResource { group, resource: plural })
                .expect("served")
                .key(object)
        };

        assert_eq!(key("", "pods", &ObjectKey::new("a", "b")), "/registry/pods/a/b");
        assert_eq!(key("", "nodes", &ObjectKey::new("", "n")), "/registry/minions/n");
        assert_eq!(key("", "services", &ObjectKey::new("a", "s")), "/registry/services/specs/a/s");
        assert_eq!(
            key("apiregistration.k8s.io", "apiservices", &ObjectKey::new("", "v1.apps")),
            "/registry/apiregistration.k8s.io/apiservices/v1.apps"
        );
    }
}
