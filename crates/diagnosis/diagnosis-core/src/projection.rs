//! Decodes only the needed fields of a response. Building the JSON tree of a long list takes
//! several times as long as receiving it.

use alloc::borrow::Cow;
use alloc::vec::Vec;
use core::fmt;

use knarr_json_core::{Map, Value};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use Projection::{All, Except, Nothing, Only};

/// The prefix of a pseudo-path that requests the list after it as the server's Table. Its rows have
/// only the names and namespaces of their objects.
pub const TABLE: &str = "table:";
/// The prefix of a pseudo-path that requests the list after it without the bulk of `managedFields`,
/// and without the images of Nodes.
pub const BRIEF: &str = "brief:";
/// The prefix of a pseudo-path that requests only the metadata of the list after it.
pub const METADATA: &str = "metadata:";
/// As [`METADATA`], with labels and creation times.
pub(crate) const LABELS: &str = "metadata:labels:";
/// The pseudo-path of up to 10,000 Nodes, with only names, conditions, addresses, Pod CIDRs and
/// resources.
pub const NODE_SUMMARIES: &str = "summary:/api/v1/nodes?limit=10000";

const NAME: Projection = Only(&[("name", All), ("namespace", All)]);
const TABLE_ROWS: Projection =
    Except(&[("rows", Except(&[("object", Only(&[("metadata", NAME)]))]))]);

const MANAGER: Projection =
    Except(&[("fieldsV1", Only(&[("f:metadata", Only(&[("f:finalizers", All)]))]))]);
const BRIEF_ITEM: Projection = Except(&[
    ("metadata", Except(&[("managedFields", MANAGER)])),
    ("status", Except(&[("images", Nothing)])),
]);

const CONDITION: Projection = Only(&[("type", All), ("status", All)]);
const NODE_STATUS: Projection =
    Only(&[("addresses", All), ("allocatable", All), ("conditions", CONDITION)]);
const NODE_ITEM: Projection =
    Only(&[("metadata", NAME), ("spec", Only(&[("podCIDRs", All)])), ("status", NODE_STATUS)]);

const LIFECYCLE: Projection =
    Only(&[("name", All), ("namespace", All), ("deletionTimestamp", All)]);
const LABELLED: Projection =
    Only(&[("name", All), ("namespace", All), ("creationTimestamp", All), ("labels", All)]);

const PREFIXES: [(&str, Projection); 5] = [
    (LABELS, Except(&[("items", Only(&[("metadata", LABELLED)]))])),
    (METADATA, Except(&[("items", Only(&[("metadata", LIFECYCLE)]))])),
    (TABLE, TABLE_ROWS),
    (BRIEF, Except(&[("items", BRIEF_ITEM)])),
    ("summary:", Except(&[("items", NODE_ITEM)])),
];

/// The parts of a JSON value that are decoded. The projection of an array applies to each element.
#[derive(Clone, Copy, Debug)]
pub enum Projection {
    /// The whole value.
    All,
    /// The member is left out.
    Nothing,
    /// These members, and no others.
    Only(&'static [(&'static str, Self)]),
    /// These members with their projections, and all others whole.
    Except(&'static [(&'static str, Self)]),
}

impl Projection {
    /// Splits a pseudo-path into its projection and its API path.
    pub fn of(path: &str) -> (Self, &str) {
        let mut prefixes = PREFIXES.iter();
        prefixes
            .find_map(|(prefix, projection)| Some((*projection, path.strip_prefix(prefix)?)))
            .unwrap_or((All, path))
    }

    /// Decodes a response. One that has another shape is decoded whole.
    ///
    /// # Errors
    /// It is not JSON.
    pub fn decode(self, json: &[u8]) -> serde_json::Result<Value> {
        let whole = || serde_json::from_slice(json);
        let Ok(text) = str::from_utf8(json) else { return whole() };
        let mut reader = serde_json::Deserializer::from_str(text);
        let tree = self.deserialize(&mut reader).and_then(|tree| reader.end().map(|()| tree));
        tree.or_else(|_| whole())
    }

    fn member(self, key: &str) -> Self {
        let (members, others) = match self {
            Only(members) => (members, Nothing),
            Except(members) => (members, All),
            All | Nothing => return self,
        };
        members.iter().find(|(name, _)| *name == key).map_or(others, |(_, projection)| *projection)
    }
}

impl<'de> DeserializeSeed<'de> for Projection {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self {
            All => serde::Deserialize::deserialize(deserializer),
            _ => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Projection {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        while let Some(element) = elements.next_element_seed(self)? {
            values.push(element);
        }
        Ok(values.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut kept = Map::new();
        while let Some(Key(key)) = members.next_key()? {
            match self.member(&key) {
                Nothing => drop(members.next_value::<IgnoredAny>()?),
                projection => {
                    drop(kept.insert(key.into_owned(), members.next_value_seed(projection)?))
                }
            }
        }
        Ok(kept.into())
    }
}

/// A member's name, borrowed unless it has escapes.
#[derive(serde::Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);
