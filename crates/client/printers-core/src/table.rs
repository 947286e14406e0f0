//! Prints the Tables of `kubectl get`, with the columns that the client adds.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};

use jiff::Timestamp;
use knarr_api_core::json::{elements, text};
use knarr_json_core::Value;
use knarr_jsonpath_core::go_format;

use crate::{TabWriter, cells, printer, terminal};

/// The columns to show of a Table, and those to add.
#[derive(Clone, Debug, Default)]
pub struct TableOptions {
    /// `-o wide`: also the columns whose priority is not zero.
    pub wide: bool,
    /// `--no-headers`.
    pub no_headers: bool,
    /// A first column with the namespace.
    pub with_namespace: bool,
    /// `Kind` or `Kind.group`, to print in lower case before each name.
    pub kind: Option<String>,
    /// `--show-labels`.
    pub show_labels: bool,
    /// `--label-columns`.
    pub label_columns: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Column {
    name: String,
    is_wide: bool,
    /// Whether the column holds the object's name.
    is_name: bool,
}

impl Column {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), is_wide: false, is_name: false }
    }

    fn from_definition(definition: &Value) -> Self {
        Self {
            name: text(definition, "/name").to_owned(),
            is_wide: definition["priority"].as_i64().is_some_and(|priority| priority != 0),
            is_name: definition["format"] == "name" && definition["type"] == "string",
        }
    }
}

/// Prints the Tables of one resource: the chunks of a list, then the events of a watch.
#[derive(Debug)]
pub struct TablePrinter {
    options: TableOptions,
    /// The latest column definitions. Only the first Table of a watch has them.
    columns: Vec<Column>,
    has_headers: bool,
    writer: TabWriter,
}

impl TablePrinter {
    /// A printer that has seen no Table.
    pub fn new(options: TableOptions) -> Self {
        Self { options, columns: Vec::new(), has_headers: false, writer: TabWriter::for_tables() }
    }

    /// Adds the rows of a Table. A Status gets its message, any other object its name and age.
    ///
    /// `event_type` adds the first column of `--output-watch-events`.
    pub fn print(&mut self, object: &Value, event_type: Option<&str>, now: Timestamp) {
        if object["kind"] == "Table" && text(object, "/apiVersion").starts_with("meta.k8s.io/") {
            self.learn_columns(object);
            for row in elements(&object["rows"]) {
                self.write_row(
                    elements(&row["cells"]).map(cell).collect(),
                    &row["object"],
                    event_type,
                );
            }
        } else if object["kind"] == "Status" && object["apiVersion"] == "v1" {
            self.set_columns(["Status", "Reason", "Message"].map(Column::new).into());
            let row = ["status", "reason", "message"].map(|field| cell(&object[field]));
            self.write_row(row.into(), &Value::Null, event_type);
        } else {
            let name = Column { is_name: true, ..Column::new("Name") };
            self.set_columns(vec![name, Column::new("Age")]);
            for item in printer::items(object) {
                let metadata = &item["metadata"];
                let age = cells::age(&metadata["creationTimestamp"], now);
                self.write_row(vec![cell(&metadata["name"]), age], item, event_type);
            }
        }
    }

    /// Takes only the column definitions of a Table, for those that `--watch-only` skips.
    pub fn learn_columns(&mut self, table: &Value) {
        let definitions = elements(&table["columnDefinitions"]);
        self.set_columns(definitions.map(Column::from_definition).collect());
    }

    /// Returns the rows since the last flush, aligned. Nothing is printed without a row.
    pub fn flush(&mut self) -> String {
        self.writer.flush()
    }

    fn set_columns(&mut self, columns: Vec<Column>) {
        if !columns.is_empty() && columns != self.columns {
            (self.columns, self.has_headers) = (columns, false);
        }
    }

    fn headers(&self) -> Vec<String> {
        let options = &self.options;
        let column_names = self.columns.iter().map(|column| column.name.as_str());
        let labels = options.label_columns.iter().filter_map(|key| key.rsplit('/').next());
        let names = column_names.chain(labels).chain(options.show_labels.then_some("Labels"));
        names.map(|name| printable(&name.to_uppercase())).collect()
    }

    fn write_row(&mut self, mut row: Vec<String>, object: &Value, event_type: Option<&str>) {
        if !self.options.no_headers && !self.has_headers {
            self.has_headers = true;
            let event = event_type.map(|_| "EVENT".to_owned());
            let headers = self.headers();
            self.write_line(event, "NAMESPACE".to_owned(), headers);
        }

        let options = &self.options;
        let name_index = self.columns.iter().position(|column| column.is_name);
        if let (Some(kind), Some(name)) =
            (&options.kind, name_index.and_then(|index| row.get_mut(index)))
        {
            *name = format!("{}/{name}", kind.to_lowercase());
        }

        let column_count =
            self.columns.len() + options.label_columns.len() + usize::from(options.show_labels);
        let metadata = &object["metadata"];
        if object.is_object() {
            let labels = &metadata["labels"];
            row.extend(options.label_columns.iter().map(|key| cell(&labels[key])));
            row.extend(options.show_labels.then(|| printable(&cells::labels(labels))));
        } else if column_count > self.columns.len() {
            // Upstream adds only half of the missing cells, which shows as trailing spaces.
            row.resize(
                row.len() + column_count.saturating_sub(row.len()).div_ceil(2),
                String::new(),
            );
        }
        row.truncate(column_count);

        // The column is as wide as `MODIFIED` from the start.
        let event = event_type.map(|name| format!("{:8}", printable(name)));
        self.write_line(event, cell(&metadata["namespace"]), row);
    }

    fn write_line(&mut self, event: Option<String>, namespace: String, row: Vec<String>) {
        let is_hidden = |index: usize| {
            !self.options.wide && self.columns.get(index).is_some_and(|column| column.is_wide)
        };

        let mut line = Vec::from_iter(event);
        line.extend(self.options.with_namespace.then_some(namespace));
        let visible = row.into_iter().enumerate().filter(|(index, _)| !is_hidden(*index));
        line.extend(visible.map(|(_, cell)| cell));
        self.writer.write_row(&line);
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text),
        other => terminal::escape(&go_format::display(other)).into_owned(),
    }
}

/// The first line, escaped, with `...` if there are more.
fn printable(text: &str) -> String {
    match text.split_once(['\x0c', '\n', '\r']) {
        Some((line, _)) => format!("{}...", terminal::escape(line)),
        None => terminal::escape(text).into_owned(),
    }
}
