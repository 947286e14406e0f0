//! The child nodes of `knarr up --nodes`, and the bridge network between them.
//!
//! Each is a process in its own network namespace, and joins with a token as a remote node would.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use knarr_api_core::ip::{Cidr, Family};
use knarr_components::control_plane::{self, ControlPlane};
use knarr_components::node_identity::token_reader;
use knarr_config::local::UpFlags;
use knarr_config::registration::Label;
use knarr_data_plane::{ControlSocket, Role};
use knarr_kubelet_core::cpu_manager::CpuManagerPolicy;
use knarr_kubelet_core::memory_manager::MemoryManagerPolicy;
use knarr_membership::token::TokenSource;
use knarr_net::{Namespace, Network, Seat};
use knarr_node_identity::Identity;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;
use knarr_process::{pid_file, process, sd_notify, selection, state_file};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::imported_images;

/// The prefix length of a default IPv4 range; it fits the maximum of `--nodes`.
const LARGEST_PREFIX: u8 = 24;
/// Server N has address `SERVER_OFFSET + N` in the local network, after those of the nodes. The
/// first server uses its node's address, and its slot is the virtual IP.
pub(crate) const SERVER_OFFSET: u16 = 100;

/// The network between the nodes of this machine.
pub struct NodeNetwork {
    paths: NodePaths,
    bridge: String,
    pub ranges: Vec<Cidr>,
}

/// The inputs for a child node's command line.
struct ChildConfig<'a> {
    server: &'a str,
    flags: &'a UpFlags,
}

/// A running child node.
pub struct ChildNode {
    pub name: String,
    child: Child,
}

impl NodeNetwork {
    /// Chooses the ranges (those of the last start, if there are some) and makes the bridge.
    pub async fn open(flags: &UpFlags) -> Result<Self, Fatal> {
        let resources = &flags.node.resources;
        let shares_host = flags.nodes > 1;
        if shares_host && resources.cpu_manager_policy == CpuManagerPolicy::Static {
            let message = "--cpu-manager-policy=static cannot be combined with --nodes: the nodes \
                       share the CPUs";
            return Err(Fatal(message.to_owned()));
        }
        if shares_host && resources.memory_manager_policy == MemoryManagerPolicy::Static {
            let message = "--memory-manager-policy=Static cannot be combined with --nodes: the \
                           nodes share the memory";
            return Err(Fatal(message.to_owned()));
        }

        let _lock = lock_ranges(flags)?;
        let mut node_network = Self::of(flags);
        let network = Network::open()?;
        node_network.ranges =
            choose_ranges(flags, &node_network.paths, &network, &node_network.bridge).await?;
        network.bridge(&node_network.bridge, &node_network.interface_addresses(1)).await?;
        Ok(node_network)
    }

    /// The network that the first process has already created.
    pub fn known(flags: &UpFlags) -> Result<Self, Fatal> {
        let mut this = Self::of(flags);
        let ranges = last_ranges(&this.paths).filter(|ranges| !ranges.is_empty());
        this.ranges =
            ranges.ok_or_else(|| Fatal("the local node network has not been set up".to_owned()))?;
        Ok(this)
    }

    fn of(flags: &UpFlags) -> Self {
        let paths = NodePaths::new(&flags.node.root_dir);
        let bridge = format!("kn{}br", paths.instance);
        Self { paths, bridge, ranges: Vec::new() }
    }

    /// The addresses of the `number`th node, counted from 1.
    pub fn addresses(&self, number: u16) -> Vec<IpAddr> {
        self.ranges.iter().filter_map(|range| range.nth(number.into())).collect()
    }

    fn interface_addresses(&self, number: u16) -> Vec<Seat> {
        let first = self.addresses(1);
        let rows = self.ranges.iter().zip(first).zip(self.addresses(number));
        rows.map(|((range, gateway), address)| Seat { address, prefix: range.prefix(), gateway })
            .collect()
    }

    /// Opens or creates a network namespace in `dir`, attached to the bridge with address `number`.
    pub(crate) async fn open_namespace(&self, number: u16, dir: &Path) -> Result<Namespace, Fatal> {
        let space = Namespace::open_or_make(&dir.join("netns"))?;
        let link = format!("kn{}n{number}", self.paths.instance);
        Network::open()?
            .plug(&self.bridge, &link, &space, &self.interface_addresses(number))
            .await?;
        Ok(space)
    }

    /// Starts the `number`th node.
    async fn start(
        &self,
        number: u16,
        name: String,
        child_config: &ChildConfig<'_>,
    ) -> Result<ChildNode, Fatal> {
        let root = self.paths.nodes.join(&name);
        let child_paths = NodePaths::new(&root);
        fs::create_dir_all(&child_paths.state)?;
        pid_file::terminate_running(&child_paths.state)?;

        let from = self.paths.clone();
        let to = child_paths.clone();
        tokio::task::spawn_blocking(move || imported_images::copy(&from, &to)).await?;

        let namespace = self.open_namespace(number, &root).await?;
        let addresses = self.addresses(number);
        let child = namespace.spawn(child_config.command(number, &name, &root, &addresses)?)?;
        // Write the PID now, so that `knarr down` finds the child at any stage of its start.
        pid_file::write_pid_of(&child_paths.state, child.id())?;

        info!(node = name, ?addresses, process = child.id(), "started a child node");
        Ok(ChildNode { name, child })
    }
}

