//! The `static` IPAM plugin: assigns the addresses given by the configuration or the caller. It
//! keeps no state.

use knarr_cni_plugins_core::{Call, Failure, static_addresses};

use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "static",
    about: "IPAM: assigns static addresses from the configuration",
    add: static_addresses,
    check,
    ..PLAIN
};

fn check(call: &Call) -> Result<(), Failure> {
    let configured = static_addresses(call)?;
    let previous = call.chained()?;
    for ip in &configured.ips {
        let mut same = previous.ips.iter().filter(|other| other.address == ip.address);
        if same.any(|other| ip.gateway.is_some() && ip.gateway != other.gateway) {
            let address = ip.address;
            let name = &call.interface;
            let message = format!("static: Failed to match addr {address} on interface {name}");
            return Err(message.into());
        }
    }
    Ok(())
}
