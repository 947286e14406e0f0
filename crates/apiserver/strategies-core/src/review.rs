//! Validation of the metadata and selectors of access reviews.

use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::part::Part;

/// The metadata that a create does not reset.
const CLIENT_METADATA: &str =
    "name generateName resourceVersion generation labels annotations ownerReferences finalizers";

/// Validates an access review. Unknown selector operators are allowed, since newer clients may send
/// them.
pub fn validate(review: &Value, out: &mut Vec<Cause>) {
    let root = Part::root(review);
    let attributes = root.get("spec").get("resourceAttributes");
    for term in attributes.get("fieldSelector").get("requirements").items() {
        if term.get("key").is_empty() {
            term.get("key").required("must be specified", out);
        }
        term.selector_values(out);
    }

    for term in attributes.get("labelSelector").get("requirements").items() {
        term.selector_values(out);
        term.get("key").validate_with(names::qualified_name, out);
        term.get("values").items().for_each(|value| value.validate_with(names::label_value, out));
    }

    let metadata = root.get("metadata");
    if CLIENT_METADATA.split(' ').any(|name| !metadata.get(name).is_zero()) {
        let detail = match root.get("kind").text() {
            "LocalSubjectAccessReview" => "must be empty except for namespace",
            _ => "must be empty",
        };
        metadata.invalid(detail, out);
    }
}
