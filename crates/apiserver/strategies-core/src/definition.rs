//! Validation of CustomResourceDefinitions.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::{Attributes, crd};
use knarr_json_core::Value;
use knarr_schema_core::unknown_formats;

use crate::open_api;
use crate::part::Part;
use crate::webhook::{validate_client_config, validate_review_versions};

const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
const MAX_SELECTABLE_FIELDS: usize = 8;
/// The maximum length of a deprecation warning, in bytes.
const MAX_WARNING: usize = 256;
const APPROVAL: &str = "api-approved.kubernetes.io";

/// Validates a CRD, unless it is built in. Compiling the rules and patterns of those would be a
/// fifth of a first start, so the test `built_in_crds_are_valid` does it.
pub(crate) fn validate(attributes: &Attributes<'_>, tree: &Value, out: &mut Vec<Cause>) {
    if !attributes.is_bootstrap {
        warn(attributes, tree);
        validate_definition(tree, attributes.old, out);
    }
}

fn validate_definition(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let name = root.get("metadata").get("name");
    let spec = root.get("spec");
    let group = spec.get("group");
    let plural = spec.get("names").get("plural");

    if name.text() != format!("{}.{}", plural.text(), group.text()) {
        name.invalid("must be spec.names.plural+\".\"+spec.group", out);
    }
    group.require_valid(names::dns1123_subdomain, out);
    if !group.is_empty() && !group.text().contains('.') {
        group.invalid("should be a domain with at least one dot", out);
    }
    spec.get("scope").one_of(&["Cluster", "Namespaced"], out);

    let was_preserving = live.is_some_and(|live| live["spec"]["preserveUnknownFields"] == true);
    if spec.value["preserveUnknownFields"] == true && !was_preserving {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
                      spec.versions[*].schema instead";
        spec.get("preserveUnknownFields").invalid(detail, out);
    }

    validate_version_list(&spec, live, out);
    check_names(&spec.get("names"), out);
    if let Some(live) = live {
        validate_immutable_fields(&spec, live, out);
    }

    validate_conversion(&spec.get("conversion"), out);
    validate_stored_versions(&root, out);
    validate_approval(&root, live, out);
}

fn validate_version_list(spec: &Part<'_>, live: Option<&Value>, out: &mut Vec<Cause>) {
    let versions = spec.get("versions");
    let mut seen = BTreeSet::new();
    for version in versions.items() {
        version.get("name").validate_with(names::dns1035_label, out);
        let schema = version.get("schema").get("openAPIV3Schema");
        if !schema.is_set() {
            schema.required("", out);
        }
        validate_deprecation(&version, out);
        if !seen.insert(version.get("name").text()) {
            versions.invalid("must contain unique version names", out);
        }
    }

    validate_per_version(&versions, live, out);
    if versions.items().filter(|version| version.get("storage").value == true).count() != 1 {
        versions.invalid("must have exactly one version marked as storage version", out);
    }
}

fn validate_immutable_fields(spec: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    spec.get("group").immutable(&live["spec"]["group"], out);
    spec.get("names").get("plural").immutable(&live["spec"]["names"]["plural"], out);
    if crd::is_true(live, "Established") {
        spec.get("scope").immutable(&live["spec"]["scope"], out);
        spec.get("names").get("kind").immutable(&live["spec"]["names"]["kind"], out);
    }
}

/// Warns of unknown formats that the write adds to a CRD.
fn warn(attributes: &Attributes<'_>, tree: &Value) {
    let unknown = |tree: &Value| -> BTreeSet<String> {
        let versions = tree["spec"]["versions"].as_array().into_iter().flatten();
        versions.flat_map(|v| unknown_formats(&v["schema"]["openAPIV3Schema"])).collect()
    };
    let known = attributes.old.map(unknown).unwrap_or_default();
    for format in unknown(tree).difference(&known) {
        attributes.warn(format!("unrecognized format {format:?}"));
    }
}

fn check_names(crd_names: &Part<'_>, out: &mut Vec<Cause>) {
    crd_names.get("plural").require(out);
    crd_names.get("kind").require(out);
    validate_name_formats(crd_names, out);
}

pub(crate) fn validate_accepted_names(status: &Part<'_>, out: &mut Vec<Cause>) {
    validate_name_formats(&status.get("acceptedNames"), out);
}

fn validate_name_formats(crd_names: &Part<'_>, out: &mut Vec<Cause>) {
    crd_names.get("plural").validate_unless_empty(names::dns1035_label, out);
    crd_names.get("singular").validate_unless_empty(names::dns1035_label, out);

    for kind in
        [crd_names.get("kind"), crd_names.get("listKind")].iter().filter(|kind| !kind.is_empty())
    {
        if let Err(detail) = names::dns1035_label(&kind.text().to_lowercase()) {
            let detail = format!("may have mixed case, but should otherwise match: {detail}");
            kind.invalid(&detail, out);
        }
    }

    for list in ["shortNames", "categories"] {
        crd_names.get(list).items().for_each(|name| name.validate_with(names::dns1035_label, out));
    }

    let list_kind = crd_names.get("listKind");
    if !list_kind.is_empty() && list_kind.text() == crd_names.get("kind").text() {
        list_kind.invalid("kind and listKind may not be the same", out);
    }
}

