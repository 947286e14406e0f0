//! `knarr up`: runs a cluster on one machine, with the control plane and the first node in one
//! process. Every node joins over TLS, as a remote one would.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use knarr_api_core::ObjectKey;
use knarr_api_core::ip::Family;
use knarr_apiserver::Server;
use knarr_client::PatchType;
use knarr_components::certificates::LocalNodes;
use knarr_components::control_plane::{ControlPlane, bootstrap_client};
use knarr_components::data_plane::{self, DataPlane};
use knarr_components::node_shutdown;
use knarr_config::local::UpFlags;
use knarr_json_core::json;
use knarr_local_cluster::first_node::{self, FirstNode, Progress};
use knarr_local_cluster::nodes::{self, NodeNetwork};
use knarr_local_cluster::readiness::{NODES, Readiness};
use knarr_local_cluster::servers::{self, Servers};
use knarr_local_cluster::{detach, host_access, ports, started};
use knarr_process::address::{RestartWhen, default_source};
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_process::process::ShutdownSignal;
use knarr_process::{journal, log_file, pid_file, sd_notify, selection, state_format};
use tokio::sync::watch;
use tracing::warn;

/// The startup time limit. It is shorter than the unit's `TimeoutStartSec`, after which systemd
/// would stop the API server too.
const START_LIMIT: Duration = Duration::from_secs(165);
const STOPPED: &str = "Stopped. Containers keep running; the next `knarr up` adopts them.";

/// Adds the control-plane role label, as kubeadm does. A node may not set it itself.
pub(crate) async fn mark_control_plane(server: &Arc<Server>, name: &str) {
    let client = bootstrap_client(server.clone());
    let patch = json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    let key = ObjectKey::new("", name);
    if let Err(error) = client.patch(NODES, &key, "", PatchType::Merge, &patch).await {
        tracing::warn!(%error, "failed to label the node as a control plane");
    }
}

/// Runs the control plane and the nodes until shutdown.
pub(crate) async fn run(mut flags: UpFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    if let Some(number) = flags.server_number {
        return servers::run(flags, number, shutdown).await;
    }

    let has_passed_preflight = check(&flags).await?;
    let (shutdown, stop_pods) = node_shutdown::after_pods(shutdown, &flags.node);
    // Read once, so that later changes to the files cannot stop a running node.
    let providers = flags.node.credential_providers.read()?;
    start_log_rotation(&flags);

    let began = Instant::now();
    print_line(format_args!("Starting the control plane in {} …", flags.server.data_dir.display()));
    let (network, local_nodes, offline) = choose_addresses(&mut flags).await?;
    flags.server.choose_bind_address(&flags.node.node_ip)?;
    let _host_access = host_access::start(&mut flags)?;
    let data_plane = start_data_plane(&mut flags, network.as_ref(), &shutdown)?;

    let mut servers = open_servers(&mut flags, network.as_ref()).await?;
    let Some(plane) = start_control_plane(&flags, &local_nodes, &data_plane, &shutdown).await?
    else {
        return servers.end();
    };
    tokio::spawn(sd_notify::watchdog(plane.server.clone()));

    print_line(if flags.nodes == 1 { "Starting the node …" } else { "Starting the nodes …" });
    let first_name = first_node::name(&flags)?;
    let readiness = Readiness::new(&plane.server).await?;
    let mut node_names = vec![first_name.clone()];

    let mut supervisor = None;
    let progress = watch::Sender::new(Progress::Joining);
    let stop_children = stop_pods.clone();
    // Runs beside the first node, and returns only with an error.
    let finish_start = async {
        progress.subscribe().wait_for(|it| *it != Progress::Joining).await.ok();
        let mut children = Vec::new();
        if let Some(network) = &network {
            servers.start_new(&flags, network).await?;
            children = nodes::start_children(&flags, network, &plane, &mut node_names).await?;
        }
        nodes::stop_surplus_data_planes(&flags, &node_names)?;

        let (failure_sender, failures) = watch::channel(Vec::new());
        let stop = stop_children.subscribe();
        supervisor =
            Some(tokio::spawn(nodes::supervise(children, failure_sender, shutdown.clone(), stop)));
        let ready_nodes = readiness.wait(&node_names, failures).await?;
        let ready_servers = servers.all_ready().await?;
        tokio::join!(data_plane.ready(), plane.wait_for_gateway());

        announce_ready(&flags, &plane, &node_names, &ready_nodes, &ready_servers, began).await;
        progress.send_replace(Progress::Ready);
        std::future::pending::<Result<(), Fatal>>().await
    };

    let first = FirstNode {
        flags: &flags,
        plane: &plane,
        data_plane: data_plane.clone(),
        name: first_name,
        providers,
        stop_pods,
        offline,
        has_passed_preflight,
    };
    tokio::select! {
        result = first.run(&progress, shutdown.clone()) => result?,
        result = finish_start => result?,
        () = report_slow_start(&flags, &progress, began) => {}
    }

    if let Some(supervisor) = supervisor {
        supervisor.await.map_err(|error| Fatal(error.to_string()))?;
    }
    plane.finish(shutdown).await;
    servers.end()?;
    let has_stopped_pods = *stop_children.borrow();
    print_line(selection::qualify(if has_stopped_pods { "Stopped." } else { STOPPED }));
    Ok(())
}

