//! Properties of the reader, on seeded random input.

use knarr_json_core::Value;
use knarr_yaml_core::{Document, to_json, to_string};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

const SECRET: &str = "hunter2";
const TOKENS: &[&str] = &[
    "\n",
    "\n  ",
    "\r",
    " ",
    "\t",
    ": ",
    "- ",
    "? ",
    ",",
    "[",
    "]",
    "{",
    "}",
    "'",
    "\"",
    "\\",
    "#",
    "&a ",
    "*a",
    "*",
    "&",
    "!",
    "!!int ",
    "!!binary ",
    "<<",
    "|",
    ">",
    "---",
    "...",
    "%",
    "~",
    "é",
    "\u{a0}",
    "-",
    "\n\t",
    "\nEOF",
    "\0",
    "\u{feff}",
    "0644",
    ".inf",
    SECRET,
    SECRET,
];

fn tree() -> impl Strategy<Value = Value> {
    let text = || {
        prop_oneof![
            r#"[a0-9 :#'"\\\[\t\n*&!é.ex_~-]{0,6}"#,
            select(&["yes", "N", "null", "0644", "1e3", "2001-12-14", "---"][..]).prop_map_into(),
        ]
    };
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<i16>().prop_map(|whole| Value::from(f64::from(whole) + 0.25)),
        text().prop_map(Value::from),
    ];

    leaf.prop_recursive(4, 30, 4, move |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            btree_map(text(), inner, 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default()
    })]

    #[test]
    fn yaml_and_json_round_trip_in_utf_8_and_utf_16(tree in tree()) {
        let tree = Value::from_iter([("a", tree)]);
        for text in [to_string(&tree), to_string(&tree) + "---\n", format!("{tree:#}")] {
            let marked = format!("\u{feff}{text}");
            let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect();
            let encodings: [Vec<u8>; 4] = [
                text.clone().into(),
                marked.clone().into(),
                utf16(u16::to_le_bytes),
                utf16(u16::to_be_bytes),
            ];
            for bytes in encodings {
                prop_assert_eq!(to_json(&bytes), Ok(tree.clone()), "{}", text);
            }
            let decoded = Document::strict(text.as_bytes()).unwrap().decode::<Value>();
            prop_assert_eq!(decoded, Ok(tree.clone()));
        }
    }

    #[test]
    fn parse_error_has_a_valid_position_and_omits_the_content(
        tokens in vec(select(TOKENS), 0..14),
    ) {
        let text = format!("token: {}", tokens.concat());
        if let Err(error) = to_json(text.as_bytes()) {
            prop_assert!(!error.message.contains(SECRET), "{}", error);
            let lines = text.split(['\n', '\r']).count() + 1;
            prop_assert!((1..=lines).contains(&(error.at.line as usize)), "{}", error);
        }
    }

    #[test]
    fn yaml_parser_does_not_panic_on_arbitrary_bytes(
        mark in 0..3_usize, bytes in vec(any::<u8>(), 0..20),
    ) {
        let marks: [&[u8]; 3] = [b"", b"\xff\xfe", b"\xfe\xff"];
        let _ = to_json(&[marks[mark], &bytes].concat());
    }
}
