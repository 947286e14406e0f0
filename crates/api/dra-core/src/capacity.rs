//! Consumable capacity: how much of a device a request consumes, and whether it fits.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;

use knarr_api_core::quantity::Quantity;

use crate::allocated::Capacities;
use crate::device::{Device, DeviceCapacity, RequestPolicy, ValidRange};

type Requests = BTreeMap<Box<str>, Quantity>;

/// What a request consumes of each capacity of a device, including those that it does not name.
pub(crate) fn consumed(requests: &Requests, device: &Device) -> Capacities {
    let capacities = device.fields.capacity.iter();
    capacities.map(|(name, capacity)| (name.clone(), share(requests.get(name), capacity))).collect()
}

/// Whether a device has enough capacity for a request, given its other allocations.
pub(crate) fn fits(requests: &Requests, device: &Device, taken: &[&Capacities]) -> bool {
    let capacities = &device.fields.capacity;
    requests.keys().all(|name| capacities.contains_key(name))
        && capacities.iter().all(|(name, capacity)| {
            let share = share(requests.get(name), capacity);
            let is_allowed =
                capacity.request_policy.as_ref().is_none_or(|policy| policy.allows(&share));
            let taken = taken.iter().filter_map(|taken| taken.get(name));
            is_allowed && taken.fold(share, |sum, taken| &sum + taken) <= capacity.value
        })
}

/// The amount actually allocated for a requested amount, under the device's request policy.
fn share(requested: Option<&Quantity>, capacity: &DeviceCapacity) -> Quantity {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        let default = policy.and_then(|policy| policy.default.as_ref());
        return default.unwrap_or(&capacity.value).clone();
    };

    match policy {
        Some(RequestPolicy { valid_range: Some(range), .. }) if range.min.is_some() => {
            range.round_up(requested)
        }
        Some(RequestPolicy { valid_values, .. }) => {
            valid_values.iter().find(|value| requested <= value).unwrap_or(requested).clone()
        }
        None => requested.clone(),
    }
}

impl ValidRange {
    /// A value's remainder after the last step, and the step. A step of zero counts as one.
    fn beyond_step(&self, value: &Quantity) -> Option<(i64, i64)> {
        let min = self.min.as_ref().map_or(0, Quantity::value);
        let step = self.step.as_ref()?;
        let step = step.value().max(1);
        Some(((value.value() - min).rem_euclid(step), step))
    }

    fn round_up(&self, wanted: &Quantity) -> Quantity {
        match (&self.min, self.beyond_step(wanted)) {
            (Some(min), _) if wanted < min => min.clone(),
            (_, Some((beyond, step))) => {
                let missing = if beyond == 0 { 0 } else { step - beyond };
                Quantity::from_bytes(wanted.value().saturating_add(missing))
            }
            _ => wanted.clone(),
        }
    }
}

impl RequestPolicy {
    fn allows(&self, share: &Quantity) -> bool {
        match &self.valid_range {
            _ if self.default.as_ref() == Some(share) => true,
            Some(range) => {
                let is_over = range.max.as_ref().is_some_and(|max| share > max);
                !is_over && range.beyond_step(share).is_none_or(|(beyond, _)| beyond == 0)
            }
            None => self.valid_values.is_empty() || self.valid_values.contains(share),
        }
    }
}
