//! Linearizable reads (§6.4 of the dissertation): ReadIndex or lease reads, served by the leader or
//! forwarded to it.

use crate::message::Body;
use crate::raft::{Raft, State};
use crate::ready::ReadState;
use crate::term::MemberId;

/// A linearizable read that waits for the leader to confirm its leadership.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Read {
    from: MemberId,
    context: u64,
    /// The heartbeat round that confirms it, and the commit index at the start of that round.
    round: Option<(u64, u64)>,
}

impl Raft {
    /// Requests a linearizable read, answered by a [`ReadState`] with the same context. It may be
    /// lost on a leader change, so the caller retries. Returns false if there is no leader.
    pub fn read_index(&mut self, now: u64, context: u64) -> bool {
        self.advance_time(now);
        match self.leader().filter(|_| !self.is_fenced()) {
            Some(leader) if leader == self.config.id => self.begin_read(leader, context),
            Some(leader) => self.send(self.message(leader, Body::ReadIndex { context })),
            None => return false,
        }
        true
    }

    pub(crate) fn begin_read(&mut self, from: MemberId, context: u64) {
        let is_first = self.lead.reads.is_empty();
        self.lead.reads.push(Read { from, context, round: None });
        if self.has_lease() {
            self.begin_reads();
        } else if is_first {
            // Reads that arrive during this round share the next one.
            self.send_heartbeats();
        }
    }

    /// Assigns the waiting reads to this heartbeat round.
    pub(crate) fn begin_reads(&mut self) {
        // A leader knows the commit index only after committing an entry of its own term.
        if self.log.term(self.commit) == Some(self.term()) {
            let round = (self.lead.round, self.commit);
            self.lead.reads.iter_mut().for_each(|read| _ = read.round.get_or_insert(round));
            self.finish_reads();
        }
    }

    pub(crate) fn finish_reads(&mut self) {
        let local_id = self.config.id;
        let has_lease = self.has_lease();
        let (done, waiting): (alloc::vec::Vec<Read>, _) =
            self.lead.reads.iter().partition(|read| self.is_read_confirmed(read, has_lease));
        self.lead.reads = waiting;

        for Read { from, context, round } in &done {
            let index = round.map_or(self.commit, |(_, commit)| commit);
            if *from == local_id {
                self.outbox.reads.push(ReadState { context: *context, index });
            } else {
                self.send(
                    self.message(*from, Body::ReadIndexResponse { context: *context, index }),
                );
            }
        }

        // The reads that still wait need another round of heartbeats.
        if !done.is_empty() && !self.lead.reads.is_empty() {
            self.send_heartbeats();
        }
    }

    /// A read that has a heartbeat round is confirmed by the lease, or by a quorum's answers.
    fn is_read_confirmed(&self, read: &Read, has_lease: bool) -> bool {
        let Some((round, _)) = read.round else { return false };
        let progress = &self.lead.progress;
        let has_answered = |id| progress.get(&id).is_some_and(|peer| peer.beat.round >= round);
        has_lease || self.membership().has_quorum(|id| id == self.config.id || has_answered(id))
    }

    /// Whether the leader holds a lease from a quorum. It holds none during a leadership transfer,
    /// and heartbeats from before an abandoned transfer do not count.
    fn has_lease(&self) -> bool {
        let Some(lease) = self.config.lease() else { return false };
        let local_id = self.config.id;
        let transfers = self.lead.transfers;
        let grants_lease = |id| {
            self.lead.progress.get(&id).is_some_and(|peer| {
                peer.beat.transfers == transfers
                    && peer.beat.round > 0
                    && peer.beat.sent_at + lease > self.now
            })
        };

        self.state == State::Leader
            && self.lead.transfer.is_none()
            && self.membership().has_quorum(|id| id == local_id || grants_lease(id))
    }

    pub(crate) fn read_from_leader(&mut self, context: u64, index: u64) {
        self.outbox.reads.push(ReadState { context, index });
    }
}
