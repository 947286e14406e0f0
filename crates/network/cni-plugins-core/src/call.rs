//! A plugin invocation: environment variables, configuration on standard input, and errors.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Map, Value, json};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::result::Success;

/// Versions of the specification, oldest first.
pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
const NEWEST: &str = "1.1.0";

/// A CNI error result.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, thiserror::Error)]
#[error("{msg}{}{details}", if self.details.is_empty() { "" } else { "; " })]
pub struct Failure {
    /// The CNI error code; 999 is for plugin-specific errors.
    pub code: u32,
    /// The error message.
    pub msg: String,
    /// Additional details.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub details: String,
}

impl Failure {
    /// "Incompatible CNI version".
    pub const VERSION: u32 = 1;
    /// "Unsupported field in network configuration".
    pub const UNSUPPORTED: u32 = 2;
    const ENVIRONMENT: u32 = 4;
    /// "I/O failure".
    pub const IO: u32 = 5;
    const DECODING: u32 = 6;
    const CONFIG: u32 = 7;
    /// "Invalid network namespace".
    pub const NETNS: u32 = 8;
    const INTERNAL: u32 = 999;

    /// A failure with one of the specification's numbers.
    pub fn new(code: u32, msg: impl Into<String>) -> Self {
        Self { code, msg: msg.into(), details: String::new() }
    }
}

impl<T: Into<String>> From<T> for Failure {
    fn from(why: T) -> Self {
        Self::new(Self::INTERNAL, why)
    }
}

/// A CNI command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum Command {
    /// Attaches a container.
    Add,
    /// Detaches a container.
    Del,
    /// Verifies the attachment.
    Check,
    /// Releases the resources of attachments that no longer exist.
    Gc,
    /// Reports whether ADD would succeed.
    Status,
    /// Reports the supported versions.
    Version,
}

impl Command {
    const ALL: [(&'static str, Self); 6] = [
        ("ADD", Self::Add),
        ("DEL", Self::Del),
        ("CHECK", Self::Check),
        ("GC", Self::Gc),
        ("STATUS", Self::Status),
        ("VERSION", Self::Version),
    ];

    /// As `CNI_COMMAND` has it.
    pub fn word(self) -> &'static str {
        Self::ALL.iter().find(|(_, command)| *command == self).map_or("", |(word, _)| word)
    }

    /// The specification version that introduced it.
    fn since(self) -> &'static str {
        match self {
            Self::Check => "0.4.0",
            Self::Gc | Self::Status => "1.1.0",
            _ => VERSIONS[0],
        }
    }

    /// The environment variables that it requires.
    fn needs(self) -> &'static [&'static str] {
        match self {
            Self::Add | Self::Check => &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_PATH"],
            Self::Del => &["CNI_CONTAINERID", "CNI_IFNAME", "CNI_PATH"],
            Self::Gc | Self::Status => &["CNI_PATH"],
            Self::Version => &[],
        }
    }
}

/// A call of a plugin.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub struct Call {
    /// `CNI_COMMAND`.
    pub command: Command,
    /// `CNI_CONTAINERID`.
    pub container: String,
    /// `CNI_NETNS`, a path; empty where the namespace is gone.
    pub netns: String,
    /// `CNI_IFNAME`: the interface name in the container.
    pub interface: String,
    /// `CNI_ARGS`.
    pub args: String,
    /// `CNI_PATH`: where other plugins are.
    pub path: String,
    /// The network's name.
    pub network: String,
    /// The caller's CNI version.
    pub version: String,
    /// The complete configuration.
    pub config: Map,
}

/// An attachment that is still in use, as passed to GC.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Valid {
    /// The container.
    #[serde(rename = "containerID")]
    pub container: String,
    /// Its link.
    #[serde(rename = "ifname")]
    pub interface: String,
}

impl Call {
    /// Parses an invocation. `variable` looks up the environment and returns "" if unset.
    ///
    /// # Errors
    /// If a required input is missing or malformed, or the caller's version is older than `since`.
    pub fn read(
        variable: impl Fn(&str) -> String,
        stdin: &[u8],
        since: &str,
    ) -> Result<Self, Failure> {
        let command = read_command(&variable)?;
        let mut call = Self {
            command,
            container: variable("CNI_CONTAINERID"),
            netns: variable("CNI_NETNS"),
            interface: variable("CNI_IFNAME"),
            args: variable("CNI_ARGS"),
            path: variable("CNI_PATH"),
            network: String::new(),
            version: String::new(),
            config: Map::new(),
        };

        if command.needs().contains(&"CNI_CONTAINERID") {
            call.validate_names()?;
        }
        if command != Command::Version {
            call.read_config(stdin, since)?;
        }
        Ok(call)
    }

    fn validate_names(&self) -> Result<(), Failure> {
        let invalid = |msg: &str, details: &str| {
            Err(Failure { details: details.into(), ..Failure::new(Failure::ENVIRONMENT, msg) })
        };
        if !is_name(&self.container) {
            return invalid("invalid characters in containerID", &self.container);
        }

        let name = &*self.interface;
        if name.len() > 15 {
            let details = "interface name should be less than 16 characters";
            return invalid("interface name is too long", details);
        }
        if name == "." || name == ".." {
            return invalid("interface name is . or ..", "");
        }
        if name.contains(|c: char| c == '/' || c == ':' || c.is_whitespace()) {
            return invalid("interface name contains / or : or whitespace characters", "");
        }
        Ok(())
    }

