//! The sources of a Pod's volumes and of PersistentVolumes, from `data/volumes.txt`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;

use knarr_api_core::json::elements;
use knarr_json_core::Value;

use crate::containers::Owner;
use crate::fields::{is_set, members, shorten, string};
use crate::page::{MAX_LINE, Page};
use crate::storage;

const SOURCES: &str = include_str!("../data/volumes.txt");

const OPTIONAL: &str = "    Optional:\t{optional|false}";
const PROJECTIONS: [(&str, &[&str]); 4] = [
    ("secret", &["    SecretName:\t{name@Secret}", OPTIONAL]),
    ("downwardAPI", &["    DownwardAPI:\ttrue"]),
    ("configMap", &["    ConfigMapName:\t{name@ConfigMap}", OPTIONAL]),
    ("serviceAccountToken", &["    TokenExpirationSeconds:\t{expirationSeconds}"]),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Pod,
    PersistentVolume,
}

pub(crate) fn of_pod(page: &mut Page<'_>, spec: &Value, owner: Owner) {
    let none = if is_set(&spec["volumes"]) { "" } else { "\t<none>" };
    page.line(format!("{}Volumes:{none}", owner.indent()));
    for volume in elements(&spec["volumes"]) {
        page.lines(volume, &[owner.name_line()]);
        write_source(page, volume, Scope::Pod);
    }
}

/// Writes the source that is a member of `holder`.
pub(crate) fn write_source(page: &mut Page<'_>, holder: &Value, scope: Scope) {
    // In `SOURCES`, a line `FIELD DESCRIPTION` is followed by its indented details.
    let mut lines = SOURCES.lines();
    let heading = lines.find_map(|line| {
        line.split_once(' ').filter(|&(field, _)| !field.is_empty() && holder[field].is_object())
    });
    let Some((field, description)) = heading else {
        page.line("  <unknown>");
        return;
    };

    let source = &holder[field];
    page.line(format!("    Type:\t{description}"));
    for line in lines.map_while(|line| line.strip_prefix("  ")) {
        let is_persistent_only = line.starts_with('+');
        if scope == Scope::PersistentVolume || !is_persistent_only {
            write_detail(page, source, line.trim_start_matches('+'), scope);
        }
    }

    for projection in elements(&source["sources"]) {
        for (field, templates) in PROJECTIONS {
            page.section(&projection[field], templates);
        }
    }

    let claim = &source["volumeClaimTemplate"];
    if claim.is_object() {
        page.prefix = "    ";
        storage::claim_template(page, claim);
        page.prefix = "";
    }
}

fn write_detail(page: &mut Page<'_>, source: &Value, line: &str, scope: Scope) {
    match line {
        "SecretRef:" => {
            page.line(format!("    SecretRef:\t{}", secret_reference(&source["secretRef"], scope)));
        }
        "VolumeAttributes:" => {
            let attributes = members(&source["volumeAttributes"]).map(|(key, value)| {
                format!("    {}", shorten(&format!("{key}={}", string(value)), MAX_LINE))
            });
            page.entries("    VolumeAttributes", attributes);
        }
        "Items:" => {
            page.line("    Items:");
            page.each(
                &source["items"],
                &[
                    "?      {fieldRef.fieldPath} -> {path}",
                    "?      {resourceFieldRef.resource} -> {path}",
                ],
            );
        }
        _ => {
            let text = page.fill(source, &line.replacen(" {", "\t{", 1));
            page.line(format!("    {text}"));
        }
    }
}

/// Formats a Secret reference as Go prints the struct.
fn secret_reference(reference: &Value, scope: Scope) -> String {
    let name = string(&reference["name"]);
    let namespace = string(&reference["namespace"]);
    match scope {
        _ if reference.is_null() => "nil".to_owned(),
        Scope::Pod => format!("&LocalObjectReference{{Name:{name},}}"),
        Scope::PersistentVolume => {
            format!("&SecretReference{{Name:{name},Namespace:{namespace},}}")
        }
    }
}