/// The last steps of a start, once all nodes and servers are ready.
async fn announce_ready(
    flags: &UpFlags,
    plane: &ControlPlane,
    node_names: &[String],
    nodes: &[String],
    servers: &[String],
    began: Instant,
) {
    for name in node_names.iter().take(flags.kind_control_planes.unwrap_or(1).into()) {
        mark_control_plane(&plane.server, name).await;
    }
    started::when_ready(flags, plane, node_names).await;
    print_ready(flags, plane, &[("node", nodes), ("server", servers)], began);
}

fn start_log_rotation(flags: &UpFlags) {
    if let Some(path) = detach::logs_to(flags) {
        tokio::spawn(log_file::run_rotation(path));
    }
}

/// Without a node network there are no child servers.
async fn open_servers(
    flags: &mut UpFlags,
    network: Option<&NodeNetwork>,
) -> Result<Servers, Fatal> {
    match network {
        Some(network) => Servers::open(flags, network).await,
        None => Ok(Servers::default()),
    }
}

/// Settles the host's ports, and serves the node's last state while the control plane starts.
fn start_data_plane(
    flags: &mut UpFlags,
    network: Option<&NodeNetwork>,
    shutdown: &ShutdownSignal,
) -> Result<DataPlane, Fatal> {
    let paths = flags.node.paths();
    let data_plane = DataPlane::of_node(&paths, &flags.server.data_dir, shutdown);

    ports::resolve(flags, network)?;
    ports::reserve_gateway_ports(flags, &data_plane);

    let is_dry_run = flags.server.backend.group.is_dry_run();
    if !is_dry_run && !pid_file::is_locked_by_another(&paths.pid_dir()) {
        data_plane.serve_stored_state(&flags.node.publish)?;
    }
    Ok(data_plane)
}

