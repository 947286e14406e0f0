//! The server side of `knarr sites promote`.

use std::time::Duration;

use jiff::Timestamp;
use knarr_etcd::{EtcdServer, Named, SiteMember};
use knarr_json_core::{Value, json};
use knarr_os::clock::now;
use knarr_store::Store;
use knarr_store::group::consensus::Membership;

use super::site;
use crate::group::reachable;

/// The data that a promotion of this member would lose, and the reason if it would be refused.
pub(crate) async fn outlook(server: &EtcdServer, store: &Store) -> Value {
    let placed = server.members_with_sites();
    let local_id = store.identity().member;
    let status = store.group().map(|group| group.borrow().clone()).unwrap_or_default();
    let is_own = |member: &&SiteMember| member.id == local_id;
    let synced_at = status.behind_since(store.now()).and_then(|behind| {
        let behind = Duration::from_millis(behind);
        now().checked_sub(behind).ok()
    });

    json!({
        "site": placed.iter().find(is_own).map(site),
        "revision": store.durable().0,
        "at": synced_at.map(|synced_at: Timestamp| synced_at.to_string()),
        "missing": status.entries_behind(),
        "promoted": store.began_epoch() && placed.len() == 1,
        "refused": refusal(server, store, &placed).await,
    })
}

/// Promotes this member, unless it is corrupt or another voter is reachable.
pub(crate) async fn promote(server: &EtcdServer, store: &Store) -> Value {
    if let Some(why) = refusal(server, store, &server.members_with_sites()).await {
        return json!({"refused": why});
    }
    match store.promote().await {
        Ok(last) => json!({"revision": last.0, "next": store.durable().0}),
        Err(error) => json!({"refused": error.to_string()}),
    }
}

async fn refusal(server: &EtcdServer, store: &Store, placed: &[SiteMember]) -> Option<String> {
    if store.is_corrupt() {
        return Some("a majority has found this member's state corrupt: promote another".into());
    }

    let local_id = store.identity().member;
    let members = placed.iter().map(|placed| (placed.id, placed.member)).collect();
    let rivals = Membership::new(members).other_voters(local_id);
    let rivals = server.members().into_iter().filter(|member| rivals.contains(&member.id));
    let running =
        reachable(rivals.map(|it| Named { name: it.name, peer_urls: it.peer_ur_ls })).await;

    (!running.is_empty()).then(|| {
        format!(
            "{}{} still accepts connections: stop all other voters before promoting",
            if running.len() > 1 { "each of " } else { "" },
            running.join(", ")
        )
    })
}
