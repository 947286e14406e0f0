//! Configuration of the plugins that create a container's interface.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use serde::Deserialize;

use crate::IpNet;
use crate::call::{Call, Failure};
use crate::result::{Dns, Route, Success, nullable};

const MAX_VLAN: u16 = 4094;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Mac {
    mac: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Args {
    cni: Mac,
}

/// The settings common to all interface plugins.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LinkConfig {
    /// DNS settings that override the IPAM plugin's.
    #[serde(deserialize_with = "nullable")]
    pub dns: Dns,
    /// The MTU; 0 uses the kernel's default.
    pub mtu: u32,
    /// Masquerades traffic that leaves the container's network.
    pub ip_masq: bool,
    ip_masq_backend: Option<String>,
    #[serde(deserialize_with = "nullable")]
    runtime_config: Mac,
    #[serde(deserialize_with = "nullable")]
    args: Args,
}

impl LinkConfig {
    /// The requested MAC address. The runtime's configuration takes precedence.
    fn mac(&self, call: &Call) -> Result<String, Failure> {
        let argument = call.arguments(&["MAC"])?.remove("MAC").unwrap_or_default();
        let known = [&self.runtime_config.mac, &self.args.cni.mac, &argument];
        Ok(known.into_iter().find(|mac| !mac.is_empty()).cloned().unwrap_or_default())
    }

    fn validate(&self) -> Result<(), Failure> {
        match self.ip_masq_backend.as_deref() {
            None | Some("iptables") => Ok(()),
            Some(_) => unsupported("ipMasqBackend other than \"iptables\""),
        }
    }
}

fn unsupported<T>(what: &str) -> Result<T, Failure> {
    let why = alloc::format!("not supported: {what}");
    Err(Failure::new(Failure::UNSUPPORTED, why))
}

/// `ptp`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct PtpConfig {
    /// The settings common to all interface plugins.
    #[serde(flatten)]
    pub link: LinkConfig,
}

impl PtpConfig {
    /// Reads a call.
    ///
    /// # Errors
    /// It is malformed.
    pub fn read(call: &Call) -> Result<Self, Failure> {
        let config: Self = call.decode()?;
        config.link.validate()?;
        Ok(config)
    }
}

/// `bridge`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BridgeConfig {
    /// The settings common to all interface plugins.
    #[serde(flatten)]
    pub link: LinkConfig,
    /// The bridge's name.
    pub bridge: String,
    /// The bridge has the gateway's address.
    pub is_gateway: bool,
    /// The bridge is also the container's default gateway.
    pub is_default_gateway: bool,
    /// Other addresses on the bridge are removed.
    pub force_address: bool,
    /// Enables hairpin mode: a packet may leave by the bridge port that it arrived on.
    pub hairpin_mode: bool,
    /// Puts the bridge in promiscuous mode.
    pub promisc_mode: bool,
    /// Containers do not reach each other.
    pub port_isolation: bool,
    /// Enables IPv6 duplicate address detection.
    #[serde(rename = "enabledad")]
    pub enable_dad: bool,
    /// The container's link stays down.
    pub disable_container_interface: bool,
    /// The VLAN that the container is in; 0 for none.
    pub vlan: u16,
    vlan_trunk: Option<Vec<TrunkItem>>,
    /// The port keeps the bridge's default VLAN.
    pub preserve_default_vlan: bool,
    /// Drops frames whose source is not the container's MAC address.
    #[serde(rename = "macspoofchk")]
    pub mac_spoof_check: bool,
    /// VLANs that the container sees with their tags.
    #[serde(skip)]
    pub trunk: BTreeSet<u16>,
    /// The link's hardware address; empty for the kernel's choice.
    #[serde(skip)]
    pub mac: String,
}

/// A trunk entry: a range of VLANs, a single one, or both.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TrunkItem {
    #[serde(rename = "minID")]
    min: Option<i64>,
    #[serde(rename = "maxID")]
    max: Option<i64>,
    id: Option<i64>,
}

