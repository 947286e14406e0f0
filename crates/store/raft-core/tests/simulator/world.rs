//! The discrete event simulation of members, disks, clocks and the network.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::rc::Rc;

use knarr_raft_core::{
    Body, Config, Fence, Member as Role_, MemberId, Members, Membership, Message, ReadMode, Role,
    Snapshot, State,
};
use knarr_random_core::Random;

use super::check::Check;
use super::disk::{Disk, Machine, Stored};
use super::member::{Clock, Core, Member};

pub const ELECTION: u64 = 100;
const HEARTBEAT: u64 = 20;
/// The size of a snapshot chunk, in bytes.
const PIECE: usize = 24;

#[derive(Clone, Debug)]
pub enum Event {
    Deliver(Message),
    Written(MemberId, u64),
    Timer(MemberId, u64),
    Restart(MemberId),
}

/// The network's faults.
#[derive(Clone, Debug)]
pub struct Network {
    /// The cut links, as (sender, recipient).
    pub cut: BTreeSet<(MemberId, MemberId)>,
    pub loss_percent: u64,
    pub repeat_percent: u64,
    pub delay: (u64, u64),
}

/// Messages of one kind on one link that a script holds back.
#[derive(Debug)]
pub struct HeldMessages {
    kind: String,
    link: (MemberId, MemberId),
    messages: Vec<Message>,
}

impl HeldMessages {
    pub fn new(kind: &str, link: (MemberId, MemberId)) -> Self {
        Self { kind: kind.into(), link, messages: Vec::new() }
    }

    fn takes(&self, message: &Message) -> bool {
        self.link == (message.from, message.to)
            && format!("{:?}", message.body).starts_with(&self.kind)
    }
}

/// The event log. It survives a panic of the run.
pub type Trace = Rc<RefCell<String>>;

#[derive(Debug)]
pub struct Simulator {
    pub now: u64,
    queue: BTreeMap<(u64, u64), Event>,
    events: u64,
    pub random: Random,
    pub members: BTreeMap<MemberId, Member>,
    pub network: Network,
    pub check: Check,
    trace: Option<Trace>,
    contexts: u64,
    /// When a member was last lost for good.
    pub lost_at: u64,
    pub held: Vec<HeldMessages>,
    /// In a script there are no random faults, and messages are not traced.
    pub is_scripted: bool,
}

/// Builds a membership from ids and roles.
pub fn members(roles: &[(MemberId, Role)]) -> Members {
    roles.iter().map(|(id, role)| (*id, Role_ { role: *role, priority: 0 })).collect()
}

impl Simulator {
    /// A group with the initial members `first`. Ids 1 to 7 hold data; 8 and 9 are witnesses.
    pub fn new(seed: u64, first: &Members, reads: ReadMode, trace: Option<Trace>) -> Self {
        let mut random = Random(seed);
        let mut members = BTreeMap::new();
        for id in (1..=5).chain(8..=9) {
            let config = Config {
                election_timeout: ELECTION,
                heartbeat_interval: HEARTBEAT,
                reads,
                message_bytes: 48,
                inflight_messages: 4,
                inflight_bytes: 160,
                uncommitted_bytes: 400,
                // In every second run, entries are dropped long before a snapshot covers them.
                log_bytes: if seed.is_multiple_of(2) { 16 << 20 } else { 300 },
                learner_lag: 300,
                ..Config::new(id, random.draw())
            };

            let mut stored = Stored::default();
            if first.contains_key(&id) {
                let membership = Membership::new(first.clone());
                let snapshot = Snapshot { membership, ..Snapshot::default() };
                stored.snapshots = vec![(snapshot, Machine::default())];
            }

            let disk = Disk { stored, latency: 2, ..Disk::default() };
            let clock = Clock::new(1000 + random.below(5000));
            members.insert(
                id,
                Member { id, config, disk, clock, running: None, boots: 0, is_lost: false },
            );
        }

        let network =
            Network { cut: BTreeSet::new(), loss_percent: 0, repeat_percent: 0, delay: (1, 3) };
        let mut world = Self {
            now: 0,
            queue: BTreeMap::new(),
            events: 0,
            random,
            members,
            network,
            check: Check::default(),
            trace,
            contexts: 0,
            lost_at: 0,
            held: Vec::new(),
            is_scripted: false,
        };

        let ids: Vec<_> = world.members.keys().copied().collect();
        ids.into_iter().for_each(|id| world.restart(id));
        world
    }

