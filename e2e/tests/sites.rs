//! Two nearby sites, a witness and a remote follower, each in its own network namespace: the impact
//! of losing each, and what `knarr sites` reports. `crates/store/store/tests/group/failover.rs`
//! checks the durations on a virtual clock.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, alone};
use rustix::process::Signal;
use serde_json::Value;

/// The group's initial members.
const FIRST: &str = "north=http://10.9.0.1:2380,south=http://10.9.0.2:2380";
/// The latency from a near site to the shared link, and from the far one.
const NEAR: Duration = Duration::from_millis(1);
const FAR: Duration = Duration::from_millis(20);

/// A site, with one member in it.
struct Site<'a> {
    machine: &'a Machine,
    name: &'a str,
    n: u8,
    flags: String,
    /// Its `--initial-cluster`.
    known: &'a str,
    place: Neighbour,
    member: Option<Running>,
}

impl<'a> Site<'a> {
    /// Builds a site; its member is started with these flags.
    fn build(machine: &'a Machine, n: u8, name: &'a str, flags: &str) -> Self {
        let place = Neighbour::build_away(name, n, if name == "far" { FAR } else { NEAR });
        Self { machine, name, n, flags: flags.to_owned(), known: FIRST, place, member: None }
    }

    fn inside(&self, program: &str) -> Command {
        let mut command = self.place.inside(program);
        command.env("ETCDCTL_API", "3");
        command
    }

