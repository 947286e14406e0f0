//! Records in a restored state which cluster it is a copy of, so that its servers can ask whether
//! that still runs.

use std::net::SocketAddr;

use knarr_api_core::json::{items, text};
pub use knarr_backup_core::original::{Original, Reply, SETTING, State};
use knarr_json_core::Value;
use knarr_store::Past;
use knarr_store::mvcc::{Item, KeyRange, KeyValue};

use crate::Error;

const API_ENDPOINTS: &str = "/registry/services/endpoints/default/kubernetes";
/// Each has the Endpoints of one server of a group, and is never encrypted.
const SERVER_LEASES: &str = "/registry/masterleases/";
/// Has the virtual IP, if there is one.
const CLUSTER_INFO: &str = "/registry/configmaps/kube-public/cluster-info";
const POOLS: &str = "/registry/network.knarr.io/ippools/";
const ROUTERS: &str = "/registry/network.knarr.io/bgppeers/";
/// The most addresses that are probed.
const MAX_SERVERS: usize = 32;

/// The cluster that has a state. Its `revision` is left to [`mark`].
pub fn of(past: &Past) -> Result<Original, Error> {
    let read = |range: KeyRange| past.state(&range, past.newest()).map(|state| state.kvs);
    let parse = |kv: &KeyValue| serde_json::from_slice::<Value>(&kv.value).ok();
    let names = |prefix: &'static str| {
        let name = |kv: KeyValue| String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned();
        read(KeyRange::prefix(prefix)).map(|kvs| kvs.into_iter().map(name).collect())
    };

    let endpoints =
        [read(KeyRange::single(API_ENDPOINTS))?, read(KeyRange::prefix(SERVER_LEASES))?].concat();
    let servers = endpoints.iter().filter_map(parse).flat_map(|it| addresses(&it));
    let info = read(KeyRange::single(CLUSTER_INFO))?;
    let shared = info.iter().filter_map(parse).filter_map(|it| shared_address(&it));

    Ok(Original {
        servers: shared.chain(servers).take(MAX_SERVERS).collect(),
        pools: names(POOLS)?,
        routers: names(ROUTERS)?,
        ..Original::default()
    })
}

fn addresses(endpoints: &Value) -> Vec<SocketAddr> {
    let port = endpoints.pointer("/subsets/0/ports/0/port").and_then(Value::as_u64);
    let address =
        |it: &Value| Some(SocketAddr::new(text(it, "/ip").parse().ok()?, port?.try_into().ok()?));
    items(endpoints, "/subsets/0/addresses").filter_map(address).collect()
}

fn shared_address(cluster_info: &Value) -> Option<SocketAddr> {
    let kubeconfig: Value = serde_json::from_str(text(cluster_info, "/data/kubeconfig")).ok()?;
    text(&kubeconfig, "/clusters/0/cluster/server").strip_prefix("https://")?.parse().ok()
}

/// Makes a state, whose revision has been advanced, a copy of `original`.
pub fn mark(state: &mut Vec<Item>, mut original: Original) {
    // Until they expired, they would send the copy's nodes and Pods to the original's servers.
    state.retain(|item| match item {
        Item::Base(version) => !version.kv().key.starts_with(SERVER_LEASES.as_bytes()),
        Item::Change { key, .. } => !key.starts_with(SERVER_LEASES.as_bytes()),
        _ => true,
    });

    if let Some(Item::Meta(meta)) = state.first() {
        original.revision = meta.revision.0;
    }
    state.push(Item::Setting {
        key: SETTING.into(),
        value: serde_json::json!(original).to_string().into(),
    });
}
