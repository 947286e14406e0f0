//! The `dhcp` plugin's configuration: the options to send and to request.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::Deserialize;

use crate::call::{Call, Failure, parse};
use crate::result::nullable;

/// The options that the reference plugin accepts by name. Others are given by number.
const NAMES: [(&str, u8); 6] = [
    ("subnet-mask", 1),
    ("routers", 3),
    ("host-name", 12),
    ("vendor-class-identifier", 60),
    ("dhcp-client-identifier", 61),
    ("user-class", 77),
];
/// The options requested unless `skipDefault` is set: subnet mask and router.
const WANTED: [u8; 2] = [1, 3];
/// The longest value of an option.
const MAX_VALUE: usize = 255;

/// The `ipam` section of a network with `dhcp`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Raw {
    #[serde(rename = "daemonSocketPath")]
    socket: String,
    #[serde(deserialize_with = "nullable")]
    provide: Vec<RawProvide>,
    #[serde(deserialize_with = "nullable")]
    request: Vec<RawRequest>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RawProvide {
    option: String,
    value: String,
    #[serde(rename = "fromArg")]
    from_arg: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RawRequest {
    #[serde(rename = "skipDefault")]
    skip_default: bool,
    option: String,
}

/// The DHCP options to send and to request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DhcpConfig {
    /// The socket of the lease daemon; empty for the default.
    pub socket: String,
    /// The options sent to the server.
    pub(super) provide: Vec<(u8, Vec<u8>)>,
    /// The options requested from it.
    pub(super) request: Vec<u8>,
}

impl DhcpConfig {
    /// Reads a call.
    ///
    /// # Errors
    /// If an option is unknown or a value is too long.
    pub fn read(call: &Call) -> Result<Self, Failure> {
        let ipam = call.config.get("ipam").cloned().unwrap_or_default();
        let raw: Raw = parse(ipam).map_err(|error| format!("error parsing netconf: {error}"))?;
        let mut config = Self { socket: raw.socket, ..Self::default() };

        let pairs = call.args.split(';').filter_map(|pair| pair.split_once('='));
        for RawProvide { option, value, from_arg } in raw.provide {
            let number = number(&option)?;
            let argument = pairs.clone().find(|(key, _)| *key == from_arg);
            let value = argument.map_or(&*value, |(_, value)| value);
            if value.len() > MAX_VALUE {
                return Err(format!("value too long for option {option:?}").into());
            }
            if !value.is_empty() {
                config.provide.push((number, value.into()));
            }
        }

        let skips_default = raw.request.iter().any(|request| request.skip_default);
        if !skips_default {
            config.request.extend(WANTED);
        }
        for request in &raw.request {
            config.request.push(number(&request.option)?);
        }
        config.request.sort_unstable();
        config.request.dedup();
        Ok(config)
    }
}

fn number(option: &str) -> Result<u8, Failure> {
    let named = NAMES.iter().find(|(name, _)| *name == option).map(|(_, number)| *number);
    let number = named.or_else(|| option.parse().ok()).filter(|number| (1..255).contains(number));
    number.ok_or_else(|| format!("Can not parse option {option:?}").into())
}

/// The DHCP client id of a container's interface. It matches the reference plugin's, so that leases
/// survive a migration.
pub fn client_id(call: &Call) -> String {
    let mut id = format!("{}/{}/{}", call.container, call.network, call.interface);
    while id.len() >= MAX_VALUE {
        id.pop();
    }
    id
}
