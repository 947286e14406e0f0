//! Decides how a member starts, from its flags and the state of its data directory.

/// The state of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataDir {
    /// No store.
    Empty,
    /// A store without a group, such as a restored backup.
    Standalone,
    /// The data of a member.
    Member {
        /// Whether its previous start had `--force-new-cluster`.
        was_forced: bool,
    },
}

/// The start mode requested by flags.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartOptions {
    /// `--force-new-cluster`.
    pub force: bool,
    /// A newer epoch has fenced this member, and its old data is set aside.
    pub is_superseded: bool,
    /// Whether it requests to join a cluster: `--join`, `--follower`.
    pub joins: bool,
    /// `--initial-cluster-state=existing`.
    pub was_added: bool,
    /// Whether `--site` is given.
    pub has_site: bool,
    /// How many members `--initial-cluster` names.
    pub named: usize,
}

/// How a store starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Without a group.
    Standalone,
    /// Resume as the same member.
    Resume,
    /// Bootstrap a new group with this standalone, possibly empty, store as its first member.
    Found,
    /// Force a new cluster: the member leaves its group and starts a new epoch.
    Force,
    /// A superseded member joins the newer epoch under a new id.
    Rejoin,
    /// A new member requests to join.
    Join,
    /// A member that was already added gets its id from the others.
    Introduce,
    /// The named members begin a group together.
    Bootstrap,
    /// Refuse to start: a standalone store's data must not be mixed with other members'.
    Refuse,
}

impl StartOptions {
    /// Decides how to start.
    ///
    /// `--force-new-cluster` counts once. Left on, it would throw out the members that have joined
    /// since, with the writes that only they have; and it would make an empty cluster of a
    /// superseded member.
    pub fn decide(self, data: DataDir) -> Start {
        let Self { force, is_superseded, joins, was_added, has_site, named: named_members } = self;
        let force = force && !is_superseded;

        let wants_cluster = named_members >= 2 || joins || is_superseded || has_site;
        let founds_first_site = named_members == 0 && has_site && !joins;

        match data {
            DataDir::Member { was_forced: false } if force => Start::Force,
            DataDir::Member { .. } => Start::Resume,
            DataDir::Standalone | DataDir::Empty if force => Start::Found,
            DataDir::Standalone | DataDir::Empty if !wants_cluster => Start::Standalone,
            DataDir::Standalone if founds_first_site => Start::Found,
            DataDir::Standalone => Start::Refuse,
            DataDir::Empty if is_superseded => Start::Rejoin,
            DataDir::Empty if joins => Start::Join,
            DataDir::Empty if was_added => Start::Introduce,
            DataDir::Empty => Start::Bootstrap,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn force_applies_once_and_never_to_a_superseded_member() {
        let force = StartOptions { force: true, named: 3, ..StartOptions::default() };
        assert_eq!(force.decide(DataDir::Member { was_forced: false }), Start::Force);
        assert_eq!(force.decide(DataDir::Member { was_forced: true }), Start::Resume);
        assert_eq!(force.decide(DataDir::Standalone), Start::Found);
        let superseded = StartOptions { is_superseded: true, ..force };
        assert_eq!(superseded.decide(DataDir::Empty), Start::Rejoin);
    }

    #[test]
    fn restored_store_cannot_start_as_an_existing_member() {
        let options = StartOptions::default();
        assert_eq!(options.decide(DataDir::Standalone), Start::Standalone);
        let first = StartOptions { has_site: true, ..options };
        assert_eq!(first.decide(DataDir::Standalone), Start::Found);
        for member in [StartOptions { named: 3, ..first }, StartOptions { joins: true, ..first }] {
            assert_eq!(member.decide(DataDir::Standalone), Start::Refuse);
        }
    }
}
