//! Pending requests of a member: proposals waiting to be applied, linearizable reads, and requests
//! to the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use bytes::Bytes;
use knarr_mvcc_core::{Command, LeaseId};
use knarr_raft_core::{Entry, Member, MemberId, Payload, ReadState, Term};
use tokio::sync::oneshot;

use crate::error::StoreError;
use crate::group::ClusterStatus;
use crate::writer::{Job, Reply};

/// How long a request waits for a leader, in milliseconds. It is longer than an election.
const PATIENCE: u64 = 10_000;
/// The retry interval in milliseconds: a request may be lost with its leader.
const ASK_AGAIN: u64 = 500;

/// A pending command and its waiter.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) command: Command,
    pub(super) reply: Reply,
    pub(super) room: u32,
    /// The encoded log payload.
    payload: Bytes,
    until: u64,
    /// Set once the command is sent to a leader. It is in no other leader's log.
    sent: Option<SentToLeader>,
}

impl Waiting {
    /// Whether the command may be in a leader's log.
    pub(super) fn is_sent(&self) -> bool {
        self.sent.is_some()
    }
}

/// Records that a command was sent to the leader of a term.
#[derive(Clone, Copy, Debug)]
struct SentToLeader {
    term: Term,
    at: u64,
    /// The command was sent twice, so one refusal does not prove that it was not appended.
    again: bool,
}

/// The commands of this member's callers, by their tickets.
///
/// An entry of a term is never committed after one of a later term. So a command is lost for
/// certain once an entry of a later term is applied here, and can be sent again.
#[derive(Debug)]
pub(super) struct Commands {
    id: MemberId,
    /// The first ticket.
    session: u64,
    waiting: BTreeMap<u64, Waiting>,
    unsent: VecDeque<u64>,
    next: u64,
    /// The next time to check for overdue commands.
    next_check_at: u64,
}

/// Commands on their way to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    /// The leader's term. A leader of another term ignores the proposal.
    pub(super) term: Term,
    /// The sender's first ticket since its start.
    pub(super) session: u64,
    /// The number of tickets from `session` on that the sender no longer waits for.
    pub(super) done: u64,
    /// The encoded log payloads.
    pub(super) commands: Vec<Bytes>,
}

/// The tickets that a leader has appended in its term, by member and session, to drop resent
/// commands.
#[derive(Debug, Default)]
pub(super) struct ForwardedTickets(BTreeMap<(MemberId, u64), (u64, BTreeSet<u64>)>);

impl ForwardedTickets {
    /// Returns the commands that are not duplicates, and records their tickets.
    pub(super) fn deduplicate(&mut self, from: MemberId, proposal: Proposal) -> Vec<Bytes> {
        let Proposal { session, done, commands, .. } = proposal;
        let (known_done, taken) = self.0.entry((from, session)).or_default();
        *known_done = done.max(*known_done);
        *taken = taken.split_off(known_done);
        let is_new = |command: &Bytes| {
            let ticket = parts(command).map(|(_, ticket, _)| ticket.wrapping_sub(session));
            ticket.is_some_and(|ticket| ticket >= *known_done && taken.insert(ticket))
        };
        commands.into_iter().filter(is_new).collect()
    }

