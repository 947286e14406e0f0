//! Compares the tables of views with the API schema.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::json;

use super::{Job, Service, core_group, named_groups};

/// A line of the table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    pub(super) package: &'static str,
    pub(super) view: &'static str,
    pub(super) method: &'static str,
    pub(super) name: &'static str,
    pub(super) rust_type: &'static str,
}

/// The type of each field, by `GROUP.VERSION.TYPE.FIELD`.
type Schema = BTreeMap<String, &'static str>;

fn schema() -> Schema {
    let mut schema = Schema::new();
    let mut package = String::new();
    let mut parent = "";

    for line in include_str!("../../../../api/schema-core/data/types.txt").lines() {
        match Vec::from_iter(line.split(' '))[..] {
            ["package", name, ..] => {
                let parts = Vec::from_iter(name.split('.'));
                package = parts[parts.len() - 2..].join(".");
            }
            ["type", name, ..] => parent = name,
            ["", name, _, field_type, ..] => {
                schema.insert(format!("{package}.{parent}.{name}"), field_type);
            }
            _ => {}
        }
    }
    schema
}

/// Whether a Rust type, written without spaces, can hold a type of the schema.
fn can_hold(rust_type: &str, schema_type: &str) -> bool {
    let argument_of = |generic| rust_type.strip_prefix(generic)?.strip_suffix('>');
    if let Some(inner) = argument_of("Option<") {
        return can_hold(inner, schema_type);
    }
    if let Some(element) = schema_type.strip_prefix("[]") {
        return argument_of("List<'a,").is_some_and(|inner| can_hold(inner, element));
    }

    match rust_type {
        "&'aValue" => true,
        "&'astr" => matches!(schema_type, "string" | "bytes"),
        "i64" => matches!(schema_type, "int32" | "int64"),
        "bool" => schema_type == "bool",
        "Timestamp" => matches!(schema_type, "time" | "microtime"),
        view => view.strip_suffix("<'a>") == schema_type.rsplit('.').next(),
    }
}

fn is_valid(schema: &Schema, field: Field) -> bool {
    let Field { package, view, method, name, rust_type } = field;
    let path = match view {
        "Object" => format!("core.v1.Pod.{name}"),
        _ => format!("{package}.{view}.{name}"),
    };

    method.replace('_', "").eq_ignore_ascii_case(name)
        && schema.get(&path).is_some_and(|found| can_hold(&rust_type.replace(' ', ""), found))
}

#[test]
fn view_fields_match_the_schema() {
    let schema = schema();
    for field in core_group::FIELDS.iter().chain(named_groups::FIELDS) {
        assert!(is_valid(&schema, *field), "{field:?}");
    }
}

#[test]
fn view_field_with_a_wrong_name_parent_or_type_is_refused() {
    let schema = schema();
    let right = *named_groups::FIELDS.iter().find(|field| field.name == "backoffLimit").unwrap();
    for wrong in [
        Field { name: "backOffLimit", ..right },
        Field { name: "parallelism", ..right },
        Field { view: "JobStatus", ..right },
        Field { package: "apps.v1", ..right },
        Field { rust_type: "&'a str", ..right },
        Field { rust_type: "List<'a, i64>", ..right },
        Field { method: "template", name: "template", rust_type: "PodSpec<'a>", ..right },
    ] {
        assert!(!is_valid(&schema, wrong), "{wrong:?}");
    }
}

#[test]
fn absent_null_and_mistyped_fields_read_as_empty() {
    let mistyped = json!({
        "spec": {"backoffLimit": "1", "suspend": "true", "managedBy": 1},
        "status": {"conditions": {}, "startTime": "noon", "failed": "1"},
    });
    for tree in [json!({}), json!({"spec": null, "status": 1}), mistyped] {
        let job = Job(&tree);
        assert_eq!(job.spec().backoff_limit(), None);
        assert!(!job.spec().suspend());
        assert_eq!(job.spec().managed_by(), "");
        assert!(job.status().conditions().is_empty());
        assert_eq!(job.status().start_time(), None);
        assert_eq!(job.status().failed(), 0);
    }

    let service = json!({"spec": {"ipFamilies": [4, null, "IPv6"]}});
    assert_eq!(Vec::from_iter(Service(&service).spec().ip_families()), ["IPv6"]);
}
