//! The server side of `knarr sites remove` and `knarr sites demote`.

use knarr_etcd::EtcdServer;
use knarr_json_core::{Value, json};
use knarr_store::group::consensus::Role;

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

/// Demotes the voter with an ID, given in hex, to a follower.
pub async fn demote(server: &EtcdServer, id: &str) -> Value {
    let is_voter = |id: &u64| {
        server.members_with_sites().iter().any(|it| it.id == *id && it.member.role == Role::Voter)
    };
    let Some(id) = u64::from_str_radix(id, 16).ok().filter(is_voter) else {
        return json!({"refused": format!("the group has no voter {id:?}")});
    };
    match server.demote(id).await {
        Ok(()) => json!({}),
        Err(error) => json!({"refused": format!("failed to demote member {id:x}: {error}")}),
    }
}
