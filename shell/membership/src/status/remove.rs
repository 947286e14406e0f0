//! The server side of `knarr sites remove`.

use knarr_etcd::EtcdServer;
use serde_json::{Value, json};

/// Removes the member with an id, given in hex.
pub async fn remove(server: &EtcdServer, id: &str) -> Value {
    let is_member = |id: &u64| server.members().iter().any(|member| member.id == *id);
    let Some(id) = u64::from_str_radix(id, 16).ok().filter(is_member) else {
        return json!({"refused": format!("the group has no member {id:?}")});
    };
    match server.remove(id).await {
        Ok(()) => json!({}),
        Err(error) => json!({"refused": format!("failed to remove member {id:x}: {error}")}),
    }
}
