//! The leader: appends, log replication, commit tracking and leadership transfer.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::membership::Role;
use crate::message::{Beat, Body, Entry, Message, Payload, SnapshotPiece};
use crate::progress::{Progress, ProgressState};
use crate::raft::{Raft, State};
use crate::read::Read;
use crate::term::{MemberId, Millis, Position};

/// Election timeouts between automatic leadership transfers. The interval doubles after each
/// failure, because a transfer blocks writes.
const HANDOVER_REST: Millis = 5;

/// The leader's volatile state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leadership {
    pub(crate) progress: BTreeMap<MemberId, Progress>,
    pub(crate) heartbeat_at: Millis,
    pub(crate) round: u64,
    /// The target and the deadline of the leadership transfer in progress.
    pub(crate) transfer: Option<(MemberId, Millis)>,
    /// The number of abandoned transfers.
    pub(crate) transfers: u64,
    /// The earliest time for the next automatic transfer.
    handover_at: Millis,
    pub(crate) reads: Vec<Read>,
    pub(crate) uncommitted_bytes: usize,
}

impl Raft {
    pub(crate) fn others(&self) -> Vec<MemberId> {
        self.membership().ids().filter(|id| *id != self.config.id).collect()
    }

    /// Keeps a [`Progress`] for each member of the latest membership. A new entry counts as
    /// responsive for an election timeout. `before` is the previous leader and its last contact,
    /// from which its timeout runs.
    pub(crate) fn sync_progress(&mut self, before: (Option<MemberId>, Millis)) {
        let now = self.now;
        let last = self.log.last().index;
        let membership = self.log.membership().1;

        self.lead.progress.retain(|id, _| membership.role(*id).is_some());
        for id in membership.ids() {
            let (previous_leader, last_contact_at) = before;
            let heard_at = if previous_leader == Some(id) { last_contact_at } else { now };
            let synced_at = membership.may_lead(id).then_some(heard_at);
            let state = match membership.role(id) {
                Some(Role::Witness) => ProgressState::Witness { sent_index: 0, is_lost: false },
                _ => ProgressState::Probe { is_sent: false },
            };
            let new = || Progress::new(state, (last, now), heard_at, synced_at);
            self.lead.progress.entry(id).or_insert_with(new);
        }

        self.lead.handover_at = now + HANDOVER_REST * self.config.election_timeout;
    }

    /// Appends an entry and replicates it without waiting for the local disk.
    pub(crate) fn append_own(&mut self, payload: Payload) {
        let position = Position { term: self.term(), index: self.log.last().index + 1 };
        self.lead.uncommitted_bytes += payload.len();
        self.log.push(Entry { position, payload });
        self.reply(self.config.id, Body::Matched { index: position.index });
    }

    /// Sends new entries to all other members.
    pub(crate) fn broadcast(&mut self) {
        for to in self.others() {
            self.send_entries(to, false);
        }
    }

    /// Sends AppendEntries up to the member's in-flight limit; with `send_if_empty`, even if empty.
    /// Sends a snapshot (InstallSnapshot) instead if the entries it needs have been compacted.
    pub(crate) fn send_entries(&mut self, to: MemberId, mut send_if_empty: bool) {
        let window = self.config.window();
        let last = self.log.last().index;

        while to != self.config.id
            && let Some(progress) = self.lead.progress.get_mut(&to)
            && !progress.is_paused(window)
            && (progress.next_index <= last || send_if_empty)
        {
            send_if_empty = false;
            let prev = self.log.position(progress.next_index - 1);
            let Some(prev) = prev.filter(|prev| prev.index >= self.log.trimmed()) else {
                return self.begin_snapshot(to);
            };

            let entries = self.log.slice(prev.index + 1, last, self.config.message_bytes);
            let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
            progress.sent(prev.index + entries.len() as u64, bytes);
            let append = Body::Append { prev, entries, commit: self.commit };
            self.send(self.message(to, append));
        }
    }

