//! Golden scripts: lines that begin with `>` are done, the lines below them are what happened.
//! `KNARR_BLESS=1` rewrites them.
//!
//! | command | what it does |
//! | --- | --- |
//! | `group 1 2 8 3:learner` | begins with these members; 8 and 9 are witnesses |
//! | `lease` before `group` | reads go by lease |
//! | `run 100` | lets so many milliseconds pass; an election timeout is 100 |
//! | `write 1`, `write 1 40`, `read 1` | a client asks this member, with so many bytes |
//! | `cut 1>2 1-3`, `alone 1`, `heal` | links, one way or both |
//! | `hold Append 1>2`, `release`, `drop` | keeps messages of a kind, and delivers them or not |
//! | `crash 1`, `start 1`, `lose 1` | all that was not synced is lost; `lose` is for good |
//! | `tear 1` | a crash, after which the disk has the first record of what was being written |
//! | `forget 1` | a crash, after which the disk has lost what was synced, too |
//! | `disk 1 50` | each write takes so long; `full` writes nothing |
//! | `wait 1` | this member's clock jumps by two election timeouts |
//! | `transfer 2`, `change 1 2 3:voter`, `promote 3` | what a person asks of the leader, or of 3 |
//! | `loss 1 8` | what the leader says that would cost |
//! | `show` | what all are |

use std::fmt::Write as _;

use knarr_raft_core::{Member, MemberId, Members, ReadMode, Role, State};
use knarr_test_runner::{golden, test_path};

use super::chaos;
use super::world::{HeldMessages, Simulator, Trace};

/// Runs a script and returns it with its output.
pub fn run(script: &str) -> String {
    let mut out = String::new();
    let mut world = None;
    let mut reads = ReadMode::Index;

    for line in script.lines().filter(|line| line.starts_with(['>', '#']) || line.is_empty()) {
        out += line;
        out += "\n";

        let mut words = line.strip_prefix('>').unwrap_or_default().split_whitespace();
        match (words.next(), &mut world) {
            (None, _) => {}
            (Some("lease"), _) => reads = ReadMode::Lease { drift_percent: 0 },
            (Some("group"), _) => {
                let trace = Trace::default();
                let mut simulator = Simulator::new(7, &members(words), reads, Some(trace.clone()));
                (simulator.network.delay, simulator.is_scripted) = ((2, 2), true);
                world = Some((simulator, trace));
            }
            (Some(command), Some((world, trace))) => {
                trace.take();
                let answer = act(world, command, &words.collect::<Vec<_>>());
                out += &trace.take();
                out += &answer;
            }
            (Some(command), None) => panic!("`{command}` needs a group"),
        }
    }
    out
}

fn members<'a>(words: impl Iterator<Item = &'a str>) -> Members {
    let member = |word: &str| {
        let (id, role) = word.split_once(':').unwrap_or((word, "voter"));
        let (id, priority) = id.split_once('^').unwrap_or((id, "0"));
        let id: MemberId = id.parse().expect("a member has a number");
        let role = match role {
            "learner" => Role::Learner,
            _ if id >= 8 => Role::Witness,
            _ => Role::Voter,
        };
        (id, Member { role, priority: priority.parse().expect("a priority is a number") })
    };
    words.map(member).collect()
}

/// Parses links: `1>2` is one direction, and `1-2` is both.
fn links(words: &[&str]) -> Vec<(MemberId, MemberId)> {
    let number = |text: &str| text.parse().expect("a member has a number");
    let link = |word: &&str| match (word.split_once('>'), word.split_once('-')) {
        (Some((from, to)), _) => vec![(number(from), number(to))],
        (_, Some((one, other))) => {
            vec![(number(one), number(other)), (number(other), number(one))]
        }
        _ => panic!("`{word}` is no link"),
    };
    words.iter().flat_map(link).collect()
}

fn act(world: &mut Simulator, command: &str, words: &[&str]) -> String {
    let number = || words[0].parse::<u64>().expect("a number");
    match command {
        "run" => world.run_until(world.now + number()),
        "write" => {
            let bytes = words.get(1).map_or(1, |bytes| bytes.parse().expect("a size"));
            if !world.write(number(), vec![1; bytes]) {
                return "refused\n".into();
            }
        }
        "read" => world.read(number()),
        "cut" => world.network.cut.extend(links(words)),
        "alone" => {
            let others = world.members.keys().filter(|id| **id != number());
            let pairs = others.flat_map(|other| [(number(), *other), (*other, number())]);
            world.network.cut.extend(pairs.collect::<Vec<_>>());
        }
        "heal" => world.network.cut.clear(),
        "hold" => {
            let kind = words[0].to_owned();
            let links = links(&words[1..]);
            world.held.extend(links.into_iter().map(|link| HeldMessages::new(&kind, link)));
        }
        "release" => world.release(),
        "drop" => world.held.clear(),
        "crash" => world.crash(number()),
        "tear" => {
            world.members.get_mut(&number()).expect("a member").disk.tear();
            world.crash(number());
        }
        "forget" => {
            world.crash(number());
            world.members.get_mut(&number()).expect("a member").disk.stored.entries.clear();
            world.restart(number());
        }
        "start" => world.restart(number()),
        "lose" => chaos::lose(world, number()),
        "disk" => {
            let disk = &mut world.members.get_mut(&number()).expect("a member").disk;
            disk.is_full = words[1] == "full";
            disk.latency = words[1].parse().unwrap_or(disk.latency);
        }
        "wait" => {
            let now = world.now;
            let id = number();
            world.members.get_mut(&id).expect("a member").clock.change(now, 200, 1000);
            world.pump(id);
        }
        "transfer" => chaos::hand_over(world, number()),
        "promote" => chaos::begin_epoch(world, number()),
        "change" => return change(world, members(words.iter().copied())),
        "loss" => {
            let lost: Vec<MemberId> = words.iter().filter_map(|word| word.parse().ok()).collect();
            let raft = world.leader().and_then(|leader| world.members[&leader].raft());
            let loss = raft.and_then(|raft| raft.loss_of(&lost)).expect("a leader knows");
            return format!("{loss}\n");
        }
        "show" => return show(world),
        _ => panic!("`{command}` is no command"),
    }
    String::new()
}

fn change(world: &mut Simulator, members: Members) -> String {
    let Some((raft, now)) = chaos::leader(world) else { return "no leader\n".into() };
    let id = raft.id();
    let result = raft.change_membership(now, members);
    world.pump(id);
    result.map_or_else(|error| format!("{error}\n"), |position| format!("in {position}\n"))
}

fn show(world: &Simulator) -> String {
    let mut out = String::new();
    for (id, member) in &world.members {
        if let Some(raft) = member.raft().filter(|raft| !raft.membership().members.is_empty()) {
            let state = match raft.state() {
                _ if raft.is_fenced() => "Fenced".into(),
                State::Follower if !raft.membership().may_lead(*id) => "Learner".into(),
                state => format!("{state:?}"),
            };

            let term = raft.term();
            let last = raft.last();
            let commit = raft.commit();
            let _ = writeln!(out, "{id} {state:<9} term {term}, last {last}, commit {commit}");
        }
    }
    out
}

/// Runs the script of this name in `tests/scenarios`.
pub fn check(name: &str) {
    golden::check_script(&test_path!("scenarios").join(name).with_extension("txt"), run);
}
