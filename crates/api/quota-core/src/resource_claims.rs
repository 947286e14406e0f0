//! Quota usage of ResourceClaims: the maximum number of devices per DeviceClass.

use alloc::collections::BTreeMap;
use alloc::format;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::{ResourceList, add};
use knarr_json_core::Value;

use crate::text;

const DEVICES: &str = ".deviceclass.resource.k8s.io/devices";
/// The usage charged for `allocationMode: All`.
const MAX_DEVICES: i64 = 32;

pub(crate) fn counts(name: &str) -> bool {
    name.ends_with(DEVICES)
}

fn devices(request: &Value) -> i64 {
    match text(request, "/allocationMode") {
        "ExactCount" => request["count"].as_i64().unwrap_or_default(),
        "All" => MAX_DEVICES,
        _ => 0,
    }
}

pub(crate) fn usage(claim: &Value) -> ResourceList {
    let mut usage = ResourceList::new();
    let requests = claim.pointer("/spec/devices/requests").and_then(Value::as_array);
    for request in requests.into_iter().flatten() {
        let alternatives = request["firstAvailable"].as_array().into_iter().flatten();
        let exactly = request.get("exactly").filter(|exactly| exactly.is_object());

        // Only one alternative is allocated, so charge the maximum per class.
        let mut max_per_class = BTreeMap::new();
        for alternative in alternatives.chain(exactly) {
            let max: &mut i64 =
                max_per_class.entry(text(alternative, "/deviceClassName")).or_default();
            *max = devices(alternative).max(*max);
        }

        let max_per_class = max_per_class.into_iter();
        let max_per_class = max_per_class
            .map(|(class, count)| (format!("{class}{DEVICES}"), Quantity::from_units(count)));
        add(&mut usage, &max_per_class.collect());
    }
    usage
}