impl TrunkItem {
    fn vlans(&self) -> Result<impl Iterator<Item = u16>, Failure> {
        let parse_id = |id: i64, name: &str| {
            let id = u16::try_from(id).ok().filter(|id| (1..=MAX_VLAN).contains(id));
            id.ok_or_else(|| Failure::from(alloc::format!("incorrect trunk {name} parameter")))
        };
        let missing = |name: &str| {
            let reason = "minID and maxID should be configured simultaneously";
            Err(Failure::from(alloc::format!("{reason}, {name} is missing")))
        };

        let range = match (self.min, self.max) {
            (None, None) => None,
            (None, Some(_)) => return missing("minID"),
            (Some(_), None) => return missing("maxID"),
            (Some(min), Some(max)) => Some(parse_id(min, "minID")?..=parse_id(max, "maxID")?),
        };
        if range.as_ref().is_some_and(|range| range.is_empty()) {
            return Err("minID is greater than maxID in trunk parameter".into());
        }

        let single = self.id.map(|id| parse_id(id, "id")).transpose()?;
        Ok(range.into_iter().flatten().chain(single))
    }
}

/// A VLAN of a bridge's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortVlan {
    /// The VLAN of untagged frames.
    Native(u16),
    /// A tagged VLAN.
    Tagged(u16),
}

impl BridgeConfig {
    /// Reads a call.
    ///
    /// # Errors
    /// If the configuration is contradictory or unsupported.
    pub fn read(call: &Call) -> Result<Self, Failure> {
        let mut config: Self = call.decode()?;
        config.link.validate()?;
        config.mac = config.link.mac(call)?;
        if config.bridge.is_empty() {
            config.bridge = "cni0".into();
        }
        config.is_gateway |= config.is_default_gateway;

        if config.hairpin_mode && config.promisc_mode {
            let message = "cannot set hairpin mode and promiscuous mode at the same time";
            return Err(message.into());
        }
        if config.vlan > MAX_VLAN {
            let id = config.vlan;
            let message = alloc::format!("invalid VLAN ID {id} (must be between 0 and {MAX_VLAN})");
            return Err(message.into());
        }

        for item in config.vlan_trunk.iter().flatten() {
            config.trunk.extend(item.vlans()?);
        }
        Ok(config)
    }

    /// Whether the bridge needs VLAN filtering.
    pub fn filters_vlans(&self) -> bool {
        self.vlan != 0 || self.vlan_trunk.is_some()
    }

    /// The VLANs of the container's port, in the order in which they are added. A trunk without a
    /// native VLAN uses the first.
    pub fn vlans(&self) -> Vec<PortVlan> {
        let trunk = self.trunk.iter().map(|id| PortVlan::Tagged(*id));
        let native = (self.vlan != 0).then_some(PortVlan::Native(self.vlan));
        let first = self.vlan == 0 && !self.trunk.is_empty();
        native.into_iter().chain(trunk).chain(first.then_some(PortVlan::Native(1))).collect()
    }
}

/// `macvlan`, `ipvlan` and `vlan`: a subinterface of another link.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UpperConfig {
    /// The settings common to all interface plugins.
    #[serde(flatten)]
    pub link: LinkConfig,
    /// The parent link; defaults to that of the default route.
    pub master: String,
    /// The `macvlan` or `ipvlan` mode.
    pub mode: String,
    /// The parent link is in the container's network namespace.
    pub link_in_container: bool,
    /// The broadcast queue length of `macvlan`.
    #[serde(rename = "bcqueuelen")]
    pub broadcast_queue: u32,
    /// The number of a `vlan`.
    pub vlan_id: u16,
    /// The link's hardware address; empty for the kernel's choice.
    pub mac: String,
}

