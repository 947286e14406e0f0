//! Multi-member Raft groups: `knarr etcd` with etcdctl, and highly available control planes.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use knarr_e2e::{Etcd, Machine, Members, Outcome, PATIENCE, Running, alone};
use rustix::process::Signal;
use serde_json::Value;

#[track_caller]
fn etcdctl(args: &str) -> String {
    let mut command = Command::new("etcdctl");
    Outcome::of(command.env("ETCDCTL_API", "3").args(args.split_whitespace())).success()
}

/// The status of each endpoint.
fn statuses(servers: &str) -> Vec<Value> {
    let output = etcdctl(&format!("--endpoints {servers} endpoint status -w json"));
    serde_json::from_str(&output).unwrap()
}

/// Starts an additional member on its own ports.
fn another(machine: &Machine, n: u16, flags: &str) -> Running {
    let client = 2379 + 10 * n;
    let peer = 2380 + 10 * n;
    machine.start(&format!(
        "etcd --name m{n} --data-dir @etcd-{n} --listen-client-urls http://127.0.0.1:{client} \
         --listen-peer-urls http://127.0.0.1:{peer} \
         --initial-advertise-peer-urls http://127.0.0.1:{peer} {flags}"
    ))
}

#[test]
fn member_is_added_made_leader_and_removed() {
    alone(|machine| {
        let mut etcd = Etcd::start_of(Members::Knarr, machine, 3, "http", "");
        let servers = etcd.servers();
        etcdctl(&format!("--endpoints {servers} put greeting hello"));

        let cluster = "m0=http://127.0.0.1:2380,m1=http://127.0.0.1:2390,m2=http://127.0.0.1:2400";
        let joins =
            format!("--initial-cluster-state existing --initial-cluster {cluster},m3=http://x:1");
        let stranger = another(machine, 3, &joins.replace("x:1", "127.0.0.1:2410"));
        stranger.line("that it was not added", |line| line.contains("etcdctl member add"));
        drop(stranger);

        let added = etcdctl("member add m3 --peer-urls http://127.0.0.1:2410");
        let id = added.split_whitespace().nth(1).unwrap();
        let new = another(machine, 3, &joins.replace("x:1", "127.0.0.1:2410"));
        new.line("that it serves", |line| line.starts_with("Ready"));
        assert_eq!(etcdctl("--endpoints 127.0.0.1:2409 get greeting"), "greeting\nhello\n");
        let members = etcdctl("member list");
        assert_eq!(members.lines().count(), 4, "{members}");
        assert!(members.contains(&format!("{id}, started, m3, ")), "{members}");

        // It becomes leader by a transfer, and another member leads after it is removed.
        let endpoints = format!("{servers},http://127.0.0.1:2409");
        let leader = || {
            let members = statuses(&endpoints);
            let is_leader = |status: &&Value| {
                status["Status"]["leader"] == status["Status"]["header"]["member_id"]
            };
            members.iter().find(is_leader).unwrap()["Endpoint"].as_str().unwrap().to_owned()
        };

        etcdctl(&format!("--endpoints {} move-leader {id}", leader()));
        assert_eq!(leader(), "http://127.0.0.1:2409");
        etcdctl(&format!("member remove {id}"));
        assert_eq!(etcdctl("member list").lines().count(), 3);
        etcdctl(&format!("--endpoints {servers} put greeting again"));

        // A member that lost its data must not vote: it has forgotten its earlier votes.
        etcd.kill(2);
        fs::remove_dir_all(machine.path("etcd-2")).unwrap();
        let wiped = another(machine, 2, &format!("--initial-cluster {cluster}"));
        wiped.line("that its disk is lost", |line| line.contains("already been bootstrapped"));
    });
}

/// Member commands run against etcd and knarr. `@4` is the fourth member's ID; `!` retries until
/// success.
const ADMINISTERED: &str = "\
! member add m3 --learner --peer-urls http://127.0.0.1:2410
member add m4 --peer-urls http://127.0.0.1:2410,http://127.0.0.1:2420
member list
member list -w table
member promote @4
move-leader @4
start
member list
endpoint status --cluster
! member promote @4
member promote @4
endpoint status --cluster
endpoint health --cluster
defrag --cluster
--endpoints http://127.0.0.1:2409 snapshot save copy.db
member update @4 --peer-urls http://127.0.0.1:2411
member list
member update @4 --peer-urls http://127.0.0.1:2400
member update @4 --peer-urls nonsense
member update @4 --peer-urls http://127.0.0.1:2410
endpoint hashkv --cluster
! member remove @4
member remove @4
member list";

