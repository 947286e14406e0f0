//! Validation of a device capacity's `requestPolicy`: the amounts that a claim may consume.

use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::{Cause, Feature, Features};
use knarr_json_core::Value;

use crate::device_claim::validate_set;
use crate::formats::quantity;
use crate::part::Part;

const MAX_VALUES: usize = 10;

pub(crate) fn validate(
    capacity: &Part<'_>,
    policy: &Part<'_>,
    features: Features,
    out: &mut Vec<Cause>,
) {
    let [default, values, range] =
        ["default", "validValues", "validRange"].map(|field| policy.get(field));
    let capacity = quantity(capacity.value).unwrap_or_default();
    let has_values = !values.is_empty();
    let has_range = range.is_set();

    match quantity(default.value) {
        _ if has_values && has_range => policy.forbidden(
            "exactly one policy can be specified, cannot specify \"validValues\" and \
             \"validRange\" at the same time",
            out,
        ),
        None if has_values => default.required("required when validValues is defined", out),
        None if has_range => default.required("required when validRange is defined", out),
        Some(default) if has_values => {
            validate_valid_values(&values, &default, &capacity, features, out);
        }
        Some(default) if has_range => {
            validate_valid_range(&range, &default, &capacity, out);
            validate_steps(&range, &default, &capacity, features, out);
        }
        _ => {}
    }
}

fn validate_valid_values(
    values: &Part<'_>,
    default: &Quantity,
    capacity: &Quantity,
    features: Features,
    out: &mut Vec<Cause>,
) {
    let amount = |part: &Part<'_>| quantity(part.value).unwrap_or_default();
    let items: Vec<Part<'_>> = values.items().collect();
    for pair in items.windows(2).filter(|pair| amount(&pair[0]) > amount(&pair[1])) {
        pair[1].invalid("values must be sorted in ascending order", out);
    }

    let key: fn(&Part<'_>) -> Value =
        if features.has(Feature::DraFractionalCapacityRange) { decimal_key } else { integer_key };
    validate_set(values, MAX_VALUES, key, out, &mut |value, out| {
        if amount(value) > *capacity {
            value.invalid(&format!("option is larger than capacity value: {capacity}"), out);
        }
    });

    if items.len() > MAX_VALUES || !items.iter().any(|value| amount(value) == *default) {
        let detail = "default value is not valid according to the requestPolicy";
        values.invalid_as(&default.to_string().into(), detail, out);
    }
}

fn integer_key(amount: &Part<'_>) -> Value {
    quantity(amount.value).unwrap_or_default().value().to_string().into()
}

fn decimal_key(amount: &Part<'_>) -> Value {
    quantity(amount.value).unwrap_or_default().as_approximate_float().to_string().into()
}

fn validate_valid_range(
    range: &Part<'_>,
    default: &Quantity,
    capacity: &Quantity,
    out: &mut Vec<Cause>,
) {
    let min_field = range.get("min");
    let Some(min) = quantity(min_field.value) else {
        return min_field.required("required when validRange is defined", out);
    };

    if min > *capacity {
        report(&min_field, &min, &format!("min is larger than capacity value: {capacity}"), out);
    }
    if *default < min {
        report(&min_field, default, &format!("default is less than min: {min}"), out);
    }

    let max_field = range.get("max");
    let max = quantity(max_field.value);
    if let Some(max) = &max {
        if min > *max {
            report(&max_field, &min, &format!("min is larger than max: {max}"), out);
        }
        if max > capacity {
            report(&max_field, max, &format!("max is larger than capacity value: {capacity}"), out);
        }
        if default > max {
            report(&max_field, default, &format!("default is more than max: {max}"), out);
        }
    }
}

/// Validates `step`, and that `default` and `max` are a whole number of steps above `min`.
fn validate_steps(
    range: &Part<'_>,
    default: &Quantity,
    capacity: &Quantity,
    features: Features,
    out: &mut Vec<Cause>,
) {
    let [min, max, step] = ["min", "max", "step"].map(|name| quantity(range.get(name).value));
    let Some(min) = min else { return };
    let amounts = [
        ("default", Some(default)),
        ("min", Some(&min)),
        ("max", max.as_ref()),
        ("step", step.as_ref()),
    ];
    let amounts: Vec<(&str, &Quantity)> =
        amounts.into_iter().filter_map(|(name, amount)| Some((name, amount?))).collect();

    let is_milli = features.has(Feature::DraFractionalCapacityRange)
        && amounts.iter().any(|(_, amount)| is_fractional(amount));
    if is_milli && !validate_amounts(range, &amounts, milli_error, out) {
        return;
    }

    let Some(step) = &step else { return };
    let field = range.get("step");
    let has_bounds = features.has(Feature::CapacityRangeBounds);
    if has_bounds && step.signum() <= 0 {
        return report(&field, step, "must be greater than zero", out);
    }

    let first = &min + step;
    if first > *capacity {
        let detail = format!("one step {first} is larger than capacity value: {capacity}");
        report(&field, step, &detail, out);
    }
    if has_bounds && !is_milli && !validate_amounts(range, &amounts, integer_error, out) {
        return;
    }

    let number = |it: &Quantity| i128::from(if is_milli { it.milli_value() } else { it.value() });
    for value in [Some(default), max.as_ref()].into_iter().flatten() {
        if (number(value) - number(&min)) % number(step).max(1) != 0 {
            let detail = format!("value is not a multiple of a given step ({step}) from ({min})");
            report(&field, value, &detail, out);
        }
    }
}

/// Reports the `error` of each named amount of a range. Returns whether there was none.
fn validate_amounts(
    range: &Part<'_>,
    amounts: &[(&str, &Quantity)],
    error: fn(&Quantity) -> Option<&'static str>,
    out: &mut Vec<Cause>,
) -> bool {
    let causes_before = out.len();
    for &(name, amount) in amounts {
        if let Some(detail) = error(amount) {
            report(&range.get(name), amount, detail, out);
        }
    }
    out.len() == causes_before
}

fn is_fractional(amount: &Quantity) -> bool {
    let is_exact = amount.clone().round_up(0);
    !is_exact
}

fn milli_error(amount: &Quantity) -> Option<&'static str> {
    let is_exact = Quantity::from_milli(amount.milli_value()) == *amount;
    (!is_exact).then_some("value cannot be represented as a milli value")
}

fn integer_error(amount: &Quantity) -> Option<&'static str> {
    if amount.signum() < 0 {
        return Some("must be greater than or equal to 0");
    }
    let is_too_large = *amount > Quantity::from_units(i64::MAX);
    is_too_large.then_some("must not be larger than 9223372036854775807")
}

fn report(field: &Part<'_>, shown: &Quantity, detail: &str, out: &mut Vec<Cause>) {
    field.invalid_as(&shown.to_string().into(), detail, out);
}
