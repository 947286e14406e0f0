//! The settings of a CSIDriver object, which is optional.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{LabelSelector, SelectorError};
use serde::Deserialize;

use crate::{LifecycleMode, Volume, or_default};

/// CSIDriver annotations that make the control plane call the Controller service, without sidecars.
/// The value is a label selector for the nodes to call; those nodes see all requests and their
/// secrets.
const CONTROLLERS: [(&str, ControllerMode); 2] = [
    ("csi.knarr.io/central-controller", ControllerMode::Central),
    ("csi.knarr.io/local-controller", ControllerMode::Local),
];

/// The CSIDriver fields used to provision and mount volumes.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct CsiDriver {
    #[serde(deserialize_with = "or_default")]
    metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    spec: Option<Spec>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
    #[serde(deserialize_with = "or_default")]
    annotations: BTreeMap<String, String>,
}

/// Which instance of the Controller service handles a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControllerMode {
    /// One node's instance handles all volumes.
    Central,
    /// Each node's instance handles its own volumes.
    Local,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    attach_required: Option<bool>,
    #[serde(deserialize_with = "or_default")]
    storage_capacity: bool,
    #[serde(deserialize_with = "or_default")]
    pod_info_on_mount: bool,
    #[serde(deserialize_with = "or_default")]
    fs_group_policy: String,
    #[serde(deserialize_with = "or_default")]
    volume_lifecycle_modes: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    token_requests: Vec<TokenRequest>,
    #[serde(deserialize_with = "or_default")]
    requires_republish: bool,
    #[serde(deserialize_with = "or_default")]
    service_account_token_in_secrets: bool,
    node_allocatable_update_period_seconds: Option<u64>,
}

/// A service account token that a driver wants of each Pod.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TokenRequest {
    /// The audience; empty for the API server.
    pub audience: String,
    /// The requested lifetime.
    pub expiration_seconds: Option<i64>,
}

impl CsiDriver {
    /// The mode and node selector for calling its Controller service; `None` if sidecars do that.
    ///
    /// # Errors
    /// If an annotation is invalid.
    pub fn controller(&self) -> Option<Result<(ControllerMode, LabelSelector), String>> {
        let annotations = &self.metadata.annotations;
        let said = |(key, mode)| Some((key, mode, annotations.get(key)?));
        let mut said = CONTROLLERS.into_iter().filter_map(said);
        let (key, mode, nodes) = said.next()?;
        if let Some((other, ..)) = said.next() {
            return Some(Err(format!("CSIDriver: {key} and {other} are mutually exclusive")));
        }
        let failed = |error: SelectorError| format!("CSIDriver: {key}: {}", error.0);
        Some(LabelSelector::parse(nodes).map(|nodes| (mode, nodes)).map_err(failed))
    }

    /// The object's name.
    pub fn name(&self) -> &str {
        &self.metadata.name
    }

    /// How often a node asks the driver for its volume limit; `None` for only at registration.
    pub fn allocatable_update_period(&self) -> Option<Duration> {
        let seconds = self.spec.as_ref()?.node_allocatable_update_period_seconds;
        seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// Whether volumes have to be attached to a node before it can mount them.
    pub fn requires_attach(&self) -> bool {
        self.spec.as_ref().and_then(|spec| spec.attach_required).unwrap_or(true)
    }

    /// Whether the scheduler considers the driver's storage capacity.
    pub fn has_storage_capacity(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.storage_capacity)
    }

    /// Whether the driver receives Pod information on mount.
    pub fn wants_pod_info(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.pod_info_on_mount)
    }

    /// Whether volumes are republished periodically, because their content may change.
    pub fn requires_republish(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.requires_republish)
    }

    /// The tokens that it wants.
    pub fn token_requests(&self) -> &[TokenRequest] {
        self.spec.as_ref().map_or(&[], |spec| &spec.token_requests)
    }

    /// Whether it receives tokens as secrets rather than as volume attributes.
    pub fn wants_tokens_as_secrets(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.service_account_token_in_secrets)
    }

    /// Checks that the driver supports the volume's lifecycle mode.
    ///
    /// # Errors
    /// If the mode is unsupported, with upstream's message.
    pub fn supports(&self, volume: &Volume) -> Result<(), String> {
        let mode = volume.mode.as_str();
        let name = &volume.driver;
        let Some(spec) = &self.spec else {
            return match volume.mode {
                LifecycleMode::Persistent => Ok(()),
                LifecycleMode::Ephemeral => Err(format!(
                    "volume mode {mode:?} not supported by driver {name} (no CSIDriver object)"
                )),
            };
        };

        let modes = &spec.volume_lifecycle_modes;
        if modes.iter().any(|supported| supported == mode) {
            return Ok(());
        }

        let modes = modes.iter().map(|mode| format!("{mode:?}")).collect::<Vec<_>>().join(" ");
        Err(format!(
            "volume mode {mode:?} not supported by driver {name} (only supports [{modes}])"
        ))
    }

    /// Whether the files of a volume are given to the Pod's `fsGroup`, by `fsGroupPolicy`.
    pub fn changes_group(&self, volume: &Volume) -> bool {
        let policy = self.spec.as_ref().map_or("", |spec| &spec.fs_group_policy);
        match policy {
            _ if volume.read_only => false,
            "None" => false,
            "File" => true,
            _ => !volume.fs_type.is_empty() && volume.has_one_node(),
        }
    }
}

