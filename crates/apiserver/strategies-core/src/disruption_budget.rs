//! Validation of PodDisruptionBudgets.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_json_core::Value;

use crate::formats::{percent, validate_count_or_percent};
use crate::part::Part;

pub(crate) fn validate(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let amounts = ["minAvailable", "maxUnavailable"].map(|name| spec.get(name));
    let selector = spec.get("selector");
    let policy = spec.get("unhealthyPodEvictionPolicy");

    if amounts.iter().all(Part::is_set) {
        let [min, max] = amounts.each_ref().map(|amount| amount.value);
        let shown = format!(
            "{{\"MinAvailable\":{min},\"Selector\":{},\"MaxUnavailable\":{max},\
             \"UnhealthyPodEvictionPolicy\":{}}}",
            if selector.is_set() { selector.go_selector() } else { "null".into() },
            policy.value
        );
        let detail = "minAvailable and maxUnavailable cannot be both set";
        spec.invalid_struct(&shown, detail, out);
    }

    for amount in amounts.iter().filter(|amount| amount.is_set()) {
        validate_count_or_percent(amount, out);
        if percent(amount.text()).is_some_and(|share| share > 100) {
            amount.invalid("must not be greater than 100%", out);
        }
    }

    selector.label_selector(out);
    let policies = ["AlwaysAllow", "IfHealthyBudget"];
    if policy.is_set() && !policies.contains(&policy.text()) {
        policy.not_supported(&policies, out);
    }
}
