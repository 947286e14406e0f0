//! `knarr check`: dispatches to the host, network, security and upgrade checks.

mod host;
mod network;
pub(crate) mod security;
mod upgrade;

use clap::{Args, Subcommand};
use knarr_config::instance::InstanceFlags;
use knarr_process::fatal::Fatal;
use knarr_process::process;

use crate::commands::check::host::HostFlags;
use crate::commands::check::network::{NetworkFlags, ProbeFlags};
use crate::commands::check::security::{CommandLines, SecurityFlags};

/// Flags of `knarr check`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CheckFlags {
    #[command(subcommand)]
    pub(crate) command: CheckCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// Check that this machine can run a node.
    ///
    /// Checks cgroups, overlayfs, kernel features, ports, firewall, clock and address ranges.
    /// Without root, it checks for a rootless cluster.
    Host(HostFlags),
    /// Check the Kubernetes network model with Pods on every node.
    ///
    /// Runs nine checks in a temporary namespace, which is deleted afterwards.
    Network(NetworkFlags),
    /// Run inside the Pods of `knarr check network`.
    #[command(hide = true)]
    Probe(ProbeFlags),
    /// Check the configuration against the topics of the CIS Kubernetes Benchmark.
    ///
    /// Examines the settings of the server or agent that runs on this machine, the modes and owners
    /// of its files, and on a server the cluster's RBAC and Pod Security. It changes nothing.
    ///
    /// Exits with 1 if a check fails, and with 3 if none fails but something could not be read.
    Security(SecurityFlags),
    /// Check that this version can use the existing state.
    Upgrade(InstanceFlags),
}

pub(crate) fn run(flags: CheckFlags, parser: &dyn CommandLines) -> Result<(), Fatal> {
    match flags.command {
        CheckCommand::Host(flags) => {
            // Its probes create cgroups, links and mounts, which must not be left behind.
            let _step = knarr_process::interrupt::AtomicStep::begin()?;
            process::run_command(host::run(flags))
        }
        CheckCommand::Network(flags) => process::run(|shutdown| network::run(flags, shutdown)),
        CheckCommand::Probe(flags) => network::run_probe(&flags),
        CheckCommand::Security(flags) => security::run(&flags, parser),
        CheckCommand::Upgrade(flags) => upgrade::run(&flags),
    }
}
