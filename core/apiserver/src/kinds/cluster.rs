//! Validation of Nodes.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use serde_json::Value;

use super::formats;
use super::part::Part;
use super::pod_spec::EFFECTS;

pub(super) fn node(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    super::networking::pod_ranges(&Part::root(tree).get("spec"), live, out);
    let capacity = Part::root(tree).get("status").get("capacity");
    for (name, amount) in capacity.entries() {
        if formats::quantity(amount.value).is_some_and(|amount| amount.signum() < 0) {
            for list in ["capacity", "allocatable"] {
                let amount = amount.shown_at(format!("status.{list}.{name}"));
                amount.invalid("must be greater than or equal to 0", out);
            }
        }
    }
    let mut taken = BTreeSet::new();
    // Upstream says that they are in the metadata, and shows them as its own structs.
    let taints = Part::root(tree).get("spec").get("taints").shown_at("metadata.taints".into());
    for taint in taints.items() {
        let [key, value, effect] = ["key", "value", "effect"].map(|name| taint.get(name));
        key.follows(names::qualified_name, out);
        value.if_set_follows(names::label_value, out);
        effect.one_of(&EFFECTS, out);
        if !taken.insert((effect.text(), key.text())) {
            let shown = [("Key", &key), ("Value", &value), ("Effect", &effect)]
                .map(|(name, part)| format!("{name:?}:{:?}", part.text()));
            taint.duplicate_struct(&format!("{{{},\"TimeAdded\":null}}", shown.join(",")), out);
            if let Some(cause) = out.last_mut() {
                cause.message += ": taints must be unique by key and effect pair";
            }
        }
    }
}
