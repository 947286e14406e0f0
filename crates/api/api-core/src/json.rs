//! JSON accessors that treat an absent or mistyped field as empty.

use core::slice::Iter;

use knarr_json_core::Value;
use serde::de::DeserializeOwned;

/// The string at a JSON pointer.
pub fn text<'a>(tree: &'a Value, pointer: &str) -> &'a str {
    tree.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The elements of the array at a JSON pointer.
pub fn items<'a>(tree: &'a Value, pointer: &str) -> Iter<'a, Value> {
    tree.pointer(pointer).map(elements).unwrap_or_default()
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

/// Like [`raw`] for several members of one object, which is scanned once.
pub fn raw_members<'a, const N: usize>(json: &'a [u8], names: [&str; N]) -> [Option<&'a [u8]>; N] {
    let mut found = [None; N];
    let mut rest = json.trim_ascii_start().strip_prefix(b"{");
    while let Some((key, start)) = rest.and_then(split_key)
        && let Some((value, after)) = value_length(start).map(|length| start.split_at(length))
    {
        if let Some(at) = names.iter().position(|name| name.as_bytes() == key) {
            found[at] = Some(value);
        }
        rest = after.trim_ascii_start().strip_prefix(b",").filter(|_| found.contains(&None));
    }
    found
}

/// Whether a name occurs twice in an object of `json`, whose parsed form is `tree`.
pub fn has_duplicate_names(json: &[u8], tree: &Value) -> bool {
    let mut at = 0;
    let mut colons = 0;
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => at += string_length(&json[at + 1..]).unwrap_or(json.len()) + 1,
            b':' => colons += 1,
            _ => {}
        }
        at += 1;
    }
    colons != count_members(tree)
}

fn count_members(tree: &Value) -> usize {
    match tree {
        Value::Array(items) => items.iter().map(count_members).sum(),
        Value::Object(members) => members.values().map(|value| 1 + count_members(value)).sum(),
        _ => 0,
    }
}

/// The rest of the input, starting at the value of the named member.
fn member<'a>(object: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut rest = object.trim_ascii_start().strip_prefix(b"{")?;
    loop {
        let (key, value) = split_key(rest)?;
        if key == name.as_bytes() {
            return Some(value);
        }
        rest = value[value_length(value)?..].trim_ascii_start().strip_prefix(b",")?;
    }
}

/// The name of the member that starts the input, and the rest from its value on.
fn split_key(member: &[u8]) -> Option<(&[u8], &[u8])> {
    let key = member.trim_ascii_start().strip_prefix(b"\"")?;
    let (key, after) = key.split_at(string_length(key)?);
    Some((key, after[1..].trim_ascii_start().strip_prefix(b":")?.trim_ascii_start()))
}

/// The offset of a string's closing quote. The input starts after the opening quote.
fn string_length(content: &[u8]) -> Option<usize> {
    let mut offset = 0;
    loop {
        while let Some(word) = content.get(offset..)?.first_chunk() {
            let plain = plain_bytes(*word);
            offset += plain;
            if plain < word.len() {
                break;
            }
        }

        match content.get(offset)? {
            b'"' => return Some(offset),
            b'\\' => offset += 2,
            _ => offset += 1,
        }
    }
}

/// The number of bytes before the first quote or backslash, without a branch per byte.
fn plain_bytes(word: [u8; 8]) -> usize {
    const ONES: u64 = u64::MAX / 255;
    let equal_to = |byte: u8| {
        let difference = u64::from_le_bytes(word) ^ (ONES * u64::from(byte));
        difference.wrapping_sub(ONES) & !difference & (ONES << 7)
    };
    (equal_to(b'"') | equal_to(b'\\')).trailing_zeros() as usize / 8
}

fn value_length(value: &[u8]) -> Option<usize> {
    if !matches!(value.first()?, b'{' | b'[' | b'"') {
        let is_delimiter =
            |byte: &u8| matches!(byte, b',' | b'}' | b']') || byte.is_ascii_whitespace();
        return Some(value.iter().position(is_delimiter).unwrap_or(value.len()));
    }

    let mut offset = 0;
    let mut depth = 0_usize;
    loop {
        match value.get(offset)? {
            b'"' => offset += string_length(&value[offset + 1..])? + 1,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        offset += 1;
        if depth == 0 {
            return Some(offset);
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
            r#"[a"\\{}\[\],: é]{0,12}"#.prop_map(Value::from),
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
        fn lookup_of_several_members_agrees_with_single_lookups(tree in tree()) {
            let (json, names) = (alloc::format!("{tree:#}"), ["b", "0"]);
            let expected = names.map(|name| raw(json.as_bytes(), &[name]));
            prop_assert_eq!(raw_members(json.as_bytes(), names), expected);
        }

        #[test]
        fn duplicate_names_are_found_at_any_depth(tree in tree(), name in NAME) {
            let json = alloc::format!(r#"[{{"a": {tree}, "{name}": {tree}}}]"#);
            let parsed: Value = parse(json.as_bytes()).unwrap();
            prop_assert_eq!(has_duplicate_names(json.as_bytes(), &parsed), name == "a");
        }

        #[test]
        fn raw_lookup_returns_a_substring_of_arbitrary_input(json in r#"[a"\\{}\[\],: ]{0,20}"#) {
            let found = raw(json.as_bytes(), &["a"]).unwrap_or_default();
            prop_assert!(json.contains(str::from_utf8(found).unwrap()));
        }
    }
}