    /// Advances the witnesses to the last position that enough data members have persisted.
    pub(crate) fn advance_witnesses(&mut self) {
        let index = self.replicated_index();
        let last = Position { term: self.term(), index };
        if !self.log.holds(last) {
            return;
        }
        for to in self.others() {
            let progress = self.lead.progress.get_mut(&to);
            if progress.is_some_and(|progress| progress.notify_witness(index)) {
                self.send(self.message(to, Body::Advance { last }));
            }
        }
    }

    fn begin_snapshot(&mut self, to: MemberId) {
        // Retried at the member's next heartbeat response.
        if self.is_snapshot_stale() {
            return;
        }
        let snapshot = self.snapshot.clone();
        if let Some(progress) = self.lead.progress.get_mut(&to) {
            progress.send_snapshot(snapshot);
        }
        self.send_piece(to);
    }

    /// Asks the shell to send a member the next snapshot chunk, if one is due.
    fn send_piece(&mut self, to: MemberId) {
        let now = self.now;
        let timeout = self.config.election_timeout;

        if let Some(progress) = self.lead.progress.get_mut(&to)
            && let ProgressState::Snapshot { snapshot, offset, sent_at } = &mut progress.state
            && sent_at.is_none_or(|at| at + timeout <= now)
        {
            *sent_at = Some(now);
            let piece = SnapshotPiece {
                snapshot: snapshot.clone(),
                offset: *offset,
                data: Bytes::new(),
                is_last: false,
            };
            self.send(self.message(to, Body::Snapshot(piece)));
        }
    }

    /// Reports that the snapshot being sent to a member is no longer readable. It gets the latest
    /// one.
    pub fn snapshot_gone(&mut self, to: MemberId) {
        if let Some(progress) = self.lead.progress.get_mut(&to) {
            progress.probe();
        }
    }

    /// Runs the leader's periodic work, once per heartbeat interval.
    pub(crate) fn tick(&mut self) {
        let now = self.now;
        let last = self.log.last().index;
        if let Some(local_progress) = self.lead.progress.get_mut(&self.config.id) {
            local_progress.last_contact_at = now;
            local_progress.observe(last, now);
        }

        // CheckQuorum: a leader that has lost contact with a quorum steps down.
        if self.last_quorum_contact() + self.config.election_timeout <= now {
            self.ballot.leader = None;
            return self.step_down();
        }

        // Abandon a leadership transfer that has timed out.
        if self.lead.transfer.is_some_and(|(_, until)| until <= now) {
            self.lead.transfer = None;
            self.lead.transfers += 1;
        }

        self.advance_commit();
        self.hand_over();
        self.send_heartbeats();
    }

    /// Sends a round of heartbeats.
    pub(crate) fn send_heartbeats(&mut self) {
        self.lead.heartbeat_at = self.now + self.config.heartbeat_interval;
        self.lead.round += 1;

        let Leadership { round, transfers, .. } = self.lead;
        let beat = Beat { round, sent_at: self.now, transfers };
        for to in self.others() {
            let matched = self.lead.progress.get(&to).map_or(0, |peer| peer.match_index);
            let heartbeat = Body::Heartbeat {
                beat,
                commit: self.commit.min(matched),
                leader_commit: self.commit,
                epochs: self.membership().epochs.clone(),
            };
            self.send(self.message(to, heartbeat));
        }

        self.begin_reads();
    }

