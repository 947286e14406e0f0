//! Consumable capacity: how much of a device a request consumes, and whether it fits.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::{Feature, Features};

use crate::allocated::Capacities;
use crate::device::{Device, DeviceCapacity, RequestPolicy, ValidRange};

type Requests = BTreeMap<Box<str>, Quantity>;

/// What a request consumes of each capacity of a device, including those that it does not name.
pub(crate) fn consumed(requests: &Requests, device: &Device, features: Features) -> Capacities {
    let capacities = device.fields.capacity.iter();
    capacities
        .map(|(name, capacity)| (name.clone(), share(requests.get(name), capacity, features)))
        .collect()
}

/// Whether a device has enough capacity for a request, given its other allocations.
pub(crate) fn fits(
    requests: &Requests,
    device: &Device,
    taken: &[&Capacities],
    features: Features,
) -> bool {
    let capacities = &device.fields.capacity;
    requests.keys().all(|name| capacities.contains_key(name))
        && capacities.iter().all(|(name, capacity)| {
            let share = share(requests.get(name), capacity, features);
            let policy = capacity.request_policy.as_ref();
            let is_allowed = policy.is_none_or(|policy| policy.allows(&share, features));
            let taken = taken.iter().filter_map(|taken| taken.get(name));
            is_allowed && taken.fold(share, |sum, taken| &sum + taken) <= capacity.value
        })
}

/// The amount actually allocated for a requested amount, under the device's request policy.
fn share(requested: Option<&Quantity>, capacity: &DeviceCapacity, features: Features) -> Quantity {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        let default = policy.and_then(|policy| policy.default.as_ref());
        return default.unwrap_or(&capacity.value).clone();
    };

    match policy {
        Some(RequestPolicy { valid_range: Some(range), .. }) if range.min.is_some() => {
            range.round_up(requested, features)
        }
        Some(RequestPolicy { valid_values, .. }) => {
            valid_values.iter().find(|value| requested <= value).unwrap_or(requested).clone()
        }
        None => requested.clone(),
    }
}

/// A quantity in thousandths; `None` if it is finer or too large for that.
fn exact_milli(quantity: &Quantity) -> Option<i64> {
    let milli = quantity.milli_value();
    (Quantity::from_milli(milli) == *quantity).then_some(milli)
}

impl ValidRange {
    /// The minimum and the step in thousandths; `None` if steps are counted in whole units.
    fn milli_steps(&self, features: Features) -> Option<(i64, i64)> {
        let is_max_exact = self.max.as_ref().is_none_or(|max| exact_milli(max).is_some());
        if !features.has(Feature::DraFractionalCapacityRange) || !is_max_exact {
            return None;
        }

        let min = self.min.as_ref().map_or(Some(0), exact_milli)?;
        let step = exact_milli(self.step.as_ref()?).filter(|step| *step > 0)?;
        Some((min, step))
    }

    /// A value's remainder after the last step, and the step. A step of zero counts as one.
    fn beyond_step(&self, value: &Quantity) -> Option<(i64, i64)> {
        let min = self.min.as_ref().map_or(0, Quantity::value);
        let step = self.step.as_ref()?;
        let step = step.value().max(1);
        Some(((value.value() - min).rem_euclid(step), step))
    }

    fn round_up(&self, wanted: &Quantity, features: Features) -> Quantity {
        if let Some(min) = self.min.as_ref().filter(|min| wanted < *min) {
            return min.clone();
        }
        if let Some((min, step)) = self.milli_steps(features) {
            let missing = min.saturating_sub(wanted.milli_value()).rem_euclid(step);
            return wanted + &Quantity::from_milli(missing);
        }

        let Some((beyond, step)) = self.beyond_step(wanted) else { return wanted.clone() };
        let missing = if beyond == 0 { 0 } else { step - beyond };
        Quantity::from_bytes(wanted.value().saturating_add(missing))
    }

    fn is_on_step(&self, value: &Quantity, features: Features) -> bool {
        match self.milli_steps(features) {
            Some((min, step)) => {
                exact_milli(value).is_some_and(|milli| milli.saturating_sub(min) % step == 0)
            }
            None => self.beyond_step(value).is_none_or(|(beyond, _)| beyond == 0),
        }
    }
}

impl RequestPolicy {
    fn allows(&self, share: &Quantity, features: Features) -> bool {
        match &self.valid_range {
            _ if self.default.as_ref() == Some(share) => true,
            Some(range) => {
                let is_over = range.max.as_ref().is_some_and(|max| share > max);
                !is_over && range.is_on_step(share, features)
            }
            None => self.valid_values.is_empty() || self.valid_values.contains(share),
        }
    }
}
