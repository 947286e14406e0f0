//! CreateOptions, UpdateOptions and PatchOptions, parsed from the query of a write.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, Status};
use knarr_apiserver_context_core::request::RequestInfo;
use knarr_json_core::{Value, json};

use crate::delete::DeleteOptions;
use crate::managed_fields;

/// The `fieldValidation` option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

impl FieldValidation {
    /// The warnings for duplicate keys in a YAML body. A strict apply fails here; other strict
    /// writes report them with the other decoding errors.
    pub(crate) fn of_yaml(
        self,
        is_apply: bool,
        duplicates: &[String],
    ) -> Result<Vec<String>, Status> {
        if self != Self::Strict || duplicates.is_empty() {
            return Ok(duplicates.to_vec());
        }

        let errors = format!("yaml: unmarshal errors:\n  {}", duplicates.join("\n  "));
        let prefix = "error strict decoding YAML: error converting YAML to JSON";
        match is_apply {
            true => Err(Status::bad_request(format!("{prefix}: {errors}"))),
            false => Ok([errors].into()),
        }
    }
}

/// Validates the options of a write; `applies` is true for server-side apply.
pub(crate) fn check(info: &RequestInfo, applies: bool) -> Result<FieldValidation, Status> {
    let mut causes: Vec<Cause> = managed_fields::check_options(info, applies);
    causes.extend(bad_dry_run(info));

    let validation = match info.query.get("fieldValidation") {
        "Ignore" => FieldValidation::Ignore,
        "" | "Warn" => FieldValidation::Warn,
        "Strict" => FieldValidation::Strict,
        other => {
            let allowed = ["", "Ignore", "Strict", "Warn"];
            causes.push(Cause::not_supported("fieldValidation", &other.into(), &allowed));
            FieldValidation::Ignore
        }
    };

    match causes.is_empty() {
        true => Ok(validation),
        false => Err(Status::invalid_options(options_kind(info), &causes)),
    }
}

fn bad_dry_run(info: &RequestInfo) -> Option<Cause> {
    match info.query.get("dryRun") {
        "" | "All" => None,
        other => Some(Cause::not_supported("dryRun", &json!([other]), &["All"])),
    }
}

/// Parses `dryRun`, whose only valid value is `All`.
pub(crate) fn dry_run(info: &RequestInfo) -> Result<bool, Status> {
    match bad_dry_run(info) {
        Some(cause) => Err(Status::invalid_options(options_kind(info), &[cause])),
        None => Ok(info.query.get("dryRun") == "All"),
    }
}

/// The options of a write as admission sees them.
pub(crate) fn options(info: &RequestInfo, deletion: Option<&DeleteOptions>) -> Value {
    let mut options = deletion.map_or(json!({}), DeleteOptions::to_json);
    options["kind"] = options_kind(info).trim_end_matches(".meta.k8s.io").into();
    options["apiVersion"] = "meta.k8s.io/v1".into();
    for name in ["fieldManager", "fieldValidation"].into_iter().filter(|n| info.query.has(n)) {
        options[name] = info.query.get(name).into();
    }
    if info.query.has("dryRun") {
        options["dryRun"] = json!(["All"]);
    }
    options
}

/// The kind of a write's options, for refusals.
fn options_kind(info: &RequestInfo) -> &'static str {
    match info.verb {
        "create" => "CreateOptions.meta.k8s.io",
        "update" => "UpdateOptions.meta.k8s.io",
        "patch" => "PatchOptions.meta.k8s.io",
        _ => "DeleteOptions.meta.k8s.io",
    }
}