impl Volume {
    /// Whether only one node at a time may write to it.
    fn has_one_node(&self) -> bool {
        let once = ["ReadWriteOnce", "ReadWriteOncePod"].map(str::to_owned);
        self.access_modes.iter().any(|mode| once.contains(mode))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_json_core::json;

    fn driver(spec: knarr_json_core::Value) -> CsiDriver {
        knarr_json_core::from_value(json!({"spec": spec})).expect("a CSIDriver")
    }

    fn volume(mode: LifecycleMode, fs_type: &str, access: &str) -> Volume {
        let access_modes = [access.to_owned()].into();
        Volume {
            driver: "d".into(),
            mode,
            fs_type: fs_type.into(),
            access_modes,
            ..Volume::default()
        }
    }

    #[test]
    fn driver_without_a_csi_driver_object_is_persistent_only() {
        let none = CsiDriver::default();
        let persistent = LifecycleMode::Persistent;
        let ephemeral = LifecycleMode::Ephemeral;
        assert!(none.requires_attach());
        assert_eq!(none.supports(&volume(persistent, "", "")), Ok(()));
        let refused = "volume mode \"Ephemeral\" not supported by driver d (no CSIDriver object)";
        assert_eq!(none.supports(&volume(ephemeral, "", "")), Err(refused.to_owned()));
        let one = driver(json!({"volumeLifecycleModes": ["Persistent"], "attachRequired": false}));
        assert!(!one.requires_attach());
        let refused =
            "volume mode \"Ephemeral\" not supported by driver d (only supports [\"Persistent\"])";
        assert_eq!(one.supports(&volume(ephemeral, "", "")), Err(refused.to_owned()));
    }

    #[test]
    fn controller_mode_is_selected_by_annotation() {
        let of = |annotations| {
            let driver = json!({"metadata": {"annotations": annotations}});
            knarr_json_core::from_value::<CsiDriver>(driver).expect("a CSIDriver").controller()
        };
        let [central, local] = CONTROLLERS.map(|(key, _)| key);
        assert_eq!(of(json!({})), None);
        let (mode, nodes) = of(json!({local: ""})).expect("said").expect("rightly");
        assert!(mode == ControllerMode::Local && nodes.matches(&json!({})));
        let (mode, nodes) = of(json!({central: "disk=fast"})).expect("said").expect("rightly");
        assert!(mode == ControllerMode::Central && !nodes.matches(&json!({})));
        of(json!({central: "a in"})).expect("said").expect_err("no selector");
        of(json!({central: "", local: ""})).expect("said").expect_err("which one?");
    }

    #[test]
    fn fs_group_is_applied_according_to_fs_group_policy() {
        let mode = LifecycleMode::Persistent;
        for (policy, fs_type, access, changed) in [
            ("ReadWriteOnceWithFSType", "ext4", "ReadWriteOnce", true),
            ("ReadWriteOnceWithFSType", "ext4", "ReadWriteOncePod", true),
            ("ReadWriteOnceWithFSType", "ext4", "ReadWriteMany", false),
            ("ReadWriteOnceWithFSType", "", "ReadWriteOnce", false),
            ("File", "", "ReadWriteMany", true),
            ("None", "ext4", "ReadWriteOnce", false),
        ] {
            let driver = driver(json!({"fsGroupPolicy": policy}));
            let mut volume = volume(mode, fs_type, access);
            assert_eq!(driver.changes_group(&volume), changed, "{policy} {fs_type} {access}");

            volume.read_only = true;
            assert!(!driver.changes_group(&volume), "nobody can change what is only read");
        }
    }
}
