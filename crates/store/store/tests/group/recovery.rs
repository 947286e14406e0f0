//! Forced starts, removals, new addresses and corruption, step by step.

use std::collections::BTreeMap;
use std::pin::pin;

use knarr_store::group::consensus::{Alarm, Member, ReadMode, Role, Start, Versions};
use knarr_store::group::{Owner, VERSION, owner};
use knarr_store::mvcc::*;
use knarr_store::sim::SimDisk;
use knarr_store::{Disk as _, StoreError};

use super::fleet::Fleet;
use super::operator::{contents, put};
use super::world::{CHECK, ELECTION, Simulation, poll};

fn write(fleet: &mut Fleet, at: usize, key: &'static str) {
    let store = fleet.process(at).store.clone();
    fleet.wait(store.command(put(key))).unwrap();
}

fn keys(fleet: &Fleet, at: usize) -> Vec<String> {
    let key = |kv: KeyValue| String::from_utf8_lossy(&kv.key).into_owned();
    contents(&fleet.process(at).store).into_iter().map(key).collect()
}

fn id(fleet: &Fleet, at: usize) -> u64 {
    fleet.process(at).store.identity().member
}

/// Three members, of which the last is forced after it has missed a write.
fn forced() -> Fleet {
    let mut fleet = Fleet::new(0, 3, 3);
    write(&mut fleet, 2, "before");
    fleet.crash(2);
    fleet.machines[2].force = true;
    assert_eq!(fleet.start(2, None), None, "the others run");
    write(&mut fleet, 0, "missed");
    (0..2).for_each(|at| fleet.crash(at));
    assert_eq!(fleet.start(2, None), Some(Start::Force));
    write(&mut fleet, 2, "after");
    fleet
}

/// Starts machines twice: first they find that they are superseded, and then they rejoin.
fn bring_back(fleet: &mut Fleet, machines: &[usize]) {
    for expected in [Start::Resume, Start::Rejoin] {
        machines.iter().for_each(|at| assert_eq!(fleet.start(*at, None), Some(expected)));
        fleet.settle(8 * ELECTION);
    }
}

#[test]
fn members_returning_after_force_new_cluster_reset_and_rejoin() {
    let mut fleet = forced();
    assert!(fleet.process(2).store.durable().0 > knarr_store::mvcc::BUMP);
    bring_back(&mut fleet, &[0, 1]);
    (0..3).for_each(|at| assert_eq!(keys(&fleet, at), ["after", "before"]));
}

#[test]
fn force_flag_left_enabled_loses_no_writes() {
    let mut fleet = forced();
    bring_back(&mut fleet, &[0, 1]);
    fleet.crash(2);
    write(&mut fleet, 0, "while it was away");
    (0..2).for_each(|at| fleet.crash(at));

    assert_eq!(fleet.start(2, None), Some(Start::Resume));
    fleet.start(0, None);
    // A write during the catch-up has an unknown outcome if the member needs a snapshot.
    fleet.settle(8 * ELECTION);
    write(&mut fleet, 2, "z");
    assert_eq!(keys(&fleet, 2), ["after", "before", "while it was away", "z"]);

    // The flag takes effect again after a start without it.
    fleet.crash(0);
    for (force, expected) in [(false, Start::Resume), (true, Start::Force)] {
        fleet.crash(2);
        fleet.machines[2].force = force;
        assert_eq!(fleet.start(2, None), Some(expected));
    }
}

#[test]
fn one_of_two_forced_members_is_superseded() {
    let mut fleet = forced();
    (fleet.machines[0].force, fleet.machines[0].is_isolated) = (true, true);
    assert_eq!(fleet.start(0, None), Some(Start::Force));
    write(&mut fleet, 0, "elsewhere");
    fleet.machines[0].is_isolated = false;
    fleet.settle(8 * ELECTION);
    let ended: Vec<_> = (0..3).filter(|at| fleet.machines[*at].superseded.is_some()).collect();
    assert_eq!(ended.len(), 1);
    assert_eq!(fleet.start(ended[0], None), Some(Start::Rejoin), "its flag is still on");
    fleet.settle(3 * ELECTION);
    assert_eq!(keys(&fleet, 0), keys(&fleet, 2));
}

