//! Tracks the kinds of CRDs and aggregated APIs, so that the controller manager watches them like
//! any other.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::text;
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::Value;

use crate::aggregated::resources_with;
use crate::controller::KindInfo;
use crate::object::CachedObject;

/// The CustomResourceDefinition resource.
pub const DEFINITIONS: Resource =
    Resource::new("apiextensions.k8s.io/v1", "customresourcedefinitions");
/// A wildcard for all custom kinds in a controller's watches. Their sync is not awaited, so an
/// unreadable kind cannot block the rest.
pub const CUSTOM_KINDS: Resource = Resource::new("*", "*");

/// The kinds of all CRDs.
#[derive(Default)]
pub(crate) struct Definitions {
    kinds: BTreeMap<ObjectKey, KindInfo>,
    /// The kinds that are served without a CRD, by the name that it would have.
    predefined: BTreeMap<ObjectKey, KindInfo>,
    /// The kinds of aggregated APIs that are watched.
    pub(crate) aggregated: Vec<KindInfo>,
    /// Interned names: each is leaked once to make it static.
    names: BTreeMap<String, &'static str>,
}

impl Definitions {
    pub(crate) fn new(predefined: &[KindInfo]) -> Self {
        let entry = |kind: &KindInfo| {
            let name = alloc::format!("{}.{}", kind.resource.plural, kind.resource.group());
            (ObjectKey::new("", name), kind.clone())
        };
        let predefined: BTreeMap<_, _> = predefined.iter().map(entry).collect();
        Self { kinds: predefined.clone(), predefined, ..Self::default() }
    }

    /// Adds, replaces or removes (`None`) a CRD. Returns its kind before and after.
    pub(crate) fn put(
        &mut self,
        object: &ObjectKey,
        definition: Option<&CachedObject>,
    ) -> (Option<KindInfo>, Option<KindInfo>) {
        let defined = definition.and_then(|crd| self.kind(&crd.tree()));
        let new = defined.or_else(|| self.predefined.get(object).cloned());
        let old = match &new {
            Some(kind) => self.kinds.insert(object.clone(), kind.clone()),
            None => self.kinds.remove(object),
        };
        (old, new)
    }

    /// A CRD's kind at its storage version, or else its first served one; `None` until the CRD is
    /// established.
    fn kind(&mut self, definition: &Value) -> Option<KindInfo> {
        let conditions = definition["status"]["conditions"].as_array()?;
        if !conditions.iter().any(|it| it["type"] == "Established" && it["status"] == "True") {
            return None;
        }

        let spec = &definition["spec"];
        let versions = spec["versions"].as_array()?;
        let mut served = versions.iter().filter(|version| version["served"] == true);
        let storage_version = served.clone().find(|version| version["storage"] == true);
        let version = storage_version.or_else(|| served.next())?;

        let group = spec["group"].as_str()?;
        let version = version["name"].as_str()?;
        let api_version = self.name(alloc::format!("{group}/{version}"));
        let plural = self.name(spec["names"]["plural"].as_str()?.to_owned());
        Some(KindInfo {
            kind: spec["names"]["kind"].as_str()?.to_owned(),
            resource: Resource { api_version, plural },
            namespaced: spec["scope"] == "Namespaced",
        })
    }

    /// The kinds in the APIResourceList of a `group/version` that can be watched and deleted.
    pub(crate) fn discovered(&mut self, version: &str, list: &Value) -> Vec<KindInfo> {
        let to_kind = |resource: &Value| KindInfo {
            kind: text(resource, "/kind").to_owned(),
            resource: Resource {
                api_version: self.name(version.to_owned()),
                plural: self.name(text(resource, "/name").to_owned()),
            },
            namespaced: resource["namespaced"] == true,
        };
        resources_with(list, &["list", "watch", "delete"]).map(to_kind).collect()
    }

    fn name(&mut self, name: String) -> &'static str {
        self.names.entry(name.clone()).or_insert_with(|| name.leak())
    }
}
