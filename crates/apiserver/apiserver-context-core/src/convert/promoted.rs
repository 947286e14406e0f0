//! Kinds whose v1 is stored as their last beta version.
//!
//! As upstream, a kind is stored in a version that the previous Kubernetes version can read, so
//! that a cluster can go back.

use knarr_api_core::Kind;
use knarr_json_core::Value;

use crate::object::{remove, set};

/// The v1 of a resource. It has the fields of the storage version, apart from the removed ones.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Promoted {
    plural: &'static str,
    /// The `apiVersion` of stored objects.
    pub(super) stored_version: &'static str,
    /// The fields of `spec` that only the storage version has. It writes unset ones as null.
    pub(super) removed_fields: &'static [&'static str],
}

static PROMOTED: [Promoted; 4] = [
    Promoted {
        plural: "clustertrustbundles",
        stored_version: "certificates.k8s.io/v1beta1",
        removed_fields: &[],
    },
    Promoted {
        plural: "devicetaintrules",
        stored_version: "resource.k8s.io/v1beta2",
        removed_fields: &[],
    },
    Promoted {
        plural: "podcertificaterequests",
        stored_version: "certificates.k8s.io/v1beta1",
        removed_fields: &["pkixPublicKey", "proofOfPossession"],
    },
    Promoted {
        plural: "storageversionmigrations",
        stored_version: "storagemigration.k8s.io/v1beta1",
        removed_fields: &[],
    },
];

impl Promoted {
    /// The row of a kind, if that is the v1 of a promoted resource.
    pub(super) fn of(kind: &Kind) -> Option<&'static Self> {
        let row = PROMOTED.iter().find(|row| kind.plural == row.plural);
        row.filter(|_| kind.version == "v1" && !kind.custom)
    }

    /// Sets the removed fields to their values in `source`.
    pub(super) fn add_removed_fields(&self, tree: &mut Value, source: &Value) {
        for &field in self.removed_fields {
            set(tree, &["spec", field], source["spec"][field].clone());
        }
    }

    pub(super) fn drop_removed_fields(&self, tree: &mut Value) {
        for &field in self.removed_fields {
            remove(tree, &["spec", field]);
        }
    }
}
