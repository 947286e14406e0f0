//! `knarr agent`: joins a cluster and runs a node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use knarr_api_core::ip::Cidr;
use knarr_client::Backoff;
use knarr_client::FetchCaError;
use knarr_components::data_plane::{self, DataPlane};
use knarr_components::kubelet::{NodeBootstrap, PreparedNode, node_name};
use knarr_components::kubelet_offline::{OfflineNode, has_manifests};
use knarr_components::node_identity::token_reader;
use knarr_components::node_shutdown::{self, StopPods};
use knarr_components::{preflight, server_version};
use knarr_config::kubelet::NodeFlags;
use knarr_config::monitoring::MonitoringFlags;
use knarr_config::registration::Label;
use knarr_config::remembered::{ForgetFlags, Remembered};
use knarr_informer::KnownServers;
use knarr_kubeconfig::Kubeconfig;
use knarr_membership::token::{JoinToken, TokenSource};
use knarr_node_identity::{Identity, NO_TOKEN, hashes, is_own_cluster, stored_ca};
use knarr_process::address::RestartWhen;
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_process::parse::duration;
use knarr_process::process::{self, ShutdownSignal, or_end_of_stdin};
use knarr_process::{pid_file, sd_notify, state_format, version_skew};
use tokio::task::JoinSet;
use tracing::{info, warn};

const FIRST_RETRY: Duration = Duration::from_millis(250);
const LONGEST_RETRY: Duration = Duration::from_secs(6);

/// Flags of `knarr agent`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AgentFlags {
    /// URL of the API server, https://HOST:PORT.
    ///
    /// Separate several servers of one cluster with commas.
    #[arg(long, value_name = "URL", value_parser = server_urls)]
    pub(crate) server: String,
    /// Join token.
    ///
    /// Other users can read command lines: prefer --token-file.
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: Option<String>,
    /// Path to a file with the join token.
    ///
    /// Copy DATA_DIR/token from a server, or use the output of `knarr token create`. Needed only
    /// for the first start, and after the node's certificate has expired.
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub(crate) token_file: Option<PathBuf>,
    /// Failure domain of this node, such as a data center.
    ///
    /// It becomes the Node's label knarr.io/site, by which standby copies are placed.
    #[arg(long, value_name = "NAME", value_parser = Label::site)]
    pub(crate) site: Option<Label>,
    /// Pod CIDR ranges [default: read from the cluster].
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<Cidr>,
    /// Interval of certificate expiry checks.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1h")]
    #[arg(hide = true)]
    pub(crate) certificate_check_interval: Duration,
    /// Exit at the end of standard input.
    #[arg(long, hide = true)]
    pub(crate) end_with_stdin: bool,
    #[command(flatten)]
    _forget: ForgetFlags,
    /// The flags to store once the agent has joined; `None` for a child node.
    #[arg(skip)]
    pub(crate) remembered: Option<Remembered>,
    #[command(flatten)]
    pub(crate) monitoring: MonitoringFlags,
    #[command(flatten)]
    pub(crate) node: NodeFlags,
}

pub(crate) async fn run(mut flags: AgentFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    flags.node.node_labels.extend(flags.site.take());
    preflight::require_root()?;
    let endpoint = flags.node.container_runtime_endpoint.as_deref();
    preflight::preflight(&flags.node.paths(), endpoint, &flags.cluster_cidr).await?;
    let shutdown = if flags.end_with_stdin { or_end_of_stdin(shutdown) } else { shutdown };
    let (shutdown, stop_pods) = node_shutdown::after_pods(shutdown, &flags.node);
    let server = flags.server.clone();
    let root = flags.node.root_dir.clone();
    let remembered = flags.remembered.take();
    let mut stopped = shutdown.clone();

    let data_plane = start_data_plane(&flags.node, &shutdown)?;
    tokio::spawn(sd_notify::watchdog_of_process());
    let join = join(flags, stop_pods, data_plane, shutdown.clone());
    let (bootstrap, node) = tokio::select! {
        joined = sd_notify::waiting("joining the cluster", join) => joined?,
        _ = stopped.wait_for(|shutdown| *shutdown) => return Ok(()),
    };

    // A node keeps running on a full disk.
    if let Some(Err(why)) = remembered.map(|it| it.write_for_agent(&root)) {
        warn!("{why}");
    }
    tokio::spawn(RestartWhen::Replaced(bootstrap.detected_addresses(&node)).run());
    let joined = format!("Joined {server} as {}", node.config.name);
    print_line(&joined);
    sd_notify::ready(&joined);
    bootstrap.run_with_cert_rotation(node, shutdown).await
}

