//! The metric `kubernetes_feature_enabled`.

use alloc::string::String;

use knarr_api_core::{FeatureGate, Features};

use crate::{Page, component};

/// A sample for each gate that the Kubernetes version has.
#[must_use]
pub fn feature_gates_page(features: Features) -> String {
    let mut page = Page::default();
    for gate in FeatureGate::all(features.version()).filter(|gate| gate.default.is_some()) {
        let stage = if gate.stage == "GA" { String::new() } else { gate.stage.to_uppercase() };
        let is_enabled = u8::from(gate.is_enabled(features));
        page.sample(component::kubernetes_feature_enabled, &[gate.name, &stage], is_enabled);
    }
    page.into_text()
}

#[cfg(test)]
mod tests {
    use knarr_api_core::{Feature, KubernetesVersion};

    use super::*;

    #[test]
    fn samples_have_upstreams_stages_and_the_state_in_this_process() {
        let page = feature_gates_page(Features::default().with(Feature::HpaScaleToZero, true));
        for sample in [
            r#"{name="HPAScaleToZero",stage="ALPHA"} 1"#,
            r#"{name="ContainerStopSignals",stage="ALPHA"} 0"#,
            r#"{name="APIServerIdentity",stage="BETA"} 1"#,
            r#"{name="NodeSwap",stage=""} 1"#,
        ] {
            assert!(page.contains(sample), "{sample}\n{page}");
        }
        assert!(!page.contains("HPAGeneration"), "{page}");
    }

    #[test]
    fn samples_are_those_of_the_served_version() {
        let page = feature_gates_page(Features::of(KubernetesVersion::V1_37));
        for sample in [
            r#"{name="HPAScaleToZero",stage="BETA"} 1"#,
            r#"{name="HPAGeneration",stage="BETA"} 1"#,
            r#"{name="ClusterTrustBundle",stage=""} 1"#,
            r#"{name="MemoryQoS",stage="BETA"} 0"#,
        ] {
            assert!(page.contains(sample), "{sample}\n{page}");
        }
        assert!(!page.contains("SidecarContainers"), "{page}");
    }
}
