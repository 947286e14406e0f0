//! Server-side tables (meta.k8s.io/v1 Table): what `kubectl get` prints.
//!
//! Columns are defined in `data/columns.txt`; computed columns have a function here.
#![no_std]

extern crate alloc;

mod cells;
mod custom;
#[cfg(test)]
mod upstream_tests;

use alloc::borrow::{Cow, ToOwned};
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;

use jiff::Timestamp;
use knarr_api_core::json::items;
use knarr_api_core::{Feature, Features, Kind, Status, VersionedRow};
use knarr_apiserver_context_core::convert;
use knarr_apiserver_context_core::object::text;
use knarr_json_core::{Value, json};

const COLUMNS: &str = include_str!("../data/columns.txt");
const FALLBACK: &str = "Name=.metadata.name Created_At:d=.metadata.creationTimestamp";
/// The columns of the `scale` subresource.
const SCALE: &str =
    "Name=.metadata.name Desired:i=.spec.replicas|0 Available:i=.status.replicas|0 Age=@age";

/// The form of a Table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableOptions {
    /// The `apiVersion` of the Table itself.
    pub api_version: &'static str,
    /// How much of its object each row includes.
    pub row: RowObject,
    /// False after the first event of a watch.
    pub has_columns: bool,
    /// The cluster's features, whose version selects the columns.
    pub features: Features,
}

impl TableOptions {
    /// The defaults: column definitions, and metadata in each row.
    pub fn new(api_version: &'static str) -> Self {
        Self {
            api_version,
            row: RowObject::Metadata,
            has_columns: true,
            features: Features::default(),
        }
    }
}

/// How much of its object a row includes (`includeObject`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowObject {
    /// Nothing.
    None,
    /// A PartialObjectMetadata.
    Metadata,
    /// The whole object.
    Object,
}

impl RowObject {
    /// Parses the query parameter.
    pub fn parse(value: &str) -> Result<Self, Status> {
        match value {
            "None" => Ok(Self::None),
            "" | "Metadata" => Ok(Self::Metadata),
            "Object" => Ok(Self::Object),
            _ => Err(Status::bad_request(format!(
                "Unable to convert to Table as requested: includeObject: Invalid value: \
                 {value:?}: must be 'Metadata', 'Object', 'None', or empty"
            ))),
        }
    }

    /// The `object` of a row.
    pub fn of(self, mut object: Value, api_version: &str) -> Value {
        match self {
            Self::None => Value::Null,
            Self::Metadata => {
                let mut partial =
                    json!({"kind": "PartialObjectMetadata", "apiVersion": api_version});
                partial["metadata"] = object["metadata"].take();
                partial
            }
            Self::Object => object,
        }
    }
}

struct Column<'a> {
    name: String,
    kind: &'static str,
    is_name: bool,
    wide: bool,
    source: &'a str,
    empty: &'a str,
}

impl<'a> Column<'a> {
    fn parse(word: &'a str) -> Self {
        let (head, source) = word.split_once('=').expect("a column has a source");
        let (source, empty) = source.split_once('|').unwrap_or((source, ""));
        let (head, wide) = head.strip_suffix('*').map_or((head, false), |head| (head, true));
        let (name, letter) = head.split_once(':').unwrap_or((head, ""));
        let kind = match letter {
            "i" => "integer",
            "b" => "boolean",
            "d" => "date",
            _ => "string",
        };
        let is_name = letter == "n" || name == "Name" && letter != "s";
        Self { name: name.replace('_', " "), kind, is_name, wide, source, empty }
    }

    fn definition(&self) -> Value {
        let format = if self.is_name { "name" } else { "" };
        json!({"name": self.name, "type": self.kind, "format": format, "description": "",
            "priority": i32::from(self.wide)})
    }

    fn cell(&self, object: &Value, now: Timestamp) -> Value {
        let found = match self.source.split_at(1) {
            ("@", function) => cells::cell(function, object, now),
            ("#", path) => field(object, path).as_array().map_or(0, Vec::len).into(),
            ("$", path) => match field(object, path) {
                Value::Number(number) => number.to_string().into(),
                other => other,
            },
            _ => field(object, self.source),
        };
        if found.is_null() || found == "" { self.when_empty() } else { found }
    }

    fn when_empty(&self) -> Value {
        match self.empty {
            "0" => 0.into(),
            "true" => true.into(),
            "false" => false.into(),
            text => text.into(),
        }
    }
}