    pub fn note(&self, what: impl FnOnce() -> String) {
        if let Some(trace) = &self.trace {
            let _ = writeln!(trace.borrow_mut(), "{:>6} {}", self.now, what());
        }
    }

    pub fn schedule(&mut self, at: u64, event: Event) {
        self.events += 1;
        self.queue.insert((at.max(self.now), self.events), event);
    }

    /// Runs events until the time `end`.
    pub fn run_until(&mut self, end: u64) {
        while let Some(entry) = self.queue.first_entry()
            && entry.key().0 <= end
        {
            let ((at, _), event) = entry.remove_entry();
            self.now = at;
            self.handle(event);
        }
        self.now = end;
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Deliver(message) => self.deliver(&message),
            Event::Restart(id) => self.restart(id),
            Event::Timer(id, boot) => {
                let now = self.now;
                let Some(member) = self.member(id, boot) else { return };
                if let Some(running) = &mut member.running
                    && running.timer_at.is_some_and(|at| at <= now)
                {
                    running.timer_at = None;
                }
                if let Some((raft, now)) = member.raft_mut(now) {
                    raft.handle_timeout(now);
                }
                self.pump(id);
            }
            Event::Written(id, boot) => {
                let now = self.now;
                let Some(member) = self.member(id, boot) else { return };
                if member.disk.is_full {
                    return self.schedule(now + ELECTION / 4, Event::Written(id, boot));
                }

                let replies = member.written(now);
                if !member.disk.pending.is_empty() {
                    self.begin_write(id);
                }
                replies.into_iter().for_each(|reply| self.send(reply));
                self.pump(id);
            }
        }
    }

    fn member(&mut self, id: MemberId, boot: u64) -> Option<&mut Member> {
        self.members.get_mut(&id).filter(|member| member.boots == boot && member.running.is_some())
    }

    fn begin_write(&mut self, id: MemberId) {
        let latency = self.members[&id].disk.latency;
        let boot = self.members[&id].boots;
        let chance = if self.is_scripted { latency } else { self.random.below(latency + 1) };
        self.schedule(self.now + chance, Event::Written(id, boot));
    }

    pub fn restart(&mut self, id: MemberId) {
        let now = self.now;
        let member = self.members.get_mut(&id).expect("it exists");
        if member.running.is_none() && !member.is_lost {
            member.start(now);
            self.note(|| format!("{id} starts"));
            self.pump(id);
        }
    }

    pub fn crash(&mut self, id: MemberId) {
        self.note(|| format!("{id} crashes"));
        let member = self.members.get_mut(&id).expect("it exists");
        let epoch = member.raft().map(|raft| raft.epoch());
        if self.is_scripted {
            member.disk.pending.clear();
        }
        member.crash(&mut self.random);

        let began_epoch = epoch.is_some_and(|epoch| epoch as u64 % (1 << 20) == id);
        if let Some(epoch) = epoch.filter(|epoch| member.disk.stored.hard_state.epoch != *epoch)
            && began_epoch
        {
            self.check.forget(epoch);
        }
    }

    fn deliver(&mut self, message: &Message) {
        let now = self.now;
        let id = message.to;
        if self.members[&id].running.is_none() {
            return;
        }
        if !self.is_scripted {
            self.note(|| format!("{id} ← {} {}", message.from, super::show(message)));
        }

        let member = self.members.get_mut(&id).expect("it exists");
        let writes = member.disk.pending.len();
        if member.is_witness() {
            let reply = member.step_witness(now, message);
            if writes == 0 && !member.disk.pending.is_empty() {
                self.begin_write(id);
            }
            reply.into_iter().for_each(|reply| self.send(reply));
        } else if let Some((raft, now)) = member.raft_mut(now) {
            raft.step(now, message.clone());
            self.pump(id);
        }
    }

    /// Processes all of a member's pending `Ready` batches.
    pub fn pump(&mut self, id: MemberId) {
        loop {
            let member = self.members.get_mut(&id).expect("it exists");
            let writes = member.disk.pending.len();
            let Some((raft, _)) = member.raft_mut(self.now) else { return };
            if raft.state() == State::Leader && self.check.leads(raft) {
                let term = raft.term();
                self.note(|| format!("{id} leads in term {term}"));
                continue;
            }

            let ready = raft.ready();
            for entry in &ready.entries {
                let before = raft.position(entry.position.index - 1).expect("it is still there");
                self.check.appended(before, entry);
            }
            if ready.is_empty() {
                break;
            }

            let needs_snapshot = raft.needs_snapshot();
            member.write(&ready);
            ready.committed.iter().for_each(|entry| self.apply(id, entry));
            if needs_snapshot {
                self.members.get_mut(&id).expect("it exists").save();
            }
            if writes == 0 && !self.members[&id].disk.pending.is_empty() {
                self.begin_write(id);
            }

            ready.messages.into_iter().for_each(|message| self.send(message));
            let running = self.members.get_mut(&id).and_then(|member| member.running.as_mut());
            running.expect("it is ready").reads.extend(ready.reads);
            self.answer_reads(id);

            if let Some(index) = ready.amnesia {
                assert!(self.is_scripted, "no disk forgets what was synced, by chance");
                self.note(|| format!("{id} has forgotten entries up to {index}"));
                return super::chaos::lose(self, id);
            }
            if let Some(fence) = ready.fence {
                return self.rejoin(id, fence);
            }
        }
        self.set_timer(id);
    }

    fn set_timer(&mut self, id: MemberId) {
        let member = self.members.get_mut(&id).expect("it exists");
        let Some(Core::Raft(raft)) = member.running.as_ref().map(|running| &running.core) else {
            return;
        };
        let at = member.clock.when(raft.poll_timeout()).max(self.now + 1);
        let running = member.running.as_mut().expect("it is ready");
        if running.timer_at.is_none_or(|set| set > at) {
            running.timer_at = Some(at);
            let boot = member.boots;
            self.schedule(at, Event::Timer(id, boot));
        }
    }

    fn apply(&mut self, id: MemberId, entry: &knarr_raft_core::Entry) {
        let member = self.members.get_mut(&id).expect("it exists");
        let machine = member.apply(entry);
        let index = entry.position.index;
        let term = entry.position.term;
        let epoch = member.raft().expect("it applies").epoch();
        let proposed = member.running.as_mut().and_then(|running| running.proposals.remove(&index));
        self.check.applied(id, epoch, entry.position, machine);
        if let Some((_, floor)) = proposed.filter(|(proposed, _)| *proposed == term) {
            self.check.completed(epoch, floor + 1, index, "write");
            self.check.writes += 1;
            self.note(|| format!("{id} acknowledges {}", entry.position));
        }
    }

    /// Answers the reads whose index has been applied.
    fn answer_reads(&mut self, id: MemberId) {
        let member = self.members.get_mut(&id).expect("it exists");
        let epoch = member.raft().expect("it reads").epoch();
        let running = member.running.as_mut().expect("it reads");
        let index = running.machine.index;

        let (done, waiting) = running.reads.drain(..).partition(|read| read.index <= index);
        running.reads = waiting;
        let done: Vec<knarr_raft_core::ReadState> = done;

        let floors = done.iter().filter_map(|read| running.asked.remove(&read.context));
        for floor in floors.collect::<Vec<_>>() {
            self.check.completed(epoch, floor, index, "read");
            self.check.reads += 1;
            self.note(|| format!("{id} reads {index}"));
        }
    }

    pub fn send(&mut self, mut message: Message) {
        self.check.sent(&message);
        let from = message.from;
        let to = message.to;

        if let Body::Snapshot(piece) = &mut message.body {
            let sender = self.members.get_mut(&from).expect("it sends");
            let bytes = sender.disk.read_snapshot(piece.snapshot.position, piece.offset);
            let Some(mut bytes) = bytes else {
                if let Some((raft, _)) = sender.raft_mut(self.now) {
                    raft.snapshot_gone(to);
                }
                return;
            };
            piece.is_last = bytes.len() <= PIECE;
            bytes.truncate(PIECE);
            piece.data = bytes.into();
        }

        if let Some(held) = self.held.iter_mut().find(|held| held.takes(&message)) {
            return held.messages.push(message);
        }

        let Network { cut, loss_percent, repeat_percent, delay } = self.network.clone();
        let copies = 1 + u64::from(self.random.percent(repeat_percent));
        for _ in 0..copies {
            let at = self.now + self.random.between(delay.0, delay.1);
            if !cut.contains(&(from, to)) && !self.random.percent(loss_percent) {
                self.schedule(at, Event::Deliver(message.clone()));
            }
        }
    }

    pub fn release(&mut self) {
        for message in std::mem::take(&mut self.held).into_iter().flat_map(|held| held.messages) {
            self.schedule(self.now, Event::Deliver(message));
        }
    }

    /// Proposes a write at a member. Returns whether it was accepted.
    pub fn write(&mut self, id: MemberId, command: Vec<u8>) -> bool {
        let now = self.now;
        let Some(member) = self.members.get_mut(&id) else { return false };
        let Some((raft, now)) = member.raft_mut(now) else { return false };
        let floor = self.check.floor(raft.epoch());
        let Ok(position) = raft.propose(now, vec![command.into()]) else { return false };
        let running = member.running.as_mut().expect("it proposed");
        running.proposals.insert(position.index, (position.term, floor));
        self.note(|| format!("{id} proposes {position}"));
        self.pump(id);
        true
    }

    pub fn read(&mut self, id: MemberId) {
        self.contexts += 1;
        let now = self.now;
        let context = self.contexts;
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some((raft, now)) = member.raft_mut(now) else { return };
        let floor = self.check.floor(raft.epoch());
        if raft.read_index(now, context) {
            member.running.as_mut().expect("it reads").asked.insert(context, floor);
            self.pump(id);
        }
    }

    /// The newest leader.
    pub fn leader(&self) -> Option<MemberId> {
        let rafts = self.members.values().filter_map(Member::raft);
        let leaders = rafts.filter(|raft| raft.state() == State::Leader);
        leaders.max_by_key(|raft| raft.term()).map(|raft| raft.id())
    }

    /// Restarts a fenced member, discarding the entries that only its old epoch committed.
    fn rejoin(&mut self, id: MemberId, fence: Fence) {
        let Fence { fork, received, .. } = fence;
        self.note(|| format!("{id} is fenced after {received}, and starts from {fork}"));
        let member = self.members.get_mut(&id).expect("it is fenced");
        let raft = member.raft().expect("it is fenced");

        let old_history = &self.check.histories[&raft.epoch()].applied;
        let index = fence.fork.index;
        let digest = |applied: &[(_, u64)]| applied.get(index as usize - 1).map(|seen| seen.1);
        let mut machine = Machine::default();
        if index > 0 {
            let newer = &self.check.histories[&fence.term.epoch()].applied;
            assert_eq!(digest(old_history), digest(newer), "both have what is before the fork");
            machine = Machine { index, digest: digest(old_history).expect("it is committed") };
        }

        let newer = &self.check.histories[&fence.term.epoch()].applied;
        if let Some(at) = (fence.received as usize).checked_sub(1)
            && let (Some(local), Some((there, _))) = (raft.position(fence.received), newer.get(at))
        {
            assert_eq!(local, *there, "the new epoch has what it received");
        }

        // Its log matches the new epoch's up to `received`, so it may also resume from there.
        let start =
            raft.position(received).filter(|start| start.index > index && received % 2 == 0);
        let there = start.and_then(|start| Some((start, newer.get(start.index as usize - 1)?)));
        let fence = match there {
            Some((fork, (_, digest))) => {
                machine = Machine { index: fork.index, digest: *digest };
                Fence { fork, ..fence }
            }
            None => fence,
        };

        let restored = fence.restored();
        member.disk.pending.clear();
        member.disk.stored = Stored {
            hard_state: restored.hard_state,
            snapshots: vec![(restored.snapshot, machine)],
            ..Stored::default()
        };
        member.running = None;
        self.restart(id);
    }
}
