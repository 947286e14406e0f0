//! The contents of a Pod's `hostname`, `hosts` and `resolv.conf`, from the node's own files.

use std::path::Path;

use knarr_kubelet_core::config;
use knarr_kubelet_core::dns_config::{self, NodeResolvers};
use knarr_oci_core::cri::DnsConfig;
use knarr_typed_core::Pod;

use crate::agent::{Node, NodeConfig};
use crate::files::{self, Names};

/// systemd-resolved's list of upstream servers.
const RESOLVED_UPLINK: &str = "/run/systemd/resolve/resolv.conf";

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn with_resolvers<T>(node: &NodeConfig, call: impl FnOnce(NodeResolvers<'_>) -> T) -> T {
    let (resolv_conf, uplink) = (read(&node.resolv_conf), read(Path::new(RESOLVED_UPLINK)));
    call(NodeResolvers { resolv_conf: &resolv_conf, resolved_uplink: &uplink })
}

pub(crate) fn of(node: &NodeConfig, pod: &Pod, addresses: &[String]) -> Names {
    Names {
        hostname: hostname(node, pod),
        hosts: dns_config::hosts(pod, addresses, &node.cluster_dns, &read(Path::new("/etc/hosts"))),
        resolv_conf: with_resolvers(node, |own| {
            dns_config::resolv_conf(pod, &node.cluster_dns, own)
        }),
    }
}

/// What `uname -n` prints in the Pod.
fn hostname(node: &NodeConfig, pod: &Pod) -> String {
    if config::host_network(pod) {
        return rustix::system::uname().nodename().to_string_lossy().into_owned();
    }
    // A Pod whose name is too long gets no sandbox.
    dns_config::kernel_hostname(pod, &node.cluster_dns).unwrap_or_else(|_| config::hostname(pod))
}

/// Writes the Pod's `/etc` files if missing: a sandbox that upstream's kubelet started has none.
pub(crate) fn ensure(node: &Node, pod: &Pod, addresses: &[String]) -> std::io::Result<()> {
    let paths = node.paths(pod);
    if files::shared(&paths).iter().all(|(_, file)| Path::new(file).exists()) {
        return Ok(());
    }
    files::write_names(&paths, &of(&node.config, pod, addresses))
}

/// The DNS configuration of a Pod's sandbox.
pub(crate) fn sandbox_dns(node: &NodeConfig, pod: &Pod) -> DnsConfig {
    with_resolvers(node, |own| dns_config::of_sandbox(pod, &node.cluster_dns, own))
}

/// Records Events about what a Pod's DNS configuration omits.
pub(crate) fn report_dns_limits(node: &Node, pod: &Pod) {
    let cluster = &node.config.cluster_dns;
    for warning in with_resolvers(&node.config, |own| dns_config::warnings(pod, cluster, own)) {
        crate::node_status::pod_event(node, pod, &warning);
    }
}