fn field(object: &Value, path: &str) -> Value {
    let mut steps = path.split('.').filter(|part| !part.is_empty());
    let found = steps.try_fold(object, |at, step| match step.parse::<usize>() {
        Ok(index) => at.get(index),
        Err(_) => at.get(step),
    });
    found.cloned().unwrap_or_default()
}

/// The columns of a built-in kind.
fn columns(kind: &Kind, features: Features) -> Vec<Column<'static>> {
    let resource = match kind.plural.as_str() {
        "events" => "events".to_owned(),
        _ => kind.group_resource().to_string(),
    };
    let mut rows = VersionedRow::of_version(COLUMNS, features.version());
    let row = rows.find_map(|line| line.strip_prefix(&resource)?.strip_prefix(' '));
    row.unwrap_or(FALLBACK).split(' ').map(Column::parse).collect()
}

/// Objects of one kind as a Table; `metadata` is the list's.
pub fn table(
    kind: &Kind,
    mut objects: Vec<Value>,
    TableOptions { api_version, row, has_columns, features }: TableOptions,
    metadata: Value,
    now: Timestamp,
) -> Value {
    let is_resource = |plural: &str| !kind.custom && kind.plural == plural;
    if is_resource("flowschemas") {
        // The objects arrive sorted by name, which breaks ties.
        objects.sort_by_key(|schema| number(schema, "/spec/matchingPrecedence"));
    }

    let (definitions, mut cells) = match kind.custom {
        true => custom::columns_and_cells(kind, &objects, now),
        false => columns_and_cells(kind, &objects, features, now),
    };
    if is_resource("storageclasses") && features.has(Feature::SingleDefaultStorageClass) {
        mark_one_default(&objects, &mut cells);
    }

    let mut table = json!({"kind": "Table", "apiVersion": api_version, "metadata": metadata,
        "columnDefinitions": has_columns.then_some(definitions)});

    // `json!` would copy the objects.
    let mut rows = Vec::with_capacity(objects.len());
    for (object, cells) in objects.into_iter().zip(cells) {
        let conditions = if is_resource("pods") { completed(&object) } else { None };
        let fields = [("cells", cells.into()), ("object", row.of(object, api_version))];
        let optional_field = conditions.map(|list| ("conditions", list));
        rows.push(Value::from_iter(fields.into_iter().chain(optional_field)));
    }
    table["rows"] = rows.into();
    table
}

/// Leaves `(default)` only in the name of the class that admission chooses: the newest one, and of
/// those the first by name.
fn mark_one_default(classes: &[Value], cells: &mut [Vec<Value>]) {
    let name = |row: usize| text(&classes[row], "/metadata/name");
    let created = |row: usize| text(&classes[row], "/metadata/creationTimestamp");

    let mut marked: Vec<usize> =
        (0..classes.len()).filter(|&row| cells[row][0] != name(row)).collect();
    marked.sort_by_key(|&row| (Reverse(created(row)), name(row)));
    for row in marked.into_iter().skip(1) {
        cells[row][0] = name(row).into();
    }
}

/// The row conditions of a Pod that has terminated.
fn completed(pod: &Value) -> Option<Value> {
    let phase = text(pod, "/status/phase");
    let message = match phase {
        "Succeeded" => "The pod has completed successfully.",
        "Failed" => "The pod failed.",
        _ => return None,
    };
    Some(json!([{"type": "Completed", "status": "True", "reason": phase, "message": message}]))
}

/// The definitions of columns, and the cells of each object.
fn columns_and_cells(
    kind: &Kind,
    objects: &[Value],
    features: Features,
    now: Timestamp,
) -> (Vec<Value>, Vec<Vec<Value>>) {
    let columns = match objects {
        [only] if only["kind"] == "Scale" => SCALE.split(' ').map(Column::parse).collect(),
        _ => columns(kind, features),
    };

    // Column paths refer to the fields of the storage version.
    let is_stored = convert::is_stored_version(kind, &kind.api_version());
    let cells = |object: &Value| {
        let mut object = Cow::Borrowed(object);
        if !is_stored {
            convert::to_stored(kind, object.to_mut());
        }
        columns.iter().map(|column| column.cell(&object, now)).collect()
    };

    (columns.iter().map(Column::definition).collect(), objects.iter().map(cells).collect())
}

/// How long ago something was, as kubectl words it: `5s`, `3m20s`, `4h`, `2d`.
pub(crate) fn since(at: &str, now: Timestamp) -> String {
    let Ok(at) = at.parse::<Timestamp>() else { return "<unknown>".to_owned() };
    human_duration(now.as_second() - at.as_second())
}

