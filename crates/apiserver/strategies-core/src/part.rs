//! A value paired with its field path, so that a validation rule can report an error in one call.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

static NOTHING: Value = Value::Null;

/// A value with its field path.
#[derive(Clone)]
pub(crate) struct Part<'v> {
    pub(crate) value: &'v Value,
    path: String,
}

impl<'v> Part<'v> {
    /// The whole object.
    pub(crate) fn root(value: &'v Value) -> Self {
        Self { value, path: String::new() }
    }

    /// A field; null if it is absent.
    pub(crate) fn get(&self, name: &str) -> Part<'v> {
        let dot = if self.path.is_empty() { "" } else { "." };
        let value = self.value.get(name).unwrap_or(&NOTHING);
        Part { value, path: [&self.path, dot, name].concat() }
    }

    /// The same value under another field path, to match where upstream reports the error.
    pub(crate) fn shown_at(&self, path: String) -> Part<'v> {
        Part { value: self.value, path }
    }

    /// A map entry, whose path has the key in brackets.
    pub(crate) fn key(&self, key: &str) -> Part<'v> {
        let value = self.value.get(key).unwrap_or(&NOTHING);
        Part { value, path: [&self.path, "[", key, "]"].concat() }
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = Part<'v>> + use<'v> {
        let path = self.path.clone();
        let items = self.value.as_array().into_iter().flatten().enumerate();
        items.map(move |(at, value)| Part { value, path: format!("{path}[{at}]") })
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = (&'v str, Part<'v>)> {
        let this = self.clone();
        let keys = self.value.as_object().into_iter().flat_map(knarr_json_core::Map::keys);
        keys.map(move |key| (key.as_str(), this.key(key)))
    }

    pub(crate) fn text(&self) -> &'v str {
        self.value.as_str().unwrap_or_default()
    }

    pub(crate) fn int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// Whether the value is not null, like a non-nil Go pointer.
    pub(crate) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Whether Go's `len` of it is zero.
    pub(crate) fn is_empty(&self) -> bool {
        match self.value {
            Value::Array(items) => items.is_empty(),
            Value::Object(entries) => entries.is_empty(),
            other => other.as_str().is_none_or(str::is_empty),
        }
    }

    /// Whether the value is empty or the number zero.
    pub(crate) fn is_zero(&self) -> bool {
        self.is_empty() && self.int().unwrap_or_default() == 0
    }

    pub(crate) fn required(&self, detail: &str, out: &mut Vec<Cause>) {
        out.push(Cause::required(&*self.path, detail));
    }

    pub(crate) fn invalid(&self, detail: &str, out: &mut Vec<Cause>) {
        out.push(Cause::invalid(&*self.path, self.value, detail));
    }

    /// Reports an Invalid error that displays `shown` instead of the value, once per line of
    /// `detail`.
    pub(crate) fn invalid_as(&self, shown: &Value, detail: &str, out: &mut Vec<Cause>) {
        out.extend(detail.split('\n').map(|why| Cause::invalid(&*self.path, shown, why)));
    }

    pub(crate) fn forbidden(&self, detail: &str, out: &mut Vec<Cause>) {
        out.push(Cause::forbidden(&*self.path, detail));
    }

    pub(crate) fn duplicate(&self, shown: &Value, out: &mut Vec<Cause>) {
        out.push(Cause::duplicate(&*self.path, shown));
    }

    /// Reports a Duplicate error, with the value shown as a Go struct.
    pub(crate) fn duplicate_struct(&self, shown: &str, out: &mut Vec<Cause>) {
        let message = format!("Duplicate value: {shown}");
        out.push(Cause { message, ..Cause::duplicate(&*self.path, self.value) });
    }

    /// Reports an Invalid error, with the value shown as a Go struct.
    pub(crate) fn invalid_struct(&self, shown: &str, detail: &str, out: &mut Vec<Cause>) {
        let colon = if detail.is_empty() || shown.is_empty() { "" } else { ": " };
        let message = format!("Invalid value: {shown}{colon}{detail}");
        out.push(Cause { message, ..Cause::invalid(&*self.path, self.value, "") });
    }

    /// Reports a NotSupported error, with the value shown as a Go struct.
    pub(crate) fn unsupported_struct(&self, shown: &str, known: &[&str], out: &mut Vec<Cause>) {
        let known: Vec<String> = known.iter().map(|word| format!("{word:?}")).collect();
        let known = known.join(", ");
        let message = format!("Unsupported value: {shown}: supported values: {known}");
        out.push(Cause { message, ..Cause::not_supported(&*self.path, self.value, &[]) });
    }

    /// Formats an object as a Go struct. `fields` pairs each Go field name with its JSON name.
    pub(crate) fn go_struct(&self, fields: &[(&str, &str)]) -> String {
        let text = |part: Part<'_>| match part.value {
            Value::Object(fields) => {
                let names: Vec<_> = fields.keys().map(|name| (go_name(name), name)).collect();
                let names: Vec<_> = names.iter().map(|(go, name)| (&**go, &***name)).collect();
                part.go_struct(&names)
            }
            value => format!("{value}"),
        };
        let fields = fields.iter().map(|(go, name)| format!("{go:?}:{}", text(self.get(name))));
        format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
    }

    /// A LabelSelector as Go prints it.
    pub(crate) fn go_selector(&self) -> String {
        let fields = ["matchLabels", "matchExpressions"].map(|name| (name, self.get(name)));
        let fields = fields.iter().filter(|(_, part)| !part.is_empty());
        let fields: Vec<String> =
            fields.map(|(name, part)| format!("{name:?}:{}", part.value)).collect();
        format!("{{{}}}", fields.join(","))
    }

    pub(crate) fn not_found(&self, out: &mut Vec<Cause>) {
        out.push(Cause::not_found(&*self.path, self.value));
    }

    pub(crate) fn too_long(&self, max: usize, out: &mut Vec<Cause>) {
        out.push(Cause::too_long(&*self.path, max));
    }

    pub(crate) fn too_many(&self, count: usize, max: usize, out: &mut Vec<Cause>) {
        out.push(Cause::too_many(&*self.path, count, max));
    }

    pub(crate) fn not_supported(&self, allowed: &[&str], out: &mut Vec<Cause>) {
        let shown = if self.is_set() { self.value.clone() } else { "".into() };
        out.push(Cause::not_supported(&*self.path, &shown, allowed));
    }

    /// Validates the string with `rule`.
    pub(crate) fn validate_with(&self, rule: fn(&str) -> names::Verdict, out: &mut Vec<Cause>) {
        if let Err(why) = rule(self.text()) {
            let shown = if self.is_set() { self.value } else { &Value::from("") };
            self.invalid_as(shown, &why, out);
        }
    }

    /// Validates the string with `rule`, unless it is empty.
    pub(crate) fn validate_unless_empty(
        &self,
        rule: fn(&str) -> names::Verdict,
        out: &mut Vec<Cause>,
    ) {
        if !self.is_empty() {
            self.validate_with(rule, out);
        }
    }

    /// Validates the string with `rule` if it is present, even if empty.
    pub(crate) fn validate_if_set(&self, rule: fn(&str) -> names::Verdict, out: &mut Vec<Cause>) {
        if self.is_set() {
            self.validate_with(rule, out);
        }
    }

    /// Requires one of `allowed` if the field is present, even if empty.
    pub(crate) fn if_given_one_of(&self, allowed: &[&str], out: &mut Vec<Cause>) {
        if self.is_set() && !allowed.contains(&self.text()) {
            self.not_supported(allowed, out);
        }
    }

    /// Limits the string to `max` bytes.
    pub(crate) fn at_most(&self, max: usize, out: &mut Vec<Cause>) {
        if self.text().len() > max {
            self.too_long(max, out);
        }
    }

    /// Requires the field and validates it with `rule`.
    pub(crate) fn require_valid(&self, rule: fn(&str) -> names::Verdict, out: &mut Vec<Cause>) {
        match self.is_empty() {
            true => self.required("", out),
            false => self.validate_with(rule, out),
        }
    }

    /// Requires the field. Returns whether it is set.
    pub(crate) fn require(&self, out: &mut Vec<Cause>) -> bool {
        if self.is_empty() {
            self.required("", out);
        }
        !self.is_empty()
    }

    /// Requires one of `allowed`. An empty value is reported as Required.
    pub(crate) fn one_of(&self, allowed: &[&str], out: &mut Vec<Cause>) {
        match self.text() {
            "" => self.required("", out),
            word if allowed.contains(&word) => {}
            _ => self.not_supported(allowed, out),
        }
    }

    /// Rejects a negative number. Null counts as zero.
    pub(crate) fn nonnegative(&self, out: &mut Vec<Cause>) {
        if self.int().is_some_and(|value| value < 0) {
            self.invalid("must be greater than or equal to 0", out);
        }
    }

    /// Requires a number in `low..=high`.
    pub(crate) fn within(&self, low: i64, high: i64, out: &mut Vec<Cause>) {
        let value = self.int().unwrap_or_default();
        if !(low..=high).contains(&value) {
            let why = format!("must be between {low} and {high}, inclusive");
            self.invalid_as(&value.into(), &why, out);
        }
    }

    /// Rejects a change from the live value.
    pub(crate) fn immutable(&self, live: &Value, out: &mut Vec<Cause>) {
        if self.value != live {
            self.invalid("field is immutable", out);
        }
    }

    /// Validates a map of labels, or a selector in map form.
    pub(crate) fn labels(&self, out: &mut Vec<Cause>) {
        for (key, value) in self.entries() {
            if let Err(why) = names::qualified_name(key) {
                self.invalid_as(&key.into(), &why, out);
            }
            if let Err(why) = names::label_value(value.text()) {
                self.invalid_as(value.value, &why, out);
            }
        }
    }

    pub(crate) fn label_selector(&self, out: &mut Vec<Cause>) {
        self.get("matchLabels").labels(out);
        for term in self.get("matchExpressions").items() {
            term.selector_values(out);
            if !["In", "NotIn", "Exists", "DoesNotExist"].contains(&term.get("operator").text()) {
                term.get("operator").invalid("not a valid selector operator", out);
            }
            term.get("key").validate_with(names::qualified_name, out);
            term.get("values")
                .items()
                .for_each(|value| value.validate_with(names::label_value, out));
        }
    }

    /// Requires a selector expression to have values if and only if its operator takes them.
    pub(crate) fn selector_values(&self, out: &mut Vec<Cause>) {
        let values = self.get("values");
        match self.get("operator").text() {
            "In" | "NotIn" if values.is_empty() => {
                values.required("must be specified when `operator` is 'In' or 'NotIn'", out);
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                values.forbidden(why, out);
            }
            _ => {}
        }
    }

    /// Validates the metadata of a claim template, which may have only labels and annotations.
    pub(crate) fn template_metadata(&self, out: &mut Vec<Cause>) {
        knarr_apiserver_context_core::metadata::validate_labels_and_annotations(
            self.value, &self.path, out,
        );
        for (name, value) in self.entries() {
            let is_given = !value.is_zero() || name == "deletionGracePeriodSeconds";
            if is_given && !["labels", "annotations"].contains(&name) {
                self.get(if name == "uid" { "uID" } else { name }).forbidden("cannot be set", out);
            }
        }
    }

    /// The field path, for a message.
    pub(crate) fn path(&self) -> String {
        self.path.to_string()
    }

    /// The strings in a list.
    pub(crate) fn texts(&self) -> Vec<String> {
        self.items().map(|item| item.text().to_owned()).collect()
    }
}

fn go_name(name: &str) -> String {
    let mut letters = name.chars();
    letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).collect()
}