    /// Forgets the tickets of commands that failed to append, so that a resend is no duplicate.
    pub(super) fn forget_tickets(&mut self, from: MemberId, session: u64, tickets: &[u64]) {
        if let Some((_, taken)) = self.0.get_mut(&(from, session)) {
            tickets.iter().for_each(|ticket| _ = taken.remove(&ticket.wrapping_sub(session)));
        }
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Encodes a log payload: the proposing member, its ticket and the command.
pub(super) fn payload(member: MemberId, ticket: u64, command: &[u8]) -> Bytes {
    let head = [member.to_le_bytes(), ticket.to_le_bytes()];
    [head.as_flattened(), command].concat().into()
}

/// The command of an entry, with its index.
pub(super) fn command(entry: &Entry) -> Option<(u64, Command)> {
    let Payload::Command(payload) = &entry.payload else { return None };
    let (_, _, command) = parts(payload)?;
    Some((entry.position.index, Command::decode(command).ok()?))
}

/// Splits a log payload into member, ticket and command.
pub(super) fn parts(payload: &[u8]) -> Option<(MemberId, u64, &[u8])> {
    let (member, rest) = payload.split_first_chunk()?;
    let (ticket, command) = rest.split_first_chunk()?;
    Some((u64::from_le_bytes(*member), u64::from_le_bytes(*ticket), command))
}

impl Commands {
    /// Tickets begin with a random number: those of an earlier start may still be in the log.
    pub(super) fn new(id: MemberId, seed: u64) -> Self {
        Self {
            id,
            session: seed,
            waiting: BTreeMap::new(),
            unsent: VecDeque::new(),
            next: seed,
            next_check_at: 0,
        }
    }

    pub(super) fn add(&mut self, now: u64, job: Job) {
        let ticket = self.next;
        self.next = ticket.wrapping_add(1);
        let Job { command, bytes, reply, room } = job;
        let payload = payload(self.id, ticket, &bytes);
        let until = now + PATIENCE;
        self.waiting.insert(ticket, Waiting { command, reply, room, payload, until, sent: None });
        self.unsent.push_back(ticket);
    }

    pub(super) fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// The unsent commands up to a total of `bytes`, but at least one.
    pub(super) fn unsent(&self, bytes: usize) -> Vec<Bytes> {
        let mut left = bytes;
        let payloads = self.unsent.iter().filter_map(|ticket| self.waiting.get(ticket));
        let payloads = payloads.map(|waiting| waiting.payload.clone());
        let fits = |payload: &Bytes| {
            let fits = left == bytes || payload.len() <= left;
            left = left.saturating_sub(payload.len().max(1));
            fits
        };
        payloads.take_while(fits).collect()
    }

    /// Builds the proposal for the leader of a term.
    pub(super) fn proposal(&self, term: Term, commands: Vec<Bytes>) -> Proposal {
        let session = self.session;
        let oldest = self.waiting.keys().map(|ticket| ticket.wrapping_sub(session)).min();
        let done = oldest.unwrap_or(self.next.wrapping_sub(session));
        Proposal { term, session, done, commands }
    }

    /// The commands to resend because the leader of a term has not answered in time.
    pub(super) fn overdue(&mut self, now: u64, term: Term) -> Vec<Bytes> {
        if now < self.next_check_at || self.waiting.is_empty() {
            return Vec::new();
        }
        self.next_check_at = now + ASK_AGAIN / 4;

        let is_due = |waiting: &Waiting| {
            waiting.sent.is_some_and(|sent| sent.term == term && sent.at + ASK_AGAIN <= now)
        };
        let mut payloads = Vec::new();
        for waiting in self.waiting.values_mut().filter(|waiting| is_due(waiting)) {
            waiting.sent = Some(SentToLeader { term, at: now, again: true });
            payloads.push(waiting.payload.clone());
        }
        payloads
    }

    /// Marks the first `count` unsent commands as sent to the leader of a term.
    pub(super) fn sent(&mut self, now: u64, count: usize, term: Term) {
        let mut left = count;
        while left > 0
            && let Some(ticket) = self.unsent.pop_front()
        {
            if let Some(waiting) = self.waiting.get_mut(&ticket) {
                waiting.sent = Some(SentToLeader { term, at: now, again: false });
                left -= 1;
            }
        }
    }

    /// Requeues a command that the leader of a term has declined.
    pub(super) fn declined(&mut self, term: Term, ticket: u64) {
        if let Some(waiting) = self.waiting.get_mut(&ticket)
            && waiting.sent.is_some_and(|sent| sent.term == term && !sent.again)
        {
            waiting.sent = None;
            self.unsent.push_back(ticket);
        }
    }

    /// Requeues the commands sent to earlier leaders: once an entry of this term is applied, they
    /// are lost.
    pub(super) fn begin_term(&mut self, term: Term) {
        for (ticket, waiting) in &mut self.waiting {
            if waiting.sent.is_some_and(|sent| sent.term < term) {
                waiting.sent = None;
                self.unsent.push_back(*ticket);
            }
        }
    }

    /// Takes the waiter of an applied command.
    pub(super) fn take(&mut self, ticket: u64) -> Option<Waiting> {
        self.waiting.remove(&ticket)
    }

    /// Takes the commands that have timed out.
    pub(super) fn take_timed_out(&mut self, now: u64) -> Vec<(Waiting, StoreError)> {
        let mut timed_out = Vec::new();
        for (_, waiting) in self.waiting.extract_if(.., |_, waiting| waiting.until <= now) {
            let error = match waiting.sent {
                None => StoreError::NoLeader,
                Some(_) => StoreError::Unknown(
                    "request timed out, possibly due to previous leader failure".into(),
                ),
            };
            timed_out.push((waiting, error));
        }

        if !timed_out.is_empty() {
            self.unsent.retain(|ticket| self.waiting.contains_key(ticket));
        }
        timed_out
    }

    /// Takes the sent commands after a snapshot was installed. Their outcome is unknown.
    pub(super) fn take_sent(&mut self) -> Vec<Waiting> {
        let sent = self.waiting.extract_if(.., |_, waiting| waiting.sent.is_some());
        sent.map(|(_, waiting)| waiting).collect()
    }

    /// Takes all commands, because the store has failed or its disk is full.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Waiting> {
        self.unsent.clear();
        mem::take(&mut self.waiting).into_values()
    }
}

/// The reply channel of a request.
pub(crate) type ReplyChannel<T> = oneshot::Sender<Result<T, StoreError>>;

/// A request that the leader has received, from another member or from itself.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) from: MemberId,
    pub(super) ticket: u64,
    pub(super) question: Question,
}

