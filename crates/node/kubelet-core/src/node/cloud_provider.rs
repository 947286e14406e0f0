//! The Node fields that the kubelet leaves to an external cloud controller manager.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_json_core::{Value, json};

const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// The annotation that tells the cloud controller manager the value of `--node-ip`.
pub const PROVIDED_NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// A node's cloud provider settings.
#[derive(Clone, Debug, Default)]
pub struct CloudConfig {
    /// `--cloud-provider=external`.
    pub is_external: bool,
    /// The `spec.providerID` of a new Node.
    pub provider_id: Option<String>,
    /// The addresses of `--node-ip`.
    pub node_ips: Vec<String>,
    /// The addresses of `--node-external-ip`.
    pub external_ips: Vec<IpAddr>,
}

impl CloudConfig {
    /// The spec of a new Node.
    #[must_use]
    pub fn node_spec(&self, taints: &[Value]) -> Value {
        let mut taints = taints.to_vec();
        if self.is_external && !taints.iter().any(|taint| taint["key"] == UNINITIALIZED) {
            taints.push(json!({"key": UNINITIALIZED, "value": "true", "effect": "NoSchedule"}));
        }
        let mut spec = json!({});
        if !taints.is_empty() {
            spec["taints"] = taints.into();
        }
        if let Some(id) = &self.provider_id {
            spec["providerID"] = id.as_str().into();
        }
        spec
    }

    /// The value of [`PROVIDED_NODE_IP`]; `None` removes it.
    #[must_use]
    pub fn provided_node_ip(&self) -> Option<String> {
        (self.is_external && !self.node_ips.is_empty()).then(|| self.node_ips.join(","))
    }

    /// The addresses to report for the `live` Node; `None` leaves them as they are.
    #[must_use]
    pub fn addresses(
        &self,
        live: &Value,
        name: &str,
        ips: impl Iterator<Item = String>,
    ) -> Option<Vec<Value>> {
        if self.is_external && !live["status"]["addresses"][0].is_null() {
            return None;
        }

        let mut addresses = Vec::new();
        // With an external cloud provider, only explicitly configured addresses are reported.
        if !self.is_external || !self.node_ips.is_empty() {
            addresses.extend(ips.map(|ip| json!({"type": "InternalIP", "address": ip})));
        }
        for ip in self.external_ips.iter() {
            addresses.push(json!({"type": "ExternalIP", "address": ip.to_string()}));
        }
        addresses.push(json!({"type": "Hostname", "address": name}));
        Some(addresses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_cloud_provider_owns_the_node_addresses() {
        let count = |cloud: &CloudConfig, live: &Value| {
            cloud
                .addresses(live, "a", ["10.0.0.1".into()].into_iter())
                .map(|addresses| addresses.len())
        };
        let initialized = json!({"status": {"addresses": [{"type": "ExternalIP"}]}});
        let mut cloud = CloudConfig::default();
        assert_eq!((count(&cloud, &initialized), cloud.node_spec(&[])), (Some(2), json!({})));

        cloud.is_external = true;
        assert_eq!((count(&cloud, &initialized), count(&cloud, &json!({}))), (None, Some(1)));
        assert_eq!(cloud.provided_node_ip(), None);

        cloud.node_ips.push("10.0.0.1".into());
        assert_eq!(count(&cloud, &json!({})), Some(2));
        assert_eq!(cloud.provided_node_ip().as_deref(), Some("10.0.0.1"));
    }
}
