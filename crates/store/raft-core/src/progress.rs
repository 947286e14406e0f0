//! The leader's replication progress per member: match index, in-flight appends and time lag.

use alloc::collections::VecDeque;

use crate::message::{Beat, Snapshot};
use crate::term::Millis;

/// The replication mode of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProgressState {
    /// The member's match index is unknown, so only one message is in flight at a time.
    Probe {
        /// Whether that message is in flight.
        is_sent: bool,
    },
    /// Entries are pipelined.
    Replicate,
    /// The member is behind the start of the log, and receives a snapshot.
    Snapshot {
        /// The snapshot being sent.
        snapshot: Snapshot,
        /// The number of bytes that the member has acknowledged.
        offset: u64,
        /// When the next chunk was sent. It is resent after an election timeout.
        sent_at: Option<Millis>,
    },
    /// A witness receives positions instead of entries.
    Witness {
        /// The last index sent. The witness may have stored it even without a response.
        sent_index: u64,
        /// Whether the response is overdue.
        is_lost: bool,
    },
}

/// The limits on messages in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

/// A leader's view of one member.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    /// The highest index that the member has persisted.
    pub(crate) match_index: u64,
    /// The next index to send.
    pub(crate) next_index: u64,
    pub(crate) state: ProgressState,
    /// The last index and the size of each message in flight.
    inflight: VecDeque<(u64, usize)>,
    inflight_bytes: usize,
    /// The time of the member's last response.
    pub(crate) last_contact_at: Millis,
    /// The latest heartbeat that the member answered.
    pub(crate) beat: Beat,
    /// A sample of the leader's last index and its time. A member that reaches the index was in
    /// sync at that time.
    mark: (u64, Millis),
    /// The last time at which the member was in sync, if any.
    pub(crate) synced_at: Option<Millis>,
}

impl Progress {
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
            last_contact_at: heard_at,
            beat: Beat::default(),
            mark,
            synced_at,
        }
    }

    /// Whether sending must wait for a response.
    pub(crate) fn is_paused(&self, window: Window) -> bool {
        match self.state {
            ProgressState::Probe { is_sent } => is_sent,
            ProgressState::Replicate => {
                self.inflight.len() >= window.messages || self.inflight_bytes >= window.bytes
            }
            ProgressState::Snapshot { .. } | ProgressState::Witness { .. } => true,
        }
    }

    /// Records that entries up to `last` are in flight.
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

    /// A heartbeat response means that earlier messages have arrived or are lost, so sending
    /// resumes.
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

    /// Records an acknowledged index. Returns whether the match index advanced.
    pub(crate) fn record_match(&mut self, index: u64) -> bool {
        let has_advanced = index > self.match_index;
        self.match_index = self.match_index.max(index);
        self.next_index = self.next_index.max(index + 1);
        self.free_to(index);

        let can_replicate = match &self.state {
            ProgressState::Probe { .. } => true,
            ProgressState::Replicate | ProgressState::Witness { .. } => false,
            ProgressState::Snapshot { snapshot, .. } => index >= snapshot.position.index,
        };
        if can_replicate {
            self.next_index = self.match_index + 1;
            self.state = ProgressState::Replicate;
        }

        has_advanced
    }

    /// Records that the member lacks entry `rejected` but may have `hint`. Returns false if the
    /// rejection is stale.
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

    /// Whether this index must be sent to a witness. If so, records it as sent.
    pub(crate) fn notify_witness(&mut self, index: u64) -> bool {
        let ProgressState::Witness { sent_index, is_lost } = &mut self.state else {
            return false;
        };
        let is_due = index > *sent_index || *is_lost && index > self.match_index;
        if is_due {
            (*sent_index, *is_lost) = (index.max(*sent_index), false);
        }
        is_due
    }

    pub(crate) fn probe(&mut self) {
        self.state = ProgressState::Probe { is_sent: false };
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    pub(crate) fn send_snapshot(&mut self, snapshot: Snapshot) {
        self.probe();
        self.state = ProgressState::Snapshot { snapshot, offset: 0, sent_at: None };
    }

    /// Updates `synced_at` if the member has reached `mark`, and then takes a new sample.
    pub(crate) fn observe(&mut self, last_index: u64, now: Millis) {
        if self.match_index >= self.mark.0 {
            self.synced_at = self.synced_at.max(Some(self.mark.1));
            self.mark = (last_index, now);
        }
    }
}
