//! YAML request bodies. A duplicate key is not an error in itself: the last value wins, and the
//! request's field validation decides whether to reject it.

use std::cell::RefCell;
use std::fmt;

use knarr_api_core::Status;
use knarr_apiserver_core::Content;
use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, Options, Spanned};

/// A few lines of aliases of aliases stand for any number of nodes, and each costs time.
fn options(duplicate_keys: DuplicateKeyPolicy) -> Options {
    serde_saphyr::options! {
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: 10_000 },
        duplicate_keys: duplicate_keys,
    }
}

/// Turns YAML into JSON.
///
/// # Errors
/// When it is none; `what` comes first.
pub(crate) fn as_json(what: &str, body: &[u8]) -> Result<Content, Status> {
    let bad = |why: &dyn fmt::Display| Status::bad_request(format!("{what}{why}"));
    let text = std::str::from_utf8(body).map_err(|error| bad(&error))?;
    let strict = options(DuplicateKeyPolicy::Error);
    let parsed = serde_saphyr::from_str_with_options::<Value>(text, strict);
    let (tree, duplicates) = match parsed {
        Ok(tree) => (tree, Vec::new()),
        Err(error) => match error.without_snippet() {
            serde_saphyr::Error::DuplicateMappingKey { .. } => {
                lenient(text).map_err(|e| bad(&e))?
            }
            _ => return Err(bad(&error)),
        },
    };
    let json = serde_json::to_vec(&tree).expect("a tree has a JSON form").into();
    Ok(Content { json, duplicates })
}

/// The tree in which the last of several values counts, and which keys have them.
fn lenient(text: &str) -> Result<(Value, Vec<String>), serde_saphyr::Error> {
    let duplicates = RefCell::new(Vec::new());
    let options = options(DuplicateKeyPolicy::PassThrough);
    let tree = serde_saphyr::with_deserializer_from_str_with_options(text, options, |yaml| {
        Tree(&duplicates).deserialize(yaml)
    })?;
    let mut duplicates = duplicates.into_inner();
    duplicates.sort();
    let told = |(line, key)| format!("line {line}: key {key:?} already set in map");
    Ok((tree, duplicates.into_iter().map(told).collect()))
}

/// Reads any value and notes line and name of keys that stand twice.
#[derive(Clone, Copy)]
struct Tree<'a>(&'a RefCell<Vec<(u64, String)>>);

impl<'de> DeserializeSeed<'de> for Tree<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Tree<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = entries.next_key::<Spanned<String>>()? {
            let value = entries.next_value_seed(self)?;
            if object.insert(key.value.clone(), value).is_some() {
                self.0.borrow_mut().push((key.referenced.line(), key.value));
            }
        }
        Ok(object.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(self)? {
            list.push(item);
        }
        Ok(list.into())
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_of_several_values_counts() {
        let text = "a: 1\nb:\n  c: [x, {d: 1, d: 2}]\n  c: ~\na: {e: 1.5, f: true}\n";
        let content = as_json("", text.as_bytes()).expect("YAML");
        assert_eq!(&content.json[..], br#"{"a":{"e":1.5,"f":true},"b":{"c":null}}"#);
        assert_eq!(
            content.duplicates,
            [
                "line 3: key \"d\" already set in map",
                "line 4: key \"c\" already set in map",
                "line 5: key \"a\" already set in map",
            ]
        );
    }
}
