//! Moves `knarr up` of an ordinary user into the cluster's namespaces.
//!
//! Only a new process can enter a PID namespace. So the user's process runs the same command line
//! again inside, forwards signals to it, and exits as it does.

use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use knarr_api_core::ip::Family;
use knarr_config::local::UpFlags;
use knarr_kubelet_core::cpu_manager::CpuManagerPolicy;
use knarr_kubelet_core::memory_manager::MemoryManagerPolicy;
use knarr_process::fatal::Fatal;
use knarr_process::{init, sd_notify, selection, umask};
use knarr_rootless::{Machine, SUBCOMMAND};
use knarr_rootless_core::network::{HOST, NODE, NODE_V6};
use rustix::process::{Signal, set_parent_process_death_signal};

/// The role of the process that waits outside. The root directory and a command line follow it.
const ENTER: &str = "enter";
/// The variable with the [`file_id`] that each mount's source has on the host.
const MOUNT_IDS: &str = "_KNARR_MOUNT_IDS";

/// Runs a role of the hidden subcommand.
pub fn main(args: &[OsString]) -> ExitCode {
    match args {
        [role, root, line @ ..] if role == ENTER => wait_outside(Path::new(root), line)
            .unwrap_or_else(|error| {
                knarr_process::sd_notify::failed(&error.to_string());
                eprintln!("knarr: {error}");
                ExitCode::FAILURE
            }),
        _ => {
            // The supervisor builds the node's root directory.
            umask::reset();
            knarr_rootless::main(args.first().and_then(|it| it.to_str()).unwrap_or_default())
        }
    }
}

fn wait_outside(root: &Path, line: &[OsString]) -> io::Result<ExitCode> {
    let mut command = Command::new(std::env::current_exe()?);
    Machine::new(root).enter(command.args(line))?;
    init::supervise(&mut command)
}

/// Starts a cluster's namespaces, and returns the command that runs this command line in them.
pub fn start(
    root: &Path,
    data: &Path,
    mounts: impl IntoIterator<Item = PathBuf>,
) -> Result<Command, Fatal> {
    let program = std::env::current_exe()?;
    let of_user = ["HOME", "KUBECONFIG", "XDG_CONFIG_HOME"]
        .into_iter()
        .filter_map(std::env::var_os)
        .map(PathBuf::from)
        .chain(mounts);
    let needed: Vec<_> = of_user.chain([data, &program, Path::new(".")].map(Into::into)).collect();
    Machine::new(root).start(&needed)?;
    let mut command = Command::new(program);
    command.args([SUBCOMMAND, ENTER]).arg(root).args(std::env::args_os().skip(1));
    command.envs(selection::variables());
    Ok(command)
}

/// Continues `knarr up` in the cluster's namespaces. Returns only with an error.
pub fn exec_up(flags: &UpFlags) -> Result<(), Fatal> {
    refuse_host_flags(flags)?;
    let root = &flags.node.root_dir;
    let mut command = start(root, &flags.server.data_dir, flags.mount_sources())?;

    let ids: Vec<String> = flags.mount_sources().iter().map(|path| file_id(path)).collect();
    command.env(MOUNT_IDS, ids.join(","));

    Machine::new(root).allow_loopback(&flags.allow_host_loopback)?;
    Err(command.exec().into())
}

/// Refuses the flags that need the host's own network, or root.
fn refuse_host_flags(flags: &UpFlags) -> Result<(), Fatal> {
    let server = &flags.server;
    let node = &flags.node;
    let given = [
        ("--node-ip", !node.node_ip.is_empty()),
        ("--advertise-address", server.advertise_address.is_some()),
        ("--virtual-ip", server.virtual_ip.is_some()),
        ("--join", !server.backend.join.is_empty()),
        ("--selinux", node.selinux),
        ("--cpu-manager-policy", node.resources.cpu_manager_policy == CpuManagerPolicy::Static),
        (
            "--memory-manager-policy",
            node.resources.memory_manager_policy == MemoryManagerPolicy::Static,
        ),
        ("--container-runtime-endpoint", !node.has_embedded_runtime()),
    ];

    let unsupported: Vec<_> =
        given.iter().filter(|(_, is_given)| *is_given).map(|(flag, _)| *flag).collect();
    if unsupported.is_empty() {
        return Ok(());
    }
    Err(Fatal(format!(
        "a rootless cluster does not support {}: remove that, or use sudo",
        unsupported.join(" and ")
    )))
}

/// Changes the flags to what they mean inside the cluster's namespaces.
pub fn adapt(flags: &mut UpFlags) -> Result<(), Fatal> {
    flags.node.root_dir = "/".into();
    let server = &mut flags.server;
    let on_host = std::mem::replace(&mut server.bind_address, Ipv4Addr::UNSPECIFIED.into());
    if flags.server_number.is_some() {
        return Ok(());
    }

    if flags.node.dns.host_address.is_empty() {
        flags.node.dns.host_address.push(HOST.into());
    }
    replace_hidden_resolv_conf(&mut flags.node.dns.resolv_conf);
    set_parent_process_death_signal(Some(Signal::TERM))?;

    if on_host.is_unspecified() {
        server.host_address = Some(Ipv4Addr::LOCALHOST.into());
    } else {
        server.tls_san.push(on_host.to_string());
        server.host_address = Some(on_host);
    }

    let families: Vec<_> = server.cluster_cidr.iter().map(|range| range.family()).collect();
    if families.contains(&Family::V6) && flags.nodes.max(flags.servers) == 1 {
        knarr_net::add_uplink_address(NODE_V6.into(), 64)?;
        let address =
            |it: &Family| if *it == Family::V4 { IpAddr::V4(NODE) } else { NODE_V6.into() };
        flags.node.node_ip = families.iter().map(address).collect();
    }

    check_mounts_are_visible(flags)
}

/// A file's device and inode; empty if it cannot be reached.
fn file_id(path: &Path) -> String {
    path.metadata().map(|it| format!("{}:{}", it.dev(), it.ino())).unwrap_or_default()
}

/// Refuses a mount whose source is hidden by a directory of the node. Without private host paths
/// it is a warning, because earlier releases started such clusters.
fn check_mounts_are_visible(flags: &UpFlags) -> Result<(), Fatal> {
    let ids = std::env::var(MOUNT_IDS).unwrap_or_default();
    for (path, id) in flags.mount_sources().iter().zip(ids.split(',')) {
        if id.is_empty() || file_id(path) == id {
            continue;
        }

        let message = format!(
            "a rootless node cannot mount the host's {}: choose another path, or use sudo; a mount \
             that was added later needs `knarr down --stop-containers` first",
            path.display()
        );
        if flags.node.private_host_paths {
            return Err(Fatal(message));
        }

        // Logging has not started yet.
        let warning = selection::qualify(&message);
        eprintln!("knarr: {warning}");
        sd_notify::warning(&warning);
    }
    Ok(())
}

/// The host's `/run` is not visible inside, and a missing `--resolv-conf` keeps Pods from starting.
fn replace_hidden_resolv_conf(path: &mut PathBuf) {
    if path.exists() {
        return;
    }

    // Logging has not started yet.
    let shown = path.display();
    let warning =
        format!("--resolv-conf {shown} is not visible without root; using /etc/resolv.conf");
    eprintln!("knarr: {warning}");
    sd_notify::warning(&warning);

    *path = "/etc/resolv.conf".into();
}
