//! How long writes pause when a member is lost, on the virtual clock.

use knarr_store::group::consensus::ReadMode;
use knarr_store::group::consensus::Role::{self, Learner, Voter, Witness};

use super::world::{ELECTION, Simulation};

/// Five seconds with the default election timeout of one second.
const LIMIT: u64 = 5 * ELECTION;

/// Three voters, and two data centers with a witness and a remote follower.
const TOPOLOGIES: [&[Role]; 2] = [&[Voter; 3], &[Voter, Voter, Witness, Learner]];

type Fault = fn(&mut Simulation, u64);

const FAULTS: [(&str, Fault); 4] = [
    ("crash", Simulation::crash),
    ("partition", Simulation::isolate),
    ("outbound partition", |world, id| world.cut.extend(world.ids().map(|other| (id, other)))),
    ("inbound partition", |world, id| world.cut.extend(world.ids().map(|other| (other, id)))),
];

fn group(seed: u64, roles: &[Role]) -> Simulation {
    let mut world = Simulation::new(seed, roles, ReadMode::Index);
    world.write(1).unwrap();
    world.settle(ELECTION);
    world
}

/// The virtual time that a write through a member takes.
fn write_time(world: &mut Simulation, member: u64) -> u64 {
    let began = world.now;
    world.write(member).unwrap();
    world.now - began
}

#[test]
fn writes_resume_within_five_election_timeouts_after_the_leader_is_lost() {
    for (seed, roles) in (0..10).flat_map(|seed| TOPOLOGIES.map(|roles| (seed, roles))) {
        for (name, fault) in FAULTS {
            let mut world = group(seed, roles);
            let leader = world.leader();
            fault(&mut world, leader);
            let pause = write_time(&mut world, if leader == 1 { 2 } else { 1 });
            assert!(pause < LIMIT, "seed {seed}, {roles:?}, {name}: writes paused for {pause} ms");
        }
    }
}

#[test]
fn writes_do_not_wait_for_a_lost_follower_or_witness() {
    for (roles, lost) in [(TOPOLOGIES[0], None), (TOPOLOGIES[1], Some(3)), (TOPOLOGIES[1], Some(4))]
    {
        for (name, fault) in FAULTS {
            let mut world = group(0, roles);
            let leader = world.leader();
            let healthy = write_time(&mut world, leader);
            fault(&mut world, lost.unwrap_or(leader % 3 + 1));
            for _ in 0..20 {
                assert_eq!(write_time(&mut world, leader), healthy, "{roles:?}, {lost:?}, {name}");
            }
        }
    }
}

#[test]
fn promoted_follower_accepts_writes_within_five_election_timeouts() {
    let mut world = group(0, TOPOLOGIES[1]);
    let lost = world.now;
    (1..=3).for_each(|id| world.crash(id));
    while world.wait(world.store(4).promote()).is_err() && world.now < lost + LIMIT {
        world.settle(10);
    }
    world.write(4).unwrap();
    assert!(world.now < lost + LIMIT, "writes paused for {} ms", world.now - lost);
}
