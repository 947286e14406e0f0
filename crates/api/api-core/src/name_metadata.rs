//! The smallest part of an object's metadata, for decoders of partial objects.

use alloc::string::String;

use serde::Deserialize;

/// The fields of `metadata` that identify an object. The others are skipped without allocation.
#[derive(Clone, Debug, Deserialize)]
pub struct NameMetadata {
    /// Empty for a cluster-scoped object.
    #[serde(default)]
    pub namespace: String,
    /// The object's name.
    pub name: String,
}
