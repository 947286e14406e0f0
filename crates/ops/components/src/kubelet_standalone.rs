//! Starts the kubelet alone, on an external runtime and with the permissions of a node.

use knarr_config::kubelet_standalone::StandaloneSettings;
use knarr_config::ranges;
use knarr_informer::Informers;
use knarr_kubelet::NodeConfig;
use knarr_kubelet_core::dns_config::ClusterDns;
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_node_identity::Credentials;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;
use knarr_process::sd_notify;

use crate::container_runtime::{ContainerRuntime, PodCgroups};
use crate::kubelet::{NodeFacts, addresses, claim_dirs, node_config};
use crate::server_version::{POLL, node_features};

pub async fn run(settings: StandaloneSettings, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let StandaloneSettings {
        name,
        credentials,
        standalone,
        assumes_systemd,
        feature_gates,
        node,
        mut kubelet,
    } = settings;
    ranges::node_ips(&node.addresses)?;
    claim_dirs(&node.paths)?;

    let mut stopped = shutdown.clone();
    let credentials = tokio::select! {
        loaded = Credentials::load(credentials, &name) => loaded?,
        _ = stopped.wait_for(|shutdown| *shutdown) => return Ok(()),
    };

    let client = credentials.client();
    kubelet.features = node_features(&client, feature_gates, &node.paths.state, POLL).await?;

    let (address, second_address) = addresses(&node.addresses, &[], credentials.server())?;
    let facts = NodeFacts {
        name,
        address,
        second_address,
        cluster_dns: ClusterDns {
            servers: node.dns.addresses.iter().map(ToString::to_string).collect(),
            domain: node.dns.domain.unwrap_or_default(),
        },
        resolv_conf: node.dns.resolv_conf,
        ca: credentials.client_ca(),
        certificates: credentials.certificates(),
    };

    let (config, runtime) = node_config(kubelet, node.paths.clone(), facts);
    let config = NodeConfig { standalone: Some(standalone), ..config };
    let runtime = ContainerRuntime::new(runtime, node.paths, None);
    let pod_cgroups = PodCgroups { root: config.cgroup_root(), assumes_systemd };
    let (cri, cgroups) =
        runtime.open(pod_cgroups, ReservedPorts::default(), shutdown.clone()).await?;

    sd_notify::ready("The kubelet is running");
    tokio::spawn(sd_notify::watchdog_of_process());
    let informers = Informers::new(client);
    tokio::spawn(credentials.rotate([address].into_iter().chain(second_address).collect()));
    Ok(knarr_kubelet::run(config, cri, cgroups, informers, shutdown).await?)
}
