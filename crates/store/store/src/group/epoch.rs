//! The first commands after a promotion. Clients may have seen revisions that were lost with the
//! old cluster, and those must never be reused: before the new epoch's first write, the revision is
//! bumped and everything before it is compacted, as by `etcdutl snapshot restore --bump-revision
//! --mark-compacted`.
//!
//! The remaining steps are derived from the state, so a crash at any point only delays them.

use bytes::Bytes;
use knarr_mvcc_core::{BUMP, Change, Command, Keyspace, Revision};
use knarr_raft_core::{EpochStart, MemberId, Members, Membership};

/// The first cluster version that supports [`Command::Advance`].
pub const KNOWS_ADVANCE: u32 = 2;
/// The first cluster version whose members compare state hashes.
pub const KNOWS_HASHES: u32 = 3;
/// The first cluster version that supports [`Command::Authored`].
pub const KNOWS_AUTHORS: u32 = 4;
/// The first cluster version whose servers follow the Kubernetes version in the store.
pub const KNOWS_KUBERNETES_VERSION: u32 = 4;
/// The prefix of the settings that record members' names and addresses, by id.
pub const MEMBERS: &str = "members/";
/// The prefix of the settings that mark members whose removal was requested, by id. A marked
/// non-member has been removed, because a new epoch unmarks the members that it leaves behind.
pub const LEAVING: &str = "leaving/";
/// The setting that holds the agreed cluster version.
pub const VERSION: Bytes = Bytes::from_static(b"version");
/// The prefix of the settings that map each promotion's term to the last revision before it.
const EPOCHS: &str = "epochs/";
/// The prefix of the settings that map each promotion's term to the revision that it advances to.
/// Release 0.2.0 has none, and advances by [`BUMP`].
const ADVANCES: &str = "advances/";

fn number<T: std::str::FromStr>(text: &Bytes) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// The agreed cluster version, if any.
pub fn agreed(state: &Keyspace) -> Option<u32> {
    number(state.settings().get(&VERSION)?)
}

/// Tracks the agreed cluster version through commands without applying them.
#[derive(Debug)]
pub(super) struct Agreement {
    pub(super) version: Option<u32>,
    settings: u64,
}

impl Agreement {
    pub(super) fn of(state: &Keyspace) -> Self {
        Self { version: agreed(state), settings: state.settings().version() }
    }

    pub(super) fn apply(&mut self, command: &Command) {
        if let Command::Settings(Change { expect, entries }) = command
            && *expect == self.settings
        {
            self.settings += 1;
            let set = entries.iter().rfind(|(key, _)| *key == VERSION);
            self.version = set.map_or(self.version, |(_, value)| value.as_ref().and_then(number));
        }
    }
}

/// The key of a member's setting with a prefix.
pub fn setting_key(prefix: &str, id: MemberId) -> Bytes {
    format!("{prefix}{id:016x}").into()
}

/// The ids in the names of the settings with a prefix.
pub fn recorded_ids(state: &Keyspace, prefix: &str) -> Vec<MemberId> {
    let id = |key: &Bytes| u64::from_str_radix(str::from_utf8(&key[prefix.len()..]).ok()?, 16).ok();
    state.settings().iter(prefix.as_bytes()).filter_map(|(key, _)| id(key)).collect()
}

/// The members that a new epoch has left behind, and that have not joined again.
pub fn former_members(state: &Keyspace, members: &Members) -> Vec<MemberId> {
    let mut ids = recorded_ids(state, MEMBERS);
    let left = recorded_ids(state, LEAVING);
    ids.retain(|id| !members.contains_key(id) && !left.contains(id));
    ids
}

/// The last revision from before the newest promotion, if there was one.
pub fn promoted_after(state: &Keyspace) -> Option<Revision> {
    number(state.settings().iter(EPOCHS.as_bytes()).last()?.1).map(Revision)
}

/// Whether a setting records a promotion. A restored store's terms begin again, so it drops those.
pub(crate) fn is_promotion_record(key: &[u8]) -> bool {
    [EPOCHS, ADVANCES].iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

/// The commands that a promoted member must apply before it serves. `shared` is the last revision
/// that the old group is known to have committed, and `previous` is that group's membership.
pub(super) fn first_commands(
    state: &Keyspace,
    start: &EpochStart,
    previous: Option<&Membership>,
    shared: Revision,
    wall_ms: u64,
) -> Vec<Command> {
    let epoch_key = Bytes::from(format!("{EPOCHS}{:016x}", start.term.0));
    let advance_key = Bytes::from(format!("{ADVANCES}{:016x}", start.term.0));
    let setting = |key: &Bytes| state.settings().get(key).and_then(number::<u64>);
    let recorded_shared = setting(&epoch_key);

    // Nothing is left to do once the revision has reached this epoch's recorded target.
    let target = setting(&advance_key).or(recorded_shared.map(|shared| shared + BUMP));
    if target.is_some_and(|target| state.revision().0 >= target) {
        return Vec::new();
    }

    let revision = state.revision().after_recovery(wall_ms);
    let version = agreed(state).unwrap_or(0).max(KNOWS_ADVANCE);
    let mut entries = vec![
        (epoch_key, Some(recorded_shared.unwrap_or(shared.0).to_string().into())),
        (advance_key, Some(revision.0.to_string().into())),
        (VERSION, Some(version.to_string().into())),
    ];

    // A member whose removal has not taken effect must be fenced like the others.
    for id in previous.into_iter().flat_map(Membership::ids) {
        let key = setting_key(LEAVING, id);
        if state.settings().get(&key).is_some() {
            entries.push((key, None));
        }
    }

    let settings = Command::Settings(Change { expect: state.settings().version(), entries });
    vec![settings, Command::Advance { revision }]
}
