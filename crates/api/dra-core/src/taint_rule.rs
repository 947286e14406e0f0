//! DeviceTaintRules: taints that an administrator applies to the devices that a selector names.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;

use knarr_pod_api_core::taint::Taint;
use serde::Deserialize;

/// DeviceTaintRules by their names.
pub type DeviceTaintRules = BTreeMap<Box<str>, DeviceTaintRule>;

/// A DeviceTaintRule of any API version.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceTaintRule {
    spec: RuleSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RuleSpec {
    device_selector: Option<DeviceTaintSelector>,
    taint: Taint,
}

/// Selects devices by name. A field that is absent matches every device.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceTaintSelector {
    /// The driver's name.
    pub driver: Option<Box<str>>,
    /// The pool's name.
    pub pool: Option<Box<str>>,
    device: Option<Box<str>>,
}

impl DeviceTaintRule {
    /// Its selector. Without one, it applies to no device.
    pub fn selector(&self) -> Option<&DeviceTaintSelector> {
        self.spec.device_selector.as_ref()
    }

    /// The taint that the selected devices get.
    pub fn taint(&self) -> &Taint {
        &self.spec.taint
    }

    /// Whether it applies to a device.
    pub fn selects(&self, driver: &str, pool: &str, device: &str) -> bool {
        let Some(selector) = self.selector() else { return false };

        let names =
            [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
        names.into_iter().all(|(wanted, name)| wanted.as_deref().is_none_or(|it| it == name))
    }
}