/// A duration in seconds, as kubectl words it.
pub(crate) fn human_duration(seconds: i64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = hours / 24;
    let years = hours / 24 / 365;
    let two_units = |major: i64, major_unit: &str, minor: i64, minor_unit: &str| match minor {
        0 => format!("{major}{major_unit}"),
        _ => format!("{major}{major_unit}{minor}{minor_unit}"),
    };

    match seconds {
        ..-1 => "<invalid>".to_owned(),
        -1 => "0s".to_owned(),
        _ if seconds < 120 => format!("{seconds}s"),
        _ if minutes < 10 => two_units(minutes, "m", seconds % 60, "s"),
        _ if minutes < 180 => format!("{minutes}m"),
        _ if hours < 8 => two_units(hours, "h", minutes % 60, "m"),
        _ if hours < 48 => format!("{hours}h"),
        _ if hours < 24 * 8 => two_units(days, "d", hours % 24, "h"),
        _ if years < 2 => format!("{days}d"),
        _ if years < 8 => two_units(years, "y", days % 365, "d"),
        _ => format!("{years}y"),
    }
}

/// A list joined by commas; `<none>` when empty.
fn joined(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    if items.is_empty() { "<none>".to_owned() } else { items.join(",") }
}

/// `a=b,c=d`, sorted; `<none>` when empty.
fn pairs(map: &Value) -> String {
    let map = map.as_object().into_iter().flatten();
    let pairs = map.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()));
    joined(pairs.collect::<BTreeSet<_>>().into_iter())
}

fn number(object: &Value, pointer: &str) -> i64 {
    object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0)
}

fn names(object: &Value, pointer: &str, field: &str) -> String {
    items(object, pointer).map(|item| text(item, field)).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_api_core::Catalog;

    #[test]
    fn ages_are_formatted_like_kubectl() {
        for (seconds, expected) in [
            (-5, "<invalid>"),
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (200, "3m20s"),
            (600, "10m"),
            (3 * 3600, "3h"),
            (3 * 3600 + 60, "3h1m"),
            (9 * 3600, "9h"),
            (3 * 86400, "3d"),
            (3 * 86400 + 3600, "3d1h"),
            (400 * 86400, "400d"),
            (800 * 86400, "2y70d"),
        ] {
            assert_eq!(human_duration(seconds), expected, "{seconds}");
        }
    }

    #[test]
    fn every_column_names_an_existing_resource_and_function() {
        let catalog = Catalog::storable();
        let empty = json!({"metadata": {"name": "x"}});
        for kind in catalog.kinds() {
            let table = table(
                kind,
                [empty.clone()].into(),
                TableOptions::new("meta.k8s.io/v1"),
                json!({}),
                Timestamp::UNIX_EPOCH,
            );
            let cells = table["rows"][0]["cells"].as_array().expect("cells");
            let unknown = cells.iter().find(|cell| **cell == cells::UNKNOWN_FUNCTION);
            assert!(unknown.is_none(), "{}: {cells:?}", kind.plural);
        }

        for line in COLUMNS.lines().filter(|line| !line.starts_with('#')) {
            let resource = line.split(' ').next().expect("a first word");
            let exists = catalog.kinds().any(|kind| kind.group_resource().to_string() == resource);
            assert!(exists, "{resource}");
        }
    }

    #[test]
    fn pod_table_row_matches_kubectl() {
        let catalog = Catalog::builtin();
        let kind = catalog.kind("v1", "Pod").expect("served");
        let now: Timestamp = "2026-01-01T00:10:00Z".parse().expect("a time");
        let pod = json!({"metadata": {"name": "p", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"containers": [{"name": "a"}, {"name": "b"}]},
            "status": {"phase": "Running", "containerStatuses": [
                {"ready": true, "restartCount": 0, "state": {"running": {}}},
                {"ready": false, "restartCount": 3,
                 "lastState": {"terminated": {"finishedAt": "2026-01-01T00:09:00Z"}},
                 "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]}});

        let options = TableOptions::new("meta.k8s.io/v1");
        let table = table(kind, [pod].into(), options, json!({}), now);
        let cells = table["rows"][0]["cells"].as_array().expect("cells");
        assert_eq!(
            cells[..5],
            ["p", "1/2", "CrashLoopBackOff", "3 (60s ago)", "10m"].map(Value::from)
        );
        assert_eq!(cells[5], "<none>");
    }
}