/// Starts the API server, the controllers and the gateway. Returns `None` after shutdown.
async fn start_control_plane(
    flags: &UpFlags,
    local_nodes: &LocalNodes,
    node_process: &DataPlane,
    shutdown: &ShutdownSignal,
) -> Result<Option<ControlPlane>, Fatal> {
    let server = &flags.server;
    let mut config = server.control_plane()?;
    // With `--servers`, the gateway does not use the virtual IP.
    config.has_data_plane = flags.servers == 1;
    let mut tasks = server.host_tasks(Some(&flags.node.root_dir))?;
    if let Some(backups) = &mut tasks.backups {
        backups.pending_flags = Some(flags.remembered.clone());
    }

    let plane = ControlPlane::start(&config, local_nodes, shutdown.clone()).await?;
    let Some(mut plane) = plane else { return Ok(None) };
    started::when_serving(flags);
    plane.start_controllers(server.controllers(), shutdown).await?;

    // The additional servers of `--servers` can hold the virtual IP, but run no gateway.
    let virtual_ip = if flags.servers == 1 { server.virtual_ip } else { None };
    let host_addresses = server.gateway_host_addresses(&flags.node.node_ip);
    let gateway = server.gateway.settings(&host_addresses)?.with_virtual_ip(virtual_ip);
    let gateway_process = DataPlane::of_gateway(&server.data_dir, Some(node_process), shutdown);
    data_plane::export_metrics(&[node_process, &gateway_process]);
    plane.start_gateway(gateway.on_node(first_node::name(flags)?), gateway_process, shutdown)?;

    plane.start_host_tasks(tasks, shutdown);
    host_access::announce(&bootstrap_client(plane.server.clone()), flags.registry.port()).await;
    Ok(Some(plane))
}

/// Keeps systemd from stopping a control plane whose nodes are not ready. Never returns.
async fn report_slow_start(flags: &UpFlags, progress: &watch::Sender<Progress>, began: Instant) {
    tokio::time::sleep_until((began + START_LIMIT).into()).await;
    // `--detach` has its own limit.
    if *progress.borrow() != Progress::Ready && !flags.detach.background {
        sd_notify::degraded("the API server is ready, but not all nodes and servers are");
    }
    std::future::pending().await
}

/// Runs the checks that precede all changes. Returns whether the node's preflight checks passed: an
/// existing control plane starts regardless.
async fn check(flags: &UpFlags) -> Result<bool, Fatal> {
    flags.check_node_numbers()?;
    if !flags.allow_host_loopback.is_empty() && !selection::is_rootless() {
        let message = "--allow-host-loopback is only for a rootless cluster: remove it, and use \
                   hostNetwork for a Pod that needs the host's loopback";
        return Err(Fatal(message.to_owned()));
    }

    pid_file::refuse_second(&flags.server.data_dir)?;
    state_format::check(&flags.node.paths().state)?;
    servers::check(flags)?;

    let result = first_node::preflight(flags).await;
    if knarr_os::paths::store(&flags.server.data_dir).exists() {
        return Ok(result.is_ok());
    }
    result?;

    if selection::is_rootless() {
        let limitations = knarr_check::host::limitations();
        for warning in limitations.limits(|_| true).into_iter().chain(limitations.users()) {
            sd_notify::warning(&warning);
        }
    }
    Ok(true)
}

/// Chooses addresses for server and node where the default route does not provide them. Returns the
/// network of child nodes and servers and, while the machine is offline, the restart condition.
async fn choose_addresses(
    flags: &mut UpFlags,
) -> Result<(Option<NodeNetwork>, LocalNodes, Option<RestartWhen>), Fatal> {
    flags.server.tls_san.extend(flags.node.node_external_ip.iter().map(ToString::to_string));
    let mut local_nodes =
        LocalNodes { domain: flags.node.dns.cluster_domain.clone(), ..LocalNodes::default() };
    local_nodes.registry_port = flags.registry.port();

    flags.node.is_private = flags.kind_control_planes.is_some();
    if flags.node.is_private && flags.server.bind_address.is_loopback() {
        flags.server.host_address = Some(flags.server.bind_address);
    }

    if flags.nodes.max(flags.servers) > 1 {
        return Ok((Some(join_network(flags, &mut local_nodes).await?), local_nodes, None));
    }
    if flags.host_only_network {
        join_network(flags, &mut local_nodes).await?;
        return Ok((None, local_nodes, None));
    }

    let families: Vec<_> = flags.server.cluster_cidr.iter().map(|range| range.family()).collect();
    let has_route = families.iter().any(|family| default_source(*family).is_some());
    let restart_when_online = RestartWhen::Online(families, flags.server.ranges());
    // A new cluster is refused if its ranges contain the machine's address. An existing cluster
    // whose machine has moved into such a network continues as if offline.
    let is_new = !knarr_os::paths::store(&flags.server.data_dir).exists();
    let is_online = restart_when_online.reason().is_some();
    if is_online || (is_new && has_route) {
        return Ok((None, local_nodes, None));
    }

    // The machine is offline: use a configured address, or else a host-only one.
    if use_configured_address(flags) {
        return Ok((None, local_nodes, None));
    }

    join_network(flags, &mut local_nodes).await?;
    let remedy = match default_source(Family::V6) {
        Some(IpAddr::V6(_)) if !has_route => {
            "This machine has only IPv6: give a new cluster an IPv6 --cluster-cidr and \
             --service-cluster-ip-range"
        }
        _ => "To serve a local network, set --node-ip",
    };
    warn!(
        address = %local_nodes.addresses[0],
        "no usable default route; using a host-only address. {remedy}"
    );
    Ok((None, local_nodes, Some(restart_when_online)))
}

