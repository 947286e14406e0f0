//! The built-in Pod network as a configuration list, to which service meshes append their plugins.
//!
//! Its first plugin, `knarr`, is not a program. The runtime connects the Pod itself, and passes the
//! result to the remaining plugins. A list is recognized by that plugin and not by its file name,
//! because Istio can work on a copy.

use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_json_core::{Value, json};

use crate::call::AttachRequest;
use crate::list::{List, Refused};

/// The name of the built-in network, and its plugin type.
pub const BUILT_IN: &str = "knarr";
/// The published file. Istio and other runtimes take the first file by name, so this one sorts
/// after those of CNI providers (`10-calico`) and before podman's (`87-podman`) and nerdctl's.
pub const BUILT_IN_FILE: &str = "80-knarr.conflist";
/// Its initial content.
pub const BUILT_IN_CONFIG: &str = r#"{
  "cniVersion": "1.0.0",
  "name": "knarr",
  "plugins": [
    {"type": "knarr"}
  ]
}
"#;

/// The plugins of a list, or the configuration itself if it is a single plugin.
fn plugins(config: &Value) -> &[Value] {
    config["plugins"].as_array().map_or(core::slice::from_ref(config), Vec::as_slice)
}

fn has_built_in_plugin(config: &Value) -> bool {
    plugins(config).iter().any(|plugin| plugin["type"] == BUILT_IN)
}

/// Whether a file configures the built-in network.
pub fn is_built_in(content: &[u8]) -> bool {
    serde_json::from_slice(content).is_ok_and(|config| has_built_in_plugin(&config))
}

/// Whether Multus generated a file around the built-in network, which it cannot execute.
pub fn delegates_to_built_in(content: &[u8]) -> bool {
    let delegates = |plugin: &Value| {
        plugin["clusterNetwork"].as_str().is_some_and(|path| path.ends_with(BUILT_IN_FILE))
            || has_built_in_plugin(&plugin["delegates"][0])
    };
    serde_json::from_slice(content).is_ok_and(|config| plugins(&config).iter().any(delegates))
}

impl List {
    /// The plugins that follow the built-in network in one of its files; `None` if none does.
    ///
    /// # Errors
    /// As [`List::decode`]; the built-in plugin is not the first, or has options.
    pub fn decode_chain(file: &str, content: &[u8]) -> Result<Option<Self>, Refused> {
        let mut list = Self::decode(file, content)?;
        let first = list.plugins.remove(0);
        if first.kind != BUILT_IN || list.plugins.iter().any(|plugin| plugin.kind == BUILT_IN) {
            return Err(format!("the plugin {BUILT_IN:?} must be first, and appear once").into());
        }
        let is_option = |key: &&str| !["type", "name", "cniVersion"].contains(key);
        if let Some(key) = first.config.keys().map(|key| key.as_str()).find(is_option) {
            return Err(format!("the plugin {BUILT_IN:?} has no option {key:?}").into());
        }
        list.is_chained = true;
        Ok((!list.plugins.is_empty()).then_some(list))
    }
}

/// A Pod's veth pair on the built-in network.
#[derive(Clone, Debug)]
pub struct BuiltInLink<'a> {
    /// The name of the host end.
    pub host_name: &'a str,
    /// The MAC address of the host end.
    pub host_mac: [u8; 6],
    /// The MAC address of the Pod's end.
    pub pod_mac: [u8; 6],
    /// The Pod's addresses, each with its gateway.
    pub addresses: Vec<(IpAddr, IpAddr)>,
}

impl BuiltInLink<'_> {
    /// The `prevResult` of the first chained plugin. As with `ptp`, the host end comes first.
    pub fn result(&self, version: &str, wanted: &AttachRequest) -> Value {
        let mac = |mac: [u8; 6]| mac.map(|byte| format!("{byte:02x}")).join(":");
        let mut ips = Vec::new();
        let mut routes = Vec::new();

        for (address, gateway) in &self.addresses {
            let (prefix, default_route) =
                if address.is_ipv4() { (32, "0.0.0.0/0") } else { (128, "::/0") };
            let address = format!("{address}/{prefix}");
            let gateway = gateway.to_string();
            ips.push(json!({"address": address, "gateway": gateway, "interface": 1}));
            routes.push(json!({"dst": default_route, "gw": gateway}));
        }

        let interfaces = json!([
            {"name": self.host_name, "mac": mac(self.host_mac)},
            {"name": wanted.interface, "mac": mac(self.pod_mac), "sandbox": wanted.netns},
        ]);
        let result = json!({"interfaces": interfaces, "ips": ips, "routes": routes});
        crate::answer::in_version(version, result)
    }
}
