//! Reads the fields of a document, and reports those of a wrong type or an unknown name.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_gostd_core::spelling::nearest;
use knarr_json_core::Value;

use crate::Translation;

/// A value and its path, such as `nodes[0].role`. An absent field is null.
#[derive(Clone)]
pub(crate) struct Field<'a> {
    pub(crate) value: &'a Value,
    pub(crate) path: String,
}

impl<'a> Field<'a> {
    pub(crate) fn root(value: &'a Value, path: &str) -> Self {
        Self { value, path: path.into() }
    }

    pub(crate) fn get(&self, key: &str) -> Self {
        let dot = if self.path.is_empty() { "" } else { "." };
        Self { value: &self.value[key], path: format!("{}{dot}{key}", self.path) }
    }

    /// Whether it differs from Go's zero value.
    pub(crate) fn is_set(&self) -> bool {
        match self.value {
            Value::Null | Value::Bool(false) => false,
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Object(fields) => !fields.is_empty(),
            _ => true,
        }
    }
}

impl Translation {
    pub(crate) fn refuse(&mut self, field: &Field<'_>, why: &str) {
        self.errors.push(format!("{}: {why}", field.path));
    }

    pub(crate) fn warn(&mut self, field: &Field<'_>, why: &str) {
        self.warnings.push(format!("{}: {why}", field.path));
    }

    /// Warns of a field if it is set.
    pub(crate) fn warn_if_set(&mut self, field: &Field<'_>, why: &str) {
        if field.is_set() {
            self.warnings.push(format!("{} has no effect: {why}", field.path));
        }
    }

    /// Refuses a field if it is set.
    pub(crate) fn unsupported(&mut self, field: &Field<'_>, remedy: &str) {
        if field.is_set() {
            self.errors.push(format!("{} is not supported: {remedy}", field.path));
        }
    }

    /// Refuses the fields of a mapping that are not among the words of `known`.
    pub(crate) fn check_known_keys(&mut self, field: &Field<'_>, known: &str) {
        for (key, inner) in self.entries(field) {
            if !known.split(' ').any(|it| it == key) {
                let remedy = nearest(key, known.split(' '))
                    .map_or("remove it".into(), |known| format!("did you mean {known}?"));
                self.refuse(&inner, &format!("unknown or unsupported field; {remedy}"));
            }
        }
    }

    pub(crate) fn entries<'a>(&mut self, field: &Field<'a>) -> Vec<(&'a str, Field<'a>)> {
        if !field.value.is_object() && !field.value.is_null() {
            self.refuse(field, "expected a mapping");
        }
        let keys = field.value.as_object().into_iter().flat_map(|fields| fields.keys());
        keys.map(|key| (&**key, field.get(key))).collect()
    }

    pub(crate) fn items<'a>(&mut self, field: &Field<'a>) -> Vec<Field<'a>> {
        if !field.value.is_array() && !field.value.is_null() {
            self.refuse(field, "expected a list");
        }
        let items = field.value.as_array().into_iter().flatten().enumerate();
        items.map(|(at, value)| Field { value, path: format!("{}[{at}]", field.path) }).collect()
    }

    /// A scalar as text; `None` if it is absent or empty.
    pub(crate) fn text(&mut self, field: &Field<'_>) -> Option<String> {
        match field.value {
            Value::Null => None,
            Value::String(text) => Some(text.to_string()).filter(|text| !text.is_empty()),
            Value::Bool(_) | Value::Number(_) => Some(field.value.to_string()),
            _ => {
                self.refuse(field, "expected a single value");
                None
            }
        }
    }

    pub(crate) fn required(&mut self, field: &Field<'_>) -> Option<String> {
        if field.value.is_null() || field.value == "" {
            self.refuse(field, "a value is required");
        }
        self.text(field)
    }

    pub(crate) fn boolean(&mut self, field: &Field<'_>) -> Option<bool> {
        self.parsed(field, "expected true or false")
    }

    pub(crate) fn parsed<T: core::str::FromStr>(
        &mut self,
        field: &Field<'_>,
        expected: &str,
    ) -> Option<T> {
        let parsed = self.text(field)?.parse().ok();
        if parsed.is_none() {
            self.refuse(field, expected);
        }
        parsed
    }

    /// A mapping as `KEY=VALUE` words.
    pub(crate) fn pairs(&mut self, field: &Field<'_>) -> Vec<String> {
        let entries = self.entries(field).into_iter();
        entries.map(|(key, it)| format!("{key}={}", self.text(&it).unwrap_or_default())).collect()
    }

    /// Parses a field whose text is a YAML document.
    pub(crate) fn embedded(&mut self, field: &Field<'_>) -> Option<Value> {
        let text = self.text(field)?;
        self.parse_yaml(field, &text)
    }

    /// Parses a field whose text is a stream of YAML documents. Returns those that are not empty,
    /// each with its path.
    pub(crate) fn embedded_stream(&mut self, field: &Field<'_>) -> Vec<(String, Value)> {
        let text = self.text(field).unwrap_or_default();
        let separators = text.match_indices("\n---").map(|(at, _)| at + 1);
        let bounds: Vec<usize> = [0].into_iter().chain(separators).chain([text.len()]).collect();

        let mut documents = Vec::new();
        for (number, range) in (1..).zip(bounds.windows(2)) {
            let mut part = field.clone();
            if bounds.len() > 2 {
                part.path = format!("{}(document {number})", field.path);
            }
            let document = self.parse_yaml(&part, &text[range[0]..range[1]]);
            documents.extend(document.filter(|it| !it.is_null()).map(|it| (part.path, it)));
        }
        documents
    }

    fn parse_yaml(&mut self, field: &Field<'_>, text: &str) -> Option<Value> {
        let parsed = knarr_yaml_core::to_json(text.as_bytes());
        parsed.map_err(|error| self.refuse(field, &error.to_string())).ok()
    }
}
