//! The result of a CNI ADD, encoded for each version of the specification.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_json_core::{Value, json};
use serde::{Deserialize, Serialize};

use crate::IpNet;

/// The result of an ADD.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Success {
    /// Links, of the host and of the container.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub interfaces: Vec<Interface>,
    /// Addresses.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub ips: Vec<Ip>,
    /// Routes of the container.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub routes: Vec<Route>,
    /// DNS settings for the container.
    #[serde(deserialize_with = "nullable")]
    pub dns: Dns,
}

/// Treats `null` as absent, as the reference plugins do.
pub(crate) fn nullable<'de, D, T>(from: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// A link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// Its hardware address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mac: String,
    /// The MTU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The network namespace it is in; empty for the host's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sandbox: String,
    /// The socket of a userspace device.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub socket_path: String,
    /// The PCI device.
    #[serde(rename = "pciID", skip_serializing_if = "String::is_empty")]
    pub pci_id: String,
}

/// An address.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Ip {
    /// The index of its interface.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub interface: Option<usize>,
    /// The address.
    pub address: IpNet,
    /// Its network's gateway.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gateway: Option<IpAddr>,
}

/// A route of the container.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Route {
    /// The destination.
    pub dst: IpNet,
    /// The gateway; defaults to that of the address.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gw: Option<IpAddr>,
    /// The route's MTU.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mtu: Option<u32>,
    /// The TCP maximum segment size to advertise.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub advmss: Option<u32>,
    /// Lower is better.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub priority: Option<u32>,
    /// The routing table.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub table: Option<u32>,
    /// The route's scope.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub scope: Option<u8>,
}

impl Route {
    /// A route with only a destination.
    pub fn to(dst: IpNet) -> Self {
        Self { dst, gw: None, mtu: None, advmss: None, priority: None, table: None, scope: None }
    }
}

/// DNS settings for the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Dns {
    /// The name servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nameservers: Vec<String>,
    /// The local domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// Domains to look in.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    /// Options of the resolver.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

impl Dns {
    /// This configuration, or `other` if this is empty.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        if self == Self::default() { other } else { self }
    }
}

impl Success {
    /// Encodes the result for a CNI version.
    pub fn encode(&self, version: &str) -> Value {
        let mut result = knarr_json_core::to_value(self).expect("keys are strings");
        result["cniVersion"] = version.into();

        if version.starts_with("0.") {
            for ip in result["ips"].as_array_mut().into_iter().flatten() {
                let is_ipv6 = ip["address"].as_str().is_some_and(|address| address.contains(':'));
                ip["version"] = json!(if is_ipv6 { "6" } else { "4" });
            }
            // Indexing inserted a null `ips`.
            if result["ips"].is_null()
                && let Some(fields) = result.as_object_mut()
            {
                fields.remove("ips");
            }
        }

        if version >= "1.1.0"
            && self.dns == Dns::default()
            && let Some(fields) = result.as_object_mut()
        {
            fields.remove("dns");
        }
        result
    }

    /// The link of a name in a namespace.
    pub fn interface(&self, name: &str, sandbox: &str) -> Option<&Interface> {
        self.interfaces.iter().find(|link| link.name == name && link.sandbox == sandbox)
    }
}
