//! Raft groups: member replacement, rolling upgrades, in-place restore and full disks.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use knarr_e2e::{Etcd, Machine, Members, Outcome, PATIENCE, Running, alone, eventually, relay};
use knarr_store::group::VERSION;
use knarr_store::mvcc::{self, Change};
use knarr_store::{RealDisk, Store, StoreConfig, SystemClock};
use rustix::process::Signal;
use serde_json::Value;

/// The group's initial members.
const FIRST: &str = "m0=http://127.0.0.1:2380,m1=http://127.0.0.1:2390";

/// Runs etcdctl against member `n`.
#[track_caller]
fn etcdctl(n: usize, args: &str) -> String {
    try_etcdctl(n, args).success()
}

fn try_etcdctl(n: usize, args: &str) -> Outcome {
    let endpoint = format!("http://127.0.0.1:{}", 2379 + 10 * n);
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--command-timeout=15s", "--endpoints", &endpoint]);
    Outcome::of(command.args(args.split_whitespace()))
}

/// Starts member `n`. `flags` begins with the value of `--initial-cluster`.
fn member(machine: &Machine, n: usize, flags: &str) -> Running {
    let client = 2379 + 10 * n;
    let peer = 2380 + 10 * n;
    machine.start(&format!(
        "etcd --name m{n} --data-dir @etcd-{n} --listen-client-urls http://127.0.0.1:{client} \
         --listen-peer-urls http://127.0.0.1:{peer} \
         --initial-advertise-peer-urls http://127.0.0.1:{peer} --initial-cluster {flags}"
    ))
}

fn ready(member: &Running) {
    member.line("that it serves", |line| line.starts_with("Ready"));
}

/// The output of `knarr sites` at member `n`.
fn sites(machine: &Machine, n: usize) -> Value {
    let output = machine.knarr(&format!("sites --data-dir @etcd-{n} -o json")).success();
    serde_json::from_str(&output).unwrap()
}