#[test]
fn only_one_of_two_forced_groups_remains() {
    let mut fleet = Fleet::new(0, 4, 2);
    for (founder, joiner) in [(0, 2), (1, 3)] {
        (0..4).for_each(|at| fleet.crash(at));
        fleet.machines[founder].force = true;
        assert_eq!(fleet.start(founder, None), Some(Start::Force));
        fleet.settle(ELECTION);
        assert_eq!(fleet.start(joiner, Some(founder)), Some(Start::Join));
        fleet.settle(8 * ELECTION);
    }

    [0, 2].into_iter().for_each(|at| _ = fleet.start(at, None));
    fleet.settle(12 * ELECTION);
    let is_running = |at: usize| fleet.machines[at].process.is_some();
    assert_ne!(is_running(0), is_running(1));
}

#[test]
fn cancelled_self_removal_keeps_the_member_record() {
    let mut fleet = Fleet::new(0, 3, 3);
    let server = fleet.process(0).server.clone();
    let member = id(&fleet, 0);
    assert!(poll(pin!(server.remove(member))).is_pending());
    fleet.settle(3 * ELECTION);
    assert!(
        fleet.process(1).server.started_members().contains(&member),
        "an empty disk could take its place"
    );
}

#[test]
fn member_that_starts_during_its_removal_is_not_a_former_member() {
    let mut fleet = Fleet::new(0, 3, 3);
    let server = fleet.process(1).server.clone();
    let member = id(&fleet, 0);
    let mut removal = pin!(server.remove(member));
    assert!(poll(removal.as_mut()).is_pending());
    fleet.crash(0);
    fleet.start(0, None);
    fleet.settle(8 * ELECTION);
    // The call ends before it deletes the record.
    assert!(poll(removal).is_pending());
    fleet.settle(8 * ELECTION);
    assert_eq!((server.members().len(), server.former()), (2, Vec::new()));
}

#[test]
fn new_epoch_fences_a_member_unless_its_removal_took_effect() {
    for is_forced in [false, true] {
        let mut fleet = Fleet::new(0, 4, 4);
        let removed = id(&fleet, 0);
        let kept = id(&fleet, 1);
        let [first, second] = [0, 1].map(|at| fleet.process(at).server.clone());

        fleet.wait(first.remove(removed)).unwrap();
        assert!(poll(pin!(second.remove(kept))).is_pending());
        fleet.settle(8 * ELECTION);

        (0..3).for_each(|at| fleet.crash(at));
        fleet.settle(3 * ELECTION);
        if is_forced {
            fleet.crash(3);
            fleet.machines[3].force = true;
            assert_eq!(fleet.start(3, None), Some(Start::Force));
        } else {
            let store = fleet.process(3).store.clone();
            fleet.wait(store.promote()).unwrap();
        }

        write(&mut fleet, 3, "after");
        let server = fleet.process(3).server.clone();
        assert!(server.went_on_without(kept) && !server.went_on_without(removed));
        bring_back(&mut fleet, &[1]);
        assert_eq!(keys(&fleet, 1), ["after"]);
    }
}

#[test]
fn changed_peer_url_is_recorded_by_the_group() {
    let mut fleet = Fleet::new(0, 3, 3);
    (0..2).for_each(|at| fleet.crash(at));
    fleet.machines[0].url = "elsewhere".to_owned();
    fleet.start(0, None);
    write(&mut fleet, 0, "its vote is needed");
    fleet.settle(8 * ELECTION);
    let recorded = fleet.process(2).server.members();
    assert!(recorded.iter().any(|member| member.peer_ur_ls == ["elsewhere"]), "{recorded:?}");
}

#[test]
fn group_promoted_by_an_older_build_serves_reads_with_one_member() {
    let mut fleet = forced();
    bring_back(&mut fleet, &[0]);
    // Older builds did not record a promotion.
    let store = fleet.process(2).store.clone();
    let server = fleet.process(2).server.clone();
    let forget = store.read(|state, _| {
        let entries = state.settings().iter(b"epochs/").map(|(key, _)| (key.clone(), None));
        Change { expect: state.settings().version(), entries: entries.collect() }
    });
    fleet.wait(store.command(Command::Settings(forget))).unwrap();
    fleet.wait(server.remove(id(&fleet, 0))).unwrap();
    fleet.wait(store.fresh()).unwrap();
}

