//! Leader priority: each member replicates its own configured priority to the group.

use std::time::Duration;

use knarr_store::Store;
use knarr_store::group::GroupStatus;
use knarr_store::group::consensus::{Member, Role};
use tokio::time::sleep;
use tracing::warn;

/// Delay between attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Keeps this member's replicated priority equal to `priority` while it is a voter. A new voter
/// starts with priority 0.
pub(crate) async fn run(store: Store, priority: u8) {
    let Some(mut group) = store.group() else { return };
    let (own, wanted) = (store.identity().member, Member { role: Role::Voter, priority });
    let differs = |group: &GroupStatus| {
        let member = group.members.get(&own);
        member.is_some_and(|member| member.role == Role::Voter && *member != wanted)
    };
    let mut last_error = String::new();
    while group.wait_for(differs).await.is_ok() {
        if let Err(error) = store.change_member(own, Some(wanted)).await {
            let error = error.to_string();
            if error != last_error {
                warn!(error, "failed to apply --leader-priority={priority}; will retry");
                last_error = error;
            }
            sleep(PAUSE).await;
        }
    }
}
