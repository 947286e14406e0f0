//! The conditions of `kubectl wait --for`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_jsonpath_core::{JsonPath, complete, go_format};

use crate::{Error, Result};

/// The awaited condition.
#[derive(Clone, Debug)]
pub enum Condition {
    /// The object exists.
    Create,
    /// The object is gone.
    Delete,
    /// An entry of `status.conditions`, by its type and status.
    Status(String, String),
    /// A field has this value, or any value if it is empty.
    Field(JsonPath, String),
}

impl Condition {
    /// Parses all occurrences of `--for`.
    pub fn parse_all(specs: &[String]) -> Result<Vec<Self>> {
        Error::when(specs.is_empty(), "unrecognized condition: []")?;
        specs.iter().map(|spec| Self::parse(spec)).collect()
    }

    fn parse(spec: &str) -> Result<Self> {
        match spec.split_once('=') {
            None if spec.eq_ignore_ascii_case("create") => Ok(Self::Create),
            None if spec.eq_ignore_ascii_case("delete") => Ok(Self::Delete),
            Some(("condition", rest)) => {
                let (name, status) = rest.split_once('=').unwrap_or((rest, "true"));
                Ok(Self::Status(name.to_string(), status.to_string()))
            }
            Some(("jsonpath", rest)) => Self::parse_field(rest),
            _ => Err(format!("unrecognized condition: {spec:?}").into()),
        }
    }

    fn parse_field(spec: &str) -> Result<Self> {
        const EXAMPLE: &str = "--for=jsonpath='{.status.readyReplicas}'";

        // The `==` of a filter does not separate the value.
        let masked = spec.replace("==", "  ");
        let problem = format!("jsonpath wait format must be {EXAMPLE}=3 or {EXAMPLE}");
        Error::when(masked.matches('=').count() > 1, &problem)?;

        let (path, rest) = spec.split_at(masked.find('=').unwrap_or(spec.len()));
        let path = complete(path).map_err(|error| error.to_string())?;
        let value = rest.get(1..).unwrap_or_default().trim_matches(['\'', '"']);
        let problem =
            format!("jsonpath wait has to have a value after equal sign, like {EXAMPLE}=3");
        Error::when(!rest.is_empty() && value.is_empty(), &problem)?;
        Error::when(path.is_empty(), "jsonpath expression cannot be empty")?;

        let path = JsonPath::parse(&path).map_err(|error| error.to_string())?;
        Ok(Self::Field(path, value.to_string()))
    }

    /// Whether an existing object meets the condition.
    pub fn is_met(&self, object: &Value) -> Result<bool> {
        match self {
            Self::Create => Ok(true),
            Self::Delete => Ok(false),
            Self::Status(name, status) => Ok(has_status(object, name, status)),
            Self::Field(path, value) => has_field(object, path, value),
        }
    }
}

/// A condition that describes an earlier generation does not count.
fn has_status(object: &Value, name: &str, status: &str) -> bool {
    let mut conditions = items(object, "/status/conditions");
    conditions.find(|it| text(it, "/type").eq_ignore_ascii_case(name)).is_some_and(|condition| {
        let observed = condition["observedGeneration"].as_i64();
        let observed = observed.or(object["status"]["observedGeneration"].as_i64());
        let generations = observed.zip(object["metadata"]["generation"].as_i64());
        generations.is_none_or(|(observed, current)| observed >= current)
            && text(condition, "/status").eq_ignore_ascii_case(status)
    })
}

fn has_field(object: &Value, path: &JsonPath, wanted: &str) -> Result<bool> {
    let results = path.find(object).map_err(|error| error.to_string())?;
    let Some(value) = results.first().and_then(|values| values.first()) else { return Ok(false) };
    Error::when(results.len() > 1, "given jsonpath expression matches more than one list")?;
    Error::when(results[0].len() > 1, "given jsonpath expression matches more than one value")?;
    if wanted.is_empty() {
        return Ok(true);
    }
    let problem = "jsonpath leads to a nested object or list which is not supported";
    Error::when(value.is_object() || value.is_array(), problem)?;
    Ok(go_format::display(value).trim() == wanted.trim())
}
