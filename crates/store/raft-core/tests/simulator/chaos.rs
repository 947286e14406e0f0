//! Fault injection during a run, and the recovery checks at its end.

use std::collections::BTreeSet;

use knarr_raft_core::{Loss, Member, MemberId, Members, Raft, ReadMode, Role, State};
use knarr_random_core::Random;

use super::world::{ELECTION, Event, Simulator, Trace, members};

/// The duration of fault injection.
const TROUBLE: u64 = 30 * ELECTION;
/// A write must succeed within this time after the faults end.
const RECOVERY: u64 = 12 * ELECTION;
/// The time limit for all members to converge.
const CONVERGENCE: u64 = 60 * ELECTION;

#[derive(Debug)]
pub struct Summary {
    pub writes: u64,
    pub reads: u64,
    pub lost: usize,
    pub epochs: usize,
    /// Simulated time.
    pub millis: u64,
}

/// The faults enabled in a run, drawn from its seed.
struct Faults {
    /// Whether clocks may jump, which invalidates leader leases.
    jumps: bool,
    drift: u64,
    promotions: bool,
    /// The role of the members that may be promoted.
    promoted: Role,
    /// The interval between faults, in milliseconds.
    every: u64,
}

/// Runs one simulation from a seed.
pub fn run(seed: u64, trace: Option<Trace>) -> Summary {
    let mut random = Random(seed ^ 0x5eed);
    let drift = random.below(10);
    let lease = ReadMode::Lease { drift_percent: drift as u8 };
    let reads = if random.percent(50) { lease } else { ReadMode::Index };
    let members = first_members(&mut random);
    let faults = Faults {
        jumps: reads == ReadMode::Index,
        drift,
        promotions: random.percent(25),
        promoted: if seed.is_multiple_of(3) { Role::Voter } else { Role::Learner },
        every: random.between(10, 80),
    };

    let mut world = Simulator::new(seed, &members, reads, trace);
    world.note(|| format!("members {members:?}, {reads:?}"));
    world.run_until(3 * ELECTION);

    while world.now < TROUBLE {
        let pause = random.between(1, 15);
        world.run_until(world.now + pause);
        client(&mut world, &mut random);
        if random.below(faults.every) < pause {
            inject_fault(&mut world, &mut random, &faults);
        }
    }

    recover(&mut world, &mut random);
    Summary {
        writes: world.check.writes,
        reads: world.check.reads,
        lost: world.members.values().filter(|member| member.is_lost).count(),
        epochs: world.check.histories.len(),
        millis: world.now,
    }
}

fn first_members(random: &mut Random) -> Members {
    use Role::{Learner, Voter, Witness};
    match random.below(5) {
        0 => members(&[(1, Voter)]),
        1 => members(&[(1, Voter), (2, Voter), (3, Voter)]),
        2 => members(&[(1, Voter), (2, Voter), (3, Voter), (4, Voter), (8, Witness)]),
        _ => members(&[(1, Voter), (2, Voter), (3, Learner), (8, Witness)]),
    }
}

/// Sends a client request to a random member.
fn client(world: &mut Simulator, random: &mut Random) {
    let ids: Vec<MemberId> = world.members.keys().copied().collect();
    let any = random.pick(&ids);
    // Prefer members that believe they lead, including stale leaders.
    let rafts = world.members.values().filter_map(|member| member.raft());
    let leaders = rafts.filter(|raft| raft.state() == State::Leader).map(Raft::id);
    let leader = random.try_pick(&leaders.collect::<Vec<_>>());
    let id = leader.filter(|_| random.percent(80)).unwrap_or(any);

    if random.percent(40) {
        world.read(id);
    } else {
        for _ in 0..=random.below(3) {
            let mut command = random.draw().to_le_bytes().to_vec();
            command.resize(8 + random.below(30) as usize, 0);
            world.write(id, command);
        }
    }
}

