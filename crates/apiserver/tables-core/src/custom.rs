//! Tables for custom resources, from `additionalPrinterColumns`.

use alloc::format;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Kind, PrinterColumn};
use knarr_json_core::{Value, json};
use knarr_jsonpath_core::{JsonPath, to_text};

use crate::since;

/// How many values the path of a column may visit in one object.
const MAX_VALUES: usize = 1 << 20;

/// The definitions of columns, and the cells of each object.
pub(crate) fn columns_and_cells(
    kind: &Kind,
    objects: &[Value],
    now: Timestamp,
) -> (Vec<Value>, Vec<Vec<Value>>) {
    let name = json!({"name": "Name", "type": "string", "format": "name", "description": "",
        "priority": 0});
    let columns = &kind.definition.columns;
    // Upstream stops at the first invalid path.
    let columns: Vec<(&PrinterColumn, JsonPath)> =
        columns.iter().map_while(|column| Some((column, parse_path(column)?))).collect();

    let definitions = columns.iter().map(|(column, _)| definition(column));
    let definitions = core::iter::once(name).chain(definitions).collect();

    let cells = objects.iter().map(|object| {
        let custom_cells = columns.iter().map(|(column, path)| cell(column, path, object, now));
        core::iter::once(object["metadata"]["name"].clone()).chain(custom_cells).collect()
    });
    (definitions, cells.collect())
}

fn parse_path(column: &PrinterColumn) -> Option<JsonPath> {
    let path = JsonPath::parse(&format!("{{{}}}", column.json_path)).ok()?;
    Some(path.with_limit(MAX_VALUES))
}

fn definition(column: &PrinterColumn) -> Value {
    let PrinterColumn { name, column_type, format, description, priority, json_path } = column;
    let default = format!("Custom resource definition column (in JSONPath format): {json_path}");
    let description = if description.is_empty() { &default } else { description };
    json!({"name": name, "type": column_type, "format": format, "description": description,
        "priority": priority})
}

fn cell(column: &PrinterColumn, path: &JsonPath, object: &Value, now: Timestamp) -> Value {
    let Ok(Some(value)) = path.first(object) else {
        return Value::Null;
    };

    match (column.column_type.as_str(), value) {
        ("string", Value::Null) => "<no value>".into(),
        ("string", value) => to_text(value).into(),
        ("integer", Value::Number(number)) => {
            number.as_i64().or_else(|| number.as_f64().map(|number| number as i64)).into()
        }
        ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
        ("date", Value::String(text)) if text.is_empty() => "<unknown>".into(),
        ("date", Value::String(text)) => match text.parse::<Timestamp>() {
            Ok(_) => since(text, now).into(),
            Err(_) => "<invalid>".into(),
        },
        _ => Value::Null,
    }
}