/// etcdctl's output lines, sorted and with `@4` for the fourth member's ID: the order follows IDs,
/// which differ per group.
fn normalized_lines(outcome: &Outcome, id: &str) -> Vec<String> {
    let line = |line: &str| {
        let line = line.split(" took = ").next().unwrap_or_default();
        let id = if id.is_empty() { "no id" } else { id };
        let mut words: Vec<String> =
            line.split([' ', ',', '"', '|']).map(|word| word.replace(id, "@4")).collect();
        let is_id = |word: &str| word.len() > 12 && word.bytes().all(|b| b.is_ascii_hexdigit());
        words.retain(|word| !word.is_empty() && !is_id(word));
        if words.len() > 7 && words[0].starts_with("http") {
            // Keep only the learner column: versions, sizes, leader and log index differ.
            words = vec![words[0].clone(), words[5].clone()];
        }
        words.sort();
        words.join(" ")
    };

    let lines = outcome.out.lines().chain(outcome.err.lines());
    let lines = lines.filter(|line| !line.starts_with(['{', '+']));
    let mut lines: Vec<String> = lines.map(line).collect();
    lines.sort();
    lines
}

#[test]
fn member_commands_match_etcd() {
    alone(|machine| {
        let play = |implementation: Members| {
            let mut etcd = Etcd::start_of(implementation, machine, 3, "http", "");
            let servers = etcd.servers();
            let mut id = String::new();
            let mut outputs = Vec::new();

            for line in ADMINISTERED.lines() {
                if line == "start" {
                    etcd.join();
                    continue;
                }

                let (must_succeed, line) =
                    line.strip_prefix("! ").map_or((false, line), |l| (true, l));
                let began = Instant::now();
                let outcome = loop {
                    let mut command = Command::new("etcdctl");
                    let words = line.replace("@4", &id);
                    command.env("ETCDCTL_API", "3").args(words.split_whitespace());
                    command.current_dir(machine.path(""));
                    if !line.starts_with("--endpoints") {
                        command.args(["--endpoints", &servers]);
                    }

                    let outcome = Outcome::of(&mut command);
                    // etcd refuses membership changes until its members have been connected for a
                    // while.
                    if !must_succeed || outcome.status.success() {
                        break outcome;
                    }
                    assert!(began.elapsed() < PATIENCE, "{implementation:?}: {line}: {outcome}");
                    std::thread::sleep(Duration::from_millis(100));
                };

                if id.is_empty() {
                    id = outcome.out.split_whitespace().nth(1).unwrap().to_owned();
                }
                outputs.push((line, normalized_lines(&outcome, &id)));
            }

            drop(etcd);
            for n in 0..4 {
                fs::remove_dir_all(machine.path(&format!("etcd-{n}"))).unwrap();
            }
            outputs
        };

        let theirs = play(Members::Debian);
        let ours = play(Members::Knarr);
        for (theirs, ours) in theirs.iter().zip(&ours) {
            eprintln!("{} {theirs:?}", if theirs == ours { "same" } else { "DIFFERS" });
            if theirs != ours {
                eprintln!("   from {ours:?}");
            }
        }
        assert_eq!(theirs, ours);
    });
}

#[test]
fn standalone_store_becomes_a_group_with_force_new_cluster() {
    alone(|machine| {
        let mut one = another(machine, 0, "");
        one.line("that it serves", |line| line.starts_with("Ready"));
        etcdctl("put greeting hello");
        one.end(Signal::TERM);

        let both = "--initial-cluster m0=http://127.0.0.1:2380,m1=http://127.0.0.1:2390";
        let refused = another(machine, 0, both);
        refused.line("what to do", |line| line.contains("--force-new-cluster"));
        drop(refused);

        let one = another(machine, 0, "--force-new-cluster");
        one.line("that it serves", |line| line.starts_with("Ready"));
        etcdctl("member add m1 --peer-urls http://127.0.0.1:2390");
        let other = another(machine, 1, &format!("{both} --initial-cluster-state existing"));
        other.line("that it serves", |line| line.starts_with("Ready"));
        assert_eq!(etcdctl("--endpoints 127.0.0.1:2389 get greeting"), "greeting\nhello\n");
    });
}

