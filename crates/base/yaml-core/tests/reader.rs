//! Documents, encodings, limits and errors.

use knarr_json_core::{Value, json};
use knarr_yaml_core::{Document, MAX_DEPTH, to_json};

fn error(text: impl AsRef<[u8]>) -> String {
    to_json(text.as_ref()).unwrap_err().to_string()
}

#[test]
fn yaml_parsing_matches_upstream() {
    let cases = include_str!("upstream.txt").lines().filter(|line| line.starts_with('"'));
    let differs = |line: &str| {
        let (input, expected) = line.rsplit_once("\" => ").unwrap();
        let input: String = serde_json::from_str(&format!("{input}\"")).unwrap();
        let found = Document::first(input.as_bytes()).and_then(|it| it.root.to_json());
        let expected = serde_json::from_str::<Value>(expected).ok();
        (found.as_ref().ok() != expected.as_ref()).then(|| format!("{line}\n    found {found:?}"))
    };
    let differences: Vec<_> = cases.filter_map(differs).collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn file_may_have_only_one_non_empty_document() {
    assert_eq!(to_json(b"---\n# header\n---\na: 1\n---\n--- # end\n"), Ok(json!({"a": 1})));
    assert!(error("a: 1\n---\n\nb: 2").starts_with("line 4, column 1: found a second document"));
    assert!(error("a: 1\n---\nb: [").starts_with("line 3"));
}

#[test]
fn merging_null_changes_nothing() {
    assert_eq!(to_json(b"a: &x\n<<: *x"), Ok(json!({"a": null})));
}

#[test]
fn duplicate_keys_are_rejected_only_in_strict_mode() {
    let text = b"a: &x {k: 1}\nb: {<<: *x, k: 2}\nc: {1: a, 01: b}\n";
    assert_eq!(Document::single(text).unwrap().duplicates.len(), 1);
    let error = Document::strict(text).err().unwrap().to_string();
    assert_eq!(error, "line 3, column 11: key \"1\" is already set; remove one of the two");
    let many = "a: 1\n".repeat(1000);
    assert_eq!(Document::first(many.as_bytes()).unwrap().duplicates.len(), 100);
}

#[test]
fn invalid_encoding_is_reported_with_its_position() {
    assert_eq!(
        error(b"a: 1\n# B\xfcro"),
        "line 2, column 4: invalid UTF-8; save the file as UTF-8"
    );
    assert!(error(b"\xff\xfea\0\n\0\0\xd8").starts_with("line 2, column 1: invalid UTF-16"));
    assert!(error(b"\xfe\xff\0a\0").starts_with("line 1, column 2: invalid UTF-16"));
}

#[test]
fn depth_is_limited_also_through_aliases() {
    let nested = |depth: usize, inner: &str| "[".repeat(depth) + inner + &"]".repeat(depth);
    assert!(to_json(nested(MAX_DEPTH, "").as_bytes()).is_ok());
    assert!(to_json("- ".repeat(MAX_DEPTH).as_bytes()).is_ok());

    for text in [
        nested(MAX_DEPTH + 1, ""),
        "[".repeat(1 << 20),
        "- ".repeat(1 << 20),
        "? ".repeat(1 << 20),
        "{<<: ".repeat(1 << 18),
        "- ".repeat(200) + &nested(200, ""),
        format!("- &a {}\n- {}", nested(200, ""), nested(200, "*a")),
    ] {
        assert!(error(&text).ends_with("exceeded max depth of 255"), "{}", &text[..20]);
    }
}

#[test]
fn alias_expansion_is_limited() {
    let aliases = |name: &str, count: usize| vec![format!("*{name}"); count].join(",");
    let ordinary = format!("- &a {{b: [1, 2, 3]}}\n- [{}]", aliases("a", 5000));
    assert_eq!(to_json(ordinary.as_bytes()).unwrap()[1][4999], json!({"b": [1, 2, 3]}));

    let laughs = |form: fn(String) -> String| {
        let level = |n: usize| format!("- &a{} {}\n", n + 1, form(aliases(&format!("a{n}"), 9)));
        "- &a0 {}\n".to_owned() + &(0..40).map(level).collect::<String>()
    };

    for text in [
        laughs(|aliases| format!("[{aliases}]")),
        laughs(|aliases| format!("{{<<: [{aliases}]}}")),
        format!("- &a {}\n- [{}]", "x".repeat(1 << 20), aliases("a", 17)),
        format!("- &a [{}]\n- [{}]", "1,".repeat(10_000), aliases("a", 51)),
    ] {
        assert!(error(&text).ends_with("excessive aliasing"), "{}", &text[..40]);
    }
}

/// With quadratic time, each of these takes hours.
#[test]
fn large_inputs_take_linear_time() {
    let lines = |line: fn(usize) -> String| (0..50_000).map(line).collect::<String>();
    let keys = lines(|n| format!("k{n}: 1,"));
    for text in [
        lines(|n| format!("k{n}: &a{n} 1\nl{n}: *a{n}\n")),
        lines(|n| format!("<<: {{k{n}: 1}}\n")),
        lines(|_| "---\n".into()),
        format!("{}{{{keys}}}{}", "&a {<<: ".repeat(20), "}".repeat(20)),
    ] {
        assert!(to_json(text.as_bytes()).is_ok(), "{}", &text[..20]);
    }
    assert!(error(lines(|_| "- 'a'#c\n".into())).ends_with("a comment needs a space before its #"));
}

#[test]
fn only_a_heredoc_delimiter_may_follow_an_indented_document() {
    assert_eq!(to_json(b"  a: 1\nEOF\n"), Ok(json!({"a": 1})));
    for text in ["  a: 1\nb: 2\n", "  a: 1\nEOF\nb: 2\n"] {
        assert!(to_json(text.as_bytes()).is_err(), "{text}");
    }
}

#[test]
fn tabs_may_indent_any_number_of_lines_of_a_flow_collection() {
    let text = format!("a:\n  b: [\n{}]", "\t1,\n".repeat(1000));
    assert_eq!(to_json(text.as_bytes()), Ok(json!({"a": {"b": vec![1; 1000]}})));
}

#[test]
fn utf_16_without_a_byte_order_mark_is_named() {
    for unit in [u16::to_le_bytes, u16::to_be_bytes] {
        let bytes: Vec<u8> = "a: 1".encode_utf16().flat_map(unit).collect();
        assert!(error(bytes).contains("UTF-16 without a byte order mark"));
    }
}

#[test]
fn indentation_with_no_break_spaces_is_named() {
    for text in ["a:\n__b: 1\n", "a:\n__- b\n__- c\n", "a: |\n__b\nc: 1\n"] {
        let error = error(text.replace('_', "\u{a0}"));
        assert!(
            error.starts_with("line 2, column 1: the line is indented with no-break"),
            "{error}"
        );
    }
    assert_eq!(to_json("a: |\n  \u{a0}b".as_bytes()), Ok(json!({"a": "\u{a0}b"})));
}