/// Serves the Pods of a node that has run before, without waiting for a server.
fn start_data_plane(node: &NodeFlags, shutdown: &ShutdownSignal) -> Result<DataPlane, Fatal> {
    let paths = node.paths();
    let data_plane = DataPlane::of_node(&paths, &paths.pid_dir(), shutdown);
    data_plane::export_metrics(&[&data_plane]);

    if stored_ca(&paths.state).is_some() {
        state_format::check(&paths.state)?;
        pid_file::write_pid(&paths.pid_dir())?;
        data_plane.serve_stored_state(&node.publish)?;
    }
    Ok(data_plane)
}

async fn join(
    flags: AgentFlags,
    stop_pods: StopPods,
    data_plane: DataPlane,
    shutdown: ShutdownSignal,
) -> Result<(NodeBootstrap, PreparedNode), Fatal> {
    let token = TokenSource { text: flags.token, file: flags.token_file };
    let state = flags.node.paths().state;
    let servers =
        KnownServers::new(&flags.server, Some(knarr_node_identity::file(&state, "servers"))).urls();
    let name =
        node_name(flags.node.node_name.as_deref(), flags.node.former_node_name.as_deref(), &state)?;
    // Read once, so that later changes to the files cannot stop a running node.
    let credential_providers = flags.node.credential_providers.read()?;
    let mut kubelet = flags.node.kubelet(credential_providers)?;

    let manifests = kubelet.static_pod_path.clone().filter(|dir| has_manifests(dir));
    let offline = manifests.map(|manifests| OfflineNode {
        name: name.clone(),
        servers: servers.clone(),
        manifests,
        gates: flags.node.feature_gates,
        node: flags.node.settings(),
        kubelet: kubelet.clone(),
        shutdown,
    });
    let ca = cluster_ca(&servers, &token, &state, &data_plane, offline).await?;
    let configs = version_configs(&servers, &ca, &token, &state);
    version_skew::check_node(&configs, flags.node.feature_gates.emulated_version).await?;

    let bootstrap = NodeBootstrap {
        settings: flags.node.settings(),
        cluster_cidrs: flags.cluster_cidr,
        identity: Identity {
            name,
            state,
            server: flags.server,
            ca,
            read_token: token_reader(token),
            signer: None,
        },
        data_plane,
        follows_cluster: true,
        check_interval: flags.certificate_check_interval,
        stop_pods,
        monitoring: flags.monitoring.addresses(),
    };

    let joined = bootstrap.join().await?;

    let gates = flags.node.feature_gates;
    let state = &bootstrap.identity.state;
    let poll = server_version::POLL.min(bootstrap.check_interval);
    kubelet.features = server_version::node_features(joined.client(), gates, state, poll).await?;

    let node = bootstrap.prepare(joined, kubelet).await?;
    Ok((bootstrap, node))
}

/// The credentials to ask for the server's version with: none, the node's certificate, then the
/// join token. A server may reject anonymous requests, and either of the others may have expired.
fn version_configs(servers: &str, ca: &str, token: &TokenSource, state: &Path) -> Vec<Kubeconfig> {
    let anonymous = Kubeconfig::new(servers, ca);
    let stored = Kubeconfig::read(&knarr_node_identity::file(state, "kubeconfig")).ok();
    let as_node = stored.and_then(|it| it.client).map(|client| anonymous.with_client(client));
    let token = token.read().ok().flatten().and_then(|text| JoinToken::parse(&text).ok());
    let as_joiner = token.map(|token| anonymous.with_token(token.bootstrap));
    [Some(anonymous), as_node, as_joiner].into_iter().flatten().collect()
}