/// Waits until member `n`'s view of the group satisfies `is_so`.
#[track_caller]
fn wait_for_status(machine: &Machine, n: usize, what: &str, is_so: impl Fn(&Value) -> bool) {
    let began = Instant::now();
    while !is_so(&sites(machine, n)) {
        let status = sites(machine, n);
        assert!(began.elapsed() < PATIENCE, "m{n} does not say {what}: {status:#}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Adds members 3 and 4 to a group, and removes 0 and 1.
fn replace(machine: &Machine) -> [Running; 2] {
    let new = [3, 4].map(|n| {
        etcdctl(0, &format!("member add m{n} --peer-urls http://127.0.0.1:{}", 2380 + 10 * n));
        let peers = format!("{FIRST},m{n}=http://127.0.0.1:{}", 2380 + 10 * n);
        let new = member(machine, n, &format!("{peers} --initial-cluster-state existing"));
        ready(&new);
        new
    });

    wait_for_status(machine, 3, "that both vote", |status| {
        let votes = |name: &str| {
            let mut members = status["members"].as_array().unwrap().iter();
            members.any(|member| member["name"] == name && member["role"] == "voter")
        };
        votes("m3") && votes("m4")
    });

    for (n, name) in ["m0", "m1"].into_iter().enumerate() {
        let members = etcdctl(3, "member list");
        let line = members.lines().find(|line| line.contains(&format!(", {name}, "))).unwrap();
        // Each member removes itself, leader or not.
        etcdctl(n, &format!("member remove {}", line.split(',').next().unwrap()));
    }
    new
}

#[test]
fn member_rejoins_after_all_its_known_peers_were_replaced() {
    alone(|machine| {
        let mut etcd = Etcd::start_of(Members::Knarr, machine, 3, "http", "");
        etcdctl(0, "put greeting hello");
        etcd.kill(2);
        let _new = replace(machine);
        [0, 1].into_iter().for_each(|n| etcd.kill(n));
        etcd.restart(2);
        etcdctl(2, "put greeting again");
        assert_eq!(etcdctl(4, "get greeting"), "greeting\nagain\n");
    });
}

#[test]
fn witness_rejoins_after_all_its_known_peers_were_replaced() {
    alone(|machine| {
        let mut old = [0, 1].map(|n| member(machine, n, FIRST));
        old.iter().for_each(ready);

        let witness = || member(machine, 2, &format!("{FIRST} --witness"));
        let mut running_witness = witness();
        ready(&running_witness);
        running_witness.end(Signal::KILL);

        let mut new = replace(machine);
        old.iter_mut().for_each(|member| _ = member.end(Signal::KILL));
        let running_witness = witness();
        ready(&running_witness);
        wait_for_status(machine, 3, "that the witness votes", |status| {
            let mut members = status["members"].as_array().unwrap().iter();
            members.any(|member| member["role"] == "witness" && member["late"] == false)
        });

        // With this member down, quorum needs the witness's vote.
        new[0].end(Signal::KILL);
        etcdctl(4, "put greeting hello");
    });
}

#[test]
fn members_are_upgraded_one_by_one() {
    alone(|machine| {
        let peers = format!("{FIRST},m2=http://127.0.0.1:2400");
        let start = |n: usize, version: &str| {
            let started = member(machine, n, &format!("{peers} {version}"));
            (n, started)
        };
        let old = "--group-version 1";

        let mut members = [0, 1, 2].map(|n| start(n, old));
        members.iter().for_each(|(_, member)| ready(member));
        wait_for_status(machine, 0, "its version", |status| status["version"] == 1);
        let mut change = |n: usize, version: &str| {
            members[n].1.end(Signal::TERM);
            members[n] = start(n, version);
            ready(&members[n].1);
        };

        // A new format is used only once every member supports it; until then each can be rolled
        // back.
        change(0, "");
        change(1, "");
        change(0, old);
        change(0, "");

        let knows = |status: &Value, newest: [u64; 3]| {
            let known = status["members"].as_array().unwrap().iter();
            let known: Vec<_> = known.map(|member| member["newestVersion"].as_u64()).collect();
            known == newest.map(Some)
        };
        wait_for_status(machine, 0, "who knows what", |status| knows(status, [4, 4, 1]));
        assert_eq!(sites(machine, 0)["version"], 1);
        let status = machine.knarr("sites --data-dir @etcd-0").success();
        assert!(!status.contains("no data loss") && status.contains("--kubeconfig"), "{status}");
        assert!(
            status.ends_with("The group uses version 1; version 4 requires upgrading m2.\n"),
            "{status}"
        );

        let newer = newer_state(machine);
        let restore =
            || machine.knarr(&format!("restore --in-place -y {newer} --data-dir @etcd-0"));
        let refused = restore().failure();
        assert!(refused.contains("requires group version 2"), "{refused}");

        // An enabled downgrade keeps rollback possible after all members are upgraded.
        downgrade("ENABLE", "1.0", r#""version":"1.0""#);
        change(2, "");
        wait_for_status(machine, 0, "who knows what", |status| knows(status, [4, 4, 4]));
        downgrade("VALIDATE", "1.0", "has a downgrade job in progress");
        change(2, old);
        change(2, "");

        downgrade("CANCEL", "", r#""version":"1.0""#);
        wait_for_status(machine, 0, "its version", |status| status["version"] == 4);
        restore().success();
        for n in 0..3 {
            assert_eq!(etcdctl(n, "get a"), "a\n40\n");
        }

        // Now no member can be rolled back, and an old member cannot join.
        downgrade("ENABLE", "1.0", "invalid downgrade target version");
        members[1].1.end(Signal::TERM);
        let (_, mut late) = start(1, old);
        late.line("why it ends", |line| line.contains("start a newer one"));
        late.wait();

        etcdctl(0, "member add m3 --peer-urls http://127.0.0.1:2410");
        let joins = "m3=http://127.0.0.1:2410 --initial-cluster-state existing";
        let mut stranger = member(machine, 3, &format!("{peers},{joins} {old}"));
        stranger.line("why", |line| line.contains("the group uses version 4"));
        assert!(!stranger.wait().success());
    });
}

#[test]
fn check_upgrade_refuses_a_member_whose_group_has_a_later_version() {
    alone(|machine| {
        let disk = Arc::new(RealDisk::open(machine.path("etcd-0/store")).unwrap());
        let store = Store::open(disk, Arc::new(SystemClock::default()), StoreConfig::default());
        let store = store.unwrap();
        let entries = vec![(VERSION, Some("99".into()))];
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            store.command(mvcc::Command::Settings(Change { expect: 0, entries })).await.unwrap();
            store.close().await;
        });
        let check = || machine.knarr("check upgrade --data-dir @etcd-0 @root");
        check().success();

        // A standalone store ignores the group version; --force-new-cluster makes it a member.
        let mut member = member(machine, 0, "m0=http://127.0.0.1:2380 --force-new-cluster");
        member.line("why it ends", |line| line.contains("the group uses version 99"));
        assert!(!member.wait().success());
        let refused = check().failure();
        assert!(refused.contains("the group uses version 99"), "{refused}");
    });
}

#[test]
fn backup_of_a_member_without_data_fails_and_writes_nothing() {
    alone(|machine| {
        let backup = || machine.knarr("backup @a.knarr --data-dir @etcd-0");
        let is_refused = || backup().failure().contains("holds no cluster data");

        let first = member(machine, 0, FIRST);
        eventually(PATIENCE, "a member that waits for its group is refused", is_refused);
        assert!(!machine.path("a.knarr").exists());

        // As with etcd, a snapshot may be empty.
        let second = member(machine, 1, FIRST);
        [&first, &second].into_iter().for_each(ready);
        etcdctl(0, &format!("snapshot save {}", machine.path("snapshot").display()));

        etcdctl(0, "put greeting hello");
        backup().success();
    });
}

/// Sends the request of `etcdctl downgrade`, a command that Debian's etcdctl lacks.
#[track_caller]
fn downgrade(action: &str, version: &str, expected: &str) {
    let body = serde_json::json!({"action": action, "version": version}).to_string();
    let url = "http://127.0.0.1:2379/v3/maintenance/downgrade";
    let response = Outcome::of(Command::new("curl").args(["-s", url, "-d", &body])).success();
    assert!(response.contains(expected), "{response}");
}

/// A backup with a higher revision than any other store here. Revisions that its clients saw must
/// not be reused.
fn newer_state(machine: &Machine) -> String {
    let mut other = member(machine, 5, "m5=http://127.0.0.1:2430");
    ready(&other);
    (0..=40).for_each(|n| _ = etcdctl(5, &format!("put a {n}")));
    let backup = machine.path("newer.knarr").display().to_string();
    machine.knarr(&format!("backup {backup} --data-dir @etcd-5")).success();
    other.end(Signal::KILL);
    backup
}

/// Fills the file system of a directory.
fn fill(dir: &Path) -> PathBuf {
    let ballast = dir.join("ballast");
    let mut file = fs::File::create(&ballast).unwrap();
    while file.write_all(&[0; 4096]).is_ok() {}
    ballast
}

/// A follower first, then the leader.
#[test]
fn group_keeps_serving_when_the_disk_of_one_member_is_full() {
    alone(|machine| {
        for n in 0..3 {
            let dir = machine.path(&format!("etcd-{n}"));
            fs::create_dir(&dir).unwrap();
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", "size=64m", "disk"]).arg(&dir);
            Outcome::of(&mut mount).success();
        }

        let etcd = Etcd::start_of(Members::Knarr, machine, 3, "http", "");
        let value = machine.path("value");
        fs::write(&value, "v".repeat(1 << 20)).unwrap();
        let put = |n: usize, key: &str| put(n, key, &value);
        let leader = |n: usize| {
            let name = sites(machine, n)["leader"].as_str()?.strip_prefix('m')?.parse().ok();
            name.filter(|leader: &usize| *leader < 3)
        };

        let mut acknowledged = 0;
        for does_lead in [false, true] {
            let leader_index = leader(0).unwrap();
            let full = if does_lead { leader_index } else { (leader_index + 1) % 3 };
            let other = (full + 1) % 3;
            let ballast = fill(&machine.path(&format!("etcd-{full}")));

            // The member's preallocated log still accepts a few writes.
            for n in 0..12 {
                put(other, &format!("key-{does_lead}-{n}")).success();
                acknowledged += 1;
            }
            etcd.line(full, "this member pauses until space is freed");
            let refused = put(full, "refused");
            assert!(refused.failure().contains("no space left on the disk"));
            wait_for_status(machine, other, "that another one leads", |told| {
                told["leader"].as_str().is_some_and(|name| name != format!("m{full}"))
            });

            fs::remove_file(ballast).unwrap();
            put(full, &format!("key-{does_lead}")).success();
            acknowledged += 1;
        }

        for n in 0..3 {
            let keys = etcdctl(n, "get key --prefix --keys-only");
            assert_eq!(keys.split_whitespace().count(), acknowledged, "m{n}: {keys}");
        }
    });
}

/// Writes the contents of a file through member `n`.
fn put(n: usize, key: &str, value: &Path) -> Outcome {
    let endpoint = format!("http://127.0.0.1:{}", 2379 + 10 * n);
    let mut command = Command::new("etcdctl");
    command.args(["--command-timeout=60s", "--endpoints", &endpoint, "put", key]);
    command.env("ETCDCTL_API", "3").stdin(fs::File::open(value).unwrap());
    Outcome::of(&mut command)
}

#[test]
fn smallest_member_quota_raises_nospace_for_the_whole_group() {
    alone(|machine| {
        let peers = format!("{FIRST},m2=http://127.0.0.1:2400");
        let small = format!("{peers} --quota-backend-bytes 4000000");
        let members = [&peers, &peers, &small].map(|flags| flags.clone());
        let members = [0, 1, 2].map(|n| member(machine, n, &members[n]));
        members.iter().for_each(ready);

        let value = machine.path("value");
        fs::write(&value, "v".repeat(500_000)).unwrap();
        let refused = (0..200).map(|n| put(0, &format!("key-{n}"), &value));
        let refused = refused.into_iter().find(|put| !put.status.success());
        let refused = refused.expect("a member is full").failure();
        assert!(refused.contains("mvcc: database space exceeded"), "{refused}");

        let listed = etcdctl(0, "member list");
        let full = listed.lines().find(|line| line.contains(", m2, ")).unwrap();
        let full = u64::from_str_radix(full.split(',').next().unwrap(), 16).unwrap();
        for n in 0..3 {
            let alarms = etcdctl(n, "alarm list");
            assert!(alarms.contains(&format!("memberID:{full} alarm:NOSPACE")), "m{n}: {alarms}");
        }
        assert!(try_etcdctl(0, "alarm disarm").failure().contains("still has no space"));

        // The recovery steps from etcd's manual.
        etcdctl(0, "del key- --prefix");
        etcdctl(0, "compact 5");
        etcdctl(0, "defrag --cluster");
        let is_clear = |n| etcdctl(n, "alarm list").is_empty();
        eventually(PATIENCE, "the alarm ends", || (0..3).all(is_clear));
        etcdctl(0, "alarm disarm");
        put(1, "key", &value).success();
    });
}

/// Two near sites, 20 ms apart, and a voter that is 100 ms away from both.
#[test]
fn high_latency_links_cause_no_election_or_slow_writes() {
    alone(|machine| {
        // Each relay delays the messages to one member. Responses pass the relay of their
        // recipient.
        for (n, delay) in [(0, 20), (1, 20), (2, 180)] {
            relay(3000 + n, 2380 + 10 * n, Duration::from_millis(delay));
        }
        let peers = "m0=http://127.0.0.1:3000,m1=http://127.0.0.1:3001,m2=http://127.0.0.1:3002";
        let members = [0, 1, 2].map(|n| {
            machine.start(&format!(
                "etcd --name m{n} --data-dir @etcd-{n} --initial-cluster {peers} \
                 --listen-client-urls http://127.0.0.1:{} --listen-peer-urls http://127.0.0.1:{} \
                 --initial-advertise-peer-urls http://127.0.0.1:{}",
                2379 + 10 * n,
                2380 + 10 * n,
                3000 + n
            ))
        });
        members.iter().for_each(ready);

        let listed = etcdctl(0, "member list");
        let near = listed.lines().find(|line| line.contains(", m0, ")).unwrap();
        let servers = "http://127.0.0.1:2379,http://127.0.0.1:2389,http://127.0.0.1:2399";
        let id = near.split(',').next().unwrap();
        etcdctl(0, &format!("--endpoints {servers} move-leader {id}"));

        let term = || {
            let output: Value =
                serde_json::from_str(&etcdctl(1, "endpoint status -w json")).unwrap();
            output[0]["Status"]["raftTerm"].as_u64().unwrap()
        };
        let began = Instant::now();
        let first_term = term();
        let calm_for = std::env::var("KNARR_CALM_SECONDS").map_or(4, |secs| secs.parse().unwrap());
        let mut fastest = f64::MAX;

        for n in 0.. {
            let mut curl = Command::new("curl");
            curl.args(["-s", "-w", "\n%{time_total}", "http://127.0.0.1:2379/v3/kv/put", "-d"]);
            let value = format!("{n:08}");
            let body = format!(r#"{{"key":"YQ==","value":"{value}"}}"#);
            let output = Outcome::of(curl.arg(body)).success();
            fastest = fastest.min(output.lines().last().unwrap().parse().unwrap());

            // A read from any other member sees the write.
            for other in [1, 2] {
                let read = etcdctl(other, "get a -w json");
                assert!(read.contains(&value), "m{other} has not {value}: {read}");
            }
            if began.elapsed() > Duration::from_secs(calm_for) {
                break;
            }
        }

        assert_eq!(term(), first_term, "there was an election");
        eprintln!("a write takes {fastest} s");
        // `cargo xtask bench etcd-group` checks that it takes only one.
        assert!(fastest >= 0.04, "a write needs a round trip to the other near site: {fastest} s");
    });
}

/// Without a leadership transfer, both followers would name the stopped leader until their election
/// timeout.
#[test]
fn leader_transfers_leadership_when_it_stops() {
    alone(|machine| {
        let peers = format!("{FIRST},m2=http://127.0.0.1:2400");
        let flags = format!("{peers} --election-timeout=5000");
        let mut members = [0, 1, 2].map(|n| member(machine, n, &flags));
        members.iter().for_each(ready);

        etcdctl(0, "put before 1");
        let name = sites(machine, 0)["leader"].clone();
        let leader = (0..3).find(|n| name == format!("m{n}")).unwrap();

        let follower = (leader + 1) % 3;
        std::thread::scope(|scope| {
            let stopping = scope.spawn(|| {
                assert!(members[leader].end(Signal::TERM).success());
                let mut followers = (0..3).filter(|n| *n != leader);
                assert!(followers.any(|n| sites(machine, n)["leader"] != name), "no transfer");
            });
            while !stopping.is_finished() {
                etcdctl(follower, "put during 1");
            }
        });
        etcdctl(follower, "put after 1");
    });
}

/// One of three control planes; the second and the third join the first.
fn control_plane(machine: &Machine, n: usize) -> Running {
    let join = match n {
        0 => String::new(),
        _ => {
            let token = fs::read_to_string(machine.path("s0/server-token")).unwrap();
            format!("--join https://127.0.0.1:6443 --token {}", token.trim())
        }
    };

    let plane = machine.start(&format!(
        "-v 1 server --bind-address 127.0.0.{} --data-dir @s{n} --kubeconfig @k{n} --site s{n} \
         {join}",
        n + 1
    ));
    ready(&plane);
    plane
}

#[test]
fn running_control_planes_are_restored_in_place_from_a_backup() {
    alone(|machine| {
        let _planes = [0, 1, 2].map(|n| control_plane(machine, n));
        let kubectl = |n: usize, args: &str| {
            let mut command = machine.kubectl_command(args);
            command.env("KUBECONFIG", machine.path(&format!("k{n}")));
            command
        };
        let run_on = |n: usize, args: &str| Outcome::of(&mut kubectl(n, args));

        run_on(0, "create configmap kept --from-literal=k=one").success();
        run_on(0, "create configmap changed --from-literal=k=one").success();
        let version = "-o jsonpath={.metadata.resourceVersion}";
        let moment = run_on(0, &format!("get configmap changed {version}")).success();
        run_on(0, "create configmap between").success();
        run_on(0, "delete clusterrole view").success();
        machine.knarr("backup --history @all.knarr --data-dir @s1").success();
        let report = machine.knarr("restore --check @all.knarr").success();
        assert!(report.contains("is intact"), "{report}");

        run_on(0, "delete configmap kept").success();
        let change = r#"patch configmap changed -p {"data":{"k":"two"}}"#;
        run_on(0, change).success();
        run_on(0, "create configmap later").success();
        let node = machine.path("node.json");
        fs::write(&node, r#"{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "joined"}}"#)
            .unwrap();
        run_on(0, &format!("create -f {}", node.display())).success();
        let before: u64 =
            run_on(0, &format!("get configmap later {version}")).success().parse().unwrap();

        let watch = Running::start(
            "kubectl",
            &mut kubectl(2, "get configmaps --watch --output-watch-events"),
        );
        let expect_event = |event: &str, name: &str| {
            watch.line(name, |line| line.split_whitespace().take(2).eq([event, name]));
        };
        expect_event("ADDED", "later");
        let restore = |args: &str| {
            let output =
                machine.knarr(&format!("restore --in-place -y {args} --data-dir @s0")).success();
            assert!(output.starts_with("Rolled back"), "{output}");
            output
        };

        restore("@all.knarr");
        // Watchers on any server get events for the restored differences.
        expect_event("ADDED", "kept");
        expect_event("MODIFIED", "changed");
        expect_event("DELETED", "later");
        for n in 0..3 {
            let data = "get configmaps kept changed between -o jsonpath={.items[*].data.k}";
            assert_eq!(run_on(n, data).success(), "one one");
            run_on(n, "get configmap later").failure();
        }

        // Nodes are not restored, and bootstrap objects are recreated.
        run_on(1, "get node joined").success();
        run_on(1, "wait --for=create clusterrole/view --timeout=60s").success();
        let after: u64 =
            run_on(1, &format!("get configmap kept {version}")).success().parse().unwrap();
        assert!(after > before, "revisions went back from {before} to {after}");

        // A time covered by the backup, then one covered only by the live history.
        restore(&format!("@all.knarr --at {moment}"));
        run_on(2, "get configmap kept").success();
        run_on(2, "get configmap between").failure();
        restore(&format!("--at {before}"));
        run_on(1, "get configmap later").success();
        run_on(1, "get configmap kept").failure();
        // The control planes kept running throughout.
        run_on(2, "create configmap new").success();
    });
}

#[test]
fn promotion_takes_only_stopped_nodes_out_of_service() {
    alone(|machine| {
        let [mut near, _far] = [0, 1].map(|n| control_plane(machine, n));
        std::fs::copy(machine.path("k1"), machine.kubeconfig()).unwrap();
        let _running_kubelet = std::net::TcpListener::bind("127.0.0.1:10251").unwrap();
        for (node, port) in [("lost", 10250), ("running", 10251)] {
            machine.apply(&format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: {node}}}, status: {{
                  addresses: [{{type: InternalIP, address: 127.0.0.1}}],
                  conditions: [{{type: Ready, status: 'True'}}],
                  daemonEndpoints: {{kubeletEndpoint: {{Port: {port}}}}}}}}}"
            ));
        }
        machine.wait("serviceaccount/default", "create");
        machine.kubectl(r#"run app --image app --overrides {"spec":{"nodeName":"lost"}}"#);
        let marked = || machine.values("nodes", ".items[*].spec.taints[*].value");

        near.end(Signal::KILL);
        let promote = "sites promote s1 --data-dir @s1 --yes --others-are-off";
        eventually(PATIENCE, "the promotion", || machine.knarr(promote).status.success());
        for (nodes, objection) in [("lost,running", "still answers"), ("lost,typo", "no Node")] {
            let error = machine.knarr(&format!("{promote} --out-of-service {nodes}")).failure();
            assert!(error.contains(objection), "{error}");
        }
        assert_eq!(marked(), [""; 0]);

        machine.knarr(&format!("{promote} --out-of-service lost")).success();
        assert_eq!(marked(), ["nodeshutdown"]);
        assert_eq!(machine.value("node/lost", ".status.conditions[0].status"), "Unknown");
        eventually(PATIENCE, "its Pod is gone", || machine.kubectl("get pods -o name").is_empty());
    });
}

/// Promotion bumps the revision under a running API server.
#[test]
fn promoted_control_plane_keeps_its_watches() {
    alone(|machine| {
        let [mut near, _far] = [0, 1].map(|n| control_plane(machine, n));
        let kubectl = |args: &str| {
            let mut command = machine.kubectl_command(args);
            command.env("KUBECONFIG", machine.path("k1"));
            command
        };
        let far = |args: &str| Outcome::of(&mut kubectl(args)).success();

        let version = far("create secret generic before -o jsonpath={.metadata.resourceVersion}");
        let watch = Running::start("kubectl", &mut kubectl("get secrets --watch"));
        watch.line("what is there", |line| line.starts_with("before"));

        near.end(Signal::KILL);
        let began = Instant::now();
        // Promotion is refused until the leader has been silent for an election timeout.
        let promote = "sites promote s1 --data-dir @s1 --yes --others-are-off";
        while !machine.knarr(promote).status.success() {
            assert!(began.elapsed() < PATIENCE, "{}", machine.knarr(promote).failure());
        }

        far("create secret generic after");
        watch.line("what is new", |line| line.starts_with("after"));

        let lost = version.parse::<u64>().unwrap() + 1000;
        let query = format!("watch=1&timeoutSeconds=30&resourceVersion={lost}");
        let events = far(&format!("get --raw /api/v1/secrets?{query}"));
        assert!(events.contains(r#""code":410"#), "{events}");
    });
}
