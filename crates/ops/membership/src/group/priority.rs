//! Compares a member's flags with its replicated role: applies its leader priority, and reports a
//! `--follower` that votes.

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
    let local_id = store.identity().member;
    let wanted = Member { role: Role::Voter, priority };
    let differs = |group: &GroupStatus| {
        let member = group.members.get(&local_id);
        member.is_some_and(|member| member.role == Role::Voter && *member != wanted)
    };

    let mut last_error = String::new();
    while group.wait_for(differs).await.is_ok() {
        if let Err(error) = store.change_member(local_id, Some(wanted)).await {
            let error = error.to_string();
            if error != last_error {
                warn!(error, "failed to apply --leader-priority={priority}; will retry");
                last_error = error;
            }
            sleep(PAUSE).await;
        }
    }
}

/// For a member with `--follower`: warns once when it votes beside another voter with data, as
/// after its promotion. The operator decides when the group can do without its vote.
pub(crate) async fn warn_if_voter(store: Store) {
    let Some(mut group) = store.group() else { return };
    let local_id = store.identity().member;
    let shares_the_vote = |group: &GroupStatus| {
        let voters = || group.members.iter().filter(|(_, member)| member.role == Role::Voter);
        let is_current = group.leader.is_some() && group.applied >= group.commit;
        is_current && voters().count() > 1 && voters().any(|(id, _)| *id == local_id)
    };

    if group.wait_for(shares_the_vote).await.is_ok() {
        warn!(
            "this member has --follower, but is a voter: run `knarr sites demote {local_id:x}` \
             once the other sites are back, or remove the flag"
        );
    }
}