impl UpperConfig {
    /// Reads a call.
    ///
    /// # Errors
    /// It is malformed.
    pub fn read(call: &Call) -> Result<Self, Failure> {
        let mut config: Self = call.decode()?;
        let wanted = config.link.mac(call)?;
        if !wanted.is_empty() {
            config.mac = wanted;
        }
        if config.vlan_id > MAX_VLAN {
            let id = config.vlan_id;
            let why = alloc::format!("invalid VLAN ID {id} (must be between 0 and 4095 inclusive)");
            return Err(why.into());
        }
        Ok(config)
    }
}

/// `host-device`: a link of the host's own that moves into the container.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceConfig {
    /// The settings common to all interface plugins.
    #[serde(flatten)]
    pub link: LinkConfig,
    /// By its name.
    pub device: String,
    /// Selects the device by MAC address.
    pub hwaddr: String,
    /// Selects the device by its directory under `/sys/devices`.
    #[serde(rename = "kernelpath")]
    pub kernel_path: String,
    /// Selects the device by PCI address.
    #[serde(rename = "pciBusID")]
    pub pci: String,
}

impl DeviceConfig {
    /// Reads a call.
    ///
    /// # Errors
    /// It names no device, or one whose name is a path.
    pub fn read(call: &Call) -> Result<Self, Failure> {
        let mut config: Self = call.decode()?;
        let id = call.config.get("runtimeConfig").and_then(|runtime| runtime.get("deviceID"));
        if let Some(id) = id.and_then(knarr_json_core::Value::as_str).filter(|id| !id.is_empty()) {
            config.pci = id.into();
        }

        let identifiers = [&config.device, &config.hwaddr, &config.kernel_path, &config.pci];
        if identifiers.iter().all(|text| text.is_empty()) {
            let message = r#"specify either "device", "hwaddr", "kernelpath" or "pciBusID""#;
            return Err(message.into());
        }

        let path = &config.kernel_path;
        let has_parent_dir = path.split('/').any(|part| part == "..");
        if !path.is_empty() && (has_parent_dir || !path.starts_with("/sys/devices/")) {
            let message = "must be absolute and begin with /sys/devices/";
            return Err(alloc::format!("kernel device path {path:?} {message}").into());
        }
        if config.pci.contains('/') || config.pci.starts_with('.') {
            return Err(alloc::format!("no net directory under pci device {}", config.pci).into());
        }
        Ok(config)
    }
}

/// `vrf`: a routing domain of some links of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct VrfConfig {
    /// Its link.
    #[serde(rename = "vrfname")]
    pub name: String,
    /// Its routing table; a free one when 0.
    pub table: u32,
}

/// `sbr`: packets leave by the link that has their source address.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SourceRoutingConfig {
    /// An externally managed routing table.
    pub table: Option<u32>,
    /// Overrides the addresses' gateways; one per family.
    #[serde(deserialize_with = "nullable")]
    pub gateways: Vec<core::net::IpAddr>,
    /// The main table keeps the routes to the link's own networks.
    pub add_source_hints: bool,
}

/// Completes an IPAM result for a bridge with interfaces, gateways and default routes. Returns the
/// addresses that the bridge needs.
pub fn default_gateways(result: &mut Success, config: &BridgeConfig) -> Vec<IpNet> {
    let mut gateways = Vec::new();
    let mut routed_families = Vec::new();

    for ip in &mut result.ips {
        // The container's interface comes after the bridge and the host end of the veth pair.
        ip.interface = Some(2);
        if !config.is_gateway {
            continue;
        }

        let gateway = *ip.gateway.get_or_insert(ip.address.first());
        gateways.push(IpNet { address: gateway, prefix: ip.address.prefix });

        let family = Family::of(ip.address.address);
        let dst = IpNet::everything(family);
        let is_default = |route: &Route| route.dst == dst && route.gw.is_some();
        if config.is_default_gateway && !routed_families.contains(&family) {
            routed_families.push(family);
            if !result.routes.iter().any(is_default) {
                let plain = Route::to(dst);
                result.routes.push(Route { gw: Some(gateway), ..plain });
            }
        }
    }
    gateways
}
