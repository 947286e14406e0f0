//! Label selectors, in query parameters and in objects.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use knarr_json_core::{Value, json};

use crate::names;

/// A selector that does not parse; the text is upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(pub String);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
    GreaterThan,
    LessThan,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    operator: Operator,
    values: Vec<String>,
}

impl Requirement {
    fn matches(&self, value: Option<&str>) -> bool {
        let listed = |value: &str| self.values.iter().any(|v| v == value);
        let bound = || self.values.first().and_then(|v| v.parse::<i64>().ok());
        let number = || value.and_then(|v| v.parse::<i64>().ok());
        match self.operator {
            Operator::In => value.is_some_and(listed),
            Operator::NotIn => !value.is_some_and(listed),
            Operator::Exists => value.is_some(),
            Operator::DoesNotExist => value.is_none(),
            Operator::GreaterThan => number().zip(bound()).is_some_and(|(n, b)| n > b),
            Operator::LessThan => number().zip(bound()).is_some_and(|(n, b)| n < b),
        }
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, operator, values } = self;
        match (operator, &values[..]) {
            (Operator::In, [value]) => write!(f, "{key}={value}"),
            (Operator::NotIn, [value]) => write!(f, "{key}!={value}"),
            (Operator::In, values) => write!(f, "{key} in ({})", values.join(",")),
            (Operator::NotIn, values) => write!(f, "{key} notin ({})", values.join(",")),
            (Operator::Exists, _) => f.write_str(key),
            (Operator::DoesNotExist, _) => write!(f, "!{key}"),
            (Operator::GreaterThan, values) => write!(f, "{key}>{}", values.concat()),
            (Operator::LessThan, values) => write!(f, "{key}<{}", values.concat()),
        }
    }
}

/// A conjunction of requirements on labels; the empty one matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector(Vec<Requirement>);

impl LabelSelector {
    /// Parses the query form: `a=b,c!=d,e in (f,g),h notin (i),j,!k,l>1`.
    ///
    /// # Errors
    /// If the selector is malformed, or a key or value is not valid for a label.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        let mut requirements = Vec::new();
        for part in split_requirements(text) {
            requirements.push(parse_requirement(part)?);
        }
        Ok(Self(requirements))
    }

    /// The object form (metav1.LabelSelector): `matchLabels` and `matchExpressions`. An absent
    /// selector (`null`) matches nothing and gives `None`; an empty one matches everything.
    pub fn from_object(selector: &Value) -> Option<Self> {
        let selector = selector.as_object()?;
        let mut requirements = Vec::new();
        for (key, value) in
            selector.get("matchLabels").and_then(Value::as_object).into_iter().flatten()
        {
            requirements.push(Requirement {
                key: key.to_string(),
                operator: Operator::In,
                values: [value.as_str()?.to_owned()].into(),
            });
        }

        let expressions = selector.get("matchExpressions").and_then(Value::as_array);
        for expression in expressions.into_iter().flatten() {
            requirements.push(parse_expression(expression)?);
        }
        Some(Self(requirements))
    }

    /// A selector that requires these labels (the map form of Services and older controllers).
    pub fn from_map(labels: &Value) -> Self {
        let pairs = labels.as_object().into_iter().flatten();
        let wanted = pairs.filter_map(|(key, value)| {
            let values = [value.as_str()?.to_owned()].into();
            Some(Requirement { key: key.to_string(), operator: Operator::In, values })
        });
        Self(wanted.collect())
    }

    /// Whether the selector has no requirement.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Its requirements in SubjectAccessReview form, omitting those that the form cannot express.
    pub fn requirements(&self) -> Value {
        self.0.iter().filter_map(review_requirement).collect()
    }

    /// The labels and values that every selected object must have.
    pub fn exact(&self) -> impl Iterator<Item = (&str, &str)> {
        let exact = self.0.iter().filter(|requirement| requirement.operator == Operator::In);
        exact.filter_map(|requirement| match &requirement.values[..] {
            [value] => Some((requirement.key.as_str(), value.as_str())),
            _ => None,
        })
    }

    /// Whether an object with these labels is selected; `labels` looks one up.
    pub fn matches_with<'a>(&self, labels: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.0.iter().all(|requirement| requirement.matches(labels(&requirement.key)))
    }

    /// Whether an object with these labels (a JSON object, or null) is selected.
    pub fn matches(&self, labels: &Value) -> bool {
        self.matches_with(|key| labels.get(key).and_then(Value::as_str))
    }

    /// Whether a plain map of labels is selected.
    pub fn matches_map(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_with(|key| labels.get(key).map(String::as_str))
    }
}

fn review_requirement(Requirement { key, operator, values }: &Requirement) -> Option<Value> {
    match operator {
        Operator::In => Some(json!({"key": key, "operator": "In", "values": values})),
        Operator::NotIn => Some(json!({"key": key, "operator": "NotIn", "values": values})),
        Operator::Exists => Some(json!({"key": key, "operator": "Exists"})),
        Operator::DoesNotExist => Some(json!({"key": key, "operator": "DoesNotExist"})),
        Operator::GreaterThan | Operator::LessThan => None,
    }
}

