//! Device health, as reported by DRA drivers (KEP-4680).

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_json_core::{Value, json};

use crate::PreparedDevice;

/// How long a health report stays valid, unless its driver sets a timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum message length in bytes; upstream's limit.
const MAX_MESSAGE: usize = 1024;
/// The maximum number of devices tracked per driver.
const MAX_DEVICES: usize = 4096;

/// The health of a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HealthStatus {
    /// The health is unknown or stale.
    #[default]
    Unknown,
    /// The device works.
    Healthy,
    /// The device has failed.
    Unhealthy,
}

/// A device by its pool and its name there.
type DeviceKey = (String, String);

/// A driver's health report for a device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceHealth {
    /// Whether it works.
    pub health: HealthStatus,
    /// How long the report is valid.
    pub timeout: Option<Duration>,
    /// The human-readable message.
    pub message: String,
}

/// Device health by driver. Times are durations since any fixed origin.
#[derive(Clone, Debug, Default)]
pub struct HealthInfo(BTreeMap<String, BTreeMap<DeviceKey, (DeviceHealth, Duration)>>);

impl HealthInfo {
    /// Records a driver's complete report. Returns the devices whose health changed.
    pub fn update(
        &mut self,
        driver: &str,
        devices: impl IntoIterator<Item = (DeviceKey, DeviceHealth)>,
        now: Duration,
    ) -> BTreeSet<DeviceKey> {
        let reports = self.0.entry(driver.to_owned()).or_default();
        let mut changed = BTreeSet::new();
        for (key, mut device) in devices.into_iter().take(MAX_DEVICES) {
            if device.message.len() > MAX_MESSAGE {
                let end = device.message.floor_char_boundary(MAX_MESSAGE - 3);
                device.message = format!("{}...", &device.message[..end]);
            }

            let previous = reports.insert(key.clone(), (device.clone(), now));
            if previous.is_none_or(|(previous, _)| previous != device) {
                changed.insert(key);
            }
        }

        // A device that is no longer reported becomes unknown after its timeout.
        let expired = reports
            .extract_if(.., |_, (device, reported_at)| is_expired(device, *reported_at, now));
        changed.extend(expired.map(|(key, _)| key));
        changed
    }

    /// Drops the reports of a driver that is gone.
    pub fn clear(&mut self, driver: &str) -> BTreeSet<DeviceKey> {
        self.0.remove(driver).unwrap_or_default().into_keys().collect()
    }

    fn get(&self, device: &PreparedDevice, now: Duration) -> DeviceHealth {
        let key = (device.pool.clone(), device.device.clone());
        let report = self.0.get(&device.driver).and_then(|reports| reports.get(&key));
        let fresh = report.filter(|(device, reported_at)| !is_expired(device, *reported_at, now));
        fresh.map(|(device, _)| device.clone()).unwrap_or_default()
    }

    /// The health of a container's devices, in the form of its status. `uses` holds its
    /// `resources.claims`: a claim name and a request name, which may be empty.
    pub fn of_container<'a>(
        &self,
        prepared: &BTreeMap<String, Vec<PreparedDevice>>,
        uses: impl IntoIterator<Item = (&'a str, &'a str)>,
        now: Duration,
    ) -> Vec<Value> {
        let mut statuses = Vec::new();
        for (claim, request) in uses {
            let Some(devices) = prepared.get(claim) else { continue };
            let base = request.split('/').next().unwrap_or_default();
            let devices = devices.iter().filter(|device| device.is_for(base));
            let by_id: BTreeMap<String, Value> =
                devices.map(|device| self.resource_health(device, now)).collect();
            if by_id.is_empty() {
                continue;
            }

            let name = match request {
                "" => format!("claim:{claim}"),
                request => format!("claim:{claim}/{request}"),
            };
            let resources: Vec<Value> = by_id.into_values().collect();
            statuses.push(json!({"name": name, "resources": resources}));
        }
        statuses
    }

    fn resource_health(&self, device: &PreparedDevice, now: Duration) -> (String, Value) {
        let PreparedDevice { driver, pool, device: name, cdi_devices, .. } = device;
        let id = cdi_devices.first().cloned();
        let id = id.unwrap_or_else(|| format!("{driver}/{pool}/{name}"));
        let DeviceHealth { health, message, .. } = self.get(device, now);
        let mut shown = json!({"resourceID": id, "health": format!("{health:?}")});
        if !message.is_empty() {
            shown["message"] = message.into();
        }
        (id, shown)
    }
}

fn is_expired(device: &DeviceHealth, reported_at: Duration, now: Duration) -> bool {
    now.saturating_sub(reported_at) > device.timeout.unwrap_or(DEFAULT_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(device: &str) -> DeviceKey {
        ("pool".to_owned(), device.to_owned())
    }

    fn device_health(health: HealthStatus, message: &str) -> DeviceHealth {
        DeviceHealth { health, timeout: None, message: message.to_owned() }
    }

    /// The expected values follow upstream's `TestUpdateAllocatedResourcesStatus` and
    /// `TestGetHealthInfo`.
    #[test]
    fn container_status_reports_device_health() {
        let device = |name: &str, request: &str, cdi: &[&str]| PreparedDevice {
            requests: [request.to_owned()].into(),
            cdi_devices: cdi.iter().map(|&id| id.to_owned()).collect(),
            driver: "gpu.example.com".to_owned(),
            pool: "pool".to_owned(),
            device: name.to_owned(),
            ..PreparedDevice::default()
        };
        let devices = [device("one", "big", &["example.com/gpu=1"]), device("two", "small", &[])];
        let prepared = [("gpus".to_owned(), devices.to_vec())].into();

        let mut health = HealthInfo::default();
        let at = Duration::from_secs;
        let new = [
            (key("one"), device_health(HealthStatus::Healthy, "")),
            (key("two"), device_health(HealthStatus::Unhealthy, "it burns")),
        ];
        let changed = health.update("gpu.example.com", new.clone(), at(0));
        assert_eq!(changed, [key("one"), key("two")].into());
        assert!(health.update("gpu.example.com", new, at(1)).is_empty(), "nothing new");

        let shown = |health: &HealthInfo, request, now| {
            health.of_container(&prepared, [("gpus", request)], at(now))
        };
        let two = json!({"resourceID": "gpu.example.com/pool/two", "health": "Unhealthy",
            "message": "it burns"});
        let one = json!({"resourceID": "example.com/gpu=1", "health": "Healthy"});
        let expected = json!([{"name": "claim:gpus", "resources": [one, two]}]);
        assert_eq!(Value::from(shown(&health, "", 31)), expected);

        let expected = json!([{"name": "claim:gpus/small", "resources": [two]}]);
        assert_eq!(Value::from(shown(&health, "small", 31)), expected);
        assert_eq!(shown(&health, "big", 32)[0]["resources"][0]["health"], "Unknown", "too old");
        assert!(health.of_container(&prepared, [("other", "")], at(0)).is_empty());

        assert_eq!(health.clear("gpu.example.com").len(), 2);
        assert_eq!(shown(&health, "big", 2)[0]["resources"][0]["health"], "Unknown");
    }

    #[test]
    fn long_device_health_messages_are_truncated() {
        let mut health = HealthInfo::default();
        let long = [(key("one"), device_health(HealthStatus::Healthy, &"ä".repeat(600)))];
        health.update("d", long, Duration::ZERO);
        let (kept, _) = &health.0["d"][&key("one")];
        assert!(kept.message.len() <= MAX_MESSAGE && kept.message.ends_with("ä..."));
    }
}
