//! `knarr up`: a cluster on one machine, control plane and first node in one process. Every node
//! joins over TLS like any other.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use knarr_api_core::node_key;
use tracing::warn;

use crate::address::{Follow, default_source};
use crate::agent::{self, Identity, Joining};
use crate::check::host;
use crate::flags::UpFlags;
use crate::nodes::NodeNetwork;
use crate::paths::NodePaths;
use crate::process::{Fatal, ShutdownSignal, say};
use crate::readiness::Readiness;
use crate::server::{Beside, ControlPlane, client_of};
use crate::servers::Servers;
use crate::token::TokenSource;
use crate::{detach, journal, lifecycle, log_file, nodes, notify, paths, servers, shutdown};

/// Runs control plane and nodes until told to stop.
pub(crate) async fn run(mut flags: UpFlags, drain: ShutdownSignal) -> Result<(), Fatal> {
    if let Some(number) = flags.server_number {
        return servers::run(flags, number, drain).await;
    }
    check(&flags).await?;
    let (drain, stop_pods) = shutdown::after_pods(drain, &flags.node);
    let credential_providers = flags.node.credential_providers.read()?;
    detach::logs_to(&flags).map(|path| tokio::spawn(log_file::keep(path)));
    let began = Instant::now();
    say(format_args!("Starting the control plane in {} …", flags.server.data_dir.display()));
    let (network, beside, offline) = choose_addresses(&mut flags).await?;
    let mut servers = match &network {
        Some(network) => Servers::open(&mut flags, network).await?,
        None => Servers::default(),
    };
    let mut plane = ControlPlane::start(&flags.server, &beside, drain.clone()).await?;
    plane.hand_out_kubeconfig(flags.server.kubeconfig.as_deref());
    plane.start_rings(&flags.server, &drain);
    plane.start_gateway(&flags.server.gateway, &flags.node.node_ip, &drain);
    say(if flags.nodes == 1 { "Starting the node …" } else { "Starting the nodes …" });
    let state = NodePaths::new(&flags.node.root_dir).state;
    let joining = Joining {
        flags: flags.node.clone(),
        credential_providers,
        cluster_cidrs: Vec::new(),
        identity: local_identity(&flags, &plane, agent::node_name(&flags.node, &state)?, state),
        check_interval: flags.server.certificate_check_interval,
        stop_pods: stop_pods.clone(),
    };
    wait_for_name(&flags, &plane, &joining.identity, drain.clone()).await?;
    let mut stopped = drain.clone();
    let node = tokio::select! {
        node = joining.prepare() => node?,
        _ = stopped.wait_for(|drain| *drain) => return Ok(()),
    };
    if plane.server.store().group().is_none() {
        let detected = plane.detected_address.into_iter().chain(joining.detected_addresses(&node));
        tokio::spawn(offline.unwrap_or_else(|| Follow::Gone(detected.collect())).run());
    }
    let mut names = vec![node.config.name.clone()];
    let readiness = Readiness::new(&plane.server).await?;
    let mut running = tokio::spawn(joining.keep(node, drain.clone()));
    let mut further = Vec::new();
    if let Some(network) = &network {
        servers.start_new(&flags, network).await?;
        further = nodes::start_further(&flags, network, &plane, &mut names).await?;
    }
    let (fail, failed) = tokio::sync::watch::channel(Vec::new());
    let further = tokio::spawn(nodes::keep(further, fail, drain.clone(), stop_pods.subscribe()));
    let ready = async {
        Ok::<_, Fatal>((readiness.wait(&names, failed).await?, servers.all_ready().await?))
    };
    let early = tokio::select! {
        result = ready => {
            let (ready, servers) = result?;
            lifecycle::mark_control_plane(&plane.server, &names[0]).await?;
            greet(&flags, &plane, &[("node", &ready), ("server", &servers)], began);
            tokio::spawn(notify::watchdog(plane.server.clone()));
            None
        }
        result = &mut running => Some(result),
    };
    let result = match early {
        Some(result) => result,
        None => running.await,
    };
    // A control plane is of no use here without its node; what it acknowledged is durable.
    result.map_err(|error| Fatal(error.to_string()))??;
    further.await.map_err(|error| Fatal(error.to_string()))?;
    plane.finish().await;
    servers.end()?;
    say("Stopped. Containers keep running; `knarr up` takes them over again.");
    Ok(())
}

/// The identity of a node on the control plane's machine.
pub(crate) fn local_identity(
    flags: &UpFlags,
    plane: &ControlPlane,
    name: String,
    state: PathBuf,
) -> Identity {
    let token = TokenSource { text: None, file: Some(paths::token(&flags.server.data_dir)) };
    let (server, ca) = (plane.local_url.clone(), plane.authority.certificate().to_owned());
    Identity { name, state, server, ca, token }
}