/// A waiter of a linearizable read.
#[derive(Debug)]
pub(super) enum Reader {
    Caller(ReplyChannel<()>),
    /// A request that is answered once a majority has confirmed that this member is still the
    /// leader.
    Request(Request),
}

impl Reader {
    /// Fails a local reader. A `Request` gets no error, because its sender retries.
    fn fail(self, why: &StoreError) {
        if let Self::Caller(asker) = self {
            let _ = asker.send(Err(why.clone()));
        }
    }
}

/// Waiters with their deadlines.
type Waiters = Vec<(u64, Reader)>;

/// The pending linearizable reads. Reads that arrive during a ReadIndex request share the next one.
#[derive(Debug, Default)]
pub(super) struct Reads {
    next: Waiters,
    /// The ReadIndex request in flight: its context, its time and its waiters.
    in_flight: Option<(u64, u64, Waiters)>,
    contexts: u64,
    /// The waiters whose read index is not applied yet.
    applying: Vec<(u64, Waiters)>,
}

impl Reads {
    /// Contexts begin with a random number: answers to an earlier start may still come.
    pub(super) fn new(seed: u64) -> Self {
        Self { contexts: seed / 2, ..Self::default() }
    }

    pub(super) fn add(&mut self, now: u64, reader: Reader) {
        self.next.push((now + PATIENCE, reader));
    }

    /// The context of the ReadIndex request to send now, if any.
    pub(super) fn due_request(&mut self, now: u64) -> Option<u64> {
        match &mut self.in_flight {
            Some((context, since, _)) if *since + ASK_AGAIN <= now => {
                *since = now;
                Some(*context)
            }
            Some(_) => None,
            None if self.next.is_empty() => None,
            None => {
                self.contexts += 1;
                self.in_flight = Some((self.contexts, now, mem::take(&mut self.next)));
                Some(self.contexts)
            }
        }
    }

    pub(super) fn answered(&mut self, read: ReadState) {
        if let Some((_, _, askers)) =
            self.in_flight.take_if(|(context, ..)| *context == read.context)
        {
            self.applying.push((read.index, askers));
        }
    }

    /// Takes the waiters whose read index is at most `index`.
    pub(super) fn applied(&mut self, index: u64) -> Vec<Reader> {
        let applied = self.applying.extract_if(.., |(wanted, _)| *wanted <= index);
        applied.flat_map(|(_, askers)| askers).map(|(_, asker)| asker).collect()
    }

    /// Fails the waiters whose read index is not applied yet, because applying has stalled.
    pub(super) fn give_up_applying(&mut self, why: &StoreError) {
        for (_, reader) in self.applying.drain(..).flat_map(|(_, askers)| askers) {
            reader.fail(why);
        }
    }

    pub(super) fn fail_waiters(&mut self, now: u64, why: &StoreError) {
        let asked = self.in_flight.iter_mut().map(|(.., askers)| askers);
        let applying = self.applying.iter_mut().map(|(_, askers)| askers);
        for askers in asked.chain(applying).chain([&mut self.next]) {
            for (_, reader) in askers.extract_if(.., |(until, _)| *until <= now) {
                reader.fail(why);
            }
        }
    }
}

/// A request that only the leader can handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// A lease's remaining TTL, after renewing it if `renew` is set.
    Lease { id: LeaseId, renew: bool },
    /// Transfers leadership to this member.
    MoveLeader(MemberId),
    /// Adds or changes a member, or removes it with `None`.
    Member(MemberId, Option<Member>),
    /// The group's status, and the effect of losing each of these sets of members.
    ClusterStatus(Vec<Vec<MemberId>>),
}

/// The leader's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaderResponse {
    /// The lease's remaining milliseconds, and its granted TTL in seconds.
    Lease(Option<(u64, i64)>),
    ClusterStatus(ClusterStatus),
    /// The request succeeded.
    Done,
    /// The request was refused, for this reason.
    Refused(String),
}

#[derive(Debug)]
struct PendingQuestion {
    question: Question,
    asker: ReplyChannel<LeaderResponse>,
    until: u64,
    /// When the request was last sent.
    at: Option<u64>,
}

/// The pending requests to the leader, by ticket.
#[derive(Debug, Default)]
pub(super) struct Questions {
    waiting: BTreeMap<u64, PendingQuestion>,
    answered: Vec<(ReplyChannel<LeaderResponse>, LeaderResponse)>,
    next: u64,
}

