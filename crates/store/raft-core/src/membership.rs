//! Cluster membership and quorum.
//!
//! A membership is a log entry and takes effect when appended, not when committed (§4.1 of the
//! dissertation), so each member uses the latest one in its own log.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::term::{MemberId, Position, Term};

/// The member's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Replicates the log, votes, and may lead.
    Voter,
    /// Votes and keeps the log's position, but no commands. It never leads.
    Witness,
    /// Replicates the log but counts in no quorum: a joining member, or a follower at another site.
    Learner,
}

/// One member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's role.
    pub role: Role,
    /// A leader hands over to a voter with a higher priority.
    pub priority: u8,
}

/// Members by id.
pub type Members = BTreeMap<MemberId, Member>;

/// The start of an epoch: the promoted follower's log position at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    /// The epoch's first term.
    pub term: Term,
    /// The promoted member's commit index.
    pub committed: u64,
    /// The end of its log.
    pub last: Position,
}

impl EpochStart {
    /// Whether this member began the epoch.
    pub fn is_by(&self, member: MemberId) -> bool {
        self.term.is_promotion_of(member)
    }
}

/// The current members and, during joint consensus, the previous ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The current members.
    pub members: Members,
    /// The members before a joint change; empty otherwise. Both majorities are needed.
    pub outgoing: Members,
    /// All epochs but the first.
    pub epochs: Vec<EpochStart>,
}

/// The error for an undecodable membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damaged;

impl Membership {
    /// An initial membership.
    pub fn new(members: Members) -> Self {
        Self { members, ..Self::default() }
    }

    /// Whether a change is under way.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// The member sets that each need a majority: one, or two during joint consensus.
    pub(crate) fn halves(&self) -> impl Iterator<Item = &Members> {
        [&self.members, &self.outgoing].into_iter().filter(|half| !half.is_empty())
    }

    /// All member ids, without duplicates.
    pub fn ids(&self) -> impl Iterator<Item = MemberId> {
        let before = self.outgoing.keys().filter(|id| !self.members.contains_key(id));
        self.members.keys().chain(before).copied()
    }

    /// A member's role. During a joint change, the higher of its two roles.
    pub fn role(&self, id: MemberId) -> Option<Role> {
        let roles = || self.halves().filter_map(|half| half.get(&id)).map(|member| member.role);
        roles().find(|role| *role != Role::Learner).or_else(|| roles().next())
    }

    /// Whether a member is the only one.
    pub fn is_only(&self, id: MemberId) -> bool {
        self.ids().eq([id])
    }

    /// All voters, including witnesses, except one. They could form a quorum without it, so they
    /// must be stopped before it begins a new epoch.
    pub fn other_voters(&self, local_id: MemberId) -> Vec<MemberId> {
        self.ids().filter(|id| *id != local_id && self.role(*id) != Some(Role::Learner)).collect()
    }

    /// Whether a member may lead.
    pub fn may_lead(&self, id: MemberId) -> bool {
        self.role(id) == Some(Role::Voter)
    }

    /// Whether the members for which `agrees` holds form a quorum.
    pub fn has_quorum(&self, agrees: impl Fn(MemberId) -> bool) -> bool {
        let mut halves = self.halves().peekable();
        halves.peek().is_some()
            && halves.all(|half| voters(half).filter(|id| agrees(*id)).count() >= quorum(half))
    }

    /// Whether a change to these members needs joint consensus.
    pub(crate) fn needs_joint(&self, members: &Members) -> bool {
        !voters(&self.members).eq(voters(members))
    }

    /// Encodes as 8-byte little-endian numbers, with each list preceded by its length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put = |number: u64| out.extend_from_slice(&number.to_le_bytes());

        for members in [&self.members, &self.outgoing] {
            put(members.len() as u64);
            for (id, member) in members {
                put(*id);
                put(u64::from(member.priority) << 8 | member.role as u64);
            }
        }

        put(self.epochs.len() as u64);
        for epoch in &self.epochs {
            let EpochStart { term, committed, last } = epoch;
            [term.0, *committed, last.term.0, last.index].into_iter().for_each(&mut put);
        }
        out
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`Damaged`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Damaged> {
        let (numbers, rest) = bytes.as_chunks::<8>();
        let mut numbers = numbers.iter().map(|bytes| u64::from_le_bytes(*bytes));
        let mut next = || numbers.next().ok_or(Damaged);

        let mut halves = [Members::new(), Members::new()];
        for members in &mut halves {
            for _ in 0..next()? {
                let id = next()?;
                let role_and_priority = next()?;
                let role = match role_and_priority & 0xff {
                    0 => Role::Voter,
                    1 => Role::Witness,
                    2 => Role::Learner,
                    _ => return Err(Damaged),
                };
                members.insert(id, Member { role, priority: (role_and_priority >> 8) as u8 });
            }
        }

        let mut epochs = Vec::new();
        for _ in 0..next()? {
            let term = Term(next()?);
            let committed = next()?;
            let last = Position { term: Term(next()?), index: next()? };
            epochs.push(EpochStart { term, committed, last });
        }

        let [members, outgoing] = halves;
        let is_consumed = rest.is_empty() && next().is_err();
        if is_consumed { Ok(Self { members, outgoing, epochs }) } else { Err(Damaged) }
    }
}

/// The voters, including witnesses.
pub(crate) fn voters(half: &Members) -> impl Iterator<Item = MemberId> {
    half.iter().filter(|(_, member)| member.role != Role::Learner).map(|(id, _)| *id)
}

/// The voters that store the log, which excludes witnesses.
pub(crate) fn data_voters(half: &Members) -> impl Iterator<Item = MemberId> {
    half.iter().filter(|(_, member)| member.role == Role::Voter).map(|(id, _)| *id)
}

/// The size of a majority of the voters.
pub(crate) fn quorum(half: &Members) -> usize {
    voters(half).count() / 2 + 1
}
