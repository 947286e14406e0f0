//! `kubectl api-resources`.

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use super::align;
use crate::cli::Invocation;
use crate::resource::{ApiResource, Mapper};

/// The preferred version of each resource that the flags select, in their order.
pub fn select<'m>(flags: &Invocation<'_>, mapper: &'m Mapper) -> Vec<&'m ApiResource> {
    let mut seen = BTreeSet::new();
    let has_all =
        |offered: &[String], flag: &str| flags.list(flag).iter().all(|it| offered.contains(it));
    let mut resources: Vec<_> =
        mapper.resources().iter().filter(|it| seen.insert(it.qualified_name())).collect();

    resources.retain(|it| {
        !it.verbs.is_empty()
            && flags.given("api-group").is_none_or(|group| it.group == group)
            && (!flags.is_set("namespaced") || it.is_namespaced == flags.is_on("namespaced"))
            && has_all(&it.verbs, "verbs")
            && has_all(&it.categories, "categories")
    });

    resources.sort_by_key(|it| match flags.text("sort-by") {
        "name" => (&it.plural, &it.plural),
        "kind" => (&it.kind, &it.plural),
        _ => (&it.group, &it.plural),
    });
    resources
}

/// The default, `wide` and `name` formats.
pub fn table(flags: &Invocation<'_>, resources: &[&ApiResource]) -> String {
    let column_count = match flags.text("output") {
        "name" => return resources.iter().map(|it| it.qualified_name() + "\n").collect(),
        "wide" => 7,
        _ => 5,
    };

    let header = ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "VERBS", "CATEGORIES"];
    let header = (!flags.is_on("no-headers")).then(|| header.map(String::from));
    let rows = resources.iter().map(|resource| {
        [
            resource.plural.clone(),
            resource.short_names.join(","),
            resource.api_version(),
            resource.is_namespaced.to_string(),
            resource.kind.clone(),
            resource.verbs.join(","),
            resource.categories.join(","),
        ]
    });

    let lines = header.into_iter().chain(rows).map(|row| row[..column_count].join("\t") + "\n");
    align(&lines.collect::<String>())
}

/// The `APIResourceList` of the other formats.
pub fn list(resources: &[&ApiResource]) -> Value {
    let entry = |it: &&ApiResource| {
        let mut entry = json!({
            "name": it.plural, "singularName": it.singular, "namespaced": it.is_namespaced,
            "group": it.group, "version": it.version, "kind": it.kind, "verbs": it.verbs,
            "shortNames": it.short_names, "categories": it.categories,
        });
        crate::tree::map_at(&mut entry, "").retain(|_, value| value != "" && *value != json!([]));
        entry
    };
    let entries: Vec<_> = resources.iter().map(entry).collect();
    json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "", "resources": entries})
}
