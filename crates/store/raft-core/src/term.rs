//! Raft terms and log positions, and their ordering.

use core::fmt;

/// A member's id, as in the headers of the store's files.
pub type MemberId = u64;

/// Milliseconds on a member's own monotonic clock.
pub type Millis = u64;

/// Raft's term. The upper half is the *epoch*, which grows when a follower at another site is
/// promoted. Every term of the promoted group is thus newer than any that the lost group can reach,
/// and no (term, index) names two entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term(pub u64);

/// The bits of an epoch that identify the promoted member. Concurrent promotions thus have
/// different epochs, and the lower one is fenced.
const PROMOTED_BITS: u32 = 20;

impl Term {
    /// The epoch: encodes the number of promotions and the last promoted member.
    pub const fn epoch(self) -> u32 {
        (self.0 >> 32) as u32
    }

    pub(crate) const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    pub(crate) const fn is_promotion_of(self, member: MemberId) -> bool {
        (self.epoch() as u64 ^ member).trailing_zeros() >= PROMOTED_BITS
    }

    /// The first term of the epoch that begins with the promotion of `member`.
    pub(crate) const fn promoted(self, member: MemberId) -> Self {
        let generation = (self.epoch() >> PROMOTED_BITS) as u64 + 1;
        let promoted = member & ((1 << PROMOTED_BITS) - 1);
        Self((generation << PROMOTED_BITS | promoted) << 32 | 1)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.epoch() {
            0 => write!(f, "{}", self.0),
            epoch => {
                let generation = epoch >> PROMOTED_BITS;
                let member = epoch % (1 << PROMOTED_BITS);
                write!(f, "{generation}@{member}:{}", self.0 as u32)
            }
        }
    }
}

/// A log position. It identifies an entry and, by log matching, all entries before it. The ordering
/// is Raft's "at least as up-to-date".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The term of the leader that made the entry.
    pub term: Term,
    /// The log index, starting at 1.
    pub index: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.term, self.index)
    }
}
