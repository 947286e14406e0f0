//! Validation ratcheting of built-in rules: an update may keep a value that was already invalid.
//!
//! Earlier releases stored objects that today's rules reject. Upstream adds an option for each rule
//! that it tightens. Here the live object is validated too, and its errors are not held against the
//! update, so a new rule needs no such option. Only an update with errors pays for this.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, ObjectKey};
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::Value;

use crate::{Strategy, meta};

/// An error without list indexes, so that adding or reordering elements does not make it new.
type Identity = (String, String);

/// The errors of a new object, or those of an update that the live object does not have.
pub fn validate(ctx: &Context, attributes: &Attributes<'_>, tree: &Value) -> Vec<Cause> {
    let mut causes = new_causes(attributes, tree);
    (Strategy::of(attributes.kind).validate_in_context)(ctx, attributes, tree, &mut causes);
    causes
}

fn new_causes(attributes: &Attributes<'_>, tree: &Value) -> Vec<Cause> {
    let mut causes = all_causes(attributes, tree);
    let Some(live) = attributes.old.filter(|_| !causes.is_empty()) else { return causes };
    let mut tolerated = existing_errors(attributes, live);
    causes.retain(|cause| match tolerated.get_mut(&identity(cause)) {
        Some(count @ 1..) => {
            *count -= 1;
            false
        }
        _ => true,
    });
    causes
}

fn all_causes(attributes: &Attributes<'_>, tree: &Value) -> Vec<Cause> {
    let mut causes = meta::validate(attributes.kind, tree);
    causes.extend(attributes.old.into_iter().flat_map(|live| meta::validate_update(tree, live)));
    causes.extend(Strategy::of(attributes.kind).validate(attributes, tree));
    causes
}

/// How often the live object has each error. Some rules skip unchanged fields and others apply only
/// to updates, so it is validated both as a new object and as an update of itself.
fn existing_errors(attributes: &Attributes<'_>, live: &Value) -> BTreeMap<Identity, usize> {
    let key = ObjectKey::new(attributes.namespace, attributes.name);
    let update_subresource = if attributes.subresource == "status" { "status" } else { "" };

    let mut max_counts = BTreeMap::new();
    for (operation, subresource, old) in
        [(Operation::Create, "", None), (Operation::Update, update_subresource, Some(live))]
    {
        let writer = (attributes.user, attributes.options);
        let target = (attributes.kind, subresource);
        let replay = Attributes::new(operation, target, &key, old, writer, attributes.features);

        let mut counts = BTreeMap::new();
        for cause in all_causes(&replay, live) {
            *counts.entry(identity(&cause)).or_insert(0) += 1;
        }
        for (identity, count) in counts {
            let max = max_counts.entry(identity).or_insert(0);
            *max = count.max(*max);
        }
    }
    max_counts
}

fn identity(cause: &Cause) -> Identity {
    let is_index = |part: &&str| part.bytes().all(|b| b.is_ascii_digit());
    let parts = cause.field.split(['[', ']']).filter(|part| !is_index(part));
    (parts.collect(), cause.message.clone())
}
