//! A Node's primary addresses, which `--nodeport-addresses primary` selects.

use alloc::vec::Vec;

use knarr_api_core::ip::{self, Cidr, Family};
use knarr_json_core::Value;

/// The Node's first address of each IP family, preferring internal to external ones.
#[must_use]
pub fn primary_addresses(node: &Value) -> Vec<Cidr> {
    let addresses = node["status"]["addresses"].as_array().map_or(&[][..], Vec::as_slice);
    let of_type = |kind| addresses.iter().filter(move |address| address["type"] == kind);
    let ordered = ["InternalIP", "ExternalIP"].into_iter().flat_map(of_type);
    let ips = ordered.filter_map(|address| ip::parse(address["address"].as_str()?).ok());
    let first = |family: Family| {
        Cidr::new(ips.clone().find(|ip| Family::of(*ip) == family)?, family.bits())
    };
    [Family::V4, Family::V6].into_iter().filter_map(first).collect()
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn primary_addresses_prefer_internal_ips() {
        let addresses = [
            ("Hostname", "node"),
            ("ExternalIP", "192.0.2.1"),
            ("ExternalIP", "2001:db8::1"),
            ("InternalIP", "10.0.0.1"),
            ("InternalIP", "10.0.0.2"),
        ];
        let addresses = addresses.map(|(kind, address)| json!({"type": kind, "address": address}));
        let expected = ["10.0.0.1/32", "2001:db8::1/128"].map(|cidr| cidr.parse().unwrap());
        assert_eq!(primary_addresses(&json!({"status": {"addresses": addresses}})), expected);
        assert_eq!(primary_addresses(&json!({})), []);
    }
}