/// Changes a value in a stopped member's log, with checksums that hide it.
fn corrupt(disk: &SimDisk, from: &[u8], to: &[u8]) {
    let mut was_found = false;
    for (name, len) in disk.files().into_iter().filter(|(_, len)| *len > 64) {
        let mut file = disk.open(&name).unwrap();
        let mut bytes = vec![0; len as usize];
        file.read_at(0, &mut bytes).unwrap();

        let mut offset = 64;
        while let Some(size) = bytes.get(offset..offset + 4) {
            let size =
                (40 + u32::from_le_bytes(size.try_into().unwrap()) as usize).next_multiple_of(8);
            let Some(record) = bytes.get_mut(offset..offset + size) else { break };
            while let Some(at) = record.windows(from.len()).position(|window| window == from) {
                record[at..at + to.len()].copy_from_slice(to);
                let crc = crc32fast::hash(&[&record[..4], &record[8..]].concat());
                record[4..8].copy_from_slice(&crc.to_le_bytes());
                was_found = true;
            }
            offset += size;
        }

        file.write_at(0, &bytes).unwrap();
        file.sync_data().unwrap();
    }
    assert!(was_found);
}

/// A group of `voters` members, in which the first has a key that the others lack.
fn diverged(voters: usize) -> Fleet {
    let mut fleet = Fleet::new(0, voters, voters);
    write(&mut fleet, 0, "precious");
    fleet.settle(CHECK);
    assert_eq!(fleet.process(0).store.check_status().last_check.map(|check| check.1), Some(voters));
    fleet.crash(0);
    corrupt(&fleet.machines[0].disk, b"precious", b"spurious");
    fleet.start(0, None);
    fleet.settle(3 * CHECK);
    fleet
}

#[test]
fn corrupt_member_stops_serving_but_still_votes() {
    let mut fleet = diverged(3);
    let alarms = BTreeMap::from([(id(&fleet, 0), Alarm::Corrupt)]);
    (0..3).for_each(|at| assert_eq!(fleet.process(at).store.check_status().alarms, alarms));
    let store = fleet.process(0).store.clone();
    assert!(matches!(fleet.wait(store.fresh()), Err(StoreError::Corrupt)));
    assert!(matches!(fleet.wait(store.command(put("k"))), Err(StoreError::Corrupt)));

    // It gives up leadership despite its priority.
    let corrupt_id = id(&fleet, 0);
    let healthy = fleet.process(1).store.clone();
    let preferred = Member { role: Role::Voter, priority: 9 };
    fleet.wait(healthy.change_member(corrupt_id, Some(preferred))).unwrap();
    assert!(fleet.wait(healthy.move_leader(corrupt_id)).is_err());
    fleet.settle(7 * ELECTION);
    for _ in 0..12 {
        assert_ne!(fleet.process(1).status().leader, Some(corrupt_id));
        fleet.settle(ELECTION);
    }

    // A restart does not make it serve.
    fleet.crash(0);
    fleet.start(0, None);
    assert!(fleet.process(0).store.is_corrupt());
    fleet.crash(2);
    write(&mut fleet, 1, "with its vote");

    // It has the only complete log, so it leads until another member has caught up.
    fleet.crash(1);
    fleet.start(2, None);
    fleet.settle(15 * ELECTION);
    assert_eq!(fleet.process(0).status().leader, Some(id(&fleet, 2)));

    // Its replacement ends the alarm.
    fleet.start(1, None);
    fleet.wipe(0);
    fleet.settle(3 * ELECTION);
    assert_eq!(fleet.start(0, Some(1)), Some(Start::Join));
    fleet.settle(3 * CHECK);
    (0..3)
        .for_each(|at| assert_eq!(fleet.process(at).store.check_status().alarms, BTreeMap::new()));
    assert_eq!(keys(&fleet, 0), ["precious", "with its vote"]);
}

#[test]
fn hash_mismatch_without_a_majority_alarms_but_all_members_serve() {
    let mut fleet = diverged(2);
    let alarms = BTreeMap::from([0, 1].map(|at| (id(&fleet, at), Alarm::Mismatch)));
    for at in 0..2 {
        assert_eq!(fleet.process(at).store.check_status().alarms, alarms);
        write(&mut fleet, at, "k");
    }
}

