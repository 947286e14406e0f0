//! Decoding into types.

use knarr_yaml_core::Document;
use serde::Deserialize;

#[derive(Debug, Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    name: String,
    file_mode: u32,
    enabled: bool,
    level: Option<Level>,
    rules: Vec<Rule>,
}

#[derive(Debug, Deserialize, PartialEq)]
enum Level {
    Low,
    Custom(u8),
}

fn decode(text: &str) -> Result<Rule, String> {
    Document::strict(text.as_bytes())?.decode()
}

#[test]
fn scalars_take_the_type_of_their_field() {
    let text = "{name: 01, fileMode: 0644, enabled: oN, level: {Custom: 3}, rules: }";
    let level = Some(Level::Custom(3));
    let expected = Rule { name: "01".into(), file_mode: 420, enabled: true, level, rules: vec![] };
    assert_eq!(decode(text), Ok(expected));
    assert_eq!(decode("name:\nlevel:"), Ok(Rule::default()));
}

#[test]
fn errors_have_a_position_and_no_value() {
    for (text, expected) in [
        ("rules:\n- rules: hunter2", "line 2, column 10: expected a list, found a string"),
        ("rules: [1234]", "line 1, column 9: expected a mapping, found a number"),
        ("rules: [[a]]", "line 1, column 9: expected a mapping, found a list"),
        ("level: hunter2", "line 1, column 8: unsupported value; use one of Low, Custom"),
        ("level: {Low: , Custom: 1}", "line 1, column 8: expected exactly one of Low, Custom"),
        ("name=hunter2: 1", "line 1, column 1: unknown field `name...`; did you mean `name`?"),
        (
            "fileMode: -1",
            "line 1, column 11: invalid value: expected a non-negative integer within the field's \
             range",
        ),
    ] {
        assert_eq!(decode(text).unwrap_err(), expected);
    }
}

#[test]
fn all_unknown_keys_are_listed() {
    let error =
        decode("rules:\n- file_mode: 1\n- colour: red\n  enabled: 5\nnames: a").unwrap_err();
    let expected = [
        "line 2, column 3: unknown field `file_mode`; did you mean `fileMode`?",
        "line 3, column 3: unknown field `colour`; remove it",
        "line 5, column 1: unknown field `names`; did you mean `name`?",
        "line 4, column 12: expected a boolean, found a number",
    ];
    assert_eq!(error.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn validation_error_gets_the_position_of_its_field() {
    let document =
        Document::strict(b"name: a\nrules:\n- name: b\n- enabled: true\n  name: c").unwrap();
    for (error, at) in [
        ("rules[1].name: Invalid value", "line 5, column 3: "),
        ("rules[0].level is required", "line 3, column 3: "),
        ("rules[2].name: Required value", "line 2, column 1: "),
        ("the kind is wrong", ""),
    ] {
        assert_eq!(document.decode_with::<()>(|_| Err(error.into())), Err(format!("{at}{error}")));
    }
}