    /// Handles a follower's message as the leader.
    pub(crate) fn handle_follower_message(&mut self, message: Message) {
        let from = message.from;
        let now = self.now;
        let last = self.log.last().index;
        let Some(progress) = self.lead.progress.get_mut(&from) else { return };

        // A member that cannot hear the leader may still send ReadIndex, so that proves no contact.
        if !matches!(message.body, Body::ReadIndex { .. }) {
            progress.last_contact_at = now;
        }

        match message.body {
            Body::Matched { index } => {
                let has_advanced = progress.record_match(index);
                progress.observe(last, now);
                if has_advanced {
                    self.advance_commit();
                }
                let send_if_empty = false;
                self.send_entries(from, send_if_empty);
                self.continue_transfer();
            }
            Body::Rejected { index, hint } => {
                let hint = self.log.last_up_to(hint).index;
                if progress.rejected(index, hint) {
                    let send_if_empty = true;
                    self.send_entries(from, send_if_empty);
                }
            }
            Body::HeartbeatResponse { beat } => {
                if beat.round > progress.beat.round {
                    progress.beat = beat;
                }
                progress.observe(last, now);
                progress.resume();

                let is_behind = progress.match_index < last;
                self.send_entries(from, is_behind);
                self.send_piece(from);
                self.advance_witnesses();
                self.finish_reads();
                self.continue_transfer();
            }
            Body::SnapshotReceived { position, offset: wanted } => {
                if let ProgressState::Snapshot { snapshot, offset, sent_at } = &mut progress.state
                    && snapshot.position == position
                    && *offset != wanted
                {
                    *offset = wanted;
                    *sent_at = None;
                    self.send_piece(from);
                }
            }
            Body::ReadIndex { context } => self.begin_read(from, context),
            _ => {}
        }
    }

    /// Transfers leadership to the in-sync voter with the highest priority, if that is higher than
    /// the leader's. Priority is ignored if the local disk lags, or the leader is avoided or no
    /// longer a voter. The leader stays in office until the transfer, because its log may be the
    /// only one that the remaining voters would elect.
    fn hand_over(&mut self) {
        let (membership_index, membership) = self.log.membership();
        let has_left = !membership.may_lead(self.config.id) && membership_index <= self.commit;
        let is_due = has_left || self.now >= self.lead.handover_at;
        if membership.is_joint() || !is_due {
            return;
        }

        let local_priority =
            membership.members.get(&self.config.id).map_or(0, |member| member.priority);
        let is_avoided = |id: &MemberId| self.avoided.contains(id);
        let must_transfer =
            has_left || !self.is_synced(self.config.id) || is_avoided(&self.config.id);

        let candidates = membership.members.iter().filter(|(id, member)| {
            **id != self.config.id
                && member.role == Role::Voter
                && (must_transfer || member.priority > local_priority)
                && (has_left || !is_avoided(id))
                && self.is_synced(**id)
        });
        if let Some((to, _)) = candidates.max_by_key(|(_, member)| member.priority) {
            let _ = self.transfer_leader(self.now, *to);
        }
    }

    /// Names the members that should not lead, whatever their priority. They still campaign, as
    /// one of them may have the only complete log, and then hand over.
    pub fn avoid_as_leaders(&mut self, members: Vec<MemberId>) {
        self.avoided = members;
    }

    /// Starts a leadership transfer to another voter; false if that is not possible. Proposals are
    /// refused until it completes or an election timeout passes.
    pub fn transfer_leader(&mut self, now: Millis, to: MemberId) -> bool {
        self.advance_time(now);
        let can_transfer = self.state == State::Leader
            && self.membership().may_lead(to)
            && to != self.config.id
            && self.lead.transfer.is_none();

        if can_transfer {
            let timeout = self.config.election_timeout;
            self.lead.transfer = Some((to, self.now + timeout));
            let backoff = (HANDOVER_REST * timeout) << self.lead.transfers.min(6);
            self.lead.handover_at = self.now + backoff;
            self.continue_transfer();
        }
        can_transfer
    }

    /// Sends `TimeoutNow` to the transfer target once it has the whole log.
    fn continue_transfer(&mut self) {
        let Some((to, _)) = self.lead.transfer else { return };
        let last = self.log.last().index;
        if self.lead.progress.get(&to).is_some_and(|progress| progress.match_index == last) {
            let transfers = self.lead.transfers;
            self.send(self.message(to, Body::TimeoutNow { transfers }));
        }
    }
}
