//! An operator who forces, promotes, restores, removes, joins and moves members at random, while
//! machines fail, clocks jump and clients write. It may be wrong about who is off, and leaves
//! flags on.
//!
//! Always: members of one epoch have the same state at the same entry, no alarm is raised, and no
//! two acknowledged writes have the same revision, whatever their cluster or epoch. A point
//! in time selects every write that was acknowledged before it, or is refused. At the end: every
//! member that the newest epoch knows is in it, or has stopped; all machines can join it; and it
//! has every write that it acknowledged, and all that its first member had.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use knarr_etcd::EtcdServer;
use knarr_random_core::Random;
use knarr_store::group::consensus::{Members, Membership, Start};
use knarr_store::mvcc::*;
use knarr_store::{
    Clock as _, HashCheck, Identity, PastError, Store, StoreConfig, advance_items,
    read_etcd_snapshot, restore,
};

use super::chaos::Coverage;
use super::fleet::{Fleet, Process};
use super::world::{CHECK, ELECTION, config};

const ACTIONS: usize = 40;
const MACHINES: usize = 4;
/// The true time at the start of a run, in milliseconds since 1970.
pub const START: u64 = 1_800_000_000_000;
const DAY: u64 = 86_400_000;

/// A cluster id and one of its epochs.
type Epoch = (u64, u64);

struct Run {
    fleet: Fleet,
    /// The operator's current cluster. A restore starts a new one.
    cluster: u64,
    /// The keys that each epoch must have.
    acknowledged: BTreeMap<Epoch, Vec<Bytes>>,
    /// The members before each epoch began, except those that the operator has removed from it.
    left_behind: BTreeMap<Epoch, Members>,
    /// The state after each entry of each epoch.
    states: BTreeMap<(Epoch, u64), Vec<KeyValue>>,
    /// Whether each machine's last successful start had `--force-new-cluster`.
    had_flag: [bool; MACHINES],
    /// The revisions of all acknowledged writes, with their epoch and true time.
    revisions: BTreeMap<Revision, (Epoch, u64)>,
    /// Draws the clock's errors.
    clock_rng: Random,
    /// The backup that was restored last, and its contents.
    backup: Option<(Vec<u8>, Vec<KeyValue>)>,
    seen: Coverage,
}

/// Plays a seed to the end, and checks it.
pub fn run(seed: u64) -> Coverage {
    let mut fleet = Fleet::new(seed, MACHINES, 3);
    fleet.machines[3].is_follower = seed.is_multiple_of(2);
    fleet.clock.set_wall(START + fleet.clock.now());
    let (acknowledged, left_behind, states, revisions, backup, seen) = Default::default();
    let mut run = Run {
        fleet,
        cluster: 7,
        acknowledged,
        left_behind,
        states,
        had_flag: [false; MACHINES],
        revisions,
        clock_rng: Random(!seed),
        backup,
        seen,
    };

    for _ in 0..ACTIONS {
        run.jump_clock();
        run.act();
        // No two recoveries happen in the same millisecond.
        let millis = run.fleet.rng.below(3 * ELECTION).max(40);
        run.fleet.settle(millis);
        (0..run.fleet.rng.below(4)).for_each(|_| run.write());
        run.check();
        run.check_point_in_time();
    }

    run.end();
    run.seen
}

pub fn put(key: impl Into<Bytes>) -> Command {
    let put = Op::Put { key: key.into(), value: "v".into(), lease: LeaseId(0) };
    Command::Txn(Txn { success: vec![put], ..Txn::default() })
}

pub fn contents(store: &Store) -> Vec<KeyValue> {
    store.read(|state, at| state.iter(&KeyRange::prefix(""), at).unwrap().collect())
}

fn epoch(process: &Process) -> Epoch {
    (process.store.identity().cluster, process.status().term >> 32)
}

impl Run {
    fn act(&mut self) {
        let at = self.fleet.rng.below(MACHINES as u64) as usize;
        match self.fleet.rng.below(40) {
            0..4 => self.fleet.crash(at),
            4..6 => self.fleet.machines[at].is_isolated = true,
            6..10 => self.fleet.machines.iter_mut().for_each(|it| it.is_isolated = false),
            10..13 => self.force(at),
            13..15 => self.promote(at),
            15 => self.restore(at),
            16..19 => self.remove(at),
            19..22 => self.relocate(at),
            22..26 => self.replace(at),
            _ => (0..MACHINES).for_each(|at| self.start(at)),
        }
    }