impl ChildConfig<'_> {
    fn command(
        &self,
        number: u16,
        name: &str,
        root: &Path,
        addresses: &[IpAddr],
    ) -> Result<Command, Fatal> {
        let node = &self.flags.node_flags(number);
        let mut command = Command::new(std::env::current_exe()?);
        // The child exits when its standard input closes, that is, whenever this process ends.
        command.stdin(Stdio::piped()).stdout(Stdio::null());

        // The child gets all its settings as flags, so clear the variables.
        process::clear_own_variables(&mut command);
        command.args(["agent", "--config", "/dev/null", "--end-with-stdin"]);
        command.args(&self.flags.inherited.arguments);

        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        command.args(["--server", self.server, "--node-name", name]);
        command.arg("--token-file").arg(knarr_os::paths::token(&self.flags.server.data_dir));
        command.arg("--node-ip").arg(addresses.join(",")).arg("--root-dir").arg(root);
        command.arg(format!("--node-index={}", number - 1));

        // These refer to the first node.
        let archives = node.image_archives.clone().unwrap_or(node.paths().image_archives);
        command.arg("--image-archives").arg(archives);
        command.arg("--host-loopback-dir").arg(node.paths().state);
        command.arg("--resolv-conf").arg(&node.dns.resolv_conf);
        command.args(node.dns.host_address.iter().map(|it| format!("--host-address={it}")));
        if node.has_embedded_runtime() && node.registries_file().exists() {
            command.arg("--private-registry").arg(node.registries_file());
        }
        self.flags.server.monitoring.add_to(&mut command);

        // `--per-node` adds to these.
        for Label(key, value) in &node.node_labels {
            command.arg(format!("--node-labels={key}={value}"));
        }
        command.args(node.mount.iter().map(|mount| format!("--mount={mount}")));
        for taint in &node.register_with_taints {
            command.arg(format!("--register-with-taints={taint}"));
        }
        Ok(command)
    }
}

/// Starts all nodes but the first, which are named after it.
pub async fn start_children(
    flags: &UpFlags,
    network: &NodeNetwork,
    plane: &ControlPlane,
    names: &mut Vec<String>,
) -> Result<Vec<ChildNode>, Fatal> {
    let admin = control_plane::bootstrap_client(plane.server.clone());
    let mut children = Vec::new();
    let child_config = ChildConfig { server: &plane.endpoint, flags };
    for warning in &flags.inherited.warnings {
        warn!("{warning}");
        sd_notify::warning(warning);
    }

    for number in 2..=flags.nodes {
        let name = flags.child_node_name(&names[0], number);
        names.push(name.clone());
        // After a restore, the Node exists with this address, but its key is gone.
        let state = NodePaths::new(&network.paths.nodes.join(&name)).state;
        let identity = local_identity(flags, plane, name.clone(), state);
        if let Some(node) = identity.foreign_node(&admin).await?
            && let Some(address) = node["status"]["addresses"][0]["address"].as_str()
            && address.parse().is_ok_and(|ip| network.addresses(number).contains(&ip))
        {
            identity.release_name(&admin).await?;
        }
        children.push(network.start(number, name, &child_config).await?);
    }
    Ok(children)
}

/// Stops the data planes of the child nodes that the last start had, and this one has not.
pub fn stop_surplus_data_planes(flags: &UpFlags, names: &[String]) -> Result<(), Fatal> {
    for (name, paths) in flags.node.paths().child_nodes() {
        if !names.contains(&name) {
            ControlSocket::new(&paths.state, Role::Node).stop(0)?;
        }
    }
    Ok(())
}

/// Waits for shutdown, then stops the child nodes. At a host shutdown they stop first, while the
/// API server still serves their Pods. Nodes that exit with an error are added to `failed`.
pub async fn supervise(
    nodes: Vec<ChildNode>,
    failed: watch::Sender<Vec<String>>,
    mut shutdown: ShutdownSignal,
    mut stop_pods: ShutdownSignal,
) {
    let mut waits = tokio::task::JoinSet::new();
    let mut stdins = Vec::new();
    for ChildNode { name, mut child } in nodes {
        stdins.push(child.stdin.take());
        let failed = failed.clone();
        waits.spawn_blocking(move || match child.wait() {
            Ok(status) if status.success() => {}
            Ok(status) => {
                warn!(node = name, %status, "a child node exited with an error");
                failed.send_modify(|names| names.push(name));
            }
            Err(error) => warn!(node = name, %error, "failed to wait for a child node"),
        });
    }

    tokio::select! {
        _ = shutdown.wait_for(|shutdown| *shutdown) => {}
        Ok(_) = stop_pods.wait_for(|stop| *stop) => {}
    }
    // A child exits when its standard input closes.
    drop(stdins);
    while waits.join_next().await.is_some() {}
}

