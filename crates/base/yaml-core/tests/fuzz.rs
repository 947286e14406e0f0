//! Fuzzes the reader, and the writer with what was read.

use knarr_fuzz::with_memory_limit;
use knarr_json_core::Value;
use knarr_yaml_core::{Document, to_json, to_string};

const CORPUS: [&str; 7] = [
    "kind: Pod # note\nspec:\n  args:\n  - 'it''s'\n  - \"\\u00e9\\t\\x41\\N\\L\"\n  - - a: b\n",
    "a: &a {b: 1, \"<<\": '<<'}\nc: &c [*a, *a]\nd: &d [*c, *c]\ne: {<<: [*a], f: *d}\n",
    "[0644, 0x1f, 0b1, 1_000, -0.0, 1e3, .5, 18446744073709551615, 1e20, 1:30, ~, yes, 2001-12-14]",
    "? 1.5\n: !!binary aGk=\nno: !!str 1\n!!int '7': !!float 1\n'': {}\n= : []\n",
    "a: |+\n  é\n\n   b \n\nc: >-\n  d\n  e\n\n  f\ng: |2\n    h\ni: j\n  k\n",
    "%YAML 1.1\n---\n{\"a\":\"b\"#c\r\n}\n...\n",
    "- a long text with so many words that the writer has to wrap it,  twice over: no\n",
];

fn check(input: &[u8]) -> bool {
    // Aliases expand to 10,000 nodes, and 100 more for each node that is written.
    let limit = match input.contains(&b'*') {
        true => (8 << 20) + 10_000 * input.len(),
        false => (64 << 10) + 1000 * input.len(),
    };
    let Ok(tree) = with_memory_limit(limit, || to_json(input)) else { return false };
    let decoded = Document::single(input).unwrap().decode::<Value>();
    assert!(decoded.is_ok(), "{decoded:?}");
    let text = to_string(&tree);
    assert_eq!(to_json(text.as_bytes()), Ok(tree), "written as {text:?}");
    true
}

fn fuzz_yaml(seeds: u64) {
    let mut corpus = Vec::from(CORPUS.map(Vec::from));
    corpus.push("\u{feff}a: 😀\n".encode_utf16().flat_map(u16::to_le_bytes).collect());
    knarr_fuzz::run(seeds, &corpus, None, check);
}

#[test]
fn mutated_yaml_is_rejected_or_round_trips() {
    fuzz_yaml(20);
}

#[test]
fn key_that_looks_like_a_merge_key_is_written_in_quotes() {
    assert!(check(br#"{"<<": {"a": 1}}"#));
}

mod long {
    #[test]
    fn mutated_yaml_is_rejected_or_round_trips() {
        super::fuzz_yaml(800);
    }
}
