//! Seeded property tests of the parsers and the YAML writer.

use knarr_json_core::{Value, json};
use knarr_kustomize_core::Repository;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::host::{CONFIG_MAP, Memory};

/// A small alphabet, so that texts often form numbers, YAML indicators and wrapped lines.
const TEXT: &str = "[ \n\ta-cé0-2.:#'\"\\\\?&*|>{\\[,-]{0,12}|[ab ']{70,120}";

fn value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        TEXT.prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 16, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
            prop::collection::vec((TEXT, inner), 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 128,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn build_output_round_trips(spec in value()) {
        let object = json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": "a"}, "s": spec});
        let first = Memory::with_resources(&object.to_string()).build(".").unwrap();
        prop_assert_eq!(&first.objects[0].value, &object);
        let second = Memory::with_resources(&first.to_yaml()).build(".").unwrap();
        prop_assert_eq!(first, second);
    }

    #[test]
    fn arbitrary_yaml_does_not_panic(text in "([ \n\t:,#!&*|>'\"é{}\\[\\]-]|a|<<|: |\n---){0,30}") {
        _ = Memory::with_resources(&format!("{CONFIG_MAP}{text}")).build(".");
        _ = Memory::new(&[("kustomization.yaml", text.as_str())]).build(".");
    }

    #[test]
    fn plain_scalars_are_stable_across_builds(
        text in "[0-9][0-9xob_.eTZ:é+-]{0,12}|2024-1-2[T ][0-9:.Z+]{5,14}",
    ) {
        if let Ok(first) = Memory::with_resources(&format!("{CONFIG_MAP}a: {text}")).build(".") {
            let second = Memory::with_resources(&first.to_yaml()).build(".").unwrap();
            prop_assert_eq!(first, second);
        }
    }

    #[test]
    fn arbitrary_field_paths_do_not_panic(
        path in "([ab01é.=*/\\\\\\[\\]-]|\\.){0,12}", create: bool,
    ) {
        let target = json!({"select": {}, "fieldPaths": [path], "options": {"create": create}});
        let field = json!({"path": path, "create": create});
        for mut kustomization in [
            json!({"replacements": [{"sourceValue": "v", "targets": [target]}]}),
            json!({"replacements": [{"source": {"fieldPath": path}, "targets": [target]}]}),
            json!({"labels": [{"pairs": {"k": "v"}, "fields": [field]}]}),
        ] {
            kustomization["resources"] = json!(["r.yaml"]);
            let mut host = Memory::with_resources(&format!("{CONFIG_MAP}a: [{{b: 'a: 1'}}]\nb: ~"));
            host.add("kustomization.yaml", kustomization.to_string().as_bytes());
            _ = host.build(".");
        }
    }

    #[test]
    fn repository_path_cannot_escape_the_clone(
        url in "(https://|file://|git@|github\\.com)(a|é|/|//|\\.\\.|\\.git|_git/|:|\\?ref=){0,10}",
    ) {
        if let Some(repository) = Repository::parse(&url) {
            let mut depth = 0;
            for part in repository.path.split('/').filter(|part| !matches!(*part, "" | ".")) {
                depth += if part == ".." { -1 } else { 1 };
                prop_assert!(depth >= 0);
            }
        }
    }
}