    fn true_time(&self) -> u64 {
        START + self.fleet.clock.now()
    }

    /// Sets the wall clock days ahead or behind, or corrects it.
    fn jump_clock(&mut self) {
        let now = self.true_time();
        let error = DAY + self.clock_rng.below(9 * DAY);
        let (what, wall) = match self.clock_rng.below(30) {
            0 => ("clocks set ahead", now + error),
            1 => ("clocks set back", now - error),
            2..12 if self.fleet.clock.wall() != now => ("clocks corrected", now),
            _ => return,
        };
        self.fleet.clock.set_wall(wall);
        self.seen.count(what);
    }

    /// With a correct clock, previews a restore to a recent time, as `restore --at -2s` does.
    fn check_point_in_time(&mut self) {
        let now = self.true_time();
        let Some(at) = self.leader().filter(|_| self.fleet.clock.wall() == now) else { return };
        let leader = self.fleet.process(at);
        let time = now - self.clock_rng.below(3000);
        let past = leader.store.past();
        let leader_epoch = epoch(leader);

        match past.revision_at(time, now) {
            Ok(found) => {
                let mut undone = self.revisions.range(found.next()..);
                let lost = undone.find(|(revision, (epoch, written))| {
                    *epoch == leader_epoch && *written < time && **revision <= past.newest()
                });
                assert_eq!(lost, None, "a restore to {time} undoes an earlier write");
                self.seen.count("points in time");
            }
            Err(PastError::ClockWasAhead { .. }) => self.seen.count("refused points in time"),
            Err(PastError::Gone { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }

    fn note(&mut self, what: &'static str, at: usize) {
        self.seen.count(what);
        if super::is_replay() {
            eprintln!("{what}: machine {at}");
        }
    }

    /// The running members of the operator's cluster.
    fn members(&self) -> impl Iterator<Item = (usize, &Process)> {
        self.fleet.running().filter(|(_, it)| it.store.identity().cluster == self.cluster)
    }

    /// The leader of the newest epoch that has one.
    fn leader(&self) -> Option<usize> {
        let leads = |it: &Process| it.status().leader == Some(it.store.identity().member);
        let leaders = self.members().filter(|(_, it)| leads(it));
        leaders.max_by_key(|(_, it)| it.status().term).map(|(at, _)| at)
    }

    /// Starts a machine that is off, with the flags that it had.
    fn start(&mut self, index: usize) {
        let machine = &self.fleet.machines[index];
        let is_empty = machine.superseded.is_none() && !has_log(machine);
        if machine.process.is_some() {
            return;
        }

        self.fleet.machines[index].force &= !is_empty;
        let force = self.fleet.machines[index].force;
        let join = self.leader().filter(|_| is_empty);
        let Some(start) = self.fleet.start(index, join) else { return };

        let had_flag = std::mem::replace(&mut self.had_flag[index], force);
        assert!(start != Start::Force || !had_flag, "a flag that was left on forces again");
        match start {
            Start::Force => self.note("forced starts", index),
            Start::Rejoin => self.note("rejoins", index),
            Start::Join => self.note("joins by request", index),
            Start::Resume if force => self.note("flags left on", index),
            _ => {}
        }
    }

    /// The other members crash, are partitioned, or keep running.
    fn lose_others(&mut self, at: usize) {
        match self.fleet.rng.below(5) {
            0 => {}
            1 | 2 => self.fleet.machines[at].is_isolated = true,
            _ => (0..MACHINES).filter(|it| *it != at).for_each(|it| self.fleet.crash(it)),
        }
    }

    fn force(&mut self, index: usize) {
        if !self.members().any(|(other, _)| other == index) {
            return;
        }

        self.lose_others(index);
        let old_state = contents(&self.fleet.process(index).store);
        let members = self.fleet.process(index).status().members;
        let is_left_on = self.had_flag[index];

        self.fleet.crash(index);
        self.fleet.machines[index].force = true;
        if self.fleet.rng.one_in(3) {
            self.fleet.machines[index].disk.crash_after(self.fleet.rng.below(10));
            self.start(index);
            self.fleet.crash(index);
        }

        self.start(index);
        if self.fleet.machines[index].process.is_none() {
            self.note("refused forces", index);
            self.fleet.machines[index].force = false;
            return;
        }

        self.fleet.machines[index].force = self.fleet.rng.one_in(2);
        if !is_left_on {
            self.inherit(index, &old_state, members);
        }
    }

    fn promote(&mut self, index: usize) {
        if !self.members().any(|(other, _)| other == index) {
            return;
        }

        self.lose_others(index);
        self.fleet.settle(3 * ELECTION);
        let Some(process) = &self.fleet.machines[index].process else { return };
        let store = process.store.clone();
        let old_state = contents(&process.store);
        let members = process.status().members;

        let rivals = Membership::new(members.clone()).other_voters(store.identity().member);
        let rivals = process.server.members().into_iter().filter(|it| rivals.contains(&it.id));
        if rivals.flat_map(|it| it.peer_ur_ls).any(|url| self.fleet.dial(index, &url).is_some()) {
            return;
        }

        if let Some(Ok(_)) = self.fleet.try_wait(store.promote()) {
            self.note("promotions by the operator", index);
            self.inherit(index, &old_state, members);
        }
    }

    /// Records that a machine's new epoch must keep these keys, and fence the other members.
    fn inherit(&mut self, at: usize, had: &[KeyValue], mut members: Members) {
        let Some(process) = &self.fleet.machines[at].process else { return };
        members.remove(&process.store.identity().member);
        self.left_behind.entry(epoch(process)).or_insert(members);
        let keys = self.acknowledged.entry(epoch(process)).or_default();
        keys.extend(had.iter().map(|kv| kv.key.clone()));
    }

    /// A new backup, or the last one again, is restored on one machine, while the others run on.
    fn restore(&mut self, index: usize) {
        let Some((_, source)) = self.members().next() else { return };
        let new = (source.store.etcd_snapshot().flatten().collect(), contents(&source.store));
        let (file, backed_up) =
            self.backup.take().filter(|_| self.fleet.rng.one_in(2)).unwrap_or(new);

        self.fleet.wipe(index);
        self.cluster += 1;
        let config =
            StoreConfig { identity: Identity { cluster: self.cluster, member: 1 }, ..config(0) };
        let mut items = read_etcd_snapshot(&file, HashCheck::Required).unwrap();
        advance_items(&mut items, self.fleet.clock.wall());
        restore(Arc::new(self.fleet.machines[index].disk.clone()), &config, items).unwrap();

        self.had_flag[index] = false;
        self.start(index);
        self.inherit(index, &backed_up, Members::new());
        self.backup = Some((file, backed_up));
        self.note("restores", index);
    }

    /// Asks the leader, or the member itself, to remove a machine's member, which keeps running.
    /// The call may be cancelled.
    fn remove(&mut self, at: usize) {
        let asked = if self.fleet.rng.one_in(2) { Some(at) } else { self.leader() };
        let find = |at| self.members().find(|(other, _)| *other == at).map(|(_, it)| it);
        let Some((removed, asked)) = find(at).zip(asked.and_then(find)) else { return };
        let id = removed.store.identity().member;
        let server = asked.server.clone();
        self.left_behind.entry(epoch(asked)).and_modify(|members| _ = members.remove(&id));
        let patience = [20, 40, 10 * ELECTION][self.fleet.rng.below(3) as usize];
        match self.fleet.wait_for(patience, server.remove(id)) {
            Some(Ok(())) => self.note("removals by the operator", at),
            Some(Err(_)) => {}
            None => self.note("cancelled removals", at),
        }
    }

    fn relocate(&mut self, at: usize) {
        self.fleet.crash(at);
        self.fleet.machines[at].url += "'";
        self.start(at);
        self.note("new addresses", at);
    }

    /// Wipes a machine that is not a member of the newest group, and has it join.
    fn replace(&mut self, index: usize) {
        let Some(leader) = self.leader().filter(|leader| *leader != index) else { return };
        let Some(process) = &self.fleet.machines[index].process else { return };

        let identity = process.store.identity();
        let group = self.fleet.process(leader);
        let is_newer = identity.cluster == self.cluster && epoch(process) > epoch(group);
        let store = group.store.clone();
        if is_newer || is_member(&group.server, identity) {
            return;
        }

        // Its removal may not be committed yet. In another cluster, its id means a different
        // member.
        let is_out = identity.cluster != self.cluster
            || matches!(
                self.fleet.try_wait(store.change_member(identity.member, None)),
                Some(Ok(()))
            );
        if is_out {
            self.fleet.wipe(index);
            self.had_flag[index] = false;
            self.start(index);
        }
    }

    fn write(&mut self) {
        let at = self.fleet.rng.below(MACHINES as u64) as usize;
        let key = Bytes::from(format!("{:x}", self.fleet.rng.draw()));
        let led =
            self.fleet.machines[at].process.as_ref().filter(|it| it.status().leader.is_some());
        let Some((store, epoch)) = led.map(|it| (it.store.clone(), epoch(it))) else { return };
        if let Some(Ok(Answer::Txn(done))) =
            self.fleet.wait_for(ELECTION, store.command(put(key.clone())))
        {
            let earlier = self.revisions.insert(done.revision, (epoch, self.true_time()));
            assert_eq!(earlier, None, "{:?} is reused", done.revision);
            self.acknowledged.entry(epoch).or_default().push(key);
        }
    }

    fn check(&mut self) {
        for (at, process) in self.fleet.running() {
            let status = process.status();
            let state = contents(&process.store);
            assert_eq!(process.store.check_status().alarms, BTreeMap::new(), "at machine {at}");
            let known = self.states.entry((epoch(process), status.applied));
            assert_eq!(*known.or_insert(state.clone()), state, "machine {at} has diverged");
        }
    }

    /// Heals all faults and starts every machine, with the addresses of all members.
    fn end(&mut self) {
        self.fleet.machines.iter_mut().for_each(|it| it.is_isolated = false);
        self.fleet.names_addresses = true;
        for _ in 0..3 {
            (0..MACHINES).for_each(|at| self.start(at));
            self.fleet.settle(8 * ELECTION);
            self.check();
        }

        let leader = self.leader().unwrap_or_else(|| panic!("no leader: {}", self.describe()));
        let former = self.fleet.process(leader).server.former();
        let left_behind = self.left_behind.get(&epoch(self.fleet.process(leader)));
        for (at, process) in self.members() {
            let id = process.store.identity().member;
            let is_former = former.iter().any(|it| it.id == id)
                || left_behind.is_some_and(|members| members.contains_key(&id));
            assert!(!is_former, "machine {at} is not fenced: {}", self.describe());
        }

        // Removals that were cancelled may still happen.
        for _ in 0..4 {
            (0..MACHINES).for_each(|at| self.replace(at));
            (0..MACHINES).for_each(|at| self.start(at));
            self.fleet.settle(2 * CHECK);
        }
        self.check();

        let group = self.fleet.process(self.leader().unwrap());
        let state = contents(&group.store);
        for at in 0..MACHINES {
            let process = self.fleet.machines[at].process.as_ref();
            let is_in = |it: &Process| is_member(&group.server, it.store.identity());
            assert!(process.is_some_and(is_in), "machine {at} is out: {}", self.describe());
            assert_eq!(contents(&self.fleet.process(at).store), state, "machine {at}");
        }

        for key in self.acknowledged.get(&epoch(group)).into_iter().flatten() {
            assert!(state.iter().any(|kv| kv.key == key), "{key:?} is lost");
        }
        if group.store.check_status().last_check.is_some_and(|(_, agreeing)| agreeing == MACHINES) {
            self.seen.count("checks by all members");
        }
    }

    fn describe(&self) -> String {
        let line = |(at, it): (usize, &Process)| {
            format!(
                "\n{at} {} {:?} {:?}",
                self.fleet.machines[at].url,
                it.store.identity(),
                it.status()
            )
        };
        self.fleet.running().map(line).collect()
    }
}

fn has_log(machine: &super::fleet::Machine) -> bool {
    machine.disk.files().iter().any(|(name, _)| name.starts_with("log-"))
}

fn is_member(server: &EtcdServer, Identity { cluster, member }: Identity) -> bool {
    server.cluster() == cluster && server.members().iter().any(|known| known.id == member)
}