    fn read_config(&mut self, stdin: &[u8], since: &str) -> Result<(), Failure> {
        let config: Map = serde_json::from_slice(stdin).map_err(|error| {
            let message = format!("error unmarshall network config: {error}");
            Failure::new(Failure::DECODING, message)
        })?;

        let text = |key: &str| config.get(key).and_then(Value::as_str).unwrap_or_default();
        let network = text("name").to_owned();
        let version = text("cniVersion").to_owned();
        if network.is_empty() {
            return Err(Failure::new(Failure::CONFIG, "missing network name"));
        }
        if !is_name(&network) {
            let failure = Failure::new(Failure::CONFIG, "invalid characters found in network name");
            return Err(Failure { details: network, ..failure });
        }

        // An empty version means the first one.
        let version = if version.is_empty() { "0.1.0".to_owned() } else { version };
        let supported_versions = supported(since);
        // Allow DEL after an ADD was refused for its version, so that the earlier plugins of the
        // chain are still undone.
        if self.command != Command::Del && !supported_versions.contains(&&*version) {
            let failure = Failure::new(Failure::VERSION, "incompatible CNI versions");
            // Go prints a list without commas.
            let details = format!("config is {version:?}, plugin supports {supported_versions:?}");
            return Err(Failure { details: details.replace(", \"", " \""), ..failure });
        }

        // These versions compare correctly as strings.
        if *version < *self.command.since() {
            let message = format!("config version does not allow {}", self.command.word());
            return Err(Failure::new(Failure::VERSION, message));
        }

        (self.network, self.version, self.config) = (network, version, config);
        Ok(())
    }

    /// Deserializes the configuration into a plugin's own type.
    ///
    /// # Errors
    /// The configuration does not match the type.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        parse(Value::Object(self.config.clone())).map_err(|why| {
            let why = format!("failed to load netconf: {why}");
            Failure::from(why)
        })
    }

    /// The previous plugins' result (`prevResult`).
    ///
    /// # Errors
    /// It cannot be read.
    pub fn previous(&self) -> Result<Option<Success>, Failure> {
        let Some(previous) = self.config.get("prevResult").filter(|value| !value.is_null()) else {
            return Ok(None);
        };
        let read = parse(previous.clone());
        read.map(Some).map_err(|why| format!("could not parse prevResult: {why}").into())
    }

    /// The previous plugins' result, for a plugin that requires it.
    ///
    /// # Errors
    /// There is nothing, or it cannot be read.
    pub fn chained(&self) -> Result<Success, Failure> {
        self.previous()?.ok_or_else(|| "Required prevResult missing".into())
    }

    /// The `CNI_ARGS` with these names. Others are an error unless `IgnoreUnknown` is set.
    ///
    /// # Errors
    /// If an argument is not a pair, or is unknown.
    pub fn arguments(&self, known: &[&str]) -> Result<BTreeMap<String, String>, Failure> {
        if self.args.is_empty() {
            return Ok(BTreeMap::new());
        }

        let mut arguments = BTreeMap::new();
        let mut unknown = Vec::new();
        let mut ignores_unknown = false;
        for pair in self.args.split(';') {
            let Some((key, value)) = pair.split_once('=').filter(|(_, v)| !v.contains('=')) else {
                return Err(format!("ARGS: invalid pair {pair:?}").into());
            };
            if key == "IgnoreUnknown" {
                ignores_unknown = matches!(&*value.to_lowercase(), "1" | "true");
            } else if known.contains(&key) {
                arguments.insert(key.into(), value.into());
            } else {
                unknown.push(pair);
            }
        }

        if !unknown.is_empty() && !ignores_unknown {
            return Err(format!("ARGS: unknown args {unknown:?}").into());
        }
        Ok(arguments)
    }

    /// The attachments still in use, as passed to GC.
    ///
    /// # Errors
    /// If the list is malformed or missing. Nothing may be released then.
    pub fn valid(&self) -> Result<Vec<Valid>, Failure> {
        let attachments = self.config.get("cni.dev/valid-attachments");
        let attachments =
            attachments.ok_or_else(|| Failure::from("cni.dev/valid-attachments is missing"))?;
        parse(attachments.clone()).map_err(Failure::from)
    }
}

/// Parses `CNI_COMMAND`, and requires the variables that the command needs.
fn read_command(variable: &impl Fn(&str) -> String) -> Result<Command, Failure> {
    let command_name = variable("CNI_COMMAND");
    let entry = Command::ALL.iter().find(|(name, _)| *name == command_name);
    let needs = entry.map_or(&[][..], |(_, command)| command.needs());

    let mut missing: Vec<&str> =
        needs.iter().copied().filter(|name| variable(name).is_empty()).collect();
    if command_name.is_empty() {
        missing.insert(0, "CNI_COMMAND");
    }
    if !missing.is_empty() {
        let missing = missing.join(",");
        let message = format!("required env variables [{missing}] missing");
        return Err(Failure::new(Failure::ENVIRONMENT, message));
    }

    let Some((_, command)) = entry else {
        let message = format!("unknown CNI_COMMAND: {command_name}");
        return Err(Failure::new(Failure::ENVIRONMENT, message));
    };
    Ok(*command)
}

/// The supported CNI versions, starting at `since`.
pub fn supported(since: &str) -> Vec<&'static str> {
    VERSIONS.iter().copied().filter(|version| *version >= since).collect()
}

impl Call {
    /// The answer to VERSION.
    pub fn versions(since: &str) -> Value {
        json!({"cniVersion": NEWEST, "supportedVersions": supported(since)})
    }
}

/// Deserializes a JSON value.
///
/// # Errors
/// The value does not match the type.
pub fn parse<T: DeserializeOwned>(tree: Value) -> Result<T, String> {
    knarr_json_core::from_value(tree).map_err(|error| error.to_string())
}

/// `[a-zA-Z0-9][a-zA-Z0-9_.-]*`
fn is_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}
