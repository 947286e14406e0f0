//! IPAM delegation: calls a built-in IPAM plugin in process, and executes any other.

use std::io::Write;
use std::path::Path;
use std::process::{Command as Program, Stdio};

use knarr_cni_plugins_core::{Call, Command, Failure, Success, parse};
use knarr_json_core::Value;

use crate::{Plugin, find};

/// The IPAM plugin of a call's network.
pub(crate) struct Ipam<'a> {
    call: &'a Call,
    kind: &'a str,
}

/// Removes a container's link and releases its addresses. The link goes first, so that no address
/// in use is reallocated, except with DHCP, which needs the link for the release.
pub(crate) fn release_with_link(
    call: &Call,
    remove_link: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Some(ipam) = Ipam::of(call) else { return remove_link() };
    if ipam.kind == "dhcp" {
        ipam.act(Command::Del)?;
        return remove_link();
    }
    remove_link()?;
    ipam.act(Command::Del)
}

impl<'a> Ipam<'a> {
    /// `None` if the network has no IPAM.
    pub(crate) fn of(call: &'a Call) -> Option<Self> {
        let kind = call.config.get("ipam")?.get("type")?.as_str()?;
        (!kind.is_empty()).then_some(Self { call, kind })
    }

    /// The plugin, if it is built in. An interface plugin is refused, because it would call itself.
    fn built_in(&self) -> Result<Option<&'static Plugin>, Failure> {
        let plugin = find(self.kind.as_ref());
        match plugin.is_some_and(|plugin| !["dhcp", "host-local", "static"].contains(&plugin.name))
        {
            true => Err(format!("{:?} is not an IPAM plugin", self.kind).into()),
            false => Ok(plugin),
        }
    }

    pub(crate) fn add(&self) -> Result<Success, Failure> {
        let result = match self.built_in()? {
            Some(plugin) => (plugin.add)(&self.call_for(Command::Add))?,
            None => self.run(Command::Add)?,
        };
        match result.ips.is_empty() {
            true => Err("IPAM plugin returned missing IP config".into()),
            false => Ok(result),
        }
    }

    /// Runs a command other than ADD.
    pub(crate) fn act(&self, command: Command) -> Result<(), Failure> {
        let Some(plugin) = self.built_in()? else { return self.run(command).map(drop) };
        let act = match command {
            Command::Del => plugin.del,
            Command::Check => plugin.check,
            Command::Gc => plugin.gc,
            _ => plugin.status,
        };
        act(&self.call_for(command))
    }

    fn call_for(&self, command: Command) -> Call {
        Call { command, ..self.call.clone() }
    }

    /// Runs an external plugin, without a shell and with this process's environment.
    fn run(&self, command: Command) -> Result<Success, Failure> {
        let mut program = Program::new(self.find_executable()?);
        program.env("CNI_COMMAND", command.word());
        program.stdin(Stdio::piped()).stdout(Stdio::piped());
        let failed = |error: std::io::Error| format!("plugin {:?}: {error}", self.kind);
        let mut child = program.spawn().map_err(failed)?;
        if let Some(mut stdin) = child.stdin.take() {
            let config = serde_json::to_vec(&self.call.config).expect("keys are strings");
            // A plugin that does not read its input may still respond.
            let _ = stdin.write_all(&config);
        }

        let output = child.wait_with_output().map_err(failed)?;
        let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() {
            return match response.is_object() {
                true => parse(response).map_err(Failure::from),
                false => Ok(Success::default()),
            };
        }

        let field = |key: &str| response[key].as_str().unwrap_or_default().to_owned();
        let code = response["code"].as_u64().and_then(|code| u32::try_from(code).ok());
        let failure = Failure::new(code.unwrap_or(999), field("msg"));
        Err(Failure { details: field("details"), ..failure })
    }

    fn find_executable(&self) -> Result<std::path::PathBuf, Failure> {
        let is_file_name = !self.kind.contains('/') && self.kind != "." && self.kind != "..";
        for dir in self.call.path.split(':') {
            let path = Path::new(dir).join(self.kind);
            if is_file_name && path.is_file() {
                return Ok(path);
            }
        }

        let dirs = self.call.path.replace(':', " ");
        Err(format!("failed to find plugin {:?} in path [{dirs}]", self.kind).into())
    }
}
