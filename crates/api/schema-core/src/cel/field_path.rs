//! `fieldPath` of a rule: `.spec.names['a.b']` (upstream's `ValidFieldPath`).

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;

use knarr_json_core::Value as Json;

/// The field path for error reports, if the schema has the field.
pub fn field_path(text: &str, mut schema: &Json) -> Option<String> {
    let mut path = String::new();
    let mut rest = text;
    while !rest.is_empty() {
        let name = match token(&mut rest)? {
            "." => token(&mut rest)?.to_owned(),
            "[" => {
                let quoted = token(&mut rest)?.strip_prefix('\'')?.strip_suffix('\'')?;
                let name = unescape(quoted)?;
                (token(&mut rest)? == "]").then_some(name)?
            }
            _ => return None,
        };

        let properties = schema["properties"].as_object().filter(|it| !it.is_empty());
        if let Some(properties) = properties {
            schema = properties.get(&name)?;
            let dot = if path.is_empty() { "" } else { "." };
            path += &format!("{dot}{name}");
        } else {
            schema = schema.get("additionalProperties").filter(|inner| inner.is_object())?;
            path += &format!("[{name}]");
        }
    }
    Some(path)
}

/// The next token: a dot, a bracket, a quoted string, or a name.
fn token<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let quoted = |text: &str| {
        let ends = text.match_indices('\'').skip(1);
        ends.map(|(at, _)| at).find(|at| !text[..*at].ends_with('\\')).map(|at| at + 1)
    };
    let end = match rest.starts_with('\'') {
        true => quoted(rest),
        false => rest.find(['.', '[', ']']).map(|at| at.max(1)),
    };
    let (token, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    (!token.is_empty()).then_some(token)
}

fn unescape(text: &str) -> Option<String> {
    let mut out = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        out.push(match c {
            '\\' => match chars.next()? {
                'a' => '\x07',
                'b' => '\x08',
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\x0b',
                c @ ('\'' | '\\') => c,
                _ => return None,
            },
            c => c,
        });
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    /// Examples of upstream's tests.
    #[test]
    fn rule_field_paths_resolve_against_the_schema() {
        let number = json!({"type": "number"});
        let object = |properties| json!({"type": "object", "properties": properties});
        let schema = object(json!({
            "foo": {"additionalProperties": object(json!({"subAdd": number}))},
            "white space": number,
            "'foo'bar": number,
            "a": object(json!({"foo's": number, "bbb.c": object(json!({"34": number}))})),
            "list": {"type": "array", "items": object(json!({"a": number}))},
        }));

        for (path, wanted) in [
            (".a", Some("a")),
            (r"['\'foo\'bar']", Some("'foo'bar")),
            (r".\'foo\'bar", None),
            (". a", None),
            (".white space", Some("white space")),
            ("['white space']", Some("white space")),
            (".a.bbb[c", None),
            (".a['bbb.c']", Some("a.bbb.c")),
            (".a['bbb.c'].34", Some("a.bbb.c.34")),
            (".a['bbb.c'", None),
            (".", None),
            (".foo.subAdd", Some("foo[subAdd]")),
            (".foo['subAdd']", Some("foo[subAdd]")),
            (".a.foo's", Some("a.foo's")),
            (r".a['foo\'s']", Some("a.foo's")),
            (".a.foo", None),
            (".list[0]", None),
            (".list.a", None),
            ("a", None),
        ] {
            assert_eq!(field_path(path, &schema).as_deref(), wanted, "{path}");
        }
    }
}