/// Starts one of three control planes, on port 6443 + `n`.
fn control_plane(machine: &Machine, n: u16) -> Running {
    let peer = |n: u16| format!("https://127.0.0.1:{}", 2380 + n);
    let peers = [0, 1, 2].map(|n| format!("s{n}={}", peer(n))).join(",");
    machine.start(&format!(
        "-v 1 server --bind-address 127.0.0.1 --secure-port {} --data-dir @s{n} --kubeconfig @k{n} \
         --listen-peer-urls {own} --initial-advertise-peer-urls {own} --initial-cluster {peers}",
        6443 + n,
        own = peer(n),
    ))
}

#[test]
fn three_control_planes_share_state_and_survive_failures() {
    alone(|machine| {
        let first = control_plane(machine, 0);
        first.line("what the others need", |line| line.contains("each member needs a copy of"));

        // A server with another CA cannot join.
        let stranger = control_plane(machine, 1);
        stranger.line("why", |line| {
            line.contains("failed to connect to a member") && line.contains("certificate")
        });
        drop(stranger);
        fs::remove_dir_all(machine.path("s1")).unwrap();

        for n in [1, 2] {
            fs::create_dir(machine.path(&format!("s{n}"))).unwrap();
            let from = machine.path("s0/pki");
            let to = machine.path(&format!("s{n}/pki"));
            Outcome::of(Command::new("cp").arg("-r").args([from, to])).success();
        }
        let mut planes =
            [Some(first), Some(control_plane(machine, 1)), Some(control_plane(machine, 2))];
        for plane in planes.iter().flatten() {
            plane.line("that it serves", |line| line.starts_with("Ready"));
        }

        let run_on = |n: usize, args: &str| {
            let mut command = machine.kubectl_command(args);
            Outcome::of(command.env("KUBECONFIG", machine.path(&format!("k{n}")))).success()
        };

        let token = fs::read_to_string(machine.path("s0/token")).unwrap();
        let servers = "https://127.0.0.1:6443,https://127.0.0.1:6444,https://127.0.0.1:6445";
        machine.import("nginx");
        let node =
            machine.start(&format!("-v 1 agent --server {servers} --token {} @root", token.trim()));
        node.line("that it joined", |line| line.starts_with("Joined"));

        // Each server is killed in turn, the leader included, and no request needs a retry.
        for (killed, plane) in planes.iter_mut().enumerate() {
            plane.take().unwrap().end(Signal::KILL);
            let one = (killed + 1) % 3;
            let other = (killed + 2) % 3;
            run_on(one, &format!("create configmap without-{killed}"));
            run_on(other, &format!("get configmap without-{killed}"));
            // The node has found another server, too.
            run_on(one, &format!("run web-{killed} --image nginx:1 --image-pull-policy Never"));
            run_on(one, &format!("wait pod/web-{killed} --for condition=Ready --timeout=60s"));

            let back = control_plane(machine, u16::try_from(killed).unwrap());
            back.line("that it serves", |line| line.starts_with("Ready"));
            run_on(killed, &format!("get configmap without-{killed}"));
            *plane = Some(back);
        }
    });
}

