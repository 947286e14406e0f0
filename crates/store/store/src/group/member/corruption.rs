//! The member side of the corruption check.
//!
//! The leader appends a marker entry. Every member hashes its state right after applying it, and
//! sends the result to the others, again and again because frames may be lost. The marker is a
//! time stamp with a special ticket, so the log stays readable for earlier releases; the frame is
//! new, so no check starts before the group has agreed on [`KNOWS_HASHES`].
//!
//! Invariant: a member does not serve a state whose hash a majority disagrees with.

use std::collections::BTreeMap;

use knarr_mvcc_core::Command;
use knarr_raft_core::{
    Alarm, CheckStatus, CorruptionCheck, Entry, HashReport, MemberId, Members, Payload, Role,
};
use tokio::sync::watch;

use super::Member;
use crate::engine::Engine;
use crate::group::epoch::{KNOWS_HASHES, agreed};
use crate::group::frame::Frame;
use crate::group::marker::Marker;
use crate::group::waiting;
use crate::store::read_lock;

/// The member and the ticket of a marker entry. No member has the id 0.
const MARKER: (MemberId, u64) = (0, 1);

/// The state of the check. Times are in milliseconds.
#[derive(Debug)]
pub(super) struct Checker {
    pub(super) check: CorruptionCheck,
    status: watch::Sender<CheckStatus>,
    /// 0 if this member starts no checks.
    interval: u64,
    start_at: u64,
    resend_interval: u64,
    resend_at: u64,
    /// The alarms that have been logged and acted on; `None` before the first turn.
    handled: Option<BTreeMap<MemberId, Alarm>>,
    /// The members that the alarms were last evaluated for; `None` after a new report.
    evaluated_for: Option<Members>,
}

impl Checker {
    pub(super) fn new(check: CorruptionCheck, interval: u64, election_timeout: u64) -> Self {
        let resend_interval = 2 * election_timeout;
        let status = watch::Sender::new(check.status());
        Self {
            check,
            status,
            interval,
            start_at: 0,
            resend_interval,
            resend_at: 0,
            handled: None,
            evaluated_for: None,
        }
    }

    fn record(&mut self, from: MemberId, report: HashReport) {
        self.check.record(from, report);
        self.evaluated_for = None;
    }
}

/// Whether the state is to be hashed after this entry.
pub(super) fn is_marker(entry: &Entry) -> bool {
    let Payload::Command(payload) = &entry.payload else { return false };
    waiting::parts(payload).is_some_and(|(member, ticket, _)| (member, ticket) == MARKER)
}

impl Member {
    /// Subscribes to the status of the corruption checks.
    pub(crate) fn watch_checks(&self) -> watch::Receiver<CheckStatus> {
        self.checker.status.subscribe()
    }

    /// As the leader, starts a check if one is due.
    pub(crate) fn start_check(&mut self, now: u64, wall_ms: u64, engine: &Engine) {
        let Checker { interval, start_at, .. } = self.checker;
        if interval == 0 || now < start_at || self.others_with_data().next().is_none() {
            return;
        }
        if agreed(&read_lock(&engine.keyspace())).is_none_or(|version| version < KNOWS_HASHES) {
            return;
        }
        let marker = waiting::payload(MARKER.0, MARKER.1, &Command::Time { wall_ms }.encode());
        if self.raft.propose(now, vec![marker]).is_ok() {
            self.checker.start_at = now.saturating_add(interval);
        }
    }

    /// Records another member's hash.
    pub(super) fn take_report(&mut self, from: MemberId, report: HashReport) {
        if self.raft.membership().members.contains_key(&from) {
            self.checker.record(from, report);
        }
    }

    /// Sends this member's hash, compares it with the others', and acts on the result.
    pub(super) fn compare_hashes(&mut self, now: u64, engine: &mut Engine) {
        if let Some(report) = engine.take_hash() {
            self.checker.record(self.raft.id(), report);
            self.checker.resend_at = now;
        }

        if now >= self.checker.resend_at {
            self.checker.resend_at = now + self.checker.resend_interval;
            if let Some((report, _)) = self.checker.check.latest() {
                let frame = Frame::Hash(report).encode();
                self.others_with_data().for_each(|to| _ = self.network.send(to, frame.clone()));
            }
        }

        let members = &self.raft.membership().members;
        let needs_evaluation = self.checker.evaluated_for.as_ref() != Some(members);
        if needs_evaluation {
            self.checker.check.evaluate(members);
            self.checker.evaluated_for = Some(members.clone());
        }

        if Some(self.checker.check.alarms()) != self.checker.handled.as_ref() {
            self.handle_alarms(engine);
        }
        if needs_evaluation {
            self.checker.status.send_replace(self.checker.check.status());
        }
    }

    /// Whether a majority disagrees with a member's state.
    pub(super) fn is_corrupt(&self, id: MemberId) -> bool {
        self.checker.check.alarms().get(&id) == Some(&Alarm::Corrupt)
    }

    fn handle_alarms(&mut self, engine: &Engine) {
        let alarms = self.checker.check.alarms().clone();
        let before = self.checker.handled.take().unwrap_or_default();
        for (id, alarm) in alarms.iter().filter(|(id, alarm)| before.get(id) != Some(alarm)) {
            log_alarm(*id, *alarm, self.raft.id());
        }
        for id in before.keys().filter(|id| !alarms.contains_key(id)) {
            tracing::info!("the CORRUPT alarm of member {id:x} was cleared");
        }

        if let Err(error) = Marker::Corrupt.set(engine.disk(), self.is_corrupt(self.raft.id())) {
            tracing::error!(%error, "failed to record the result of the corruption check on disk");
        }

        // A mismatch counts too: after a restart, it may be all that is known of a corrupt member.
        self.raft.avoid_as_leaders(alarms.keys().copied().collect());
        self.checker.handled = Some(alarms);
    }

    fn others_with_data(&self) -> impl Iterator<Item = MemberId> {
        let members = self.raft.membership().members.iter();
        let with_data = members.filter(|(_, member)| member.role != Role::Witness);
        with_data.map(|(id, _)| *id).filter(|id| *id != self.raft.id())
    }
}

fn log_alarm(id: MemberId, alarm: Alarm, local_id: MemberId) {
    match alarm {
        Alarm::Corrupt if id == local_id => tracing::error!(
            "alarm CORRUPT: the state of this member differs from the majority's, so it serves no \
             clients; replace it (see `knarr sites`)"
        ),
        Alarm::Corrupt => tracing::error!(
            "alarm CORRUPT: the state of member {id:x} differs from the majority's; replace it \
             (see `knarr sites`)"
        ),
        Alarm::Mismatch => tracing::error!(
            "alarm CORRUPT: the state of member {id:x} differs from another member's, and there \
             is no majority yet to decide (see `knarr sites`)"
        ),
    }
}
