//! The leader's replication progress per member: match index, in-flight appends and time lag.

use alloc::collections::VecDeque;

use crate::message::{Beat, Snapshot};
use crate::term::Millis;

/// How a member is sent entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProgressState {
    /// Nobody knows what it has: one message, then its answer is waited for.
    Probe {
        /// Whether one is on the way.
        is_sent: bool,
    },
    /// Entries are sent ahead of its answers.
    Replicate,
    /// It is behind the log.
    Snapshot {
        /// What it is sent.
        snapshot: Snapshot,
        /// What it has of that.
        offset: u64,
        /// When it was sent the piece after that, which it should answer within an election
        /// timeout.
        sent_at: Option<Millis>,
    },
    /// It is a witness, and told positions instead.
    Witness {
        /// The last one it was told: it may have that, whether it answered or not.
        told: u64,
        /// Whether that should have been answered by now.
        is_lost: bool,
    },
}

/// How much may be on the way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

/// A leader's view of one member.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    /// It has everything up to here, durably.
    pub(crate) match_index: u64,
    /// What it is sent next.
    pub(crate) next_index: u64,
    pub(crate) state: ProgressState,
    /// Messages on the way: the last index and the bytes of each.
    inflight: VecDeque<(u64, usize)>,
    inflight_bytes: usize,
    /// When it last answered.
    pub(crate) heard_at: Millis,
    /// The newest heartbeat it answered.
    pub(crate) beat: Beat,
    /// The log's end at a moment. When the member has that, it had everything at that moment.
    mark: (u64, Millis),
    /// The last moment of which it has everything, if there was one.
    pub(crate) synced_at: Option<Millis>,
}

impl Progress {
    /// A member that was last heard of, and taken for up to date, at these moments.
    pub(crate) fn new(
        state: ProgressState,
        mark: (u64, Millis),
        heard_at: Millis,
        synced_at: Option<Millis>,
    ) -> Self {
        Self {
            match_index: 0,
            next_index: mark.0 + 1,
            state,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            heard_at,
            beat: Beat::default(),
            mark,
            synced_at,
        }
    }

    /// Whether nothing may be sent before an answer comes.
    pub(crate) fn is_paused(&self, window: Window) -> bool {
        match self.state {
            ProgressState::Probe { is_sent } => is_sent,
            ProgressState::Replicate => {
                self.inflight.len() >= window.messages || self.inflight_bytes >= window.bytes
            }
            ProgressState::Snapshot { .. } | ProgressState::Witness { .. } => true,
        }
    }

    /// Notes that entries up to `last` are on the way.
    pub(crate) fn sent(&mut self, last: u64, bytes: usize) {
        match &mut self.state {
            ProgressState::Probe { is_sent } => *is_sent = true,
            ProgressState::Replicate if last >= self.next_index => {
                self.next_index = last + 1;
                self.inflight.push_back((last, bytes));
                self.inflight_bytes += bytes;
            }
            _ => {}
        }
    }

    fn free_to(&mut self, index: u64) {
        while let Some((last, bytes)) = self.inflight.front().copied()
            && last <= index
        {
            self.inflight.pop_front();
            self.inflight_bytes -= bytes;
        }
    }

    /// An answer to a heartbeat says that messages before it arrived, or never will.
    pub(crate) fn resume(&mut self) {
        match &mut self.state {
            ProgressState::Probe { is_sent } => *is_sent = false,
            ProgressState::Witness { is_lost, .. } => *is_lost = true,
            _ => {
                if let Some((first, _)) = self.inflight.front().copied() {
                    self.free_to(first);
                }
            }
        }
    }

    /// The member has everything up to an index. Whether that is news.
    pub(crate) fn matched(&mut self, index: u64) -> bool {
        let is_news = index > self.match_index;
        self.match_index = self.match_index.max(index);
        self.next_index = self.next_index.max(index + 1);
        self.free_to(index);
        let is_done = match &self.state {
            ProgressState::Probe { .. } => true,
            ProgressState::Replicate | ProgressState::Witness { .. } => false,
            ProgressState::Snapshot { snapshot, .. } => index >= snapshot.position.index,
        };
        if is_done {
            self.next_index = self.match_index + 1;
            self.state = ProgressState::Replicate;
        }
        is_news
    }

    /// The entry before `rejected + 1` is not there; `hint` may be. Whether that is news.
    pub(crate) fn rejected(&mut self, rejected: u64, hint: u64) -> bool {
        let is_news = match self.state {
            ProgressState::Probe { .. } => rejected + 1 == self.next_index,
            ProgressState::Replicate => rejected > self.match_index,
            ProgressState::Snapshot { .. } | ProgressState::Witness { .. } => false,
        };
        if is_news {
            self.next_index = hint.min(rejected.saturating_sub(1)).max(self.match_index) + 1;
            self.probe();
        }
        is_news
    }

    /// Whether a witness is to be told this position. Then it was.
    pub(crate) fn notify_witness(&mut self, index: u64) -> bool {
        let ProgressState::Witness { told, is_lost } = &mut self.state else { return false };
        let is_due = index > *told || *is_lost && index > self.match_index;
        if is_due {
            (*told, *is_lost) = (index.max(*told), false);
        }
        is_due
    }

    /// Sends one message at a time from now on.
    pub(crate) fn probe(&mut self) {
        self.state = ProgressState::Probe { is_sent: false };
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    /// Sends a snapshot from now on.
    pub(crate) fn send_snapshot(&mut self, snapshot: Snapshot) {
        self.probe();
        self.state = ProgressState::Snapshot { snapshot, offset: 0, sent_at: None };
    }

    /// Looks whether the member has the marked end of the log, and marks the present one.
    pub(crate) fn observe(&mut self, last_index: u64, now: Millis) {
        if self.match_index >= self.mark.0 {
            self.synced_at = self.synced_at.max(Some(self.mark.1));
            self.mark = (last_index, now);
        }
    }
}