/// The query form, as [`LabelSelector::parse`] reads it.
impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, requirement) in self.0.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(f, "{comma}{requirement}")?;
        }
        Ok(())
    }
}

/// One entry of `matchExpressions` (also of node selectors, which add Gt and Lt).
fn parse_expression(expression: &Value) -> Option<Requirement> {
    let values = expression.get("values").and_then(Value::as_array).into_iter().flatten();
    let operator = match expression.get("operator")?.as_str()? {
        "In" => Operator::In,
        "NotIn" => Operator::NotIn,
        "Exists" => Operator::Exists,
        "DoesNotExist" => Operator::DoesNotExist,
        "Gt" => Operator::GreaterThan,
        "Lt" => Operator::LessThan,
        _ => return None,
    };

    Some(Requirement {
        key: expression.get("key")?.as_str()?.to_owned(),
        operator,
        values: values.filter_map(Value::as_str).map(str::to_owned).collect(),
    })
}

/// Splits at commas that are not inside parentheses.
fn split_requirements(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut depth = 0_i32;

    for (offset, c) in text.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(text[start..offset].trim());
                start = offset + 1;
            }
            _ => {}
        }
    }

    parts.push(text[start..].trim());
    parts.retain(|part| !part.is_empty());
    parts
}

fn parse_requirement(part: &str) -> Result<Requirement, SelectorError> {
    let (key, operator, values) = split_requirement(part)?;
    let key = key.trim().to_string();
    names::qualified_name(&key).map_err(|problem| {
        invalid_requirement(&format!("<nil>: Invalid value: {key:?}: {problem}"))
    })?;

    let is_numeric = matches!(operator, Operator::GreaterThan | Operator::LessThan);
    for value in &values {
        if is_numeric {
            let problem = "for 'Gt', 'Lt' operators, the value must be an integer";
            value.parse::<i64>().map_err(|_| invalid_requirement(problem))?;
        } else if let Err(problem) = names::label_value(value) {
            let problem = format!("values[0][{key}]: Invalid value: {value:?}: {problem}");
            return Err(invalid_requirement(&problem));
        }
    }
    Ok(Requirement { key, operator, values })
}

/// Splits a requirement into key, operator and values, without validating them.
fn split_requirement(part: &str) -> Result<(&str, Operator, Vec<String>), SelectorError> {
    // `=` comes after the operators that contain it.
    const BINARY_OPERATORS: [(&str, Operator); 5] = [
        ("!=", Operator::NotIn),
        ("==", Operator::In),
        ("=", Operator::In),
        (">", Operator::GreaterThan),
        ("<", Operator::LessThan),
    ];

    if let Some(key) = part.strip_prefix('!') {
        return Ok((key, Operator::DoesNotExist, Vec::new()));
    }
    for (symbol, operator) in BINARY_OPERATORS {
        if let Some((key, value)) = part.split_once(symbol) {
            return Ok((key, operator, [value.trim().to_owned()].into()));
        }
    }
    let Some((head, values)) = part.split_once('(') else {
        return Ok((part, Operator::Exists, Vec::new()));
    };

    // What remains is `KEY in (VALUES)` or `KEY notin (VALUES)`.
    let values = values
        .strip_suffix(')')
        .ok_or_else(|| invalid_requirement("found '', expected: ',', or ')'"))?;
    let (key, keyword) = head.trim().rsplit_once(char::is_whitespace).unwrap_or((head, ""));
    let operator = match keyword {
        "in" => Operator::In,
        "notin" => Operator::NotIn,
        other => return Err(invalid_requirement(&format!("found '{other}', expected: in, notin"))),
    };
    Ok((key, operator, values.split(',').map(|value| value.trim().to_owned()).collect()))
}

fn invalid_requirement(problem: &str) -> SelectorError {
    SelectorError(format!("unable to parse requirement: {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_json_core::json;

    #[test]
    fn label_selector_strings_match_labels() {
        let labels = json!({"app": "web", "tier": "front", "n": "5"});
        let cases = [
            ("", true),
            ("app=web", true),
            ("app==web,tier!=back", true),
            ("app!=web", false),
            ("app in (web, api)", true),
            ("app notin (web)", false),
            ("missing notin (x)", true),
            ("app", true),
            ("!app", false),
            ("!missing", true),
            ("n>4", true),
            ("n<5", false),
            ("app in (web),tier=back", false),
        ];

        for (text, expected) in cases {
            let selector = LabelSelector::parse(text).expect(text);
            assert_eq!(selector.matches(&labels), expected, "{text}");
        }

        for bad in ["a=b c", "app in web", "-x", "a in (", "n>x"] {
            assert!(LabelSelector::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn label_selector_objects_match_labels() {
        let selector = json!({"matchLabels": {"app": "web"},
            "matchExpressions": [{"key": "tier", "operator": "Exists"}]});
        let selector = LabelSelector::from_object(&selector).expect("a selector");
        assert!(selector.matches(&json!({"app": "web", "tier": "x"})));
        assert!(!selector.matches(&json!({"app": "web"})));
        assert_eq!(LabelSelector::from_object(&Value::Null), None);
    }
}
