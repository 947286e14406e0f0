//! The custom kinds of local storage, which are served without a CRD.
//!
//! A stored CRD would make `kubectl create` and Helm fail to install upstream's snapshot CRDs. A
//! CRD of the same name takes over the kind with its objects.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use crate::crd::{Declared, declared_by};
use crate::object::text;

/// Arrays of CRDs, each with only its name and spec.
const DEFINITIONS: [&str; 2] =
    [include_str!("../data/kept-volumes.json"), include_str!("../data/volume-snapshots.json")];

/// Each kind, with the name that its CRD would have.
pub(crate) fn kinds() -> Vec<(String, Declared)> {
    let parse = |text| serde_json::from_str::<Vec<Value>>(text).expect("it is an array");

    let mut kinds = Vec::new();
    for mut crd in DEFINITIONS.into_iter().flat_map(parse) {
        let established = json!({"type": "Established", "status": "True"});
        crd["status"] = json!({"acceptedNames": crd["spec"]["names"], "conditions": [established]});

        let name = text(&crd, "/metadata/name");
        kinds.extend(declared_by(&crd, 0, &[]).into_iter().map(|kind| (name.into(), kind)));
    }
    kinds
}