/// Waits while the node's name belongs to another machine. Exiting instead would take away the API
/// that is needed to delete the Node. The only server takes its own Node back, as after a restore.
async fn wait_for_name(
    flags: &UpFlags,
    plane: &ControlPlane,
    identity: &Identity,
    mut drain: ShutdownSignal,
) -> Result<(), Fatal> {
    let (admin, store) = (client_of(plane.server.clone()), plane.server.store());
    let is_only = match store.group() {
        Some(group) => flags.servers > 1 || group.borrow().members.len() == 1,
        None => !store.is_shared(),
    };
    while let Some(node) = identity.foreign_node(&admin).await? {
        // Format 1 set neither the label nor a key.
        let label = node["metadata"]["labels"].get("node-role.kubernetes.io/control-plane");
        if is_only && (label.is_some() || node_key::recorded(&node).is_none()) {
            return identity.release_name(&admin).await;
        }
        let taken = node_key::name_taken(&identity.name);
        warn!("the API is served, but the node is waiting: {taken}");
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(5)) => {}
            _ = drain.wait_for(|drain| *drain) => return Err(Fatal(taken)),
        }
    }
    Ok(())
}

/// Refuses to start where the cluster cannot run, before anything is made.
async fn check(flags: &UpFlags) -> Result<(), Fatal> {
    host::require_root()?;
    lifecycle::refuse_second(&flags.server.data_dir)?;
    crate::upgrade::format::check(&crate::paths::NodePaths::new(&flags.node.root_dir).state)?;
    servers::check(flags)?;
    host::preflight(&flags.node, &flags.server.cluster_cidr).await
}

/// Gives server and node their addresses where the default route does not. Returns the network of
/// further nodes and servers, and what to wait for while the machine is offline.
async fn choose_addresses(
    flags: &mut UpFlags,
) -> Result<(Option<NodeNetwork>, Beside, Option<Follow>), Fatal> {
    let mut beside = Beside { domain: flags.node.dns.cluster_domain.clone(), ..Beside::default() };
    if flags.nodes.max(flags.servers) > 1 {
        return Ok((Some(join_network(flags, &mut beside).await?), beside, None));
    }
    let families: Vec<_> = flags.server.cluster_cidr.iter().map(|range| range.family()).collect();
    let has_route = families.iter().any(|family| default_source(*family).is_some());
    let online = Follow::Online(families, flags.server.ranges());
    // A new cluster is refused if its ranges contain the machine's address. One that has moved into
    // such a network goes on as if offline.
    let is_new = !paths::store(&flags.server.data_dir).exists();
    if online.reason().is_some() || is_new && has_route {
        return Ok((None, beside, None));
    }
    let (server, node_ip) = (&mut flags.server, &mut flags.node.node_ip);
    let given =
        node_ip.iter().copied().chain(server.advertise_address).chain([server.bind_address]);
    if let Some(given) = { given }.find(|ip| !ip.is_unspecified() && !ip.is_loopback()) {
        if server.bind_address.is_unspecified() {
            server.advertise_address.get_or_insert(given);
        }
        if node_ip.is_empty() {
            node_ip.push(given);
        }
        return Ok((None, beside, None));
    }
    join_network(flags, &mut beside).await?;
    warn!(
        address = %beside.addresses[0],
        "no usable default route; using an address that only this machine reaches. To serve a \
         local network, set --node-ip"
    );
    Ok((None, beside, Some(online)))
}

/// Makes the network between nodes and servers, where the first ones are found, too.
async fn join_network(flags: &mut UpFlags, beside: &mut Beside) -> Result<NodeNetwork, Fatal> {
    let network = NodeNetwork::open(flags).await?;
    beside.addresses = network.addresses(1);
    flags.server.advertise_address.get_or_insert(beside.addresses[0]);
    if flags.node.node_ip.is_empty() {
        flags.node.node_ip.clone_from(&beside.addresses);
    }
    Ok(network)
}

/// Such as "node a, servers b, c, "; empty lists are left out.
fn list(all: &[(&str, &[String])]) -> String {
    let all = all.iter().filter(|(_, names)| !names.is_empty());
    let words = all.map(|(what, names)| {
        let plural = if names.len() == 1 { "" } else { "s" };
        format!("{what}{plural} {}, ", names.join(", "))
    });
    words.collect()
}

fn greet(flags: &UpFlags, plane: &ControlPlane, all: &[(&str, &[String])], began: Instant) {
    let seconds = began.elapsed().as_secs_f64();
    let kubeconfig = plane.kubeconfig.display();
    let root = flags.node.root_dir.display();
    let paths = NodePaths::new(&flags.node.root_dir);
    let ready = format!("Ready: {}{} ({seconds:.2} s)", list(all), plane.endpoint);
    say(&ready);
    notify::ready(&ready);
    if journal::is_stderr() {
        return say("To use kubectl, run: sudo knarr kubeconfig");
    }
    say(format_args!(
        "kubeconfig: {kubeconfig}
images and Pods: {}

Next, in another terminal:
  export KUBECONFIG={kubeconfig}
  knarr images import --root-dir {root} ARCHIVE.tar
  kubectl create deployment web --image nginx
  kubectl get pods -w",
        paths.state.display()
    ));
}
