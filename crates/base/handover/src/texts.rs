//! For `#[serde(with = …)]`: a list of values that have a text form.

use std::fmt::Display;
use std::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serializer};

/// Writes each value as its text.
pub fn serialize<T: Display, S: Serializer>(list: &[T], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(list.iter().map(ToString::to_string))
}

/// Parses each text.
pub fn deserialize<'de, T, L, D>(deserializer: D) -> Result<L, D::Error>
where
    T: FromStr<Err: Display>,
    L: FromIterator<T>,
    D: Deserializer<'de>,
{
    let texts = Vec::<String>::deserialize(deserializer)?;
    texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
}
