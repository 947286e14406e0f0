//! The host ports of a cluster on this machine: the gateway's, and those of `--publish`.

use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

use knarr_apiserver_core::bootstrap::AddOn;
use knarr_check::host::{Finding, Severity};
use knarr_components::data_plane::DataPlane;
use knarr_config::instance::InstanceFlags;
use knarr_config::local::UpFlags;
use knarr_config::publish::Published;
use knarr_data_plane::{ControlSocket, Role};
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_process::{pid_file, sd_notify, selection};
use serde::{Deserialize, Serialize};

use crate::nodes::NodeNetwork;

/// The gateway's ports at the last start, for `knarr status`.
const RECORD: &str = "gateway-ports.json";
/// The same for `--publish`.
const PUBLISHED_RECORD: &str = "published-ports.json";

/// The host ports of Ingresses; 0 for one that is disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayPorts {
    pub http: u16,
    pub https: u16,
}

impl GatewayPorts {
    /// Those of root's default cluster.
    const DEFAULT: Self = Self { http: 80, https: 443 };

    /// `None` if the gateway is disabled.
    fn of(flags: &UpFlags) -> Option<Self> {
        let gateway = &flags.server.gateway;
        let ports = Self { http: gateway.gateway_http_port, https: gateway.gateway_https_port };
        let is_disabled = flags.server.add_ons.disabled().contains(&AddOn::Gateway);
        (!is_disabled && (ports.http, ports.https) != (0, 0)).then_some(ports)
    }

    /// Whether a mapping is that of one of the gateway's own ports, such as `80:80`.
    pub fn serves(self, mapping: &Published) -> bool {
        let Self { http, https } = self;
        [(http, 80), (http, http), (https, 443), (https, https)]
            .contains(&(mapping.host_port, mapping.port))
    }

    pub fn recorded(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(data_dir.join(RECORD)).ok()?).ok()
    }

    /// The ports of the last start or, before the first, the default ones. A new cluster with a
    /// name gets free ports.
    pub fn expected(place: &InstanceFlags) -> Option<Self> {
        match place.data_dir.join(RECORD).exists() {
            true => Self::recorded(&place.data_dir),
            false => place.name.is_none().then_some(Self::DEFAULT),
        }
    }

    /// Checks that no process outside the cluster listens on the ports.
    pub fn check(self, data_dir: &Path, node: &NodePaths) -> Vec<Finding> {
        let schemes = [("http", self.http), ("https", self.https)].into_iter();
        let enabled = schemes.filter(|(_, port)| *port != 0);
        let own = || own_processes(data_dir, node);
        enabled.map(|(scheme, port)| knarr_check::ports::gateway_port(scheme, port, own)).collect()
    }

    /// The messages of the failed [checks](Self::check).
    pub fn warnings(self, data_dir: &Path, node: &NodePaths) -> Vec<String> {
        let findings = self.check(data_dir, node).into_iter();
        findings.filter(|it| it.severity != Severity::Ok).map(|it| it.message).collect()
    }

    /// The URLs of Ingresses. A published port that leads to the gateway takes precedence.
    fn urls(self, published: &[Published]) -> String {
        let schemes = [("http", 80, self.http), ("https", 443, self.https)];
        let urls = schemes
            .into_iter()
            .filter(|(.., port)| *port != 0)
            .map(|(scheme, default_port, port)| ingress_url(scheme, default_port, port, published));
        urls.collect::<Vec<_>>().join(", ")
    }
}

/// The processes that may listen on a gateway port: the gateway, and the node for a Service.
fn own_processes(data_dir: &Path, node: &NodePaths) -> io::Result<Vec<i32>> {
    let gateway = ControlSocket::new(data_dir, Role::Gateway).pid()?;
    let node = ControlSocket::new(&node.state, Role::Node).pid()?;
    let pids = [gateway, node, pid_file::running(data_dir)].into_iter().flatten();
    Ok(pids.map(|pid| pid.as_raw_pid()).chain([std::process::id().cast_signed()]).collect())
}

/// The warnings of a start about gateway ports that another process has. A rootless cluster does
/// not see the host's sockets, and has [reserved](reserve_gateway_ports) its ports.
pub fn busy(flags: &UpFlags) -> Vec<String> {
    let ports = GatewayPorts::of(flags).filter(|_| !selection::is_rootless());
    ports.map(|it| it.warnings(&flags.server.data_dir, &flags.node.paths())).unwrap_or_default()
}

fn ingress_url(scheme: &str, default_port: u16, port: u16, published: &[Published]) -> String {
    match published.iter().find(|it| [default_port, port].contains(&it.port)) {
        Some(mapping) if mapping.address.is_some_and(|ip| !ip.is_unspecified()) => {
            format!("{scheme}://{}", mapping.on_host())
        }
        Some(mapping) => format!("{scheme}://localhost:{}", mapping.host_port),
        None => format!("{scheme}://localhost:{port}"),
    }
}

