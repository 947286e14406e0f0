//! Properties of the encoders and the template parsers, on seeded random input.

use knarr_api_core::IoError;
use knarr_json_core::{Value, json};
use knarr_printers_core::{OutputFlags, TabWriter};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

const FORMATS: &[&str] = &["custom-columns=", "jsonpath=", "go-template={{", "json", ""];

/// Pieces of a Go template, and how each changes the depth of blocks.
const STEPS: &[(&str, i8)] = &[
    ("{{if .end}}", 1),
    ("{{- range $i, $é := .a -}}", 1),
    ("{{end}}", -1),
    ("{{- end -}}", -1),
    ("é end }} \"", 0),
    (r#"{{print "\"}}{{end}}" `\` '"'}}"#, 0),
    ("{{/* }}{{if */}}", 0),
];

fn tree() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<i32>().prop_map(Value::from),
        r#"[a1 :#'"\\\[\té-]{0,6}"#.prop_map(Value::from),
        r"a[a \n]{0,6}".prop_map(Value::from),
        r"\t?([a-z]{1,9} {1,2}){10,20}".prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 20, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Value::from),
            btree_map("k[a0-2 :]{0,3}", inner, 0..3).prop_map(Value::from_iter),
        ]
    })
}

fn no_files(path: &str) -> Result<String, IoError> {
    Err(path.into())
}

fn flags(format: &str) -> OutputFlags<'_> {
    OutputFlags { output: Some(format), ..OutputFlags::default() }
}

fn list(items: &[Value]) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}, "items": items})
}

fn print(format: &str, object: Value) -> String {
    let mut out = Vec::new();
    flags(format).for_command("", &no_files).unwrap().print(object, &mut out).unwrap();
    String::from_utf8(out).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1), cases: 300, ..ProptestConfig::default()
    })]

    #[test]
    fn yaml_and_kyaml_output_round_trips(tree in tree()) {
        let object = list(&[tree]);
        for format in ["yaml", "kyaml"] {
            let text = print(format, object.clone());
            let parsed: Value = serde_saphyr::from_str(&text).unwrap();
            prop_assert_eq!(&parsed, &object, "{}", text);
        }
    }

    #[test]
    fn streamed_list_output_equals_whole_list_output(specs in vec(tree(), 0..3)) {
        let items: Vec<Value> = specs.iter().map(|spec| json!({"spec": spec})).collect();
        for format in ["json", "yaml", "kyaml", "jsonpath={@}"] {
            let mut printer = flags(format).for_command("", &no_files).unwrap();
            let mut out = Vec::new();
            for item in &items {
                printer.print_item(item.clone(), &mut out).unwrap();
            }
            printer.end_list(&mut out).unwrap();
            prop_assert_eq!(String::from_utf8(out).unwrap(), print(format, list(&items)));
        }
    }

    #[test]
    fn arbitrary_output_formats_do_not_panic(
        name in select(FORMATS), rest in r#"[A:,.{}\[\]"|é ]{0,9}"#,
    ) {
        if let Err(error) = flags(&format!("{name}{rest}")).for_get(&no_files) {
            prop_assert!(!error.to_string().is_empty());
        }
    }

    #[test]
    fn go_template_parses_only_with_balanced_blocks(steps in vec(select(STEPS), 1..8)) {
        let template: String = steps.iter().map(|step| step.0).collect();
        let depth = steps.iter().try_fold(0_u8, |depth, step| depth.checked_add_signed(step.1));
        let is_valid = flags(&format!("go-template={template}")).for_get(&no_files).is_ok();
        prop_assert_eq!(is_valid, depth == Some(0), "{}", template);
    }

    #[test]
    fn tab_writer_only_replaces_tabs_with_spaces(text in r"[aé\t\n]{0,30}") {
        let mut writer = TabWriter::for_tables();
        writer.write(&text);
        prop_assert_eq!(writer.flush().replace(' ', ""), text.replace('\t', ""));
    }
}
