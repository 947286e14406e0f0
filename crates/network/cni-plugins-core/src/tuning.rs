//! The `tuning` plugin: sysctls and interface attributes of a container.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};

use serde::{Deserialize, Serialize};

use crate::call::{Call, Failure};
use crate::result::nullable;

/// A link's attributes, either desired or saved. The backup file has the same fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LinkSettings {
    /// The hardware address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Promiscuous mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promisc: Option<bool>,
    /// The MTU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// All-multicast mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allmulti: Option<bool>,
    /// The transmit queue length.
    #[serde(rename = "txQLen", skip_serializing_if = "Option::is_none")]
    pub queue: Option<u32>,
}

impl LinkSettings {
    fn overridden_by(self, over: Self) -> Self {
        let over = over.plain();
        Self {
            mac: over.mac.or(self.mac),
            promisc: over.promisc.or(self.promisc),
            mtu: over.mtu.or(self.mtu),
            allmulti: over.allmulti.or(self.allmulti),
            queue: over.queue.or(self.queue),
        }
    }

    /// Drops empty and zero values.
    fn plain(mut self) -> Self {
        self.mac = self.mac.filter(|mac| !mac.is_empty());
        self.mtu = self.mtu.filter(|mtu| *mtu != 0);
        self
    }
}

/// The configuration of a `tuning` call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tuning {
    /// The directory for the link's previous attributes; empty for upstream's default.
    pub data_dir: String,
    /// Kernel settings by name.
    pub sysctl: BTreeMap<String, String>,
    /// The link.
    pub wanted: LinkSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Settings {
    #[serde(deserialize_with = "nullable")]
    sysctl: BTreeMap<String, String>,
    #[serde(flatten)]
    wanted: LinkSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Args {
    cni: Settings,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    #[serde(default)]
    data_dir: String,
    #[serde(flatten)]
    configured: Settings,
    #[serde(default)]
    runtime_config: LinkSettings,
    #[serde(default, deserialize_with = "nullable")]
    args: Args,
}

impl Tuning {
    /// Parses a call. The caller's arguments override the configuration.
    ///
    /// # Errors
    /// It is malformed.
    pub fn read(call: &Call) -> Result<Self, Failure> {
        let config: Config = call.decode()?;
        let argument = LinkSettings {
            mac: call.arguments(&["MAC"])?.remove("MAC"),
            ..LinkSettings::default()
        };
        let runtime = LinkSettings { mac: config.runtime_config.mac, ..LinkSettings::default() };
        let configured = config.configured;
        let args = config.args.cni;

        let mut wanted = configured
            .wanted
            .plain()
            .overridden_by(argument)
            .overridden_by(runtime)
            .overridden_by(args.wanted);
        // `promisc: false` means unchanged.
        wanted.promisc = wanted.promisc.filter(|on| *on);

        let sysctl = configured.sysctl.into_iter().chain(args.sysctl).collect();
        Ok(Self { data_dir: config.data_dir, sysctl, wanted })
    }
}

/// The file of a network sysctl; `IFNAME` is replaced by the interface name.
///
/// # Errors
/// The name is not that of a network sysctl.
pub fn sysctl_path(key: &str, interface: &str) -> Result<String, Failure> {
    let path = key.replace('.', "/").replacen("IFNAME", interface, 1);
    let plain = path.split('/').all(|part| !matches!(part, "" | "." | ".."));
    match plain && path.starts_with("net/") {
        true => Ok(format!("/proc/sys/{path}")),
        false => Err(format!("invalid net sysctl key: {key:?}").into()),
    }
}

/// Whether a sysctl matches an allow list of regular expressions, one per line.
///
/// # Errors
/// If a line is not a valid regular expression.
pub fn is_allowed(list: &str, key: &str) -> Result<bool, Failure> {
    for line in list.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let expression = regex::Regex::new(line).map_err(|error| error.to_string())?;
        if expression.is_match(key) {
            return Ok(true);
        }
    }
    Ok(false)
}