/// Records the ports for `knarr status`.
pub fn record(flags: &UpFlags) -> Result<(), Fatal> {
    let dir = &flags.server.data_dir;
    let ports = GatewayPorts::of(flags);
    if GatewayPorts::recorded(dir) != ports {
        knarr_pki::write_public(&dir.join(RECORD), &serde_json::to_vec(&ports)?)?;
    }
    let published = serde_json::to_vec(&flags.node.publish)?;
    if serde_json::to_vec(&recorded_published(dir))? != published {
        knarr_pki::write_public(&dir.join(PUBLISHED_RECORD), &published)?;
    }
    Ok(())
}

/// The published ports at the last start.
pub fn recorded_published(data_dir: &Path) -> Vec<Published> {
    let bytes = fs::read(data_dir.join(PUBLISHED_RECORD)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// A line for the gateway and one for the published ports, where they exist.
pub fn describe(gateway: Option<GatewayPorts>, published: &[Published]) -> Vec<String> {
    let mappings: Vec<_> =
        published.iter().map(|it| format!("{} -> {}", it.on_host(), it.port)).collect();
    let ports = (!mappings.is_empty()).then(|| format!("published ports: {}", mappings.join(", ")));
    let ingress = gateway.map(|ports| format!("Ingress: {}", ports.urls(published)));
    ingress.into_iter().chain(ports).collect()
}

/// Prints the cluster's ports on the host, except the default cluster's default ones.
pub fn print(flags: &UpFlags, published: &[Published]) {
    let is_plain = flags.server.name.is_none() && published.is_empty();
    let usual = is_plain.then_some(GatewayPorts::DEFAULT);
    let gateway = GatewayPorts::of(flags).filter(|ports| Some(*ports) != usual);
    let registry = flags.registry.port().map(|port| format!("registry: localhost:{port}"));
    describe(gateway, published).into_iter().chain(registry).for_each(print_line);
}

/// Makes the node of a rootless cluster hold the gateway's ports on the host from its start, so
/// that other users' clusters are not given them. Warns of those that are taken.
pub fn reserve_gateway_ports(flags: &mut UpFlags, data_plane: &DataPlane) {
    let Some(ports) = GatewayPorts::of(flags) else { return };
    if !selection::is_rootless() {
        return;
    }

    for (scheme, port) in [("http", ports.http), ("https", ports.https)] {
        if port == 0 {
            continue;
        }

        flags.node.gateway_ports.push(port);
        if !data_plane.socket.is_running()
            && let Err(error) = knarr_net::listen_on_host((Ipv4Addr::LOCALHOST, port).into())
        {
            sd_notify::warning(&format!(
                "failed to listen on 127.0.0.1:{port} for Ingresses: {error}; restart with another \
                 --gateway-{scheme}-port"
            ));
        }
    }
}

/// Finds the nodes that `--publish` names. Drops a mapping of the gateway's own port, such as
/// `80:80`: the gateway serves it on all of the host's addresses, and could not bind it otherwise.
/// So it refuses one that asks for fewer addresses.
pub fn resolve(flags: &mut UpFlags, network: Option<&NodeNetwork>) -> Result<(), Fatal> {
    if let Some(gateway) = GatewayPorts::of(flags).filter(|_| !selection::is_rootless()) {
        let dropped = flags.node.publish.extract_if(.., |it| gateway.serves(it));
        for mapping in dropped {
            let port = mapping.host_port;
            if mapping.has_one_address() {
                return Err(Fatal(format!(
                    "--publish cannot limit port {port} to {}, because the gateway serves it on \
                     all addresses: use --name, another host port, or the host's firewall. \
                     `--forget publish` drops a remembered mapping",
                    mapping.on_host()
                )));
            }
            if mapping.node.is_some_and(|number| number > 1) {
                let warning = format!(
                    "ignoring the node in --publish for port {port}: the gateway serves it; use \
                     --name or another host port"
                );
                tracing::warn!("{warning}");
                sd_notify::warning(&warning);
            }
        }
    }

    for published in &mut flags.node.publish {
        let child = published.node.filter(|number| *number > 1).zip(network);
        published.node_address = child.map(|(number, network)| network.addresses(number)[0]);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingress_url_has_the_published_port_that_leads_to_the_gateway() {
        let gateway = Some(GatewayPorts { http: 8081, https: 8443 });
        let published = ["8080:80", "0.0.0.0:81:30081"].map(|it| Published::parse(it).unwrap());
        let expected = [
            "Ingress: http://localhost:8080, https://localhost:8443",
            "published ports: localhost:8080 -> 80, 0.0.0.0:81 -> 30081",
        ];
        assert_eq!(describe(gateway, &published), expected);
        let unpublished = "Ingress: http://localhost:8081, https://localhost:8443";
        assert_eq!(describe(gateway, &[]), [unpublished]);
    }
}