impl Questions {
    /// Tickets begin with a random number, as the contexts of [`Reads`] do.
    pub(super) fn new(seed: u64) -> Self {
        Self { next: seed / 2, ..Self::default() }
    }

    pub(super) fn add(
        &mut self,
        now: u64,
        question: Question,
        asker: ReplyChannel<LeaderResponse>,
    ) {
        self.next += 1;
        let asked = PendingQuestion { question, asker, until: now + PATIENCE, at: None };
        self.waiting.insert(self.next, asked);
    }

    pub(super) fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The requests to send or resend now.
    pub(super) fn due(&mut self, now: u64) -> Vec<(u64, Question)> {
        let is_due = |asked: &PendingQuestion| asked.at.is_none_or(|at| at + ASK_AGAIN <= now);
        let due = self.waiting.iter_mut().filter(|(_, asked)| is_due(asked));
        due.map(|(ticket, asked)| {
            asked.at = Some(now);
            (*ticket, asked.question.clone())
        })
        .collect()
    }

    pub(super) fn answer(&mut self, ticket: u64, response: LeaderResponse) {
        if let Some(asked) = self.waiting.remove(&ticket) {
            self.answered.push((asked.asker, response));
        }
    }

    /// Delivers the responses. Call it after publishing the group's status, which must reflect
    /// them.
    pub(super) fn deliver_responses(&mut self) {
        for (asker, response) in self.answered.drain(..) {
            let _ = asker.send(Ok(response));
        }
    }

    pub(super) fn fail_waiters(&mut self, now: u64, why: &StoreError) {
        for (_, asked) in self.waiting.extract_if(.., |_, asked| asked.until <= now) {
            let _ = asked.asker.send(Err(why.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Term = Term(1);
    const NEXT: Term = Term(2);

    /// Member 7's commands with tickets from 100 on, one of which was sent to the leader of term 1.
    fn sent() -> Commands {
        let mut commands = Commands::new(7, 100);
        let command = Command::LeaseRevoke { id: LeaseId(1) };
        let bytes = command.encode();
        let (reply, _) = oneshot::channel();
        commands.add(0, Job { command, bytes, reply, room: 1 });
        assert_eq!(commands.unsent(1000).len(), 1);
        commands.sent(0, 1, FIRST);
        assert!(!commands.has_unsent());
        commands
    }

    #[test]
    fn pending_proposal_is_resent_in_a_new_term() {
        let mut commands = sent();
        commands.begin_term(FIRST);
        assert!(!commands.has_unsent(), "it may still come");
        commands.begin_term(NEXT);
        assert_eq!(commands.unsent(1000).len(), 1);
    }

    #[test]
    fn declined_proposal_is_resent() {
        let mut commands = sent();
        commands.declined(NEXT, 100);
        assert!(!commands.has_unsent(), "another leader says nothing about it");
        commands.declined(FIRST, 100);
        assert!(commands.has_unsent());
    }

    #[test]
    fn duplicated_proposal_is_not_resent_when_one_copy_is_declined() {
        let mut commands = sent();
        assert_eq!(commands.overdue(ASK_AGAIN, NEXT).len(), 0, "another leader does not have it");
        assert_eq!(commands.overdue(2 * ASK_AGAIN, FIRST).len(), 1);
        commands.declined(FIRST, 100);
        assert!(!commands.has_unsent());
    }

    #[test]
    fn proposal_possibly_covered_by_a_snapshot_is_never_resent() {
        let mut commands = sent();
        assert_eq!(commands.take_sent().len(), 1);
        commands.begin_term(NEXT);
        assert!(!commands.has_unsent() && !commands.are_waiting());
    }

    #[test]
    fn duplicate_proposals_are_appended_once() {
        let commands = sent();
        let copy = || {
            let command = payload(7, 100, b"x");
            Proposal { commands: vec![command], ..commands.proposal(FIRST, Vec::new()) }
        };

        let mut forwarded = ForwardedTickets::default();
        assert_eq!(forwarded.deduplicate(7, copy()).len(), 1);
        assert_eq!(forwarded.deduplicate(7, copy()).len(), 0);

        let answered = Proposal { done: 1, commands: Vec::new(), ..copy() };
        forwarded.deduplicate(7, answered);
        assert_eq!(forwarded.deduplicate(7, copy()).len(), 0, "its ticket is no longer held");

        let restarted = Proposal { session: 50, ..copy() };
        assert_eq!(forwarded.deduplicate(7, restarted).len(), 1);
        forwarded.forget_tickets(7, 50, &[100]);
        assert_eq!(forwarded.deduplicate(7, Proposal { session: 50, ..copy() }).len(), 1);
    }
}
