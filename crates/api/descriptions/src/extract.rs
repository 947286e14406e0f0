//! Extracts the descriptions of one type from its generated source; used by build.rs.
//!
//! Each file's `JsonSchema` implementation has them verbatim, with the OpenAPI type name and the
//! JSON field names; doc comments have neither. The source is parsed as text, relying on the
//! generator's indentation.

/// Begins the changes of a Kubernetes version, before its minor version.
pub(crate) const VERSION: char = '\u{1c}';
/// Begins a type.
pub(crate) const TYPE: char = '\u{1d}';
/// Begins a field.
pub(crate) const FIELD: char = '\u{1e}';
/// Separates a name from its description.
pub(crate) const TEXT: char = '\u{1f}';

/// One type as it is packed: its name and description, then those of its fields. `None` where
/// the source describes no type.
pub(crate) fn record(source: &str) -> Option<String> {
    // In the generated source, the indentation shows what a line belongs to.
    const TYPE_INDENT: usize = 12;
    const FIELD_NAME_INDENT: usize = 16;
    const FIELD_INDENT: usize = 20;

    let mut lines = source.lines().skip_while(|line| !line.contains("fn schema_name()")).skip(1);
    let (type_name, _) = literal(lines.next()?.trim_start())?;
    let mut out = format!("{TYPE}{type_name}{TEXT}");

    let mut field = None;
    for line in lines {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        match (indent, description(code)) {
            (TYPE_INDENT, Some(text)) => out.push_str(&text),
            (FIELD_NAME_INDENT, _) => field = literal(code).map(|(name, _)| name),
            (FIELD_INDENT, Some(text)) => {
                let Some(name) = field.take() else { continue };
                out.extend([FIELD.to_string(), name, TEXT.to_string(), text]);
            }
            _ => {}
        }
    }
    Some(out)
}

/// A packed type without the fields that its `previous` version describes alike. `None` if nothing
/// changed.
pub(crate) fn changes(previous: Option<&str>, record: &str) -> Option<String> {
    let Some(previous) = previous else { return Some(record.to_owned()) };

    // The first part is the type's own name and description.
    let is_new = |part: &str| previous.split(FIELD).all(|old| old != part);
    let parts = record.split(FIELD).enumerate().filter(|(at, part)| *at == 0 || is_new(part));
    let parts: Vec<&str> = parts.map(|(_, part)| part).collect();

    parts.iter().any(|part| is_new(part)).then(|| parts.join(&FIELD.to_string()))
}

/// The value of a `description` key, inline or inserted into a referenced schema.
fn description(code: &str) -> Option<String> {
    let direct = code.strip_prefix("\"description\": ");
    let text = direct.or_else(|| Some(code.split_once(".insert(\"description\".into(), ")?.1))?;
    literal(text).map(|(text, _)| text)
}

/// The string literal at the start of `code`, and the rest.
fn literal(code: &str) -> Option<(String, &str)> {
    let mut rest = code.strip_prefix('"')?.chars();
    let mut text = String::new();
    loop {
        match rest.next()? {
            '"' => return Some((text, rest.as_str())),
            '\\' => text.push(match rest.next()? {
                'n' => '\n',
                't' => '\t',
                'r' => '\r',
                other => other,
            }),
            other => text.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{changes, record};

    const SOURCE: &str = r#"
/// Prose \[escaped\] for rustdoc.
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "io.k8s.T".into()
    }
        crate::schemars::json_schema!({
            "description": "A \"T\"\nwith \\d",
            "properties": {
                "hostIP": {
                    "description": "An address.",
                    "items": ({
                        let schema = x.insert("description".into(), "of an item".into());
                },
                "bare": {
                    "type": "string",
                },
                "spec": ({
                    let mut schema_obj = __gen.subschema_for::<crate::Spec>();
                    schema_obj.insert("description".into(), "What is \"wanted\".".into());
"#;

    #[test]
    fn type_and_field_descriptions_are_extracted() {
        let expected = "\u{1d}io.k8s.T\u{1f}A \"T\"\nwith \\d\u{1e}hostIP\u{1f}An address.\
                        \u{1e}spec\u{1f}What is \"wanted\".";
        assert_eq!(record(SOURCE).as_deref(), Some(expected));
        assert_eq!(record("pub mod v1;\n"), None);
    }

    #[test]
    fn later_version_keeps_only_the_fields_that_changed() {
        let old = "T\u{1e}same\u{1e}old";

        assert_eq!(changes(Some(old), "T\u{1e}same\u{1e}new").as_deref(), Some("T\u{1e}new"));
        assert_eq!(changes(Some(old), "T\u{1e}same"), None);
        assert_eq!(changes(None, old).as_deref(), Some(old));
    }
}
