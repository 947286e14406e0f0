//! Field selectors: `spec.nodeName=a,status.phase!=Failed`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::mem;

use knarr_json_core::{Value, json};

use crate::SelectorError;

/// The characters of a value that are escaped with a backslash.
const ESCAPED: [char; 3] = ['\\', ',', '='];

/// Field selector paths that are aliases for other fields. The first field that is set is used.
const ALIASES: [(&str, &[&str]); 2] = [
    ("source", &["source.component", "reportingComponent"]),
    ("status.successful", &["status.succeeded"]),
];

/// A conjunction of `path=value` and `path!=value`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector(Vec<Term>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Term {
    path: String,
    is_equal: bool,
    value: String,
}

/// Splits at the commas that are not escaped.
fn terms(text: &str) -> impl Iterator<Item = &str> {
    let mut is_escaped = false;
    let is_end = move |c| {
        let was_escaped = mem::take(&mut is_escaped);
        is_escaped = c == '\\' && !was_escaped;
        c == ',' && !was_escaped
    };
    text.split(is_end).filter(|term| !term.is_empty())
}

/// Splits a term at its first operator. The value is still escaped.
fn split(term: &str) -> Option<(&str, bool, &str)> {
    let (path, value) = term.split_once('=')?;
    Some(match path.strip_suffix('!') {
        Some(path) => (path, false, value),
        None => (path, true, value.strip_prefix('=').unwrap_or(value)),
    })
}

/// Unescapes a value. Unknown escapes and a bare `=` stay literal; upstream rejects them.
fn unescape(value: &str) -> String {
    let mut chars = value.chars().peekable();
    let next = || match chars.next()? {
        '\\' => chars.next_if(|next| ESCAPED.contains(next)).or(Some('\\')),
        other => Some(other),
    };
    core::iter::from_fn(next).collect()
}

impl FieldSelector {
    /// Parses the query form.
    ///
    /// # Errors
    /// A term has no operator.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        let parse = |term| {
            let (path, is_equal, value) = split(term).ok_or_else(|| {
                SelectorError(format!("invalid selector: '{text}'; can't understand '{term}'"))
            })?;
            Ok(Term { path: path.to_owned(), is_equal, value: unescape(value) })
        };
        terms(text).map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Escapes a value for the query form.
    pub fn escape(value: &str) -> String {
        value
            .chars()
            .flat_map(|c| ESCAPED.contains(&c).then_some('\\').into_iter().chain([c]))
            .collect()
    }

    /// [`Self::exact`] of the query form, without a copy; `None` if the value has a backslash.
    pub fn exact_in<'a>(text: &'a str, path: &str) -> Option<&'a str> {
        let (.., value) =
            terms(text).filter_map(split).find(|term| (term.0, term.1) == (path, true))?;
        Some(value).filter(|value| !value.contains('\\'))
    }

    /// Its terms in SubjectAccessReview form.
    pub fn requirements(&self) -> Value {
        let requirement = |Term { path, is_equal, value }: &Term| {
            let operator = if *is_equal { "In" } else { "NotIn" };
            json!({"key": path, "operator": operator, "values": [value]})
        };
        self.0.iter().map(requirement).collect()
    }

    /// The paths that it names.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|term| term.path.as_str())
    }

    /// The fields that matching may read for a selector path.
    pub fn places(path: &str) -> impl Iterator<Item = &str> {
        aliased(path).into_iter().flatten().copied().chain([path])
    }

    /// The value that `path` must have.
    pub fn exact(&self, path: &str) -> Option<&str> {
        self.0.iter().find(|it| it.is_equal && it.path == path).map(|it| it.value.as_str())
    }

    /// Strings that every selected object has as values, and that no JSON encoder escapes.
    pub fn required_strings(&self) -> impl Iterator<Item = &str> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-./:_".contains(c);
        let values = self.0.iter().filter(|it| it.is_equal).map(|it| it.value.as_str());
        // An empty value also matches an absent field, and `1` or `true` a field of another type.
        values.filter(move |it| {
            !it.is_empty() && it.chars().all(is_plain) && serde_json::from_str::<Value>(it).is_err()
        })
    }

    /// Whether the selector has no term.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an object of a built-in kind is selected.
    pub fn matches(&self, object: &Value) -> bool {
        self.matches_with(|path| built_in_text(object, path))
    }

    /// Whether a custom resource is selected. Its paths have no aliases or defaults.
    pub fn matches_custom(&self, object: &Value) -> bool {
        self.matches_with(|path| text_at(object, path).unwrap_or_default())
    }

    fn matches_with(&self, text: impl Fn(&str) -> String) -> bool {
        self.0.iter().all(|term| (text(&term.path) == term.value) == term.is_equal)
    }
}

