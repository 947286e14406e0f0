//! Hides the IPPools and BGPPeers that a restored copy leaves to its original.

use alloc::collections::BTreeMap;
use alloc::string::String;

use knarr_reconcile_core::Change;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The annotation of an IPPool or a BGPPeer that another cluster uses. It has that one's address.
pub const WITHHELD: &str = "knarr.io/withheld";

#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    annotations: Option<BTreeMap<String, IgnoredAny>>,
}

/// Turns the update of an object with [`WITHHELD`] into its deletion.
pub(crate) fn unless_withheld(change: &Change) -> Result<Change, serde_json::Error> {
    let Change::Put(bytes, revision) = change else { return Ok(change.clone()) };
    let annotations = serde_json::from_slice::<Object>(bytes)?.metadata.annotations;

    Ok(match annotations.is_some_and(|it| it.contains_key(WITHHELD)) {
        true => Change::Deleted(bytes.clone(), *revision),
        false => change.clone(),
    })
}