fn inject_fault(world: &mut Simulator, random: &mut Random, faults: &Faults) {
    let ids: Vec<MemberId> = world.members.keys().copied().collect();
    let target = random.pick(&ids);
    let other = random.pick(&ids);

    match random.below(20) {
        0..=2 => partition(world, random, target, other),
        3..=5 => heal(world),
        6 => {
            world.network.loss_percent = random.pick(&[0, 1, 5, 20]);
            world.network.repeat_percent = random.pick(&[0, 5, 30]);
            world.network.delay = random.pick(&[(1, 3), (1, 30), (10, 15)]);
        }
        7..=9 => crash(world, random, target),
        10 if random.percent(20) => ids.into_iter().for_each(|id| crash(world, random, id)),
        10 | 11 => {
            let disk = &mut world.members.get_mut(&target).expect("it exists").disk;
            disk.latency = random.pick(&[0, 2, 10, 60]);
            disk.is_full = random.percent(20);
        }
        12 => {
            let now = world.now;
            let clock = &mut world.members.get_mut(&target).expect("it").clock;
            let jump = if faults.jumps { random.below(3 * ELECTION) } else { 0 };
            // Clock rates differ by at most the configured drift.
            let rate = 1000 - random.below(faults.drift * 10 / 2 + 1);
            clock.change(now, jump, rate);
            world.pump(target);
        }
        13 => hand_over(world, other),
        14..=16 => change(world, random),
        17 | 18 => destroy(world, target),
        _ if faults.promotions => promote(world, random, faults.promoted),
        _ => {}
    }
}

fn partition(world: &mut Simulator, random: &mut Random, target: MemberId, other: MemberId) {
    let ids: Vec<MemberId> = world.members.keys().copied().collect();
    let mut links = BTreeSet::new();

    match random.below(4) {
        // A one-way partition.
        0 => drop(links.insert((target, other))),
        // A two-way partition, usually of the leader.
        1 => {
            let target = world.leader().unwrap_or(target);
            links.extend([(target, other), (other, target)]);
        }
        // Isolates one member: inbound, outbound or both.
        2 => {
            let (can_receive, can_send) =
                random.pick(&[(true, false), (false, true), (false, false)]);
            links.extend(ids.iter().filter(|_| !can_receive).map(|id| (*id, target)));
            links.extend(ids.iter().filter(|_| !can_send).map(|id| (target, *id)));
        }
        _ => {
            let left: BTreeSet<_> = ids.iter().filter(|_| random.percent(50)).collect();
            let pairs = ids.iter().flat_map(|from| ids.iter().map(move |to| (from, to)));
            let across = pairs.filter(|(from, to)| left.contains(from) != left.contains(to));
            links.extend(across.map(|(from, to)| (*from, *to)));
        }
    }

    links.retain(|(from, to)| from != to);
    world.note(|| format!("cut {links:?}"));
    world.network.cut.extend(links);
}

fn heal(world: &mut Simulator) {
    world.note(|| "the network is whole".into());
    world.network.cut.clear();
}

fn crash(world: &mut Simulator, random: &mut Random, id: MemberId) {
    if world.members[&id].running.is_some() {
        world.crash(id);
        let at = world.now + random.between(1, 4 * ELECTION);
        world.schedule(at, Event::Restart(id));
    }
}

pub fn leader(world: &mut Simulator) -> Option<(&mut Raft, u64)> {
    let now = world.now;
    let leader = world.leader()?;
    world.members.get_mut(&leader)?.raft_mut(now)
}

pub fn hand_over(world: &mut Simulator, to: MemberId) {
    if let Some((raft, now)) = leader(world) {
        let id = raft.id();
        if raft.transfer_leader(now, to) {
            world.note(|| format!("{id} hands over to {to}"));
            world.pump(id);
        }
    }
}