fn aliased(path: &str) -> Option<&'static [&'static str]> {
    ALIASES.iter().find(|(alias, _)| *alias == path).map(|(_, places)| *places)
}

/// The value at a dotted path as text, unless it is absent or empty.
fn text_at(object: &Value, path: &str) -> Option<String> {
    match path.split('.').try_fold(object, |at, step| at.get(step))? {
        Value::Null => None,
        Value::String(text) => (!text.is_empty()).then(|| text.to_string()),
        other => Some(other.to_string()),
    }
}

/// The value of a selector path as text. An absent field has its type's zero value.
fn built_in_text(object: &Value, path: &str) -> String {
    let found = aliased(path).unwrap_or(&[path]).iter().find_map(|place| text_at(object, place));
    found.unwrap_or_else(|| match path {
        "spec.unschedulable" | "spec.hostNetwork" => "false".to_owned(),
        "status.replicas" | "status.successful" => "0".to_owned(),
        _ => String::new(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn field_selector_terms_match_objects() {
        let object = json!({"metadata": {"name": r"a,b=c\d"}, "spec": {"nodeName": "n1"},
            "status": {"phase": "Running", "succeeded": 1}});

        for (text, expected) in [
            ("spec.nodeName=n1", true),
            ("spec.nodeName==n1,,status.phase!=Failed", true),
            ("status.phase!=Running", false),
            ("spec.hostNetwork=false", true),
            ("status.podIP=", true),
            ("status.successful=1", true),
            ("status.successful=0", false),
            (r"metadata.name=a\,b\=c\\d", true),
            (r"metadata.name=a\,b=c\d", true),
            (r"status.podIP!=\\,spec.nodeName=n2", false),
            (r"status.podIP!=\,spec.nodeName=n2", true),
            ("", true),
        ] {
            let selector = FieldSelector::parse(text).expect(text);
            assert_eq!(selector.matches(&object), expected, "{text}");
        }

        assert!(FieldSelector::parse("foo").is_err());
    }

    #[test]
    fn custom_resource_field_paths_are_literal() {
        let object = json!({"source": "a", "status": {"successful": true, "succeeded": 1}});
        let selector = FieldSelector::parse("source=a,status.successful=true,status.replicas=");
        assert!(selector.unwrap().matches_custom(&object));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn escaped_field_selector_value_round_trips(value in r"[a\\,=!é]{0,8}") {
            let text = format!("a={},b=c", FieldSelector::escape(&value));
            let selector = FieldSelector::parse(&text).unwrap();
            prop_assert_eq!((selector.exact("a"), selector.exact("b")), (Some(&*value), Some("c")));
        }

        /// Authorization must not see a name that the selector does not enforce.
        #[test]
        fn exact_in_agrees_with_the_full_parser(text in r"(a=|a==|b!=|x|\\|,){0,8}") {
            let exact = FieldSelector::exact_in(&text, "a");
            if let (Ok(selector), Some(_)) = (FieldSelector::parse(&text), exact) {
                prop_assert_eq!(selector.exact("a"), exact);
            }
        }
    }
}