/// Validates the per-version fields. Unchanged ones are not validated again.
fn validate_per_version(versions: &Part<'_>, live: Option<&Value>, out: &mut Vec<Cause>) {
    let changed = |field: &'static str| {
        per_version(versions, field).into_iter().filter(move |(version, part)| {
            part.is_set() && !is_version_field_unchanged(version.value, field, live)
        })
    };

    for (version, schema) in changed("schema") {
        let schema = schema.get("openAPIV3Schema");
        let has_status = version.value["subresources"]["status"].is_object();
        if schema.is_set() {
            open_api::validate(&schema, has_status, out);
        }
    }

    for (_, subresources) in changed("subresources") {
        validate_scale(&subresources.get("scale"), out);
    }
    for (_, columns) in changed("additionalPrinterColumns") {
        columns.items().for_each(|column| check_column(&column, out));
    }
    for (version, fields) in changed("selectableFields") {
        validate_selectable_fields(&fields, &version.value["schema"]["openAPIV3Schema"], out);
    }
}

/// Whether the stored definition has this version with the same `field`, schema and subresources.
fn is_version_field_unchanged(version: &Value, field: &str, live: Option<&Value>) -> bool {
    let Some(old_versions) = live.and_then(|live| live["spec"]["versions"].as_array()) else {
        return false;
    };

    let compared = ["name", "schema", "subresources", field];
    old_versions.iter().any(|old| compared.iter().all(|key| old[key] == version[key]))
}

/// A per-version field of each version. If all are equal, upstream reports it once, under `spec`.
fn per_version<'v>(versions: &Part<'v>, name: &str) -> Vec<(Part<'v>, Part<'v>)> {
    let mut pairs: Vec<_> =
        versions.items().map(|version| (version.clone(), version.get(name))).collect();
    if pairs.windows(2).all(|pair| pair[0].1.value == pair[1].1.value) {
        let shown = if name == "schema" { "validation" } else { name };
        pairs.truncate(1);
        pairs.iter_mut().for_each(|(_, part)| *part = part.shown_at(format!("spec.{shown}")));
    }
    pairs
}

fn validate_scale(scale: &Part<'_>, out: &mut Vec<Cause>) {
    if !scale.is_set() {
        return;
    }

    for (name, prefixes, detail) in [
        ("specReplicasPath", &[".spec."][..], "should be a json path under .spec"),
        ("statusReplicasPath", &[".status."], "should be a json path under .status"),
        (
            "labelSelectorPath",
            &[".spec.", ".status."],
            "should be a json path under either .spec or .status",
        ),
    ] {
        let path = scale.get(name);
        if path.is_empty() {
            if name != "labelSelectorPath" {
                path.required("", out);
            }
        } else if is_path(&path, out)
            && !prefixes.iter().any(|start| path.text().starts_with(start))
        {
            path.invalid(detail, out);
        }
    }
}

fn is_path(path: &Part<'_>, out: &mut Vec<Cause>) -> bool {
    let fits = path.text().starts_with('.');
    if !fits {
        path.invalid("must be a simple json path starting with .", out);
    }
    fits
}

fn check_column(column: &Part<'_>, out: &mut Vec<Cause>) {
    column.get("name").require(out);

    let ty = column.get("type");
    let format = column.get("format");
    let one_of = |allowed: &[&str]| format!("must be one of {}", allowed.join(","));
    if ty.is_empty() {
        ty.required(&one_of(&COLUMN_TYPES), out);
    } else if !COLUMN_TYPES.contains(&ty.text()) {
        ty.invalid(&one_of(&COLUMN_TYPES), out);
    }
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format.text()) {
        format.invalid(&one_of(&COLUMN_FORMATS), out);
    }

    let path = column.get("jsonPath").shown_at(format!("{}.JSONPath", column.path()));
    if path.require(out) {
        is_path(&path, out);
    }
}

/// Validates `selectableFields`.
fn validate_selectable_fields(fields: &Part<'_>, schema: &Value, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for path in fields.items().map(|field| field.get("jsonPath")) {
        let names = path.text().strip_prefix('.').unwrap_or_default().split('.');
        let field_schema = names.clone().fold(schema, |schema, name| &schema["properties"][name]);
        if !path.require(out) {
            continue;
        }
        if !field_schema.is_object() {
            path.invalid("is an invalid path: does not refer to a valid field", out);
            continue;
        }

        if names.clone().next() == Some("metadata") {
            path.invalid("must not point to fields in metadata", out);
        }
        if !["string", "boolean", "integer"].iter().any(|ty| field_schema["type"] == *ty) {
            let detail = "must point to a field of type string, boolean or integer. Enum string \
                          fields and strings with formats are allowed.";
            path.invalid(detail, out);
        }
        if !seen.insert(path.text()) {
            path.duplicate(path.value, out);
        }
    }

    if seen.len() > MAX_SELECTABLE_FIELDS {
        fields.too_many(seen.len(), MAX_SELECTABLE_FIELDS, out);
    }
}

