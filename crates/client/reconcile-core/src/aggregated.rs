//! Aggregated APIs: their APIServices, and the resources that their discovery documents list.

use alloc::format;
use alloc::string::String;

use knarr_api_core::Resource;
use knarr_api_core::json::{items, text};
use knarr_json_core::Value;

/// The APIService resource.
pub const API_SERVICES: Resource = Resource::new("apiregistration.k8s.io/v1", "apiservices");
/// Aggregated API groups that store nothing, so their outage need not block namespace deletion.
const READ_ONLY_GROUPS: [&str; 3] =
    ["metrics.k8s.io", "custom.metrics.k8s.io", "external.metrics.k8s.io"];

/// The `group/version` of an APIService whose objects another server stores.
pub fn aggregated_version(api_service: &Value) -> Option<String> {
    let group = text(api_service, "/spec/group");
    let version = text(api_service, "/spec/version");
    let is_remote = api_service["spec"]["service"].is_object();
    (is_remote && !READ_ONLY_GROUPS.contains(&group)).then(|| format!("{group}/{version}"))
}

/// The entries of an APIResourceList that have all of these verbs, without subresources.
pub fn resources_with<'a>(list: &'a Value, verbs: &'a [&str]) -> impl Iterator<Item = &'a Value> {
    items(list, "/resources").filter(|resource| {
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let name = text(resource, "/name");
        let has = |verb| has_verb(resource, verb);
        !name.is_empty() && name.chars().all(is_name) && verbs.iter().copied().all(has)
    })
}

fn has_verb(resource: &Value, verb: &str) -> bool {
    items(resource, "/verbs").any(|served| served == verb)
}
