//! client-go's JSONPath dialect (`util/jsonpath`) for printer columns: one expression, no `range`.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Ordering;

use serde_json::Value;

/// An expression, ready to be applied.
#[derive(Debug, PartialEq)]
pub(super) struct JsonPath(Vec<Step>);

#[derive(Debug, PartialEq)]
enum Step {
    Field(String),
    Wildcard,
    Descent,
    /// From an element up to another one, with a step.
    Slice(Option<i64>, End, Option<i64>),
    Union(Vec<JsonPath>),
    /// Elements where both sides compare like this; without an operator, where the left one exists.
    Filter(JsonPath, Option<(Operator, JsonPath)>),
    Literal(Value),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Open,
    At(i64),
    /// Just one element was asked for.
    Next,
}

type Operator = fn(Ordering) -> bool;

const OPERATORS: [(&str, Operator); 6] = [
    ("==", Ordering::is_eq),
    ("!=", Ordering::is_ne),
    ("<=", Ordering::is_le),
    (">=", Ordering::is_ge),
    ("<", Ordering::is_lt),
    (">", Ordering::is_gt),
];

impl JsonPath {
    /// `None`: client-go cannot read it either.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (mut steps, mut rest) = (Vec::new(), text);
        while !rest.is_empty() {
            rest = step(rest, &mut steps)?;
        }
        Some(Self(steps))
    }

    /// The values that it leads to; `None` where client-go has an error.
    pub(super) fn find<'v>(&'v self, value: &'v Value) -> Option<Vec<&'v Value>> {
        self.0.iter().try_fold(Vec::from([value]), |found, step| step.apply(&found))
    }
}

/// Reads one step, and gives what follows.
fn step<'t>(text: &'t str, out: &mut Vec<Step>) -> Option<&'t str> {
    if let Some(rest) = text.strip_prefix("[?(") {
        return filter(rest, out);
    }
    if let Some(rest) = text.strip_prefix("..") {
        out.push(Step::Descent);
        let is_name = rest.starts_with(|c: char| c == '_' || c.is_alphanumeric());
        return if is_name { field(rest, out) } else { Some(rest) };
    }
    let rest = &text[text.chars().next()?.len_utf8()..];
    match text.chars().next()? {
        ' ' | '@' | '$' => Some(rest),
        '.' => field(rest, out),
        '[' => {
            let (inside, rest) = rest.split_once(']')?;
            out.push(selection(inside)?);
            Some(rest)
        }
        quote @ ('"' | '\'') => {
            let (text, rest) = rest.split_once(quote)?;
            out.push(Step::Literal(text.into()));
            Some(rest)
        }
        _ => {
            let end = text.find(|c: char| " ,[]$@{}".contains(c)).unwrap_or(text.len());
            let literal: Value = serde_json::from_str(text[..end].trim_start_matches('+')).ok()?;
            out.push(Step::Literal(literal));
            Some(&text[end..])
        }
    }
}

/// A name up to what ends it, unless that is escaped.
fn field<'t>(text: &'t str, out: &mut Vec<Step>) -> Option<&'t str> {
    let (mut name, mut chars) = (String::new(), text.char_indices());
    let mut end = text.len();
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => name.extend(chars.next().map(|(_, c)| c)),
            c if " \t\r\n.,[]$@{}".contains(c) => {
                end = at;
                break;
            }
            c => name.push(c),
        }
    }
    out.push(if name == "*" { Step::Wildcard } else { Step::Field(name) });
    Some(&text[end..])
}

/// What stands in brackets: `*`, `0`, `-1`, `1:3`, `'name'`, or several of them.
fn selection(text: &str) -> Option<Step> {
    if text.contains(',') {
        let each = text.split(',').map(|one| Some(JsonPath([selection(one.trim())?].into())));
        return each.collect::<Option<_>>().map(Step::Union);
    }
    if let Some(name) = text.strip_prefix('\'').and_then(|text| text.strip_suffix('\'')) {
        return Some(Step::Field(name.to_owned()));
    }
    let text = if text == "*" { ":" } else { text };
    let number = |text: &str| match text {
        "" => Some(None),
        text => text.parse().ok().map(Some),
    };
    let mut parts = text.splitn(3, ':');
    let start = number(parts.next()?)?;
    let end = match parts.next().map(number) {
        None => End::Next,
        Some(end) => end?.map_or(End::Open, End::At),
    };
    Some(Step::Slice(start, end, number(parts.next().unwrap_or_default())?))
}

/// Reads a filter from behind `[?(`.
fn filter<'t>(text: &'t str, out: &mut Vec<Step>) -> Option<&'t str> {
    let mut quote = None;
    let end = text.find(|c: char| {
        match quote {
            Some(open) if open == c => quote = None,
            None if c == '"' || c == '\'' => quote = Some(c),
            _ => {}
        }
        c == ')' && quote.is_none()
    })?;
    let (inside, rest) = (&text[..end], text[end + 1..].strip_prefix(']')?);
    let Some(at) = inside.find(['=', '!', '<', '>']) else {
        out.push(Step::Filter(JsonPath::parse(inside)?, None));
        return Some(rest);
    };
    let (sign, operator) = OPERATORS.iter().find(|(sign, _)| inside[at..].starts_with(sign))?;
    let right = JsonPath::parse(&inside[at + sign.len()..])?;
    out.push(Step::Filter(JsonPath::parse(&inside[..at])?, Some((*operator, right))));
    Some(rest)
}

