//! The small notations of arguments and flag values: pairs, labels, selectors and quantities.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::LabelSelector;
use knarr_api_core::json::{elements, text};
use knarr_api_core::quantity::Quantity;
use knarr_json_core::{Map, Value, json};

use crate::{Error, Result};

/// Entries to set, as `KEY=VALUE`, and to remove, as `KEY-`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub(crate) set: BTreeMap<String, String>,
    pub(crate) remove: Vec<String>,
}

impl Changes {
    /// Parses the changes. `what` names the entries in error messages.
    pub(crate) fn parse(args: &[String], what: &str) -> Result<Self> {
        let mut changes = Self::default();
        let mut invalid = Vec::new();
        for arg in args {
            match (arg.split_once('='), arg.strip_suffix('-')) {
                (Some((key, value)), _) if !key.is_empty() => {
                    changes.set.insert(key.to_string(), value.to_string());
                }
                (_, Some(key)) if !key.is_empty() => changes.remove.push(key.to_string()),
                _ => invalid.push(arg.as_str()),
            }
        }

        Error::when(
            !invalid.is_empty(),
            &format!("invalid {what} format: {}", invalid.join(", ")),
        )?;
        Ok(changes)
    }

    /// As [`Changes::parse`], where nothing can be removed.
    pub(crate) fn parse_pairs(args: &[String], what: &str) -> Result<BTreeMap<String, String>> {
        let Self { set, remove } = Self::parse(args, what)?;
        Error::when(
            !remove.is_empty(),
            &format!("invalid {what} format: {}-", remove.join("-, ")),
        )?;
        Ok(set)
    }
}

/// Whether an argument is `KEY=VALUE` or `KEY-`.
pub(crate) fn is_change(arg: &str) -> bool {
    arg.find('=').is_some_and(|at| at > 0) || arg.ends_with('-') && arg != "-"
}

/// Splits arguments into objects and the changes that follow them.
pub(crate) fn split_changes<'a>(
    args: &'a [String],
    what: &str,
    is_change: impl Fn(&str) -> bool,
) -> Result<(&'a [String], &'a [String])> {
    let first = args.iter().position(|arg| is_change(arg)).unwrap_or(args.len());
    let (objects, changes) = args.split_at(first);
    match changes.iter().find(|arg| !is_change(arg)) {
        Some(arg) => {
            Err(format!("all resources must be specified before {what} changes: {arg}").into())
        }
        None => Ok((objects, changes)),
    }
}

/// `KEY=VALUE,...` as a JSON object.
pub(crate) fn labels(spec: &str) -> Result<Value> {
    let mut labels = Map::new();
    for pair in spec.split(',') {
        let [key, value] = pair.split('=').collect::<Vec<_>>()[..] else {
            return Err(format!("unexpected label spec: {pair}").into());
        };
        Error::when(key.is_empty(), "unexpected empty label key")?;
        labels.insert(key.to_string(), value.into());
    }
    Ok(labels.into())
}

/// `RESOURCE=QUANTITY,...` with canonical quantities.
pub(crate) fn quantities(spec: &str) -> Result<Map> {
    let mut quantities = Map::new();
    for pair in spec.split(',').filter(|_| !spec.is_empty()) {
        let [name, amount] = pair.split('=').collect::<Vec<_>>()[..] else {
            return Err(
                format!("Invalid argument syntax {pair}, expected <resource>=<value>").into()
            );
        };
        let amount = amount.parse::<Quantity>().map_err(|error| error.to_string())?;
        quantities.insert(name.to_string(), amount.to_string().into());
    }
    Ok(quantities)
}

/// A selector's query form as a `LabelSelector` object.
pub(crate) fn selector_object(spec: &str) -> Result<Value> {
    let selector = LabelSelector::parse(spec)
        .map_err(|error| format!("couldn't parse the selector string \"{spec}\": {error}"))?;
    for (sign, name) in [(">", "gt"), ("<", "lt")] {
        Error::when(spec.contains(sign), &format!("{name:?} isn't supported in label selectors"))?;
    }
    Error::when(spec.contains("!="), "\"!=\" is not a valid label selector operator")?;

    // The parser reads `a=b` as `a in (b)`, but only the former belongs in `matchLabels`.
    let is_equality = |key: &str| {
        spec.split(',').any(|part| part.split_once('=').is_some_and(|it| it.0.trim() == key))
    };
    let mut labels = Map::new();
    let mut expressions = Vec::new();
    for requirement in elements(&selector.requirements()) {
        let key = text(requirement, "/key");
        let mut values: Vec<&str> =
            elements(&requirement["values"]).filter_map(Value::as_str).collect();
        values.sort_unstable();
        let operator = text(requirement, "/operator");
        if let [value] = &values[..]
            && operator == "In"
            && is_equality(key)
        {
            labels.insert(key, json!(value));
        } else {
            expressions.push(json!({"key": key, "operator": operator, "values": values}));
        }
    }

    expressions.sort_by(|a, b| text(a, "/key").cmp(text(b, "/key")));
    Ok(json!({"matchLabels": labels, "matchExpressions": expressions}))
}

/// An `IntOrString`.
pub(crate) fn int_or_string(text: &str) -> Value {
    text.parse::<i32>().map_or_else(|_| text.into(), Value::from)
}

/// A port number, with the error of Go's `strconv.Atoi`.
pub(crate) fn port(text: &str) -> Result<i32> {
    text.parse().map_err(|_| format!("strconv.Atoi: parsing {text:?}: invalid syntax").into())
}

/// Checks the name of an environment variable by upstream's strict rule.
pub(crate) fn validate_env_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let problem = match name {
        _ if !name.chars().all(is_allowed) || !name.starts_with(|c: char| !c.is_ascii_digit()) => {
            "a valid environment variable name must consist of alphabetic characters, digits, '_', \
             '-', or '.', and must not start with a digit (e.g. 'my.env-name',  or 'MY_ENV.NAME',  \
             or 'MyEnvName1', regex used for validation is '[-._a-zA-Z][-._a-zA-Z0-9]*')"
        }
        "." => "must not be '.'",
        ".." => "must not be '..'",
        _ if name.starts_with("..") => "must not start with '..'",
        _ => return Ok(()),
    };
    Err(format!("{name:?} is not a valid key name: {problem}").into())
}

/// Removes duplicates, keeping the first of each.
pub(crate) fn distinct<'a>(values: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = Vec::new();
    for value in values {
        if !seen.contains(&value) {
            seen.push(value);
        }
    }
    seen
}
