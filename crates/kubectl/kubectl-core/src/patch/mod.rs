//! Computes patches: two-way for `edit` and `set`, three-way for client-side `apply`.
//!
//! `knarr-schema-core` applies them.

mod apply;
mod local;
mod managers;
mod merge;
mod metadata;
mod strategic;

use alloc::string::String;

use knarr_api_core::PatchType;
use knarr_json_core::Value;

pub use apply::{LAST_APPLIED, apply_patch, last_applied, with_last_applied, without_last_applied};
pub use local::{mask_secrets, remove_nulls};
pub use managers::{annotation_to_keep, upgrade_managers};
pub use merge::{merge_three_way, merge_two_way};
pub use metadata::MergeRules;
pub use strategic::{Conflicts, strategic_three_way, strategic_two_way};

/// The body of a PATCH request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Patch {
    /// Its format.
    pub kind: PatchType,
    /// The patch.
    pub body: Value,
}

impl Patch {
    /// The patch from `old` to `new`: strategic if there are rules, and otherwise a merge patch.
    pub fn between(
        rules: Option<MergeRules<'_>>,
        old: &Value,
        new: &Value,
    ) -> Result<Self, DiffError> {
        Ok(match rules {
            Some(rules) => {
                Self { kind: PatchType::Strategic, body: strategic_two_way(rules, old, new)? }
            }
            None => Self { kind: PatchType::Merge, body: merge_two_way(old, new) },
        })
    }

    /// Whether it changes nothing, and need not be sent.
    pub fn is_empty(&self) -> bool {
        self.body.as_object().is_some_and(|fields| fields.is_empty())
    }
}

/// A failed diff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiffError {
    /// An object is malformed, or its identity would change.
    Invalid(String),
    /// With `--overwrite=false`: the patch touches what others have changed. Upstream prints both
    /// as YAML.
    Conflict {
        /// The patch.
        patch: Value,
        /// The changes since the last `apply`.
        changes: Value,
    },
}
