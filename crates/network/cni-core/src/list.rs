//! Parses network configuration lists.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Map, Value};
use serde::{Deserialize, Serialize};

/// The supported CNI versions, oldest first.
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// Why a network configuration is unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refused(String);

impl From<String> for Refused {
    fn from(why: String) -> Self {
        Self(why)
    }
}

fn refuse<T>(why: impl Into<String>) -> Result<T, Refused> {
    Err(Refused(why.into()))
}

/// A network: plugins that are called one after the other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct List {
    /// The network's name.
    pub name: String,
    /// The CNI version used with its plugins.
    pub version: String,
    /// At least one.
    pub plugins: Vec<Plugin>,
    /// Whether it sets `disableGC: false` explicitly. By default GC is off, because it would free
    /// other runtimes' attachments.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub wants_gc: bool,
    /// Whether the plugins follow the built-in network, instead of connecting the Pod themselves.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_chained: bool,
}

/// One plugin of a network.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plugin {
    /// The program's name.
    pub kind: String,
    /// The complete configuration.
    pub config: Map,
}

impl Plugin {
    fn new(config: Map) -> Result<Self, Refused> {
        let kind = text(&config, "type").unwrap_or_default();
        if kind.is_empty() {
            return refuse("a plugin has no type");
        }
        if kind.contains('/') || kind == "." || kind == ".." {
            return refuse(format!("invalid plugin name: {kind}"));
        }
        Ok(Self { kind: kind.to_owned(), config })
    }

    /// Whether the plugin declares a capability.
    pub(crate) fn is_capable(&self, capability: &str) -> bool {
        let capabilities = self.config.get("capabilities");
        capabilities.and_then(|capabilities| capabilities.get(capability)).and_then(Value::as_bool)
            == Some(true)
    }

    /// The executables that it needs: its own and its IPAM plugin.
    pub fn programs(&self) -> impl Iterator<Item = &str> {
        let ipam = self.config.get("ipam").and_then(|ipam| ipam.get("type"));
        let ipam = ipam.and_then(Value::as_str).filter(|kind| !kind.is_empty());
        [&*self.kind].into_iter().chain(ipam)
    }

    /// Describes the plugin for error messages.
    pub fn description(&self) -> String {
        match text(&self.config, "name") {
            Some(name) if !name.is_empty() => format!("type={:?} name={name:?}", self.kind),
            _ => format!("type={:?}", self.kind),
        }
    }
}

impl List {
    /// Reads a file: a list of plugins (`*.conflist`), or one plugin.
    ///
    /// # Errors
    /// If it is not JSON, is incomplete, or needs an unsupported version.
    pub fn decode(file: &str, content: &[u8]) -> Result<Self, Refused> {
        let config: Map = serde_json::from_slice(content)
            .map_err(|error| Refused(format!("error parsing configuration: {error}")))?;
        let name = text(&config, "name").unwrap_or_default();
        if !is_name(name) {
            return refuse(format!("invalid network name {name:?}"));
        }

        let name = name.to_owned();
        let version = version(&config)?;
        let wants_gc = config.get("disableGC").is_some_and(|it| it == false || it == "false");
        let plugins = match file.ends_with(".conflist") {
            false => Vec::from([Plugin::new(config)?]),
            true => plugins(&config)?,
        };
        Ok(Self { name, version, plugins, wants_gc, is_chained: false })
    }

    /// Whether DEL gets `prevResult`.
    pub(crate) fn undoes_with_result(&self) -> bool {
        !self.version.starts_with("0.3.")
    }
}

fn plugins(config: &Map) -> Result<Vec<Plugin>, Refused> {
    let Some(plugins) = config.get("plugins").and_then(Value::as_array) else {
        return refuse("no 'plugins' key");
    };
    if plugins.is_empty() {
        return refuse("no plugins in list");
    }
    let plugin = |plugin: &Value| match plugin {
        Value::Object(config) => Plugin::new(config.clone()),
        _ => refuse("a plugin's configuration is not a JSON object"),
    };
    plugins.iter().map(plugin).collect()
}

/// The newest supported version among those that a configuration lists.
fn version(config: &Map) -> Result<String, Refused> {
    let offered = config.get("cniVersions").and_then(Value::as_array).into_iter().flatten();
    let offered: Vec<&str> =
        offered.chain(config.get("cniVersion")).filter_map(Value::as_str).collect();
    if let Some(version) = VERSIONS.iter().rev().find(|version| offered.contains(version)) {
        return Ok((*version).to_string());
    }
    let spoken = VERSIONS.join(", ");
    match offered.last() {
        None => refuse(format!("no cniVersion; supported versions: {spoken}")),
        Some(other) => refuse(format!("cniVersion {other:?} is not one of {spoken}")),
    }
}

/// `[a-zA-Z0-9][a-zA-Z0-9_.-]*`
fn is_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

pub(crate) fn text<'a>(config: &'a Map, key: &str) -> Option<&'a str> {
    config.get(key).and_then(Value::as_str)
}
