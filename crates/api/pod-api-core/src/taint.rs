//! The taint of a Node or of a DRA device.

use core::fmt;

use jiff::Timestamp;
use knarr_json_core::Str;
use serde::{Deserialize, Deserializer};

/// A taint. It is displayed as `KEY[=VALUE]:EFFECT`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Taint {
    /// The key, a qualified name.
    pub key: Str,
    /// The value, which may be empty.
    #[serde(deserialize_with = "or_empty")]
    pub value: Str,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`; for a device also `None`.
    pub effect: Str,
    /// The start of `tolerationSeconds`; `None` if it is absent or invalid.
    #[serde(deserialize_with = "timestamp")]
    pub time_added: Option<Timestamp>,
}

impl Taint {
    /// A taint without a time. Nothing is validated.
    pub fn new(key: &str, value: &str, effect: &str) -> Self {
        Self { key: key.into(), value: value.into(), effect: effect.into(), time_added: None }
    }

    /// Whether it is a hard constraint, not only a preference.
    pub fn forbids(&self) -> bool {
        self.effect == "NoSchedule" || self.evicts()
    }

    /// Whether it also applies to running Pods.
    pub fn evicts(&self) -> bool {
        self.effect == "NoExecute"
    }
}

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let equals = if self.value.is_empty() { "" } else { "=" };
        write!(f, "{}{equals}{}:{}", self.key, self.value, self.effect)
    }
}

fn or_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Str, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

fn timestamp<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Timestamp>, D::Error> {
    or_empty(from).map(|text| text.parse().ok())
}
