//! Raft configuration: timeouts, flow control windows and limits.

use crate::progress::Window;
use crate::term::{MemberId, Millis};

/// How a leader confirms its leadership for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// ReadIndex: a quorum confirms leadership after the read arrives. Costs one round trip and
    /// trusts no clock.
    Index,
    /// Lease reads: a quorum confirmed leadership recently and will not vote until the lease ends.
    /// Holds the tolerated clock drift in percent. Unsafe if a clock stops, as on a suspended
    /// machine.
    Lease {
        /// The tolerated clock drift, in percent.
        drift_percent: u8,
    },
}

/// A member's configuration. All members must use the same timeouts.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's id.
    pub id: MemberId,
    /// The seed for election timeouts. It should differ between members.
    pub seed: u64,
    /// The election timeout, randomized between this and twice this.
    pub election_timeout: Millis,
    /// The interval between a leader's heartbeats.
    pub heartbeat_interval: Millis,
    /// How reads are made linearizable.
    pub reads: ReadMode,
    /// The maximum bytes of commands per message, unless a single command is larger.
    pub message_bytes: usize,
    /// The maximum in-flight messages per member.
    pub inflight_messages: usize,
    /// The maximum in-flight bytes per member.
    pub inflight_bytes: usize,
    /// The maximum uncommitted bytes. Further proposals are rejected.
    pub uncommitted_bytes: usize,
    /// The memory for the log, which is exceeded only for entries that this member has not applied,
    /// or that a live follower lacks.
    pub log_bytes: usize,
    /// A learner that is further behind is reported as late.
    pub learner_lag: Millis,
}

impl Config {
    /// The default of [`Config::learner_lag`].
    pub const LEARNER_LAG: Millis = 5000;

    /// etcd's default timeouts, for members at one site.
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
            log_bytes: 16 << 20,
            uncommitted_bytes: 64 << 20,
            learner_lag: Self::LEARNER_LAG,
        }
    }

    pub(crate) fn window(&self) -> Window {
        Window { messages: self.inflight_messages, bytes: self.inflight_bytes }
    }

    /// The duration of a leader lease, counted from sending a heartbeat that a quorum answered.
    pub(crate) fn lease(&self) -> Option<Millis> {
        let ReadMode::Lease { drift_percent } = self.reads else { return None };
        let drift = Millis::from(drift_percent.min(99));
        Some(self.election_timeout * (100 - drift) / (100 + drift))
    }
}
