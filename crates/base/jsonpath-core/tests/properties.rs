//! Properties of the parser, the evaluator and the JSON encoder, on seeded random input.

use knarr_json_core::{Value, json};
use knarr_jsonpath_core::go_format::{self, Layout};
use knarr_jsonpath_core::{JsonPath, MissingKeys};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

/// Pieces of a template, separated by `|`.
const TOKENS: &str = r#"}{|{|}|.|..|a|b|é|*|[|]|[?(|)]|[*]|@|==|<|'|"|\|x|,|:|-|0|1| |range |end"#;

fn token() -> impl Strategy<Value = &'static str> {
    select(Vec::from_iter(TOKENS.split('|').chain(["9223372036854775807"])))
}

fn document() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "(?s).{0,4}".prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 30, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Value::from),
            btree_map("[ab<]", inner, 0..3).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1), cases: 1000, ..ProptestConfig::default()
    })]

    #[test]
    fn allowing_missing_keys_changes_no_result(
        tokens in vec(token(), 0..8),
        document in document(),
    ) {
        let template = format!("{{{}}}", tokens.concat());
        if let Ok(path) = JsonPath::parse(&template) {
            let lenient = path.render(&document);
            let strict = path.with_missing_keys(MissingKeys::Error).render(&document);
            // A filter that tests existence hides errors.
            let is_exempt = strict.is_err() || template.contains("[?(");
            prop_assert!(is_exempt || strict == lenient, "{}", template);
        }
    }

    #[test]
    fn quoted_string_renders_as_itself(text in "(?s).{0,8}") {
        let text = text + ".";
        let template = format!("{{{}}}", go_format::quote(&text));
        prop_assert_eq!(JsonPath::parse(&template).unwrap().render(&Value::Null).unwrap(), text);
    }

    #[test]
    fn escaped_key_selects_its_member(key in r"[a-z./ ,@$\[\]{}*-]{1,8}") {
        let escaped: String = key.chars().flat_map(|c| ['\\', c]).collect();
        let template = format!("{{.{escaped}}}");
        let path = JsonPath::parse(&template).unwrap();
        prop_assert_eq!(path.render(&Value::from_iter([(key, 1)])).unwrap(), "1");
    }

    #[test]
    fn range_and_wildcard_select_the_same_elements(elements in vec(document(), 0..4)) {
        let document = json!({"a": elements});
        let range = JsonPath::parse("{range .a[*]}{@}{end}").unwrap();
        let wildcard = JsonPath::parse("{.a[*]}").unwrap();
        let [ranged, selected] = [&range, &wildcard].map(|path| path.find(&document).unwrap());
        prop_assert_eq!(ranged.concat(), selected.concat());
    }

    #[test]
    fn json_output_round_trips(document in document()) {
        for layout in [Layout::Compact, Layout::Indented(0)] {
            let mut text = String::new();
            go_format::write_json(&mut text, &document, layout);
            prop_assert_eq!(&serde_json::from_str::<Value>(&text).unwrap(), &document);
        }
    }
}
