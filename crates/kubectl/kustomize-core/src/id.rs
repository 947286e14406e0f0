//! The identity of an object: group, version, kind, name and namespace.

use alloc::format;
use alloc::string::String;
use core::fmt;

/// The effective namespace of a cluster-scoped object.
pub(crate) const NO_NAMESPACE: &str = "_non_namespaceable_";

/// The kinds that the legacy order puts before all others.
pub(crate) const FIRST_KINDS: &[&str] = &[
    "Namespace",
    "ResourceQuota",
    "StorageClass",
    "CustomResourceDefinition",
    "ServiceAccount",
    "PodSecurityPolicy",
    "Role",
    "ClusterRole",
    "RoleBinding",
    "ClusterRoleBinding",
    "ConfigMap",
    "Secret",
    "Endpoints",
    "Service",
    "LimitRange",
    "PriorityClass",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Deployment",
    "StatefulSet",
    "CronJob",
    "PodDisruptionBudget",
];

/// The kinds that the legacy order puts after all others.
pub(crate) const LAST_KINDS: &[&str] =
    &["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Gvk {
    pub group: String,
    pub version: String,
    pub kind: String,
}

impl Gvk {
    pub fn new(group: &str, version: &str, kind: &str) -> Self {
        Self { group: group.into(), version: version.into(), kind: kind.into() }
    }

    pub fn from_api_version(api_version: &str, kind: &str) -> Self {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        Self::new(group, version, kind)
    }

    /// Whether it matches a pattern, whose empty parts are wildcards.
    pub fn matches(&self, pattern: &Gvk) -> bool {
        self.matches_parts(&pattern.group, &pattern.version, &pattern.kind)
    }

    pub fn matches_parts(&self, group: &str, version: &str, kind: &str) -> bool {
        (group.is_empty() || self.group == group)
            && (version.is_empty() || self.version == version)
            && (kind.is_empty() || self.kind == kind)
    }

    /// The position in the legacy order, given the kinds that come first and last.
    pub fn sort_key(&self, first: &[impl AsRef<str>], last: &[impl AsRef<str>]) -> (usize, String) {
        let in_first = first.iter().rposition(|kind| kind.as_ref() == self.kind);
        let in_last = last.iter().rposition(|kind| kind.as_ref() == self.kind);
        let rank = in_last.map(|at| first.len() + 1 + at).or(in_first).unwrap_or(first.len());
        let group = or(&self.group, "~G");
        let version = or(&self.version, "~V");
        (rank, format!("{group}_{version}_{}", or(&self.kind, "~K")))
    }
}

impl fmt::Display for Gvk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = or(&self.kind, "[noKind]");
        let version = or(&self.version, "[noVer]");
        write!(f, "{kind}.{version}.{}", or(&self.group, "[noGrp]"))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Id {
    pub gvk: Gvk,
    pub name: String,
    pub namespace: String,
    /// Known only for an object's current identity.
    pub is_cluster_scoped: bool,
}

impl Id {
    pub fn new(gvk: Gvk, name: &str, namespace: &str) -> Self {
        Self { gvk, name: name.into(), namespace: namespace.into(), is_cluster_scoped: false }
    }

    pub fn effective_namespace(&self) -> &str {
        if self.is_cluster_scoped { NO_NAMESPACE } else { or(&self.namespace, "default") }
    }

    pub fn is_same_namespace(&self, other: &Id) -> bool {
        self.effective_namespace() == other.effective_namespace()
    }

    pub fn is_same(&self, other: &Id) -> bool {
        self.name == other.name && self.gvk == other.gvk && self.is_same_namespace(other)
    }

    /// Whether it matches a pattern, whose empty parts are wildcards.
    pub fn matches(&self, pattern: &Id) -> bool {
        (pattern.name.is_empty() || self.name == pattern.name)
            && (pattern.namespace.is_empty() || self.is_same_namespace(pattern))
            && self.gvk.matches(&pattern.gvk)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}.{}", self.gvk, or(&self.name, "[noName]"), or(&self.namespace, "[noNs]"))
    }
}

/// The text, or a default if it is empty.
pub(crate) fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}
