//! What connects a local cluster with its host: the built-in registry, the relay to the host's
//! loopback, and the addresses of `host.knarr.internal`.

use std::fs;

use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError};
use knarr_components::kubelet;
use knarr_config::local::UpFlags;
use knarr_process::fatal::Fatal;
use knarr_process::{host_loopback, state_format};
use knarr_registry::{Registry, Writers};
use knarr_registry_core::hosting::{self, Change, NAME, NAMESPACE};
use tokio::task::JoinSet;
use tracing::{info, warn};

const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");

/// Starts the registry and the relay, which run until the result is dropped, and sets the default
/// of `--host-address`. The first node's addresses must have been chosen.
pub fn start(flags: &mut UpFlags) -> Result<JoinSet<()>, Fatal> {
    let node = &mut flags.node;
    let mut tasks = JoinSet::new();

    // If there are none, the node reports the error.
    let addresses = kubelet::addresses(&node.node_ip, &flags.server.cluster_cidr, "").ok();
    if node.dns.host_address.is_empty()
        && let Some((first, second)) = addresses
    {
        let node_ips = [first].into_iter().chain(second);
        node.dns.host_address = node_ips.filter(|it| knarr_dns::is_host_address(*it)).collect();
    }

    if let Some(port) = flags.registry.port() {
        let registry = Registry::bind(port, flags.server.data_dir.join("registry"), writers()?);
        let remedy = "choose another port with --registry=PORT";
        let registry = registry.map_err(|error| Fatal(format!("--registry: {error}; {remedy}")))?;
        tasks.spawn(registry.serve());
        info!(port, "serving the registry on localhost");
    }

    if flags.nodes > 1 {
        let state = node.paths().state;
        state_format::create_node_state(&state)?;
        let relay = host_loopback::listen(&state).map_err(|error| {
            Fatal(format!("failed to create a socket in {}: {error}", state.display()))
        })?;
        tasks.spawn(host_loopback::serve(relay));
    }
    Ok(tasks)
}

/// A user namespace alone does not make a cluster rootless: in an unprivileged container, Pods can
/// share the registry's network.
fn writers() -> Result<Writers, Fatal> {
    let is_rootless = knarr_rootless::is_inside();
    let owner = match is_rootless {
        true => outer_root(&fs::read_to_string("/proc/self/uid_map")?),
        false => std::env::var("SUDO_UID").ok().and_then(|id| id.parse().ok()),
    };
    Ok(Writers { owner: owner.unwrap_or(0), is_rootless })
}

/// The ID that a `uid_map` gives root in the parent namespace.
fn outer_root(map: &str) -> Option<u32> {
    let mut lines = map.lines().map(str::split_whitespace);
    lines.find_map(|mut ids| (ids.next()? == "0").then(|| ids.next()?.parse().ok())?)
}

/// Announces the registry to development tools, or withdraws it. A failure is only logged.
pub async fn announce(client: &Client, port: Option<u16>) {
    if let Err(error) = try_announce(client, port).await {
        warn!(%error, "failed to update the ConfigMap {NAMESPACE}/{NAME}");
    }
}

async fn try_announce(client: &Client, port: Option<u16>) -> Result<(), ClientError> {
    let key = ObjectKey::new(NAMESPACE, NAME);
    let existing = match client.get_with_retry(CONFIG_MAPS, &key).await {
        Err(error) if error.is(Reason::NotFound) => None,
        result => Some(result?),
    };

    match hosting::plan(existing, port) {
        Some(Change::Create(object)) => drop(client.create(CONFIG_MAPS, NAMESPACE, &object).await?),
        Some(Change::Update(object)) => drop(client.update(CONFIG_MAPS, &key, "", &object).await?),
        Some(Change::Delete(options)) => drop(client.delete(CONFIG_MAPS, &key, &options).await?),
        Some(Change::Foreign) => warn!(
            "not announcing the registry, because knarr did not write the ConfigMap \
             {NAMESPACE}/{NAME}; delete it and start again"
        ),
        None => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_of_a_rootless_cluster_is_mapped_to_root() {
        assert_eq!(outer_root("   1  100000  65536\n   0    1000      1\n"), Some(1000));
        assert_eq!(outer_root(""), None);
    }
}