/// Proposes a random membership change.
fn change(world: &mut Simulator, random: &mut Random) {
    let lost: Vec<_> = world.members.values().filter(|member| member.is_lost).collect();
    let lost: Vec<MemberId> = lost.iter().map(|member| member.id).collect();
    let ids: Vec<MemberId> = world.members.keys().copied().collect();
    let is_settled = world.now >= world.lost_at + 2 * ELECTION;
    let Some((raft, now)) = leader(world).filter(|_| is_settled) else { return };

    let mut members = raft.membership().members.clone();
    for _ in 0..=random.below(2) {
        let id = random.pick(&ids);
        let role = match members.get(&id).map(|member| member.role) {
            _ if lost.contains(&id) => None,
            None if id >= 8 => Some(Role::Witness),
            None => Some(Role::Learner),
            Some(Role::Learner) => Some(Role::Voter),
            Some(_) if random.percent(50) => None,
            Some(role) => Some(role),
        };
        match role {
            Some(role) => {
                let priority = random.below(3) as u8;
                members.insert(id, Member { role, priority });
            }
            None => drop(members.remove(&id)),
        }
    }

    let id = raft.id();
    if raft.change_membership(now, members.clone()).is_ok() {
        world.note(|| format!("{id} changes the members to {members:?}"));
        world.pump(id);
    }
}

/// Whether a leader is the only one and has detected the latest member loss. Its view of member
/// health may be an election timeout old.
fn is_settled(world: &Simulator, leader: &Raft) -> bool {
    if world.now < world.lost_at + 2 * ELECTION {
        return false;
    }
    let terms = world.members.values().filter_map(|member| member.raft()).map(Raft::term);
    let since = leader.membership();
    terms.max() == Some(leader.term())
        // A promoted member that is down may still be a voter to the old group.
        && world.check.histories.keys().max() == Some(&leader.epoch())
        && !since.is_joint()
        && leader.position(leader.commit()).is_some_and(|last| last.term == leader.term())
}

/// Destroys a member and its disk, if the leader reports that the group tolerates that.
fn destroy(world: &mut Simulator, id: MemberId) {
    let Some(leader) = world.leader() else { return };
    let raft = world.members[&leader].raft().expect("it leads");
    if is_settled(world, raft)
        && raft.membership().role(id).is_some_and(|role| role != Role::Learner)
        && raft.loss_of(&[id]) == Some(Loss::None)
    {
        lose(world, id);
    }
}

/// Destroys a member and its disk.
pub fn lose(world: &mut Simulator, id: MemberId) {
    world.note(|| format!("{id} is lost for good"));
    let member = world.members.get_mut(&id).expect("it exists");
    (member.running, member.is_lost) = (None, true);
    member.disk = super::disk::Disk::default();
    world.lost_at = world.now;
}

/// Isolates a member and promotes it, as an operator would.
fn promote(world: &mut Simulator, random: &mut Random, promoted: Role) {
    let ids: Vec<MemberId> = world.members.keys().copied().collect();
    let role = |raft: &Raft| raft.membership().role(raft.id());
    let rafts = || world.members.values().filter_map(|member| member.raft());
    let candidates: Vec<MemberId> =
        rafts().filter(|raft| role(raft) == Some(promoted)).map(Raft::id).collect();
    let Some(id) = random.try_pick(&candidates) else { return };
    let links = ids.iter().flat_map(|other| [(*other, id), (id, *other)]);
    world.network.cut.extend(links);
    world.run_until(world.now + 2 * ELECTION);
    begin_epoch(world, id);
}

pub fn begin_epoch(world: &mut Simulator, id: MemberId) {
    let now = world.now;
    let member = world.members.get_mut(&id).expect("it exists");
    let Some((raft, now)) = member.raft_mut(now) else { return };

    let epoch = raft.epoch();
    let commit = raft.commit();
    if raft.promote(now).is_ok() {
        let newer = raft.epoch();
        let mut history = world.check.histories.get(&epoch).cloned().unwrap_or_default();
        history.applied.truncate(commit as usize);
        history.floor = history.floor.min(commit);
        world.check.histories.insert(newer, history);
        world.note(|| format!("{id} is promoted"));
        world.pump(id);
    }
}

