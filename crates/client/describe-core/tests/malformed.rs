//! Damaged objects are described without a panic and without terminal escapes.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::json::{items, text};
use knarr_describe_core::{Answers, Events, describe};
use knarr_json_core::{Value, json};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use crate::descriptions::{RECORDINGS, cluster, describe_in, now};

static OBJECTS: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let clusters = RECORDINGS.map(cluster);
    clusters.iter().flat_map(|cluster| items(cluster, "/describe").cloned()).collect()
});

/// Replaces the value at the end of a random walk.
fn damage(value: &mut Value, walk: &[Index], replacement: Value) {
    let count = value.as_array().map(Vec::len).or(value.as_object().map(|members| members.len()));
    let (Some((step, rest)), Some(count @ 1..)) = (walk.split_first(), count) else {
        *value = replacement;
        return;
    };
    let child = match value {
        Value::Array(elements) => elements.get_mut(step.index(count)),
        Value::Object(members) => members.values_mut().nth(step.index(count)),
        _ => None,
    };
    damage(child.unwrap(), rest, replacement);
}

fn csr() -> &'static Value {
    OBJECTS.iter().find(|object| object["kind"] == "CertificateSigningRequest").unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1), cases: 1000, ..ProptestConfig::default()
    })]

    #[test]
    fn malformed_fields_cause_no_panic_or_terminal_escapes(
        which in any::<Index>(),
        walk in vec(any::<Index>(), 1..7),
        how in any::<Index>(),
    ) {
        let hostile = format!("\x1b[2J\r{{a:b}}{}", "é".repeat(80));
        let replacements = [json!(null), json!(-1), json!(hostile), json!([hostile]), json!({})];
        let mut object = which.get(OBJECTS.as_slice()).clone();
        damage(&mut object, &walk, how.get(&replacements).clone());
        if let Ok(text) = describe(&object, Events::Show, &Answers::new(), &now(), &|_| true) {
            prop_assert!(!text.contains(['\x1b', '\r']), "{}", text);
        }
    }

    #[test]
    fn corrupt_csr_is_described_or_rejected(at in any::<Index>(), byte in any::<u8>()) {
        let pem = STANDARD.decode(text(csr(), "/spec/request")).unwrap();
        let pem = String::from_utf8(pem).unwrap();
        let body: String = pem.lines().filter(|line| !line.starts_with("-----")).collect();
        let mut der = STANDARD.decode(body).unwrap();
        *at.get_mut(&mut der) = byte;
        let (label, body) = ("CERTIFICATE REQUEST-----", STANDARD.encode(der));
        let mut object = csr().clone();
        let pem = format!("-----BEGIN {label}\n{body}\n-----END {label}\n");
        object["spec"]["request"] = STANDARD.encode(pem).into();
        if let Err(error) = describe_in(&Value::Null, &object) {
            prop_assert_eq!(error.to_string(), "Error parsing CSR: malformed request");
        }
    }
}
