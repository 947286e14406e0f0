//! The devices and capacity that existing claim allocations consume.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;

use crate::claim::Allocation;
use crate::device::DeviceId;

/// Amounts of a device's capacities.
pub(crate) type Capacities = BTreeMap<Box<str>, Quantity>;

pub(crate) fn add(to: &mut Capacities, amounts: &Capacities) {
    for (name, amount) in amounts {
        let sum = to.get(name).map_or_else(|| amount.clone(), |held| held + amount);
        to.insert(name.clone(), sum);
    }
}

/// The allocated shares of one device.
#[derive(Debug, Default)]
struct Shares {
    count: usize,
    consumed: Capacities,
}

/// The devices allocated to claims.
#[derive(Debug, Default)]
pub struct AllocatedState {
    /// The exclusively allocated devices, with their number of claims. More than one is a transient
    /// conflict.
    whole: BTreeMap<DeviceId, usize>,
    shared: BTreeMap<DeviceId, Shares>,
}

impl AllocatedState {
    /// Records an allocation.
    pub fn insert(&mut self, allocation: &Allocation) {
        for result in allocation.results().iter().filter(|result| !result.admin_access) {
            match &result.share_id {
                None => *self.whole.entry(result.id()).or_default() += 1,
                Some(_) => self.share(result.id(), &result.consumed_capacity),
            }
        }
    }

    fn share(&mut self, device: DeviceId, consumed: &Capacities) {
        let shares = self.shared.entry(device).or_default();
        shares.count += 1;
        add(&mut shares.consumed, consumed);
    }

    /// Removes an allocation.
    pub fn remove(&mut self, allocation: &Allocation) {
        for result in allocation.results().iter().filter(|result| !result.admin_access) {
            let device = result.id();
            if result.share_id.is_some() {
                let Some(shares) = self.shared.get_mut(&device) else { continue };
                shares.count = shares.count.saturating_sub(1);
                for (name, amount) in &result.consumed_capacity {
                    if let Some(held) = shares.consumed.get_mut(name) {
                        *held = &*held - amount;
                    }
                }

                if shares.count == 0 {
                    self.shared.remove(&device);
                }
            } else if let Some(count) = self.whole.get_mut(&device) {
                *count -= 1;
                if *count == 0 {
                    self.whole.remove(&device);
                }
            }
        }
    }

    /// Whether a device is allocated exclusively.
    pub(crate) fn has(&self, device: &DeviceId) -> bool {
        self.whole.contains_key(device)
    }

    /// Whether a device is allocated, exclusively or in part.
    pub(crate) fn uses(&self, device: &DeviceId) -> bool {
        self.has(device) || self.shared.contains_key(device)
    }

    /// The consumed capacity of a shared device.
    pub(crate) fn consumed(&self, device: &DeviceId) -> Option<&Capacities> {
        self.shared.get(device).map(|shares| &shares.consumed)
    }

    /// The exclusively allocated devices.
    pub fn devices(&self) -> Vec<&DeviceId> {
        self.whole.keys().collect()
    }
}