/// The state of a CRD's approval annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Approval {
    Approved,
    /// The annotation starts with `unapproved`.
    Bypassed,
    Missing,
    Invalid,
}

/// The approval state of a CRD in a Kubernetes group; `None` for other groups.
pub(crate) fn approval_state(crd: &Value) -> Option<(Approval, String)> {
    let group = format!(".{}", text(crd, "/spec/group"));
    if ![".k8s.io", ".kubernetes.io"].iter().any(|end| group.ends_with(end)) {
        return None;
    }

    let annotation = crd["metadata"]["annotations"][APPROVAL].as_str().unwrap_or_default();
    let is_url = annotation.split_once("://").is_some_and(|(scheme, rest)| {
        !scheme.is_empty() && !rest.is_empty() && !rest.starts_with('/')
    });

    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    let must = format!("protected groups must have approval annotation {APPROVAL:?}");
    Some(if annotation.is_empty() {
        (Approval::Missing, format!("{must}, {see}"))
    } else if annotation.starts_with("unapproved") {
        (Approval::Bypassed, format!("not approved: {annotation:?}"))
    } else if is_url {
        (Approval::Approved, format!("approved in {annotation}"))
    } else {
        let with = "with either a URL or a reason starting with \"unapproved\"";
        (Approval::Invalid, format!("{must} {with}, {see}"))
    })
}

fn validate_approval(root: &Part<'_>, live: Option<&Value>, out: &mut Vec<Cause>) {
    let Some((state, why)) = approval_state(root.value) else { return };
    if live.and_then(approval_state).is_some_and(|(old, _)| old == state) {
        return;
    }
    let note = root.get("metadata").get("annotations").key(APPROVAL);
    match state {
        Approval::Approved | Approval::Bypassed => {}
        Approval::Missing => note.required(&why, out),
        Approval::Invalid => note.invalid(&why, out),
    }
}

/// A version in `storedVersions` must stay in `spec.versions`.
fn validate_stored_versions(root: &Part<'_>, out: &mut Vec<Cause>) {
    let versions = root.get("spec").get("versions");
    let stored_versions = root.get("status").get("storedVersions");
    if stored_versions.is_empty() {
        stored_versions.invalid_as(&Value::Null, "must have at least one stored version", out);
    }

    for stored in stored_versions.items() {
        let name = stored.text();
        if versions.items().all(|version| version.get("name").text() != name) {
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must \
                 remain in spec.versions until a storage migration ensures no data remains \
                 persisted in {name} and removes {name} from status.storedVersions"
            );
            stored.invalid(&detail, out);
        }
    }
}

fn validate_conversion(conversion: &Part<'_>, out: &mut Vec<Cause>) {
    let strategy = conversion.get("strategy");
    strategy.one_of(&["None", "Webhook"], out);

    // Upstream's paths for both omit `webhook`.
    let path_of = |name: &str| format!("{}.{name}", conversion.path());
    let webhook = conversion.get("webhook");
    let config = webhook.get("clientConfig").shown_at(path_of("webhookClientConfig"));
    let versions =
        webhook.get("conversionReviewVersions").shown_at(path_of("conversionReviewVersions"));

    if strategy.text() == "Webhook" {
        match config.is_set() {
            true => validate_client_config(&config, out),
            false => config.required("required when strategy is set to Webhook", out),
        }
        return match versions.is_empty() {
            true => versions.required("", out),
            false => validate_review_versions(&versions, out),
        };
    }

    let detail = "should not be set when strategy is not set to Webhook";
    if config.is_set() {
        config.forbidden(detail, out);
    }
    if !versions.is_empty() {
        versions.forbidden(detail, out);
    }
}

fn validate_deprecation(version: &Part<'_>, out: &mut Vec<Cause>) {
    let warning = version.get("deprecationWarning");
    let text = warning.text();
    let control = text.char_indices().find(|(_, c)| c.is_control());

    for (is_wrong, detail) in [
        (version.value["deprecated"] != true, "can only be set for deprecated versions"),
        (text.len() > MAX_WARNING, "must be <= 256 characters long"),
        (text.is_empty(), "must not be an empty string"),
    ] {
        if warning.is_set() && is_wrong {
            warning.invalid(detail, out);
        }
    }

    if let Some((index, _)) = control {
        let detail = format!(
            "must only contain printable UTF-8 characters; non-printable character found at index \
             {index}"
        );
        warning.invalid(&detail, out);
    }
}
