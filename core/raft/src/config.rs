//! Raft configuration: timeouts, flow control windows and limits.

use crate::progress::Window;
use crate::term::{MemberId, Millis};

/// How a leader knows that it still leads when it answers a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// ReadIndex: a quorum confirms leadership after the read arrives. Costs one round trip and
    /// trusts no clock.
    Index,
    /// Lease reads: a quorum confirmed leadership recently and will not vote until the lease ends.
    /// Holds the tolerated clock drift in percent. Unsafe if a clock stops, as on a suspended
    /// machine.
    Lease {
        /// The bound.
        drift_percent: u8,
    },
}

/// A member's configuration. All members have the same times.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's id.
    pub id: MemberId,
    /// Chooses its election timeouts; no two members should have the same.
    pub seed: u64,
    /// Without a leader for this long and up to twice as long, it campaigns.
    pub election_timeout: Millis,
    /// The interval between a leader's heartbeats.
    pub heartbeat_interval: Millis,
    /// How reads are made linearizable.
    pub reads: ReadMode,
    /// Bytes of commands in one message, unless a single one has more.
    pub message_bytes: usize,
    /// Messages on the way to one member.
    pub inflight_messages: usize,
    /// Bytes on the way to one member.
    pub inflight_bytes: usize,
    /// Bytes that are proposed and not committed; more is refused.
    pub uncommitted_bytes: usize,
    /// A learner that is further behind is reported as late.
    pub learner_lag: Millis,
}

impl Config {
    /// The default of [`Config::learner_lag`].
    pub const LEARNER_LAG: Millis = 5000;

    /// etcd's times, for members within one city.
    pub fn new(id: MemberId, seed: u64) -> Self {
        Self {
            id,
            seed,
            election_timeout: 1000,
            heartbeat_interval: 100,
            reads: ReadMode::Index,
            message_bytes: 1 << 20,
            inflight_messages: 256,
            inflight_bytes: 16 << 20,
            uncommitted_bytes: 64 << 20,
            learner_lag: Self::LEARNER_LAG,
        }
    }

    pub(crate) fn window(&self) -> Window {
        Window { messages: self.inflight_messages, bytes: self.inflight_bytes }
    }

    /// How long a leader may answer reads after it sent a heartbeat that a majority answered.
    pub(crate) fn lease(&self) -> Option<Millis> {
        let ReadMode::Lease { drift_percent } = self.reads else { return None };
        let drift = Millis::from(drift_percent.min(99));
        Some(self.election_timeout * (100 - drift) / (100 + drift))
    }
}
