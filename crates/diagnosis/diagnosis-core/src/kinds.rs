//! Enumerates the kinds of a cluster, for checks that apply to all of them.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::OptionalResource;
use knarr_json_core::Value;

use crate::object::strings;
use crate::references::field_or;
use crate::{Answer, Snapshot, items, target, text};

/// The number of custom kinds that are listed for one question.
pub(crate) const MAX_CUSTOM_KINDS: usize = 200;

/// A kind whose objects are stored.
pub(crate) struct StoredKind {
    /// Plural and group: `deployments.apps`.
    pub(crate) resource: String,
    pub(crate) singular: String,
    pub(crate) is_namespaced: bool,
    api_version: String,
}

impl StoredKind {
    /// The API path of an object, or of the collection if `name` is empty.
    pub(crate) fn path(&self, namespace: &str, name: &str) -> String {
        let plural = self.resource.split('.').next().unwrap_or_default();
        let namespace = if self.is_namespaced { namespace } else { "" };
        target::path(&self.api_version, plural, namespace, name).trim_end_matches('/').into()
    }
}

pub(crate) fn built_in(cluster: &Snapshot) -> Vec<StoredKind> {
    let mut kinds = BTreeMap::new();
    for kind in cluster.catalog().kinds().filter(|it| it.serves("watch") && it.serves("delete")) {
        let resource = kind.group_resource().to_string();
        kinds.entry(resource.clone()).or_insert_with(|| StoredKind {
            resource,
            singular: kind.singular.clone(),
            is_namespaced: kind.namespaced(),
            api_version: kind.api_version(),
        });
    }

    // The others are served only by some versions, or with their feature gates.
    for kind in discover(cluster, has_optional_kinds).into_iter().flatten() {
        kinds.entry(kind.resource.clone()).or_insert(kind);
    }
    kinds.into_values().collect()
}

fn has_optional_kinds(group: &str) -> bool {
    OptionalResource::all().iter().any(|optional| optional.resource.group() == group)
}

/// The custom kinds, each in its most preferred version; `None` until discovery has been read.
pub(crate) fn custom(cluster: &Snapshot) -> Option<Vec<StoredKind>> {
    discover(cluster, |group| {
        let is_built_in = cluster.catalog().kinds().any(|kind| kind.group == group);
        !is_built_in && !has_optional_kinds(group) && !group.ends_with("metrics.k8s.io")
    })
}

/// The kinds of some groups, as [`custom`] returns them.
fn discover(cluster: &Snapshot, is_wanted: impl Fn(&str) -> bool) -> Option<Vec<StoredKind>> {
    let groups = items(cluster.try_read("/apis").ok()?, "/groups");
    let mut kinds = BTreeMap::new();
    let mut is_complete = true;

    for version in groups.flat_map(|group| items(group, "/versions")) {
        let api_version = text(version, "/groupVersion");
        let group = api_version.split('/').next().unwrap_or_default();
        if !is_wanted(group) {
            continue;
        }

        match cluster.peek(&format!("/apis/{api_version}")) {
            None => is_complete = false,
            Some(Answer::Absent) => {}
            Some(Answer::Refused(error)) => {
                cluster.note_unchecked(format!("the kinds of {api_version}: {error}"));
            }
            Some(Answer::Found(document)) => {
                let resources = items(document, "/resources");
                for kind in resources.filter_map(|it| discovered(it, group, api_version)) {
                    kinds.entry(kind.resource.clone()).or_insert(kind);
                }
            }
        }
    }

    if kinds.len() > MAX_CUSTOM_KINDS {
        cluster.note_unchecked(format!("custom kinds beyond the first {MAX_CUSTOM_KINDS}"));
    }
    is_complete.then(|| kinds.into_values().collect())
}

fn discovered(resource: &Value, group: &str, api_version: &str) -> Option<StoredKind> {
    let plural = text(resource, "/name");
    let is_stored = !plural.contains('/') && strings(resource, "/verbs").any(|it| it == "watch");
    is_stored.then(|| StoredKind {
        resource: format!("{plural}.{group}"),
        singular: field_or(resource, "/singularName", text(resource, "/kind")).to_lowercase(),
        is_namespaced: resource["namespaced"] == true,
        api_version: api_version.into(),
    })
}