impl Step {
    fn apply<'v>(&'v self, input: &[&'v Value]) -> Option<Vec<&'v Value>> {
        let given = input.iter().copied().filter(|value| !value.is_null());
        Some(match self {
            Self::Field(name) => given.filter_map(|value| value.get(name)).collect(),
            Self::Wildcard => given.flat_map(inside).collect(),
            Self::Descent => given.flat_map(descend).collect(),
            Self::Literal(value) => input.iter().map(|_| value).collect(),
            Self::Slice(start, end, step) => {
                let lists = given.map(|value| slice(value.as_array()?, *start, *end, *step));
                lists.collect::<Option<Vec<_>>>()?.concat()
            }
            Self::Union(paths) => {
                let apply = |path: &'v JsonPath| {
                    path.0.iter().try_fold(input.to_vec(), |found, step| step.apply(&found))
                };
                paths.iter().map(apply).collect::<Option<Vec<_>>>()?.concat()
            }
            Self::Filter(left, right) => {
                let mut found = Vec::new();
                for element in input.iter().map(|value| value.as_array()) {
                    for element in element? {
                        if passes(element, left, right.as_ref())? {
                            found.push(element);
                        }
                    }
                }
                found
            }
        })
    }
}

fn inside(value: &Value) -> Vec<&Value> {
    match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(entries) => entries.values().collect(),
        _ => Vec::new(),
    }
}

/// A value and all in it that has something inside.
fn descend(value: &Value) -> Vec<&Value> {
    let inner = inside(value);
    if inner.is_empty() {
        return inner;
    }
    core::iter::once(value).chain(inner.into_iter().flat_map(descend)).collect()
}

fn slice(items: &[Value], start: Option<i64>, end: End, step: Option<i64>) -> Option<Vec<&Value>> {
    let length = i64::try_from(items.len()).ok()?;
    let from_end = |at: i64| if at < 0 { at + length } else { at };
    let start = from_end(start.unwrap_or(0));
    let end = match end {
        End::Open => length,
        End::At(at) => from_end(at),
        End::Next => start + 1,
    };
    if start == end {
        return Some(Vec::new());
    }
    let is_within = (0..length).contains(&start) && (start..=length).contains(&end);
    let step = usize::try_from(step.unwrap_or(1)).ok().filter(|step| *step > 0 && is_within)?;
    let (start, end) = (usize::try_from(start).ok()?, usize::try_from(end).ok()?);
    Some(items[start..end].iter().step_by(step).collect())
}

/// Whether a filter takes an element; values of two types cannot be compared.
fn passes(element: &Value, left: &JsonPath, right: Option<&(Operator, JsonPath)>) -> Option<bool> {
    let Some((operator, right)) = right else {
        return Some(left.find(element).is_some_and(|found| !found.is_empty()));
    };
    let (left, right) = (left.find(element)?, right.find(element)?);
    match (&left[..], &right[..]) {
        ([], _) | (_, []) => Some(false),
        ([left], [right]) => compare(left, right).map(operator),
        _ => None,
    }
}

fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        (Value::Number(left), Value::Number(right)) if left.is_f64() == right.is_f64() => {
            left.as_f64()?.partial_cmp(&right.as_f64()?)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use serde_json::json;

    use super::*;

    #[test]
    fn paths_lead_to_what_kubectl_finds() {
        let object = json!({"a": {"b.c": 1, "d": [1, 2, 3]}, "n": null, "conditions": [
            {"type": "Ready", "status": "True", "weight": 2},
            {"type": "Other", "status": "False"}]});
        for (path, found) in [
            (".a.d[0]", Some("1")),
            (".a.d[-1]", Some("3")),
            (".a.d[0:2]", Some("1 2")),
            (".a.d[::2]", Some("1 3")),
            (".a.d[0,2]", Some("1 3")),
            (".a.d[*]", Some("1 2 3")),
            (".a.d[3]", None),
            (r".a.b\.c", Some("1")),
            (".a['b.c']", Some("1")),
            (".a.x.y", Some("")),
            (".n.x", Some("")),
            (r#".conditions[?(@.type=="Ready")].status"#, Some(r#""True""#)),
            (r#".conditions[?(@.type!='Ready')].status"#, Some(r#""False""#)),
            (".conditions[?(@.weight>1)].type", Some(r#""Ready""#)),
            (".conditions[?(@.weight)].type", Some(r#""Ready""#)),
            (".conditions[?(@.type==1)].status", None),
            ("..status", Some(r#""True" "False""#)),
            (".a[?(@.b)]", None),
        ] {
            let parsed = JsonPath::parse(path).expect(path);
            let all = parsed.find(&object);
            let all =
                all.map(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "));
            assert_eq!(all.as_deref(), found, "{path}");
        }
        for wrong in [".a[", ".a[x]", ".a[?(@.b]", "a", ".a 'b"] {
            assert_eq!(JsonPath::parse(wrong), None, "{wrong}");
        }
    }
}
