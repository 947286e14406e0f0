//! Fuzzes the protobuf and CBOR decoders, and their encoders with what was decoded.

use knarr_fuzz::{Element, Framing, with_memory_limit};
use knarr_json_core::{Value, json};
use knarr_schema_core::{from_cbor, to_cbor};

use crate::grow::SCHEMA;

const LENGTH_DELIMITED: u8 = 2;
/// The maximum depth of a decoded value: 101 messages, each in a list or map, plus embedded JSON.
const MAX_DEPTH: usize = 2 * 101 + 128;

/// Sample objects that together cover every field shape.
fn objects() -> [Value; 6] {
    let schema = json!({"not": {"maximum": 1.5, "default": {"a": [1]}}, "items": [{}],
        "additionalProperties": true, "properties": {"a": {"items": {"allOf": [{}]}}},
        "dependencies": {"a": ["b"]}});
    let nested = (0..20).fold(json!({}), |inner, _| json!({"not": inner}));
    let definition = |schema| {
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}})
    };
    let container = json!({"resources": {"limits": {"cpu": "1500m", "memory": "1e3"}},
        "livenessProbe": {"httpGet": {"port": "http"}}, "stdin": true});

    [
        json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"creationTimestamp": "2024-05-06T07:08:09Z", "labels": {"a": "é"}},
            "spec": {"containers": [container], "securityContext": {"supplementalGroups": [-1]}}}),
        definition(schema),
        definition(nested),
        json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": "aGk="}}),
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "spec": {"renewTime": "2024-05-06T07:08:09.123456Z"}}),
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
            "status": {"user": {"extra": {"a": ["b"]}}}}),
    ]
}

/// The memory limit for an input. A node takes up to 700 bytes, as a map allocates room for 11
/// members.
fn memory_limit(input: &[u8]) -> usize {
    4096 + 400 * input.len()
}

fn take_varint<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    bytes.split_off(..=bytes.iter().position(|byte| *byte < 0x80)?)
}

/// Takes a varint or a length-delimited field. The prefix `k8s\0` is a tag without content.
fn take_field(bytes: &mut &[u8]) -> Option<Element> {
    if bytes.starts_with(b"k8s\0") {
        return Some((bytes.split_off(..4)?.into(), Vec::new()));
    }

    let mut rest = *bytes;
    let tag = take_varint(&mut rest)?;
    let number = take_varint(&mut rest)?;
    let content = match tag[0] & 7 {
        0 => number,
        LENGTH_DELIMITED => {
            let length = number.iter().rfold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
            rest.split_off(..length)?
        }
        _ => return None,
    };

    *bytes = rest;
    Some((tag.into(), content.into()))
}

fn encode_field(tag: &[u8], content: &[u8]) -> Vec<u8> {
    let mut field = tag.to_vec();
    if tag[0] & 7 == LENGTH_DELIMITED {
        let mut length = content.len();
        while length >= 0x80 {
            field.push(length as u8 | 0x80);
            length >>= 7;
        }
        field.push(length as u8);
    }
    [&field, content].concat()
}

fn check_protobuf(input: &[u8]) -> bool {
    let decoded = with_memory_limit(memory_limit(input), || SCHEMA.decode_envelope(input));
    let Ok(tree) = decoded else { return false };
    assert!(depth(&tree) <= MAX_DEPTH);
    // As for a request body, the JSON decoder validates the result.
    let json = tree.to_string();
    let Ok(encoded) = SCHEMA.json_to_protobuf(json.as_bytes()) else { return false };
    // Absent structs are written as empty ones, so decoding adds members and changes none.
    let again = SCHEMA.decode_envelope(&encoded).unwrap();
    assert!(is_contained(&tree, &again), "{tree} became {again}");
    true
}

fn depth(tree: &Value) -> usize {
    let members = tree.as_object().into_iter().flat_map(|members| members.values());
    tree.as_array().into_iter().flatten().chain(members).map(depth).max().map_or(0, |it| it + 1)
}

/// Whether `part` is contained in `whole`. Protobuf cannot tell null from a zero value in a list or
/// map.
fn is_contained(part: &Value, whole: &Value) -> bool {
    match (part, whole) {
        (Value::Null, _) => true,
        (Value::Object(part), _) => part.iter().all(|(key, it)| is_contained(it, &whole[key])),
        (Value::Array(part), Value::Array(whole)) if part.len() == whole.len() => {
            part.iter().zip(whole).all(|(part, whole)| is_contained(part, whole))
        }
        (Value::Array(part), Value::Null) => part.is_empty(),
        (Value::Number(a), Value::Number(b)) if a.is_f64() || b.is_f64() => {
            a.as_f64() == b.as_f64()
        }
        _ => part == whole,
    }
}

fn fuzz_protobuf(seeds: u64) {
    let corpus = objects().map(|it| SCHEMA.json_to_protobuf(it.to_string().as_bytes()).unwrap());
    let framing = Framing { take: take_field, encode: encode_field };
    knarr_fuzz::run(seeds, &corpus, Some(framing), check_protobuf);
}

fn check_cbor(input: &[u8]) -> bool {
    let Ok(tree) = with_memory_limit(memory_limit(input), || from_cbor(input)) else {
        return false;
    };
    // Without the tag, which counts as a level of nesting.
    let encoded = &to_cbor(&tree)[3..];
    assert!(encoded.len() <= 32 * input.len());
    assert_eq!(from_cbor(encoded), Ok(tree));
    true
}

fn fuzz_cbor(seeds: u64) {
    let mut corpus = Vec::from(objects().map(|object| to_cbor(&object)));
    corpus.push(to_cbor(&json!([0.1, 1.5, 100_000.5, 6e-8, i64::MIN, i64::MAX, null, false])));
    // Indefinite lengths, tags for encodings, and times.
    corpus.push(b"\xbf\x61a\x9f\x7f\x61b\x61c\xff\xd6\x41\xff\xd7\x81\x41\0\xff\xff".into());
    corpus
        .push(b"\x83\xc0\x742013-03-21T20:04:00Z\xc1\x1aQKg\xb0\xc1\xfbA\xd4R\xd9\xec \0\0".into());
    knarr_fuzz::run(seeds, &corpus, None, check_cbor);
}

#[test]
fn mutated_protobuf_is_rejected_or_round_trips() {
    fuzz_protobuf(20);
}

#[test]
fn mutated_cbor_is_rejected_or_round_trips() {
    fuzz_cbor(100);
}

mod long {
    #[test]
    fn mutated_protobuf_is_rejected_or_round_trips() {
        super::fuzz_protobuf(700);
    }

    #[test]
    fn mutated_cbor_is_rejected_or_round_trips() {
        super::fuzz_cbor(5000);
    }
}
