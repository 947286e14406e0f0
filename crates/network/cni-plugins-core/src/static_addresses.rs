//! The `static` IPAM plugin: addresses given by the configuration or the caller.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use serde::Deserialize;

use crate::call::{Call, Failure};
use crate::result::{Dns, Ip, Route, Success, nullable};

#[derive(Debug, Deserialize)]
struct Address {
    address: String,
    gateway: Option<IpAddr>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Ipam {
    #[serde(deserialize_with = "nullable")]
    addresses: Vec<Address>,
    #[serde(deserialize_with = "nullable")]
    routes: Vec<Route>,
    #[serde(deserialize_with = "nullable")]
    dns: Dns,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RequestedIps {
    ips: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Args {
    cni: RequestedIps,
}

#[derive(Debug, Deserialize)]
struct Config {
    ipam: Option<Ipam>,
    #[serde(rename = "runtimeConfig", default)]
    runtime: RequestedIps,
    #[serde(default, deserialize_with = "nullable")]
    args: Args,
}

fn ip(what: &str, text: &str, gateway: Option<IpAddr>) -> Result<Ip, Failure> {
    let wrong = |_| format!("{what} in CIDR notation, got: '{text}'");
    Ok(Ip { interface: None, address: text.parse().map_err(wrong)?, gateway })
}

/// The result of a call of `static`.
///
/// # Errors
/// If an address is invalid.
pub fn static_addresses(call: &Call) -> Result<Success, Failure> {
    let config: Config = call.decode()?;
    let ipam = config.ipam.ok_or("IPAM config missing 'ipam' key")?;
    let arguments = call.arguments(&["IP", "GATEWAY"])?;
    let items = |key: &str| {
        let text = arguments.get(key).map_or("", |text| &**text);
        text.split(',').map(str::trim).filter(|item| !item.is_empty())
    };

    // Upstream words the error differently for each source of addresses.
    let mut ips = Vec::new();
    for entry in &ipam.addresses {
        let error_prefix = "the 'address' field is expected to be";
        ips.push(ip(error_prefix, &entry.address, entry.gateway)?);
    }
    for text in items("IP") {
        let error_prefix = "the 'ip' field is expected to be";
        ips.push(ip(error_prefix, text, None)?);
    }

    for text in items("GATEWAY") {
        let gateway = knarr_api_core::ip::parse(text);
        let gateway = gateway.map_err(|_| format!("invalid gateway address: {text}"))?;
        for ip in &mut ips {
            if ip.address.network().contains(gateway) {
                ip.gateway = Some(gateway);
            }
        }
    }

    for overrides in [config.args.cni.ips, config.runtime.ips] {
        if !overrides.is_empty() {
            let error_prefix = "an entry in the 'ips' field is NOT";
            let parsed = overrides.iter().map(|text| ip(error_prefix, text, None));
            ips = parsed.collect::<Result<_, _>>()?;
        }
    }
    Ok(Success { ips, routes: ipam.routes, dns: ipam.dns, ..Success::default() })
}