/// Repeats a promotion that a crash interrupted, which leaves an epoch without a possible leader.
fn promote_again(world: &mut Simulator) {
    let rafts = world.members.values().filter_map(|member| member.raft());
    let newest = rafts.max_by_key(|raft| (raft.epoch(), raft.last()));
    let begun = |raft: &Raft| raft.membership().epochs.last().map_or(0, |start| start.term.epoch());
    let torn = newest.filter(|raft| raft.epoch() > begun(raft) && raft.leader().is_none());
    if let Some(id) = torn.map(Raft::id) {
        begin_epoch(world, id);
    }
}

/// Heals all faults and checks that the group recovers.
fn recover(world: &mut Simulator, random: &mut Random) {
    heal(world);
    (world.network.loss_percent, world.network.repeat_percent) = (0, 0);
    world.network.delay = (1, 3);

    let start = world.now;
    let ids = world.members.keys().copied().collect::<Vec<_>>();
    for id in ids {
        let member = world.members.get_mut(&id).expect("it exists");
        (member.disk.latency, member.disk.is_full) = (2, false);
        world.restart(id);
    }

    await_write(world, random);
    check_tolerated_loss(world, random);
    while !has_converged(world) {
        assert!(world.now < start + CONVERGENCE, "members stay apart though everything is well");
        invite_all(world);
        world.run_until(world.now + ELECTION / 2);
    }
}

/// Waits until a write succeeds.
fn await_write(world: &mut Simulator, random: &mut Random) {
    let newest = |world: &Simulator| world.check.histories.keys().max().copied().unwrap_or(0);
    let written = |world: &Simulator| world.check.histories[&newest(world)].written;
    let start = world.now;
    let before = written(world);
    while written(world) == before {
        assert!(world.now < start + RECOVERY, "nothing is written though it could be");
        world.run_until(world.now + 5);
        promote_again(world);
        client(world, random);
    }
}

/// Checks that writes continue after losing members that the group reports it can tolerate.
fn check_tolerated_loss(world: &mut Simulator, random: &mut Random) {
    world.run_until(world.now + 3 * ELECTION);
    let ids: Vec<MemberId> = world.members.keys().copied().collect();
    let lost: Vec<MemberId> = ids.iter().copied().filter(|_| random.percent(30)).collect();
    let Some((raft, _)) = leader(world) else { return };
    if raft.loss_of(&lost) != Some(Loss::None) || raft.membership().is_joint() {
        return;
    }

    world.note(|| format!("the group does without {lost:?}"));
    let links = lost.iter().flat_map(|one| ids.iter().flat_map(|id| [(*one, *id), (*id, *one)]));
    let links: Vec<_> = links.filter(|_| random.percent(60)).collect();
    world.network.cut.extend(links);

    await_write(world, random);
    heal(world);
}

/// Adds all surviving members to the group.
fn invite_all(world: &mut Simulator) {
    let exists = |id: &MemberId| !world.members[id].is_lost;
    let survivors: Vec<MemberId> = world.members.keys().copied().filter(exists).collect();
    let Some((raft, now)) = leader(world) else { return };

    let mut members = raft.membership().members.clone();
    members.retain(|id, _| survivors.contains(id));
    for id in survivors.into_iter().filter(|id| *id < 8) {
        members.entry(id).or_insert(Member { role: Role::Learner, priority: 0 });
    }

    let id = raft.id();
    if members != raft.membership().members && raft.change_membership(now, members).is_ok() {
        world.pump(id);
    }
}

/// Whether there is a leader, and all members have applied the same entries in the same epoch.
fn has_converged(world: &Simulator) -> bool {
    let machines = world.members.values().filter(|member| member.id < 8 && !member.is_lost);
    let states: BTreeSet<_> = machines
        .filter_map(|member| {
            Some((member.running.as_ref()?.machine.digest, member.raft()?.epoch()))
        })
        .collect();
    let leads = |member: &super::member::Member| {
        member.raft().is_some_and(|raft| raft.state() == State::Leader)
    };
    states.len() == 1 && world.members.values().any(leads)
}
