//! Warns when NVIDIA's device plugin allocates GPUs in a way that requires the NVIDIA container
//! runtime.
//!
//! With the strategies `envvar` and `volume-mounts`, or a CDI annotation prefix of its own, the
//! container would start without the GPU and without an error.

use alloc::format;

use knarr_oci_core::cdi::ANNOTATION_PREFIX;
use knarr_oci_core::cri::EMBEDDED_RUNTIME;

use crate::pod::PodEvent;
use crate::resource_managers::devices::DeviceOptions;

/// The warning for a container that gets `devices` from plugins, under the runtime of this name.
#[must_use]
pub fn warning(runtime: &str, container: &str, devices: &DeviceOptions) -> Option<PodEvent> {
    let keys = || devices.annotations.keys();
    let has_cdi = devices.cdi_devices.iter().any(|name| name.contains("nvidia.com/"))
        || keys().any(|key| key.starts_with(ANNOTATION_PREFIX) && key.contains("/nvidia-"));
    let visible = devices.envs.get("NVIDIA_VISIBLE_DEVICES");
    let has_gpus = visible.is_some_and(|list| !["", "none", "void"].contains(&list.as_str()))
        || keys().any(|key| key.contains("/nvidia-device-plugin_"));
    (runtime == EMBEDDED_RUNTIME && has_gpus && !has_cdi).then(|| PodEvent {
        warning: true,
        container: Some(container.into()),
        reason: "UnsupportedDeviceListStrategy".into(),
        message: format!(
            "Container {container} gets no GPU: the device plugin's answer needs \
             nvidia-container-runtime. Run the plugin with DEVICE_LIST_STRATEGY=cdi-cri."
        ),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_device_list_strategies_without_cdi_cause_a_warning() {
        let envs = json!({"NVIDIA_VISIBLE_DEVICES": "GPU-1"});
        let gpu = "k8s.device-plugin.nvidia.com/gpu=GPU-1";
        for (answer, is_warned) in [
            (json!({}), false),
            (json!({"envs": envs}), true),
            (json!({"envs": {"NVIDIA_VISIBLE_DEVICES": "void"}}), false),
            (json!({"envs": envs, "cdi_devices": [gpu]}), false),
            (json!({"envs": envs, "cdi_devices": ["example.com/nic=0"]}), true),
            (json!({"annotations": {"cdi.k8s.io/nvidia-device-plugin_1": gpu}}), false),
            (json!({"annotations": {"nvidia.cdi.k8s.io/nvidia-device-plugin_1": gpu}}), true),
        ] {
            let devices = serde_json::from_value(answer.clone()).expect("an answer");
            assert_eq!(warning(EMBEDDED_RUNTIME, "c", &devices).is_some(), is_warned, "{answer}");
            assert!(warning("containerd", "c", &devices).is_none());
        }
    }
}