#[test]
fn servers_join_with_the_server_token() {
    alone(|machine| {
        let start = |n: usize, flags: &str| {
            let address = format!("127.0.0.{}", n + 1);
            machine.start(&format!(
                "-v 1 server --bind-address {address} --data-dir @s{n} --kubeconfig @k{n} {flags}"
            ))
        };
        let ready = |plane: &Running| {
            plane.line("that it serves", |line| line.starts_with("Ready"));
        };
        let at = |n: usize, args: &str| {
            let mut command = machine.kubectl_command(args);
            Outcome::of(command.env("KUBECONFIG", machine.path(&format!("k{n}"))))
        };
        let mut first = start(0, "--site north");
        ready(&first);
        at(0, "create configmap kept").success();
        let token = fs::read_to_string(machine.path("s0/server-token")).unwrap();
        // The node token is different, and does not give access to the keys.
        let nodes = fs::read_to_string(machine.path("s0/token")).unwrap();
        let join = |token: &str| format!("--join https://127.0.0.1:6443 --token {}", token.trim());
        let mut thief = start(1, &join(&nodes));
        thief.line("why", |line| line.contains("invalid server token"));
        thief.wait();
        let forged = format!("{}::{}", nodes.trim(), "0".repeat(64));
        let mut thief = start(1, &join(&forged));
        thief.line("why", |line| line.contains("--join") && line.contains("orbidden"));
        thief.wait();

        let second = || start(1, &format!("--site south {}", join(&token)));
        let room = || start(2, &format!("--site room --witness {}", join(&token)));
        let mut joined = [second(), room()];
        joined.iter().for_each(ready);
        at(1, "get configmap kept").success();
        assert!(!machine.path("s2/pki/ca.key").exists(), "a witness has the cluster's keys");
        first.end(Signal::KILL);
        at(1, "create configmap without-the-first").success();
        // The members find each other without the server that they joined through.
        joined.iter_mut().for_each(|member| _ = member.end(Signal::KILL));
        let joined = [second(), room()];
        joined.iter().for_each(ready);
        at(1, "create configmap after-a-restart").success();
        // A server that lost its store refuses to start a new cluster, and can rejoin.
        fs::remove_dir_all(machine.path("s0/store")).unwrap();
        let mut lost = start(0, "--site north");
        lost.line("what is gone", |line| line.contains("its state is missing"));
        lost.wait();
        let again = format!("--join https://127.0.0.2:6443 --token {}", token.trim());
        let back = start(0, &format!("--site north {again}"));
        ready(&back);
        at(0, "get configmap after-a-restart").success();
        // Credentials of one server work on all.
        let mut command = machine.kubectl_command("get configmap kept");
        command.args(["--server", "https://127.0.0.2:6443"]);
        Outcome::of(command.env("KUBECONFIG", machine.path("k0"))).success();
    });
}

/// Starts a member of a group with two control planes, a witness and a follower.
fn at_a_site(machine: &Machine, n: u16, flags: &str) -> Running {
    let peer = |n: u16| format!("https://127.0.0.1:{}", 2380 + n);
    machine.start(&format!(
        "-v 1 server --bind-address 127.0.0.1 --secure-port {} --data-dir @s{n} --kubeconfig @k{n} \
         --listen-peer-urls {own} --initial-advertise-peer-urls {own} \
         --initial-cluster s0={},s1={} {flags}",
        6443 + n,
        peer(0),
        peer(1),
        own = peer(n),
    ))
}

#[test]
fn two_control_planes_and_a_witness_survive_the_loss_of_either() {
    alone(|machine| {
        let first = at_a_site(machine, 0, "--site north");
        first.line("what the others need", |line| line.contains("each member needs a copy of"));

        let copy = |what: &str, n: u16| {
            let to = machine.path(&format!("s{n}/{what}"));
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            let from = machine.path(&format!("s0/{what}"));
            Outcome::of(Command::new("cp").arg("-r").args([from, to])).success();
        };
        copy("pki", 1);
        copy("pki/peers", 2);
        copy("pki", 3);

        let mut planes = [Some(first), Some(at_a_site(machine, 1, "--site south"))];
        let room = at_a_site(machine, 2, "--site room --witness");
        let far = at_a_site(machine, 3, "--site far --follower");
        for plane in planes.iter().flatten().chain([&room, &far]) {
            plane.line("that it serves", |line| line.starts_with("Ready"));
        }
        assert!(!machine.path("k2").exists(), "a witness has no API");

        let run_on = |n: usize, args: &str| {
            let mut command = machine.kubectl_command(args);
            Outcome::of(command.env("KUBECONFIG", machine.path(&format!("k{n}")))).success()
        };

        for (killed, plane) in planes.iter_mut().enumerate() {
            plane.take().unwrap().end(Signal::KILL);
            run_on(1 - killed, &format!("create configmap without-{killed}"));
            run_on(3, &format!("get configmap without-{killed}"));
            let back = at_a_site(machine, u16::try_from(killed).unwrap(), "--site again");
            back.line("that it serves", |line| line.starts_with("Ready"));
            *plane = Some(back);
        }

        // The controllers run on the Raft leader.
        let leases = "get lease -n kube-system kube-scheduler -o jsonpath={.spec.holderIdentity}";
        let sites = machine.knarr("sites --data-dir @s3 -o json").success();
        let sites: Value = serde_json::from_str(&sites).unwrap();
        let far =
            sites["members"].as_array().unwrap().iter().find(|member| member["site"] == "far");
        let far = far.unwrap()["id"].as_str().unwrap().to_owned();
        assert!(!run_on(0, leases).ends_with(&far), "the far site schedules");
    });
}
