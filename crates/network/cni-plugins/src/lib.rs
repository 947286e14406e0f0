//! The built-in CNI plugins. The binary acts as a plugin when it is invoked under that plugin's
//! name.
//!
//! `cni-plugins-core` makes the decisions; this crate does the kernel and file I/O. A plugin is
//! short-lived: it reads its call, changes links, addresses, routes and rules over netlink, and
//! prints the result. It starts no other process, except for IPAM plugins that are not built in.
//! Files and rules match those of the reference plugins, so either can undo the other's work.

mod bandwidth;
mod bridge;
mod container;
pub mod dhcp;
mod firewall;
mod host_device;
mod host_local;
mod ipam;
mod iptables;
mod loopback;
mod netns;
mod portmap;
mod ptp;
mod route;
mod sbr;
mod spoof_check;
mod static_addresses;
mod subinterface;
mod tuning;
mod vrf;

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;

use knarr_cni_plugins_core::{Call, Command, Failure, Success, VERSIONS};

/// The longest configuration that is read, in bytes.
const MAX_CONFIG: u64 = 1 << 20;

/// A plugin's handler for a command without a result.
type Act = fn(&Call) -> Result<(), Failure>;

/// A built-in plugin; each has its own module.
pub struct Plugin {
    /// The plugin's binary name.
    pub name: &'static str,
    /// A short description.
    pub about: &'static str,
    /// The first specification version that it supports.
    since: &'static str,
    add: fn(&Call) -> Result<Success, Failure>,
    del: Act,
    check: Act,
    gc: Act,
    status: Act,
}

impl std::fmt::Debug for Plugin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// A handler that does nothing.
fn nothing(_: &Call) -> Result<(), Failure> {
    Ok(())
}

/// All built-in plugins.
pub static PLUGINS: &[Plugin] = &[
    bandwidth::PLUGIN,
    bridge::PLUGIN,
    dhcp::PLUGIN,
    firewall::PLUGIN,
    host_device::PLUGIN,
    host_local::PLUGIN,
    subinterface::IPVLAN,
    loopback::PLUGIN,
    subinterface::MACVLAN,
    portmap::PLUGIN,
    ptp::PLUGIN,
    sbr::PLUGIN,
    static_addresses::PLUGIN,
    tuning::PLUGIN,
    subinterface::VLAN,
    vrf::PLUGIN,
];

/// The defaults for a plugin's row.
const PLAIN: Plugin = Plugin {
    name: "",
    about: "",
    since: VERSIONS[0],
    add: |_| Err("ADD is not supported".into()),
    del: nothing,
    check: nothing,
    gc: nothing,
    status: nothing,
};

/// Finds a plugin by name, or by a path that ends in its name.
pub fn find(program: &OsStr) -> Option<&'static Plugin> {
    let name = Path::new(program).file_name()?;
    PLUGINS.iter().find(|plugin| name == plugin.name)
}

impl Plugin {
    /// Runs the CNI call given by the environment and standard input, and prints the result.
    pub fn main(&self) -> ExitCode {
        let variable = |name: &str| std::env::var(name).unwrap_or_default();
        let command = variable("CNI_COMMAND");
        // Run by hand, without a command: print what this is.
        if command.is_empty() {
            let versions = knarr_cni_plugins_core::supported(self.since).join(", ");
            let text =
                format!("CNI {} plugin of knarr\nCNI protocol versions supported: ", self.name);
            let _ = writeln!(std::io::stderr(), "{text}{versions}");
            return ExitCode::SUCCESS;
        }

        let stdin = if command == "VERSION" { Ok(Vec::new()) } else { read_stdin() };
        let answer = stdin.and_then(|stdin| self.answer(variable, &stdin));
        let (text, code) = match answer {
            Ok(None) => return ExitCode::SUCCESS,
            Ok(Some(answer)) => (serde_json::to_string_pretty(&answer), ExitCode::SUCCESS),
            Err(failure) => (serde_json::to_string_pretty(&failure), ExitCode::FAILURE),
        };

        // A write error cannot be reported anywhere.
        let _ = writeln!(std::io::stdout(), "{}", text.expect("keys are strings"));
        code
    }

    /// Runs a CNI call in the calling thread's network namespace; `variable` looks up the call's
    /// environment.
    ///
    /// # Errors
    /// As defined by the CNI specification.
    pub fn answer(
        &self,
        variable: impl Fn(&str) -> String,
        stdin: &[u8],
    ) -> Result<Option<knarr_json_core::Value>, Failure> {
        let call = &Call::read(variable, stdin, self.since)?;
        let act = match call.command {
            Command::Version => return Ok(Some(Call::versions(self.since))),
            Command::Add => {
                netns::refuse_own(&call.netns)?;
                return Ok(Some((self.add)(call)?.encode(&call.version)));
            }
            Command::Del => self.del,
            Command::Check => self.check,
            Command::Gc => self.gc,
            Command::Status => self.status,
        };
        act(call).map(|()| None)
    }
}

fn read_stdin() -> Result<Vec<u8>, Failure> {
    let mut input = Vec::new();
    match std::io::stdin().take(MAX_CONFIG).read_to_end(&mut input) {
        Ok(_) => Ok(input),
        Err(error) => Err(Failure::new(Failure::IO, format!("error reading from stdin: {error}"))),
    }
}
