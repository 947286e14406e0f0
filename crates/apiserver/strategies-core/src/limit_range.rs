//! Defaulting and validation of LimitRanges.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::resource_list;
use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::formats::{is_overcommitted, validate_resource_name, validate_standard_resource_name};
use crate::part::Part;

const AMOUNTS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
const TYPES: [&str; 3] = ["Pod", "Container", "PersistentVolumeClaim"];

/// For containers, `default` defaults to `max`, and `defaultRequest` to `default` or `min`.
pub(crate) fn prepare(tree: &mut Value) {
    // Only this kind gets a UUID as its name when it has none.
    if tree["metadata"]["name"].is_null() {
        tree["metadata"]["name"] = tree["metadata"]["uid"].clone();
    }

    for limit in tree["spec"]["limits"].as_array_mut().into_iter().flatten() {
        if limit["type"] != "Container" {
            continue;
        }

        for (from, to) in
            [("max", "default"), ("default", "defaultRequest"), ("min", "defaultRequest")]
        {
            let amounts = limit[from].as_object().cloned().unwrap_or_default();
            for (name, amount) in amounts.into_iter().filter(|(_, amount)| !amount.is_null()) {
                if limit[to].get(&name).is_none_or(Value::is_null) {
                    limit[to][&name] = amount;
                }
            }
        }
    }
}

pub(crate) fn validate_limit_range(tree: &Value, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for limit in Part::root(tree).get("spec").get("limits").items() {
        let kind = limit.get("type");
        match names::qualified_name(kind.text()) {
            Err(detail) => kind.invalid(&detail, out),
            Ok(()) if !kind.text().contains('/') && !TYPES.contains(&kind.text()) => {
                kind.invalid("must be a standard limit type or fully qualified", out);
            }
            Ok(()) => {}
        }
        if !seen.insert(kind.text()) {
            kind.duplicate(kind.value, out);
        }

        validate_resource_names(&limit, out);
        validate_amounts(&limit, out);
    }
}

fn validate_resource_names(limit: &Part<'_>, out: &mut Vec<Cause>) {
    let kind = limit.get("type").text();
    for field in AMOUNTS {
        let part = limit.get(field);
        if kind == "Pod" && field.starts_with("default") {
            if !part.is_empty() {
                part.forbidden("may not be specified when `type` is 'Pod'", out);
            }
            continue;
        }

        for (name, amount) in part.entries() {
            match kind {
                "Pod" | "Container" => validate_resource_name(&amount, name, out),
                _ => validate_standard_resource_name(&amount, name, out),
            }
        }
    }

    let has_storage = |field: &str| limit.get(field).key("storage").is_set();
    if kind == "PersistentVolumeClaim" && !has_storage("min") && !has_storage("max") {
        let detail =
            "either minimum or maximum storage value is required, but neither was provided";
        limit.get("limits").required(detail, out);
    }
}

/// Requires min ≤ defaultRequest ≤ default ≤ max.
fn validate_amounts(limit: &Part<'_>, out: &mut Vec<Cause>) {
    let lists = AMOUNTS.map(|field| resource_list(limit.get(field).value));
    let names: BTreeSet<String> = lists.iter().flat_map(|list| list.keys().cloned()).collect();

    for name in names {
        let [max, min, default, request, ratio] = lists.each_ref().map(|list| list.get(&name));
        let mut require_order =
            |field: &str, shown: Option<&Quantity>, low: Named<'_>, high: Named<'_>| {
                if let Some(detail) = order_violation(low, high) {
                    let shown = shown.map(|shown| format!("{shown}")).unwrap_or_default();
                    limit.get(field).key(&name).invalid_as(&shown.into(), &detail, out);
                }
            };

        require_order("min", min, (min, "min"), (max, "max"));
        require_order("defaultRequest", request, (min, "min"), (request, "default request"));
        require_order("defaultRequest", request, (request, "default request"), (max, "max"));
        require_order(
            "defaultRequest",
            request,
            (request, "default request"),
            (default, "default limit"),
        );
        // As upstream, these two errors show the bound, not the default.
        require_order("default", min, (min, "min"), (default, "default"));
        require_order("default", max, (default, "default"), (max, "max"));

        if let Some(ratio) = ratio {
            check_ratio(&limit.get("maxLimitRequestRatio").key(&name), ratio, min.zip(max), out);
        }

        if let Some((default, request)) = default.zip(request)
            && !is_overcommitted(&name)
            && default != request
        {
            let detail = format!(
                "default value {default} must equal to defaultRequest value {request} in {name}"
            );
            let shown = format!("{request}").into();
            limit.get("defaultRequest").key(&name).invalid_as(&shown, &detail, out);
        }
    }
}

fn order_violation((low, low_name): Named<'_>, (high, high_name): Named<'_>) -> Option<String> {
    let low = low?;
    let high = high?;
    (low > high).then(|| format!("{low_name} value {low} is greater than {high_name} value {high}"))
}

/// An amount and its field name.
type Named<'a> = (Option<&'a Quantity>, &'a str);

fn check_ratio(
    part: &Part<'_>,
    ratio: &Quantity,
    range: Option<(&Quantity, &Quantity)>,
    out: &mut Vec<Cause>,
) {
    let shown = format!("{ratio}").into();
    if *ratio < Quantity::from_units(1) {
        part.invalid_as(&shown, &format!("ratio {ratio} is less than 1"), out);
    }

    if let Some((min, max)) = range {
        let max_ratio = max.milli_value() as f64 / min.milli_value() as f64;
        if ratio.milli_value() as f64 / 1000.0 > max_ratio {
            let detail = format!("ratio {ratio} is greater than max/min = {max_ratio:.6}");
            part.invalid_as(&shown, &detail.to_owned(), out);
        }
    }
}
