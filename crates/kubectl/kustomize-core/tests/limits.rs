//! Input that is too large, too deep or unsupported ends in an error.

use knarr_kustomize_core::limits::{MAX_BASE_DEPTH, MAX_DEPTH, MAX_FILE_BYTES};

use crate::host::{CONFIG_MAP, Memory};

fn with_fields(fields: &str, resources: &str) -> Memory {
    let mut host = Memory::with_resources(resources);
    host.add("kustomization.yaml", format!("resources: [r.yaml]\n{fields}").as_bytes());
    host
}

#[test]
fn nesting_is_limited() {
    let nested =
        |depth: usize| format!("{CONFIG_MAP}a: {}{}", "[".repeat(depth), "]".repeat(depth));
    assert!(Memory::with_resources(&nested(MAX_DEPTH - 1)).build(".").is_ok());
    Memory::with_resources(&nested(MAX_DEPTH)).assert_fails("exceeded max depth");
}

#[test]
fn yaml_alias_expansion_is_limited() {
    let mut text = format!("{CONFIG_MAP}a0: &a0 {}\n", "x".repeat(1 << 16));
    for level in 1..20 {
        text += &format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
    }
    Memory::with_resources(&text).assert_fails("excessive aliasing");
    Memory::with_resources("a: &a [*a]").assert_fails("contains itself");
}

#[test]
fn null_map_key_is_an_error() {
    for field in ["~: a", "a: {~: b}"] {
        Memory::with_resources(&format!("{CONFIG_MAP}{field}")).assert_fails("must be a string");
    }
}

#[test]
fn file_size_is_limited() {
    let mut host = Memory::with_resources("");
    host.add("r.yaml", &vec![b' '; MAX_FILE_BYTES + 1]);
    host.assert_fails("is larger than");
}

#[test]
fn component_nesting_is_limited() {
    let mut host = Memory::new(&[("kustomization.yaml", "components: [c0]")]);
    for level in 0..=MAX_BASE_DEPTH {
        let text = format!("kind: Component\ncomponents: [../c{}]", level + 1);
        host.add(&format!("c{level}/kustomization.yaml"), text.as_bytes());
    }
    host.assert_fails("nested deeper than");
}

#[test]
fn replacements_cannot_nest_an_object_without_bound() {
    let replacement = "- source: {fieldPath: a}\n  targets: [{select: {}, fieldPaths: [a.a]}]\n";
    let fields = format!("replacements:\n{}", replacement.repeat(MAX_DEPTH));
    with_fields(&fields, &format!("{CONFIG_MAP}a: {{a: {{}}}}")).assert_fails("nested deeper than");
}

#[test]
fn recursive_crd_is_an_error() {
    let mut host = with_fields("crds: [d.yaml]", CONFIG_MAP);
    host.add("d.yaml", b"A: {Schema: {properties: {kind: , apiVersion: , metadata: {$ref: A}}}}");
    host.assert_fails("is recursive");
}

#[test]
fn replacement_in_embedded_yaml_with_comments_is_an_error() {
    let fields =
        "replacements: [{sourceValue: b, targets: [{select: {}, fieldPaths: [data.a.b]}]}]";
    let object = format!("{CONFIG_MAP}data: {{a: 'b: 1 # one'}}");
    with_fields(fields, &object).assert_fails("are not supported");
}

#[test]
fn generator_behavior_must_match_whether_the_object_exists() {
    with_fields("configMapGenerator: [{name: a}]", CONFIG_MAP)
        .assert_fails("behavior must be merge or replace");
    with_fields("configMapGenerator: [{name: b, behavior: merge}]", CONFIG_MAP)
        .assert_fails("does not exist; cannot merge or replace");
}