async fn choose_ranges(
    flags: &UpFlags,
    paths: &NodePaths,
    network: &Network,
    bridge: &str,
) -> Result<Vec<Cidr>, Fatal> {
    let previous = last_ranges(paths);
    let address_count = last_address(flags);
    let taken: Vec<Cidr> = (flags.server.cluster_cidr.iter())
        .chain(&flags.server.service_cluster_ip_range)
        .copied()
        .collect();

    let mut chosen = Vec::new();
    for family in families(flags) {
        let in_family =
            |ranges: &[Cidr]| ranges.iter().find(|range| range.family() == family).copied();
        let given = in_family(&flags.node_cidr)
            .or_else(|| in_family(previous.as_deref().unwrap_or_default()));
        let range = match given {
            Some(range) => check_range(&range, address_count, &taken, network, bridge).await?,
            None => first_free(family, address_count, &taken, network, bridge).await?,
        };
        chosen.push(range);
    }

    fs::create_dir_all(&paths.nodes)?;
    let text: Vec<String> = chosen.iter().map(ToString::to_string).collect();
    state_file::update_public(&ranges_file(paths), text.join("\n").as_bytes())?;
    Ok(chosen)
}

/// Keeps root's named clusters from choosing the same range: it counts as used only once a bridge
/// has it. The allocator of their ports locks the same directory.
fn lock_ranges(flags: &UpFlags) -> std::io::Result<Option<fs::File>> {
    let clusters_dir = flags.server.data_dir.join("..");
    if flags.server.name.is_none() || selection::is_rootless() || !clusters_dir.try_exists()? {
        return Ok(None);
    }

    let lock = fs::File::open(clusters_dir)?;
    lock.lock().map(|()| Some(lock))
}

/// Persists the ranges across restarts.
fn ranges_file(paths: &NodePaths) -> PathBuf {
    paths.nodes.join("ranges")
}

fn last_ranges(paths: &NodePaths) -> Option<Vec<Cidr>> {
    let text = fs::read_to_string(ranges_file(paths)).ok()?;
    text.split_whitespace().map(|word| word.parse().ok()).collect()
}

/// The IP families of the Pod ranges, in the same order.
fn families(flags: &UpFlags) -> Vec<Family> {
    flags.server.cluster_cidr.iter().map(Cidr::family).collect()
}

async fn check_range(
    range: &Cidr,
    address_count: u16,
    taken: &[Cidr],
    network: &Network,
    bridge: &str,
) -> Result<Cidr, Fatal> {
    if let Some(reason) = range.unusable() {
        return Err(Fatal(format!("--node-cidr {range}: {reason}")));
    }
    if range.nth(u128::from(address_count) + 1).is_none() {
        return Err(Fatal(format!(
            "--node-cidr {range} is too small for {address_count} addresses"
        )));
    }

    if let Some(other) = taken.iter().find(|other| other.overlaps(range)) {
        return Err(Fatal(format!(
            "--node-cidr {range} and the Pod or Service range {other} overlap: choose disjoint \
                 ranges"
        )));
    }
    if network.is_used(range, bridge).await? {
        return Err(Fatal(format!(
            "--node-cidr {range} is in use on an interface of this machine: choose another"
        )));
    }
    Ok(*range)
}

/// The first unused range of 256 candidates.
async fn first_free(
    family: Family,
    address_count: u16,
    taken: &[Cidr],
    network: &Network,
    bridge: &str,
) -> Result<Cidr, Fatal> {
    for subnet in 0..=255_u8 {
        let text = match family {
            Family::V4 => format!("10.44.{subnet}.0/{LARGEST_PREFIX}"),
            Family::V6 => format!("fd44:0:0:{subnet:x}::/64"),
        };
        let range = text.parse().expect("it is written so");
        if let Ok(range) = check_range(&range, address_count, taken, network, bridge).await {
            return Ok(range);
        }
    }
    Err(Fatal("failed to find a free range for nodes: set --node-cidr".to_owned()))
}

/// The index of the highest address in use.
pub(crate) fn last_address(flags: &UpFlags) -> u16 {
    if flags.servers > 1 { SERVER_OFFSET + flags.servers } else { flags.nodes }
}

/// The identity of a node on the control plane's machine.
pub(crate) fn local_identity(
    flags: &UpFlags,
    plane: &ControlPlane,
    name: String,
    state: PathBuf,
) -> Identity {
    let token =
        TokenSource { text: None, file: Some(knarr_os::paths::token(&flags.server.data_dir)) };
    let server = plane.local_url.clone();
    let ca = plane.authority().bundle();
    let signer = Some(plane.authority().signer());
    Identity { name, state, server, ca, read_token: token_reader(token), signer }
}
