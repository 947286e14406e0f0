//! The Raft loop: the writer of a replicated store, which proposes commands instead of committing
//! them itself.

use bytes::Bytes;
use knarr_mvcc_core::{Command, Revision};
use knarr_raft_core::MemberId;
use tokio::sync::oneshot;

use crate::error::StoreError;
use crate::group::Member;
use crate::group::frame::Frame;
use crate::group::waiting::{Asker, Question, Reader, Told};
use crate::store::read_lock;
use crate::writer::{Job, MARK_EVERY, Message, Writer};

/// So many messages are taken at once: one sync of the disk serves them all.
const TOGETHER: usize = 1024;

/// What a member is told besides commands.
#[derive(Debug)]
pub(crate) enum Input {
    /// Another member says something, which takes up so much room.
    Frame(MemberId, Bytes, u32),
    /// Somebody waits until everything can be seen that anybody was told before.
    Fresh(Asker<()>),
    /// Somebody wants something of the leader.
    Ask(Question, Asker<Told>),
    /// Somebody wants this member to go on alone.
    Promote(Asker<Revision>),
}

impl Writer {
    /// Takes what else there is, and then does all that can be done.
    pub(crate) fn step_raft(&mut self) {
        for _ in 0..TOGETHER {
            match self.held.take().or_else(|| self.queue.take()) {
                Some(Message::Group(input)) => self.hear(input),
                Some(Message::Write(job)) => self.submit(*job),
                other => {
                    self.held = other;
                    break;
                }
            }
        }
        let now = self.clock.now();
        self.lead(now);
        while self.take_turn(now) {}
    }

    /// Has the member do what it can, and answers who waited. Whether there is more.
    fn take_turn(&mut self, now: u64) -> bool {
        let can_write = !self.usage.disk_full();
        let Some(member) = &mut self.group else { return false };
        member.wall_ms = self.clock.wall();
        let done = member.turn(now, &mut self.engine, can_write);
        if can_write {
            self.note_room(!done.is_full);
        }
        match done.skipped_to {
            Some(revision) => self.hub.skip(revision, || self.publish()),
            None if done.has_applied => self.publish(),
            None => {}
        }
        for reader in done.readers {
            // Who left does not want to know any more.
            let _ = reader.send(Ok(()));
        }
        for (reply, result) in done.answers {
            // A caller that no longer waits is no error.
            let _ = reply.send(result);
        }
        self.room.add_permits(done.room);
        done.is_partial
    }

    /// Takes a command, which some leader will append.
    pub(crate) fn submit(&mut self, job: Job) {
        let Some(job) = self.admitted(job, &mut 0) else { return };
        let (now, has_room) = (self.clock.now(), self.has_room());
        let refused = match (self.engine.failure().get(), self.engine.recalls(&job.command)) {
            (Some(why), _) => Err(StoreError::Failed(why.clone())),
            (None, Err(refusal)) => Ok(Err(refusal)),
            (None, Ok(())) if !has_room => Err(self.engine.full()),
            (None, Ok(())) if self.is_crowded(&job.command) => Err(StoreError::NoSpace),
            (None, Ok(())) => {
                if let Some(member) = &mut self.group {
                    member.commands.add(now, job);
                }
                return;
            }
        };
        let _ = job.reply.send(refused);
        self.room.add_permits(job.room as usize);
    }

    /// Whether another member has no room for what a command adds.
    fn is_crowded(&self, command: &Command) -> bool {
        let limit = self.usage.limit();
        !read_lock(&self.engine.keyspace()).admits(command, limit, &mut 0)
    }

    pub(crate) fn hear(&mut self, input: Input) {
        let now = self.clock.now();
        let Some(member) = &mut self.group else { return };
        match input {
            Input::Frame(from, bytes, room) => {
                match Frame::decode(bytes) {
                    Some(frame) => member.hear(now, from, frame, &self.engine),
                    None => tracing::warn!("failed to decode a message from member {from:x}"),
                }
                self.frames.add_permits(room as usize);
            }
            Input::Fresh(answer) => member.reads.add(now, Reader::Caller(answer)),
            Input::Ask(question, asker) => member.questions.add(now, question, asker),
            // Who does not wait for the answer sees it by who leads.
            Input::Promote(answer) => drop(answer.send(member.begin_epoch(now, &self.engine))),
        }
    }

    /// What the leader sees to: the time, ended leases, compaction.
    fn lead(&mut self, now: u64) {
        let Some(member) = self.group.as_mut().filter(|member| member.leads()) else { return };
        if now >= self.mark_at && member.commands.are_waiting() {
            let time = Command::Time { wall_ms: self.clock.wall() };
            if member.propose(now, &[time]) {
                self.mark_at = now + MARK_EVERY;
            }
        }
        member.start_check(now, self.clock.wall(), &self.engine);
        let ended = read_lock(&self.engine.keyspace()).expired(now);
        let ended = member.to_revoke(ended);
        let revoke: Vec<Command> =
            ended.iter().map(|id| Command::LeaseRevoke { id: *id }).collect();
        if !revoke.is_empty() && member.propose(now, &revoke) {
            member.revoking(ended);
        }
        if let Some(revision) = self.compactor.tick(now, self.engine.revision())
            && member.propose(now, &[Command::Compact { revision }])
        {
            self.compactor.done(now, revision);
        }
    }

    /// Before it is closed, a leader hands over: whether there is somebody.
    pub(crate) fn resigns(&mut self) -> bool {
        let now = self.clock.now();
        self.leaving.is_none() && self.group.as_mut().is_some_and(|member| member.resign(now))
    }

    /// Who waits for the end, once nothing is left to hand over.
    pub(crate) fn leave(&mut self) -> Option<oneshot::Sender<()>> {
        let leads = self.group.as_ref().is_some_and(Member::is_leader);
        let now = self.clock.now();
        self.leaving.take_if(|(_, until)| !leads || *until <= now).map(|(done, _)| done)
    }

    /// When a member has something to do without news.
    pub(crate) fn wakes_member_at(&self) -> Option<u64> {
        let member = self.group.as_ref()?;
        let now = self.clock.now();
        let expiry = read_lock(&self.engine.keyspace()).next_expiry();
        // Those that have ended already are on their way.
        let is_due = |at: &u64| member.leads() && (*at > now || !member.is_revoking());
        let expiry = expiry.filter(is_due);
        let compaction = self.compactor.deadline().filter(|_| member.leads());
        // A leader that hands over appends nothing.
        let due = expiry.into_iter().chain(compaction).min().map(|at| at.max(member.rests_until));
        let probe = self.usage.disk_full().then_some(self.probe_at);
        let own = Some(member.wake_at());
        [due, probe, own].into_iter().flatten().min()
    }
}
