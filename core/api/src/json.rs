//! JSON accessors that treat an absent or mistyped field as empty.

use core::slice::Iter;

use serde::de::DeserializeOwned;
use serde_json::Value;

/// The value at a JSON pointer. Unlike [`Value::pointer`], it allocates only for escapes.
pub fn at<'a>(tree: &'a Value, pointer: &str) -> Option<&'a Value> {
    if pointer.is_empty() || pointer.contains('~') {
        return tree.pointer(pointer);
    }
    let mut tokens = pointer.strip_prefix('/')?.split('/');
    let found = tokens.try_fold(tree, |value, token| match value {
        Value::Array(_) => Err(tree.pointer(pointer)),
        _ => value.get(token).ok_or(None),
    });
    found.map_or_else(|result| result, Some)
}

/// The string at a JSON pointer.
pub fn text<'a>(tree: &'a Value, pointer: &str) -> &'a str {
    at(tree, pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The elements of the array at a JSON pointer.
pub fn items<'a>(tree: &'a Value, pointer: &str) -> Iter<'a, Value> {
    at(tree, pointer).map(elements).unwrap_or_default()
}

/// The elements of an array.
pub fn elements(array: &Value) -> Iter<'_, Value> {
    array.as_array().map(|array| array.iter()).unwrap_or_default()
}

/// [`serde_json::from_slice`], but UTF-8 is checked once instead of for each string.
///
/// # Errors
/// The bytes are not JSON of this type.
pub fn parse<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    match str::from_utf8(json) {
        Ok(json) => serde_json::from_str(json),
        Err(_) => serde_json::from_slice(json),
    }
}

/// The text of the value at a path of member names, without parsing the rest.
///
/// The input must be valid JSON without duplicate names, as stored and served objects are; for
/// other input the result is unspecified. Names are compared without unescaping.
pub fn raw<'a>(json: &'a [u8], path: &[&str]) -> Option<&'a [u8]> {
    let start = path.iter().try_fold(json, |object, name| member(object, name))?;
    Some(&start[..value_length(start)?])
}

/// The rest of the input, starting at the value of the named member.
fn member<'a>(object: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut rest = object.trim_ascii_start().strip_prefix(b"{")?;
    loop {
        let key = rest.trim_ascii_start().strip_prefix(b"\"")?;
        let (key, after) = key.split_at(string_length(key)?);
        let value = after[1..].trim_ascii_start().strip_prefix(b":")?.trim_ascii_start();
        if key == name.as_bytes() {
            return Some(value);
        }
        rest = value[value_length(value)?..].trim_ascii_start().strip_prefix(b",")?;
    }
}

/// The offset of a string's closing quote. The input starts after the opening quote.
fn string_length(content: &[u8]) -> Option<usize> {
    let mut at = 0;
    loop {
        match content.get(at)? {
            b'"' => return Some(at),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

fn value_length(value: &[u8]) -> Option<usize> {
    if !matches!(value.first()?, b'{' | b'[' | b'"') {
        let ends = |byte: &u8| matches!(byte, b',' | b'}' | b']') || byte.is_ascii_whitespace();
        return Some(value.iter().position(ends).unwrap_or(value.len()));
    }
    let (mut at, mut depth) = (0, 0_usize);
    loop {
        match value.get(at)? {
            b'"' => at += string_length(&value[at + 1..])? + 1,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        at += 1;
        if depth == 0 {
            return Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::{String, ToString};
    use alloc::vec::Vec;

    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const NAME: &str = "[ab0]";

    fn tree() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<i32>().prop_map(Value::from),
            r#"[a"\\{}\[\],: é]{0,6}"#.prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 40, 3, |inner| {
            prop_oneof![
                1 => vec(inner.clone(), 0..3).prop_map(Value::from),
                4 => btree_map(NAME, inner, 0..4).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default()
        })]

        #[test]
        fn raw_lookup_agrees_with_a_full_parse(tree in tree(), path in vec(NAME, 0..3)) {
            let path: Vec<&str> = path.iter().map(String::as_str).collect();
            let expected = path.iter().try_fold(&tree, |value, name| value.get(name));
            for json in [tree.to_string(), alloc::format!("{tree:#}")] {
                let found = raw(json.as_bytes(), &path).map(|raw| parse::<Value>(raw).unwrap());
                prop_assert_eq!(found.as_ref(), expected);
            }
        }

        #[test]
        fn raw_lookup_returns_a_substring_of_arbitrary_input(json in r#"[a"\\{}\[\],: ]{0,20}"#) {
            let found = raw(json.as_bytes(), &["a"]).unwrap_or_default();
            prop_assert!(json.contains(str::from_utf8(found).unwrap()));
        }

        #[test]
        fn at_agrees_with_json_pointer(tree in tree(), pointer in "a?(/[ab0~]?){0,3}") {
            prop_assert_eq!(at(&tree, &pointer), tree.pointer(&pointer));
        }
    }
}