/// Makes the first routable address in the flags the default for both server and node. Returns
/// whether there is one.
fn use_configured_address(flags: &mut UpFlags) -> bool {
    let server = &mut flags.server;
    let node_ip = &mut flags.node.node_ip;
    let configured = node_ip
        .iter()
        .copied()
        .chain(server.advertise_address)
        .chain([server.bind_address])
        .find(|ip| !ip.is_unspecified() && !ip.is_loopback());
    let Some(address) = configured else { return false };

    if server.bind_address.is_unspecified() {
        server.advertise_address.get_or_insert(address);
    }
    if node_ip.is_empty() {
        node_ip.push(address);
    }
    true
}

/// Creates the local bridge network, and gives the first server and node their addresses in it.
async fn join_network(
    flags: &mut UpFlags,
    local_nodes: &mut LocalNodes,
) -> Result<NodeNetwork, Fatal> {
    let network = NodeNetwork::open(flags).await?;
    local_nodes.addresses = network.addresses(1);
    flags.node.local_node_cidrs.clone_from(&network.ranges);
    flags.server.advertise_address.get_or_insert(local_nodes.addresses[0]);
    if flags.node.node_ip.is_empty() {
        flags.node.node_ip.clone_from(&local_nodes.addresses);
    }
    Ok(network)
}

/// Formats lists as in "node a, servers b, c, "; empty lists are left out.
fn list(lists: &[(&str, &[String])]) -> String {
    let lists = lists.iter().filter(|(_, names)| !names.is_empty());
    let words = lists.map(|(noun, names)| {
        let plural = if names.len() == 1 { "" } else { "s" };
        format!("{noun}{plural} {}, ", names.join(", "))
    });
    words.collect()
}

fn print_ready(flags: &UpFlags, plane: &ControlPlane, lists: &[(&str, &[String])], began: Instant) {
    let seconds = began.elapsed().as_secs_f64();
    let kubeconfig = started::kubeconfig(flags);
    let kubeconfig = kubeconfig.display();
    let cluster = selection::node_flags();

    let ready = format!("Ready: {}{} ({seconds:.2} s)", list(lists), plane.admin_url);
    print_line(&ready);
    sd_notify::ready(&ready);
    ports::print(flags, &flags.node.publish);
    if journal::is_stderr() {
        return print_line(selection::qualify("To use kubectl, run `sudo knarr kubeconfig`"));
    }

    let context = flags.server.cluster_name();
    let is_rootless = selection::is_rootless();
    print_line(format_args!("context: {context}\nkubeconfig: {kubeconfig}"));
    // A rootless node's paths are not the host's.
    if !is_rootless {
        print_line(format_args!("images and Pods: {}", flags.node.paths().state.display()));
    }

    let export = match is_rootless && flags.server.kubeconfig.is_none() {
        true => String::new(),
        false => format!("\n  export KUBECONFIG={kubeconfig}"),
    };
    print_line(format_args!(
        "
Next, in another terminal:{export}
  knarr images import{cluster} ARCHIVE.tar
  kubectl create deployment web --image nginx
  kubectl get pods -w"
    ));
}