/// The CAs of the cluster to join: the stored ones, unless the token names another cluster. A node
/// that has Pods to serve, or static Pods to run, waits for a server of its own cluster.
async fn cluster_ca(
    servers: &str,
    token: &TokenSource,
    state: &Path,
    data_plane: &DataPlane,
    mut offline: Option<OfflineNode>,
) -> Result<String, Fatal> {
    let (stored, hashes) = trusted_cas(token, state)?;

    let Some((hash, other_hashes)) = hashes.split_first() else {
        return Err(Fatal(NO_TOKEN.to_owned()));
    };

    let mut backoff = Backoff::new(FIRST_RETRY, LONGEST_RETRY);
    let has_static_pods = offline.is_some();
    let mut static_pods = JoinSet::new();
    loop {
        let error = match fetch_ca(servers, hash, other_hashes).await {
            Ok(_) if has_static_pods && offline.is_none() => {
                info!("a server answers; restarting, and static Pods keep running");
                process::restart();
                return std::future::pending().await;
            }
            Ok(ca) => return Ok(stored.unwrap_or(ca)),
            Err(error) => error,
        };

        let message = format!(
            "failed to connect to {servers}: {error}; check --server, that the server runs, and \
             that the token is from its `knarr token create`"
        );
        let is_other_cluster = other_hashes.is_empty() && matches!(error, FetchCaError::OtherCa(_));
        let serves_pods = stored.is_some() && data_plane.may_be_running();
        if is_other_cluster || !(serves_pods || has_static_pods) {
            return Err(Fatal(message));
        }

        if let Some(offline) = offline.take() {
            static_pods.spawn(offline.run());
        }
        if let Some(Ok(Err(Fatal(error)))) = static_pods.try_join_next() {
            let failure = format!("failed to start static Pods: {error}");
            if !serves_pods {
                return Err(Fatal(format!("{message}; {failure}")));
            }
            warn!("{failure}; they wait for a server, or for the agent's next start");
        }
        match serves_pods {
            true => warn!("{message}; running Pods are served from the last known state meanwhile"),
            false => warn!("{message}; only static Pods run meanwhile"),
        }
        sd_notify::degraded(&message);
        backoff.sleep().await;
    }
}

/// The stored CA bundle, unless the token names another cluster; and the hashes of the CAs to
/// trust, from that bundle or else from the token.
fn trusted_cas(token: &TokenSource, state: &Path) -> Result<(Option<String>, Vec<String>), Fatal> {
    let stored = stored_ca(state);
    let token = match token.read() {
        Err(error) if stored.is_some() => {
            warn!(%error, "continuing with the existing node certificate");
            None
        }
        text => text?.map(|text| JoinToken::parse(&text)).transpose()?,
    };

    let matches_token =
        |ca: &String| token.as_ref().is_none_or(|it| is_own_cluster(&it.ca_hash, ca, state));
    let stored = stored.filter(matches_token);
    let ca_hashes = match (&stored, token) {
        (Some(bundle), _) => hashes(bundle),
        (None, Some(token)) => vec![check_token(token)?.ca_hash],
        (None, None) => Vec::new(),
    };
    Ok((stored, ca_hashes))
}

/// The servers' CA, if it has one of these hashes. There are several during a CA rotation.
async fn fetch_ca(servers: &str, hash: &str, others: &[String]) -> Result<String, FetchCaError> {
    let mut result = knarr_client::fetch_ca(servers, hash).await;
    for hash in others {
        if result.is_err() {
            result = knarr_client::fetch_ca(servers, hash).await;
        }
    }
    result
}

/// Refuses a token that no server could accept, without repeating it.
fn check_token(token: JoinToken) -> Result<JoinToken, Fatal> {
    let lengths = token.bootstrap.split_once('.').map(|(id, secret)| (id.len(), secret.len()));
    let why = match () {
        () if ["server:", "node:"].iter().any(|user| token.bootstrap.starts_with(user)) => {
            "is one of k3s"
        }
        () if token.ca_hash.len() != 64 || lengths != Some((6, 16)) => {
            "is cut off or damaged (it has 92 characters)"
        }
        () => return Ok(token),
    };
    Err(Fatal(format!("the join token {why}: copy the output of `knarr token create` on a server")))
}

fn server_urls(text: &str) -> Result<String, String> {
    match text.split(',').map(str::trim).find(|url| !url.is_empty() && !url.contains("://")) {
        Some(address) => Err(format!("expected a URL: use https://{address}")),
        None => Ok(text.to_owned()),
    }
}
