//! Roles and bindings, of a namespace or of the cluster.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::items;
use knarr_json_core::Value;

use crate::Outcome;
use crate::fields::strings;
use crate::page::{NAME, Page};

/// The grant of one row: a resource or one object of it, or else a URL.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Target<'a> {
    group: &'a str,
    resource: &'a str,
    name: &'a str,
    url: &'a str,
}

impl Target<'_> {
    /// `deployments.apps/scale`
    fn qualified_resource(&self) -> String {
        let end = self.resource.find('/').unwrap_or(self.resource.len());
        let (resource, subresource) = self.resource.split_at(end);
        let dot = if self.group.is_empty() { "" } else { "." };
        format!("{resource}{dot}{}{subresource}", self.group)
    }
}

pub(crate) fn role(page: &mut Page<'_>, role: &Value) -> Outcome {
    page.header(role, &[NAME]);
    page.line("PolicyRule:\n  Resources\tNon-Resource URLs\tResource Names\tVerbs");
    page.line("  ---------\t-----------------\t--------------\t-----");

    let mut rows = rows(role);
    // Upstream sorts by each rule's Go string form, in which every field ends with a bracket.
    rows.sort_by_cached_key(|(target, verbs)| {
        let Target { group, resource, name, url } = target;
        format!("{verbs}]{group}]{resource}]{name}]{url}]")
    });

    for (target, verbs) in rows {
        let resource = target.qualified_resource();
        let Target { name, url, .. } = target;
        page.line(format!("  {resource}\t[{url}]\t[{name}]\t[{verbs}]"));
    }
    Ok(())
}

/// Each resource with all its verbs, and each URL once for every verb.
fn rows(role: &Value) -> Vec<(Target<'_>, String)> {
    let mut rows = Vec::new();
    let mut granted: BTreeMap<Target<'_>, Vec<&str>> = BTreeMap::new();
    for rule in items(role, "/rules") {
        for verb in strings(&rule["verbs"]) {
            for target in resource_targets(rule) {
                let verbs = granted.entry(target).or_default();
                if !verbs.contains(&verb) {
                    verbs.push(verb);
                }
            }
            for url in strings(&rule["nonResourceURLs"]) {
                rows.push((Target { url, ..Target::default() }, String::from(verb)));
            }
        }
    }

    rows.extend(granted.into_iter().map(|(target, verbs)| (target, verbs.join(" "))));
    rows
}

fn resource_targets(rule: &Value) -> Vec<Target<'_>> {
    let mut names = strings(&rule["resourceNames"]);
    if names.is_empty() {
        names.push("");
    }
    let mut targets = Vec::new();
    for group in strings(&rule["apiGroups"]) {
        for resource in strings(&rule["resources"]) {
            targets.extend(names.iter().map(|&name| Target { group, resource, name, url: "" }));
        }
    }
    targets
}

pub(crate) fn binding(page: &mut Page<'_>, binding: &Value) -> Outcome {
    page.header(binding, &[NAME]);
    page.lines(&binding["roleRef"], &["Role:", "  Kind:\t{kind}", "  Name:\t{name@}"]);
    page.line("Subjects:\n  Kind\tName\tNamespace\n  ----\t----\t---------");
    page.each(&binding["subjects"], &["  {kind}\t{name@}\t{namespace}"]);
    Ok(())
}