fn agree(world: &mut Simulation, version: u32) {
    let store = world.store(1);
    let expect = store.read(|state, _| state.settings().version());
    let entries = vec![(VERSION, Some(version.to_string().into()))];
    world.wait(store.command(Command::Settings(Change { expect, entries }))).unwrap();
    world.write(1).unwrap();
    world.settle(10 * ELECTION);
}

#[test]
fn no_hash_is_sent_before_all_members_support_version_3() {
    let mut world = Simulation::new(0, &[Role::Voter; 3], ReadMode::Index);
    agree(&mut world, 2);
    assert_eq!(world.store(1).check_status().last_check, None);
    agree(&mut world, 3);
    assert_eq!(world.store(1).check_status().last_check.map(|check| check.1), Some(3));
}

#[test]
fn authors_are_replicated_only_once_all_members_support_version_4() {
    let mut world = Simulation::new(0, &[Role::Voter; 3], ReadMode::Index);

    for (version, expected) in [(3, None), (4, Some("jane"))] {
        agree(&mut world, version);
        let put = Op::Put { key: "authored".into(), value: "1".into(), lease: LeaseId(0) };
        let txn = Txn { success: vec![put], ..Txn::default() };
        let store = world.store(2);
        let revision = world.wait(store.txn_by(Some("jane".into()), txn)).unwrap().revision;
        world.settle(10 * ELECTION);

        for member in 1..=3 {
            let author = world.store(member).past().author_of(revision).unwrap();
            assert_eq!(author.as_deref(), expected);
        }
    }
}

#[test]
fn member_too_old_for_its_group_is_refused_before_any_write() {
    let mut world = Simulation::new(0, &[Role::Voter; 3], ReadMode::Index);
    agree(&mut world, 3);
    world.crash(2);
    world.versions = Versions { oldest: 1, newest: 2 };
    let changes = world.node(2).disk.changes();
    let refused = world.open(2).err().unwrap().to_string();
    assert!(refused.contains("the group uses version 3"), "{refused}");
    assert_eq!(world.node(2).disk.changes(), changes);
}

#[test]
fn segment_with_a_corrupt_header_is_not_deleted() {
    let mut world = Simulation::new(0, &[Role::Voter], ReadMode::Index);
    let segments = |disk: &SimDisk| -> Vec<String> {
        disk.list().unwrap().into_iter().filter(|name| name.starts_with("log-")).collect()
    };

    let disk = world.node(1).disk.clone();
    while segments(&disk).len() < 2 {
        world.write(1).unwrap();
    }
    world.crash(1);
    let before = segments(&disk);

    disk.flip(&before[0], 20, 1);
    assert!(matches!(owner(&disk), Ok(Owner::Member(_))));
    assert!(world.open(1).is_err());
    assert_eq!(segments(&disk), before);
}

#[test]
fn leader_of_a_new_epoch_can_be_demoted_to_a_follower() {
    let mut fleet = forced();
    bring_back(&mut fleet, &[0, 1]);
    let store = fleet.process(2).store.clone();
    let leader = id(&fleet, 2);
    let follower = Member { role: Role::Learner, priority: 0 };
    fleet.wait(store.change_member(leader, Some(follower))).unwrap();
    fleet.settle(8 * ELECTION);
    write(&mut fleet, 2, "z");
    let status = fleet.process(2).status();
    assert!(status.members[&leader] == follower && status.leader != Some(leader), "{status:?}");
}

#[test]
fn promotion_that_a_power_cut_interrupts_can_be_repeated() {
    for changes in 0..16 {
        let mut fleet = Fleet::new(changes, 3, 3);
        write(&mut fleet, 2, "before");
        (0..2).for_each(|at| fleet.crash(at));
        fleet.settle(3 * ELECTION);

        fleet.machines[2].disk.crash_after(changes);
        let store = fleet.process(2).store.clone();
        fleet.wait_for(2 * ELECTION, store.promote());
        drop(store);
        fleet.crash(2);

        assert_eq!(fleet.start(2, None), Some(Start::Resume));
        fleet.settle(3 * ELECTION);
        let store = fleet.process(2).store.clone();
        if !store.began_epoch() {
            fleet.wait(store.promote()).unwrap();
        }

        write(&mut fleet, 2, "after");
        assert_eq!(keys(&fleet, 2), ["after", "before"], "cut at change {changes}");
        assert!(store.durable().0 > BUMP, "cut at change {changes}");
    }
}