    fn start(&mut self) {
        let n = self.n;
        let name = self.name;
        let scheme = if self.known.contains("https:") { "https" } else { "http" };
        let peer = format!("{scheme}://10.9.0.{n}:2380");
        let client = format!("http://10.9.0.{n}:2379");
        let dir = self.machine.path(name).display().to_string();

        let mut command = self.inside(self.machine.binary().to_str().unwrap());
        command.args(["-v", "1", "etcd", "--name", name, "--site", name, "--data-dir", &dir]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--listen-client-urls", &client]);
        command.args(["--initial-cluster", self.known]);
        command.args(self.flags.split_whitespace());
        self.member = Some(Running::start(name, &mut command));
    }

    fn ready(&self) {
        self.member.as_ref().unwrap().line("that it serves", |line| line.starts_with("Ready"));
    }

    /// Simulates the loss of the site: the member is killed and its network goes silent.
    fn lose(&mut self) {
        self.place.cut_off();
        self.member.take().unwrap().end(Signal::KILL);
    }

    fn rebuild(&mut self) {
        self.place.reconnect();
        self.start();
        self.ready();
    }

    /// Runs etcdctl against its member, from within the site.
    fn etcdctl(&self, line: &str) -> Outcome {
        let endpoint = format!("http://10.9.0.{}:2379", self.n);
        let mut command = self.inside("etcdctl");
        let words = ["--endpoints", &endpoint, "--command-timeout", "60s"];
        Outcome::of(command.args(words).args(line.split(' ')))
    }

    /// Writes a key.
    #[track_caller]
    fn put(&self, key: &str) {
        self.etcdctl(&format!("put {key} in-{key}")).success();
    }

    /// Waits until a metric of its member satisfies `is_so`.
    #[track_caller]
    fn measures(&self, name: &str, is_so: impl Fn(f64) -> bool) {
        let began = Instant::now();
        loop {
            let page = self.place.run(&format!("curl -s http://10.9.0.{}:2379/metrics", self.n));
            let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
            if value.is_some_and(&is_so) {
                return;
            }
            assert!(began.elapsed() < PATIENCE, "{name} is {value:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// The output of `knarr sites` at this site.
    fn sites(&self) -> Value {
        let outcome = self.machine.knarr(&format!("sites --data-dir @{} -o json", self.name));
        serde_json::from_str(&outcome.success()).unwrap()
    }

    /// Waits until its member leads.
    #[track_caller]
    fn leads(&self) {
        let began = Instant::now();
        while self.sites()["leader"] != self.name {
            assert!(began.elapsed() < PATIENCE, "{} does not lead: {:#}", self.name, self.sites());
            std::thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(self.sites()["preferred"][0], self.name);
    }

    /// Waits until `knarr sites` reports these costs of losing each site.
    #[track_caller]
    fn wait_for_costs(&self, costs: &[(&str, &str)], copies: u64) -> Value {
        let began = Instant::now();
        loop {
            let status = self.sites();
            let has_cost = |(site, cost): &(&str, &str)| {
                let sites = status["sites"].as_array().unwrap();
                sites.iter().any(|entry| entry["site"] == *site && entry["loss"] == *cost)
            };
            if costs.iter().all(has_cost) && status["copies"] == copies {
                return status;
            }

            assert!(began.elapsed() < PATIENCE, "{} does not say {costs:?}: {status:#}", self.name);
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// The leader's name.
fn leader(sites: &Value) -> String {
    sites["leader"].as_str().unwrap().to_owned()
}

fn role(sites: &Value, name: &str) -> String {
    let members = sites["members"].as_array().unwrap();
    let member = members.iter().find(|member| member["name"] == name).unwrap();
    member["role"].as_str().unwrap().to_owned()
}

/// Starts two near sites, a witness and a far follower, and waits until all serve.
fn build_all(machine: &Machine) -> [Site<'_>; 4] {
    let sites =
        [(1, "north", ""), (2, "south", ""), (3, "room", "--witness"), (4, "far", "--follower")];
    let sites = sites.map(|(n, name, flags)| {
        let mut site = Site::build(machine, n, name, flags);
        site.start();
        site
    });
    sites.iter().for_each(Site::ready);
    sites
}

#[test]
fn group_survives_the_loss_of_any_one_site() {
    alone(|machine| {
        let [north, south, room, mut far] = build_all(machine);
        let fine = [("north", "None"), ("south", "None"), ("room", "None"), ("far", "None")];
        north.put("first");
        let status = south.wait_for_costs(&fine, 3);
        let roles = ["north", "south", "room", "far"].map(|name| role(&status, name));
        assert_eq!(roles, ["voter", "voter", "witness", "follower"]);

        // The far site serves reads, and writes do not wait for it.
        let read = "get first --print-value-only";
        assert_eq!(far.etcdctl(read).success(), "in-first\n");
        far.lose();
        for n in 0..20 {
            north.put(&format!("far-{n}"));
        }
        far.rebuild();
        north.wait_for_costs(&fine, 3);
        assert_eq!(far.etcdctl("get far-19 --print-value-only").success(), "in-far-19\n");

        // Lose the leader's site, then the other near site.
        let mut near = [north, south];
        for round in 0..2 {
            let leader_index = usize::from(leader(&near[0].sites()) == "south");
            let keys: Vec<String> = (0..20).map(|n| format!("kept-{round}-{n}")).collect();
            keys.iter().for_each(|key| near[leader_index].put(key));

            near[leader_index].lose();
            let survivor = &near[1 - leader_index];
            survivor.put(&format!("after-{round}"));
            for key in &keys {
                let found = survivor.etcdctl(&format!("get {key} --print-value-only")).success();
                assert_eq!(found, format!("in-{key}\n"), "an acknowledged write is lost");
            }

            // The follower has a copy too, but does not vote: losing this site would stop writes.
            survivor
                .wait_for_costs(&[(survivor.name, "Availability"), ("room", "Availability")], 2);
            far.lose();
            survivor.put("alone");
            survivor.wait_for_costs(&[(survivor.name, "Entries")], 1);
            far.rebuild();
            near[leader_index].rebuild();
            near[0].wait_for_costs(&fine, 3);
        }

        // A healthy leader transfers leadership to the preferred member.
        let other = usize::from(leader(&near[0].sites()) == near[0].name);
        let preferred = &mut near[other];
        preferred.member.take().unwrap().end(Signal::TERM);
        preferred.flags += " --leader-priority 1";
        preferred.start();
        preferred.ready();
        preferred.leads();

        // The witness has voted, but stores no values.
        let files = fs::read_dir(machine.path("room/store")).unwrap().flatten();
        for file in files {
            let bytes = fs::read(file.path()).unwrap_or_default();
            assert!(!bytes.windows(4).any(|part| part == b"in-k"), "{file:?} has objects");
        }

        let process = room.member.as_ref().unwrap().pid().as_raw_nonzero();
        let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
        let resident = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        let kib: u64 = resident.split_whitespace().next().unwrap().parse().unwrap();
        eprintln!("the witness takes {kib} KiB");
        assert!(kib < 20 << 10, "the witness takes {kib} KiB");
    });
}

/// With a one-way partition around the leader, two members never accept writes at once.
#[test]
fn leader_steps_down_in_a_one_way_partition() {
    alone(|machine| {
        let sites = build_all(machine);
        sites[0].wait_for_costs(&[("north", "None"), ("south", "None"), ("room", "None")], 3);
        let nft = |site: &Site<'_>, rules: &str| {
            Outcome::of(site.inside("nft").arg(rules)).success();
        };

        for hook in ["input", "output"] {
            let leader_index = usize::from(leader(&sites[0].sites()) == "south");
            let old = &sites[leader_index];
            let other = &sites[1 - leader_index];
            let way = if hook == "input" { "iifname" } else { "oifname" };
            nft(
                old,
                &format!(
                    "table ip cut {{ chain cut {{ type filter hook {hook} priority 0; {way} eth0 \
                     drop; }}; }}"
                ),
            );

            other.put(&format!("without-{hook}"));
            let refused = old.etcdctl(&format!("--command-timeout 2s put cut-{hook} x"));
            assert!(!refused.status.success(), "two members take writes");

            nft(old, "flush ruleset");
            other.wait_for_costs(&[("north", "None"), ("south", "None"), ("room", "None")], 3);
            let read = old.etcdctl(&format!("get without-{hook} --print-value-only"));
            assert_eq!(read.success(), format!("in-without-{hook}\n"));
        }
    });
}

/// Members of an older epoch return: they learn of the newer one, exit, and rejoin.
fn join_the_newer(mut sites: [&mut Site<'_>; 2]) {
    for site in &mut sites {
        site.place.reconnect();
        site.start();
    }
    for site in &mut sites {
        let member = site.member.as_mut().unwrap();
        member.line("that it ends", |line| line.contains("another site was promoted"));
        member.wait();
        site.start();
    }
}

/// The only member of the newer epoch that the others knew has left before they return.
#[test]
fn old_members_learn_of_a_newer_epoch_from_an_unknown_member() {
    alone(|machine| {
        let [mut north, mut south, mut room, mut far] = build_all(machine);
        north.put("received");
        north.wait_for_costs(&[("far", "None")], 3);
        [&mut north, &mut south, &mut room].into_iter().for_each(Site::lose);
        machine.knarr("sites promote far --data-dir @far --yes --others-are-off").success();
        let mut new = Site::build(machine, 5, "new", "--initial-cluster-state existing");
        far.etcdctl("member add new --peer-urls http://10.9.0.5:2380").success();
        new.known = "far=http://10.9.0.4:2380,new=http://10.9.0.5:2380";
        new.start();
        new.ready();
        far.wait_for_costs(&[("new", "Availability")], 2);
        let members = new.etcdctl("member list").success();
        let id = members.lines().find(|line| line.contains(", far, ")).unwrap();
        new.etcdctl(&format!("member remove {}", id.split(',').next().unwrap())).success();
        far.lose();
        new.put("after");

        join_the_newer([&mut north, &mut south]);
        for site in [&north, &south] {
            site.ready();
            let read = site.etcdctl("get after --print-value-only").success();
            assert_eq!(read, "in-after\n", "{} is in the older group", site.name);
        }
    });
}

#[test]
fn promoted_follower_site_continues_alone_and_old_sites_rejoin() {
    alone(|machine| {
        let [mut north, mut south, mut room, far] = build_all(machine);
        north.put("received");
        let before = north.wait_for_costs(&[("far", "None")], 3);
        let promote = || machine.knarr("sites promote far --data-dir @far --yes --others-are-off");
        let refused = promote().failure();
        assert!(refused.contains("still accepts connections"), "{refused}");

        // Writes made while the far site is cut off are lost with the near sites.
        far.etcdctl("get received").success();
        far.measures("knarr_group_follower_lag_limit_seconds", |limit| limit == 5.0);
        far.measures("knarr_group_entries_behind", |entries| entries == 0.0);
        far.measures("knarr_group_lag_seconds", |lag| lag < 1.0);

        far.place.cut_off();
        north.put("unseen");
        let refused = far.etcdctl("--command-timeout 2s put apart x");
        assert!(!refused.status.success(), "both cities take writes");
        far.measures("knarr_group_lag_seconds", |lag| lag >= 2.0);

        [&mut north, &mut south, &mut room].into_iter().for_each(Site::lose);
        far.place.reconnect();
        let report = promote().success();
        assert!(report.contains("The last revision received is 2;"), "{report}");
        assert!(report.contains("The newest known revision is 2,"), "{report}");

        far.put("after");
        let get = |site: &Site<'_>, key: &str| {
            site.etcdctl(&format!("get {key} --print-value-only")).success()
        };
        assert_eq!([get(&far, "received"), get(&far, "unseen")], ["in-received\n", ""]);
        let lost = far.etcdctl("get unseen --rev 3").failure();
        assert!(lost.contains("has been compacted"), "a lost revision is used again: {lost}");

        // When the others return, they learn of the promotion, stop, and rejoin.
        join_the_newer([&mut north, &mut south]);
        for site in [&north, &south] {
            site.ready();
            assert_eq!([get(site, "after"), get(site, "unseen")], ["in-after\n", ""]);

            let folders = fs::read_dir(machine.path(site.name)).unwrap().flatten();
            let lists = folders.map(|folder| folder.path().join("lost-writes.txt"));
            let lists: Vec<String> = lists.flat_map(fs::read_to_string).collect();
            assert_eq!(lists.len(), 1);
            let unseen = lists[0].lines().find(|line| line.ends_with("create unseen"));
            assert!(unseen.is_some(), "{} does not list it: {}", site.name, lists[0]);
            assert!(!lists[0].contains("received"), "{}", lists[0]);
            // The history that both groups share is not sent again.
            let output = site.member.as_ref().unwrap().output();
            assert!(output.contains("reusing the local"), "{} was sent everything", site.name);
        }
        far.wait_for_costs(&[("north", "None"), ("south", "None"), ("far", "None")], 3);

        // The witness rejoins as a new member, without its earlier votes.
        let id = |report: &Value| {
            let members = report["members"].as_array().unwrap();
            let room = members.iter().find(|member| member["name"] == "room");
            room.map(|room| room["id"].as_str().unwrap().to_owned())
        };
        assert_eq!(id(&far.sites()), None);

        room.place.reconnect();
        room.start();
        let member = room.member.as_mut().unwrap();
        member.line("that it ends", |line| line.contains("another site was promoted"));
        member.wait();
        room.start();
        room.ready();
        let report = far.wait_for_costs(&[("room", "None"), ("far", "None")], 3);
        assert_ne!(id(&report), id(&before), "its promises are asked of somebody who forgot them");
    });
}

/// etcd's flags for a member's peer certificate, used as server and client.
fn peer_certificate(machine: &Machine, n: u8, name: &str) -> String {
    let dir = machine.path("peers");
    let openssl = |name: &str, rest: &str| {
        let line = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} \
             -keyout {name}.key -out {name}.crt {rest}"
        );
        Outcome::of(Command::new("openssl").current_dir(&dir).args(line.split_whitespace()))
            .success();
    };

    if fs::create_dir(&dir).is_ok() {
        openssl("ca", "");
    }
    let signed = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE";
    openssl(name, &format!("{signed} -addext subjectAltName=IP:10.9.0.{n}"));

    let dir = dir.display();
    format!(
        "--peer-cert-file {dir}/{name}.crt --peer-key-file {dir}/{name}.key \
         --peer-trusted-ca-file {dir}/ca.crt --peer-client-cert-auth"
    )
}

#[test]
fn remote_voter_completes_the_quorum_without_a_witness() {
    alone(|machine| {
        let sites = [(1, "north", 2), (2, "south", 1), (4, "far", 0)].map(|(n, name, priority)| {
            let tls = peer_certificate(machine, n, name);
            let flags = format!("{tls} --leader-priority {priority} --linearizable-reads lease");
            let mut site = Site::build(machine, n, name, &flags);
            site.known = "north=https://10.9.0.1:2380,south=https://10.9.0.2:2380,\
                          far=https://10.9.0.4:2380";
            site.start();
            site
        });
        sites.iter().for_each(Site::ready);
        let [mut north, mut south, far] = sites;

        north.put("first");
        north.wait_for_costs(&[("north", "None"), ("south", "None"), ("far", "None")], 3);

        north.lose();
        south.put("second");
        let began = Instant::now();
        south.put("third");
        assert!(began.elapsed() >= 2 * FAR, "a write did not wait for the far site");
        south.wait_for_costs(&[("south", "Availability"), ("far", "Availability")], 2);
        let promote = || machine.knarr("sites promote far --data-dir @far --yes --others-are-off");
        assert!(promote().failure().contains("south (https://10.9.0.2:2380) still accepts"));

        south.lose();
        let refused = far.etcdctl("--command-timeout 2s put alone x");
        assert!(!refused.status.success(), "one vote of three takes writes");
        promote().success();
        far.put("after");
        join_the_newer([&mut north, &mut south]);
        north.ready();
        for key in ["third", "after"] {
            let read = north.etcdctl(&format!("get {key} --print-value-only")).success();
            assert_eq!(read, format!("in-{key}\n"));
        }
    });
}
