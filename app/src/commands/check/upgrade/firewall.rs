//! Lists what the host's firewall does to the published ports once it applies to them.

use knarr_backup::history;
use knarr_config::instance::InstanceFlags;
use knarr_host_network_core::exposure::{PortInUse, pod_ports, service_ports};
use knarr_net::InputRules;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::selection::is_rootless;
use knarr_views_core::Pod;

use super::objects::objects;

const ON_AGENT: &str = "this machine's firewall will apply to published ports. Those in use that \
                        no rule names stay open, and the Node's Event PortsKeptOpen will list them";

pub(super) fn warnings(place: &InstanceFlags) -> Result<Vec<String>, Fatal> {
    let paths = NodePaths::new(&place.root_dir);
    if is_rootless() || !knarr_check::host::has_run(&paths) {
        return Ok(Vec::new());
    }

    let firewall = InputRules::default().read()?.firewall();
    if firewall.is_open() {
        return Ok(Vec::new());
    }
    if !knarr_os::paths::store(&place.data_dir).exists() {
        return Ok(vec![ON_AGENT.into()]);
    }

    let node = knarr_node_identity::stored_name(&paths.state);
    Ok(firewall.upgrade_warnings(&ports_in_use(place, node.as_deref())?))
}

fn ports_in_use(place: &InstanceFlags, node: Option<&str>) -> Result<Vec<PortInUse>, Fatal> {
    let past = history::past(&place.data_dir)?;

    let mut ports = Vec::new();
    for service in objects(&past, "/registry/services/specs/")? {
        ports.extend(service_ports(service.to_string().as_bytes())?);
    }
    for pod in objects(&past, "/registry/pods/")? {
        if Some(Pod(&pod).spec().node_name()) == node {
            ports.extend(pod_ports(pod.to_string().as_bytes())?);
        }
    }
    Ok(ports)
}
