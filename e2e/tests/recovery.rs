//! Forced recovery of a group, and corruption checks.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;
use serde_json::Value;

/// Starts server `n` at an address of its own. All but the first join that one.
fn server(machine: &Machine, n: usize, flags: &str) -> Running {
    let token = fs::read_to_string(machine.path("s0/server-token")).ok().filter(|_| n > 0);
    let join = token.map(|token| format!("--join https://127.0.0.1:6443 --token {}", token.trim()));
    let join = join.unwrap_or_default();
    let socket = machine.path(&format!("etcd-{n}.sock"));
    machine.start(&format!(
        "server --bind-address 127.0.0.{} --site s{n} --data-dir @s{n} --kubeconfig @k{n} \
         --etcd-listen-client-urls unix://{} {join} {flags}",
        n + 1,
        socket.display()
    ))
}

fn ready(process: Running) -> Running {
    says(&process, "Ready");
    process
}

#[track_caller]
fn says(process: &Running, text: &str) {
    process.line(text, |line| line.contains(text));
}

fn kubectl(machine: &Machine, n: usize, args: &str) -> Outcome {
    let mut command = machine.kubectl_command(args);
    Outcome::of(command.env("KUBECONFIG", machine.path(&format!("k{n}"))))
}

fn etcdctl(endpoint: &str, args: &str) -> Outcome {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--command-timeout=15s", "--endpoints", endpoint]);
    Outcome::of(command.args(args.split_whitespace()))
}

#[track_caller]
fn sites_say(machine: &Machine, n: usize, text: &str) {
    let sites = || machine.knarr(&format!("sites --data-dir @s{n}")).success();
    eventually(PATIENCE, text, || sites().contains(text));
}

fn three_voters(machine: &Machine, flags: &str) -> [Running; 3] {
    let servers = [0, 1, 2].map(|n| ready(server(machine, n, flags)));
    eventually(PATIENCE, "three voters", || {
        let sites = machine.knarr("sites --data-dir @s2 -o json").success();
        let sites: Value = serde_json::from_str(&sites).unwrap();
        sites["members"].as_array().unwrap().iter().all(|member| member["role"] == "voter")
    });
    servers
}

#[test]
fn why_reports_a_migration_for_as_long_as_it_waits_for_a_server() {
    alone(|machine| {
        let [_a, _b, mut c] = three_voters(machine, "");
        let is_reported =
            || machine.knarr("why -A --kubeconfig @k0").out.contains("MigrationIncomplete");
        c.end(Signal::TERM);

        // An earlier release's objects lack the record.
        eventually(PATIENCE, "`why` reports the migration", || {
            kubectl(machine, 0, "annotate namespace kube-system knarr.io/migrations-");
            is_reported()
        });
        let _c = ready(server(machine, 2, ""));
        eventually(PATIENCE, "the report ends", || !is_reported());
    });
}

#[test]
fn server_warns_that_it_replaces_the_default_peer_url_of_etcd() {
    alone(|machine| {
        let server = server(machine, 0, "--listen-peer-urls http://localhost:2380");
        says(
            &server,
            "cannot use the peer URL http://localhost:2380; using https://127.0.0.1:2380",
        );
    });
}

#[test]
fn servers_returning_after_force_new_cluster_join_the_new_epoch() {
    alone(|machine| {
        let [mut a, mut b, mut c] = three_voters(machine, "");
        c.end(Signal::KILL);
        kubectl(machine, 0, "create configmap missed").success();
        sites_say(machine, 0, "UNREACHABLE");
        says(&server(machine, 2, "--force-new-cluster"), "still accepts connections");
        [&mut a, &mut b].into_iter().for_each(|lost| _ = lost.end(Signal::KILL));
        let mut dry = server(machine, 2, "--force-new-cluster=dry-run");
        says(&dry, "Its log ends at term");
        says(&dry, "Dry run: nothing was changed");
        assert!(dry.wait().success());
        let mut unconfirmed = server(machine, 2, "--force-new-cluster");
        says(&unconfirmed, "use --force-new-cluster=yes");
        assert!(!unconfirmed.wait().success());
        let mut c = ready(server(machine, 2, "--force-new-cluster=yes"));
        c.until_output("To undo it", 1);
        kubectl(machine, 2, "create configmap forced").success();

        for mut old in [0, 1].map(|n| server(machine, n, "")) {
            says(&old, "will join the new group on restart");
            old.wait();
        }
        let _back = [0, 1].map(|n| ready(server(machine, n, "")));
        for n in 0..3 {
            let names = kubectl(machine, n, "get configmaps -o name").success();
            assert!(names.contains("forced") && !names.contains("missed"), "s{n}: {names}");
        }
        let folders = fs::read_dir(machine.path("s0")).unwrap().flatten();
        let mut lists =
            folders.flat_map(|it| fs::read_to_string(it.path().join("lost-writes.txt")));
        assert!(lists.next().unwrap().contains("missed"));

        c.end(Signal::TERM);
        let c = ready(server(machine, 2, "--force-new-cluster"));
        c.until_output("is ignored, as the previous start had it too", 1);
        sites_say(machine, 2, "stored on 3 disks");
    });
}

/// Changes a text in a member's log by XORing in the CRC-32 polynomial, so that its checksum still
/// matches.
fn corrupt(machine: &Machine, n: usize, text: &[u8]) {
    for file in fs::read_dir(machine.path(&format!("s{n}/store"))).unwrap().flatten() {
        let mut bytes = fs::read(file.path()).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|window| window == text) {
            let polynomial = [0x41, 0x06, 0x71, 0xdb, 0x01];
            bytes[at..].iter_mut().zip(polynomial).for_each(|(byte, mask)| *byte ^= mask);
            return fs::write(file.path(), bytes).unwrap();
        }
    }
    panic!("s{n} does not have the text");
}

#[test]
fn corrupt_member_raises_an_alarm_and_is_replaced() {
    alone(|machine| {
        let flags = "--corrupt-check-time 500ms";
        let [_a, b, mut c] = three_voters(machine, flags);
        let socket =
            |n: usize| format!("unix://{}", machine.path(&format!("etcd-{n}.sock")).display());
        etcdctl(&socket(2), "put canary precious-value").success();
        sites_say(machine, 0, "3 members had the same state");
        c.end(Signal::TERM);
        corrupt(machine, 2, b"precious-value");
        let mut c = server(machine, 2, flags);
        says(&c, "so it serves no clients");
        sites_say(machine, 1, "ALARM: the state of s2 differs from the majority's");
        says(&b, "alarm CORRUPT");
        assert!(etcdctl(&socket(1), "alarm list").success().contains("alarm:CORRUPT"));
        let metrics = kubectl(machine, 1, "get --raw /metrics").success();
        assert!(metrics.contains("knarr_group_corrupt_alarms 1\n"), "{metrics}");
        kubectl(machine, 2, "get --raw /api/v1/namespaces?resourceVersion=0").failure();
        etcdctl(&socket(2), "--command-timeout=1s get canary --consistency=s").failure();
        kubectl(machine, 1, "create configmap still-served").success();

        let remove = |flags| machine.knarr(&format!("sites remove s2 --data-dir @s0 {flags}"));
        assert!(remove("--dry-run").success().contains("Failures tolerated: 0"));
        assert!(remove("").failure().contains("add --yes"));
        c.end(Signal::TERM);
        assert!(remove("--yes").success().contains("To undo it"));
        fs::remove_dir_all(machine.path("s2/store")).unwrap();
        let _c = ready(server(machine, 2, flags));
        sites_say(machine, 2, "3 members had the same state");
        assert_eq!(etcdctl(&socket(1), "alarm list").success(), "");
    });
}

/// Starts `knarr etcd` number `n`; the members have these peer ports.
fn member(machine: &Machine, n: usize, ports: [u16; 2], flags: &str) -> Running {
    let [first, second] = ports.map(|port| format!("http://127.0.0.1:{port}"));
    machine.start(&format!(
        "etcd --name m{n} --data-dir @s{n} --listen-client-urls http://127.0.0.1:{} \
         --listen-peer-urls {own} --initial-advertise-peer-urls {own} \
         --initial-cluster m0={first},m1={second} {flags}",
        2379 + 10 * n,
        own = [&first, &second][n],
    ))
}

#[test]
fn members_follow_new_addresses_and_never_merge_with_a_restored_store() {
    alone(|machine| {
        let start = |n, ports| member(machine, n, ports, "");
        let [m0, mut m1] = [0, 1].map(|n| start(n, [2380, 2390])).map(ready);
        m1.end(Signal::KILL);
        let m1 = ready(start(1, [2380, 2391]));
        let members = || etcdctl("127.0.0.1:2379", "member list").success();
        eventually(PATIENCE, "the new address", || members().contains(":2391"));
        drop((m0, m1));
        let ports = [2382, 2392];
        let [m0, m1] = [0, 1].map(|n| start(n, ports)).map(ready);

        let snapshot = machine.path("snapshot.db").display().to_string();
        etcdctl("127.0.0.1:2379", &format!("snapshot save {snapshot}")).success();
        drop(m0);
        fs::remove_dir_all(machine.path("s0")).unwrap();
        machine.knarr(&format!("store restore {snapshot} --data-dir @s0")).success();
        says(&start(0, ports), "stop any old members");
        says(&member(machine, 0, ports, "--force-new-cluster"), "still accepts connections");
        drop(m1);
        let _m0 = ready(member(machine, 0, ports, "--force-new-cluster=yes"));
        let m1 = start(1, ports);
        sites_say(
            machine,
            0,
            "http://127.0.0.1:2392 connects to this member but belongs to ANOTHER",
        );
        says(&m1, "the peer belongs to another cluster");
    });
}

#[test]
fn unreachable_catch_all_webhook_does_not_block_member_startup() {
    alone(|machine| {
        let flags = "--load-balancer-ip-range 198.51.100.0/28";
        let mut first = ready(server(machine, 0, flags));
        let webhook = crate::reserved_ports::NO_SERVICES.replace("services, configmaps", "'*'");
        fs::write(machine.path("webhook.yaml"), webhook.replace(r#"[""]"#, "['*']")).unwrap();
        kubectl(machine, 0, &format!("apply -f {}", machine.path("webhook.yaml").display()))
            .success();

        first.end(Signal::TERM);
        let _second = ready(server(machine, 0, &flags.replace(".0/", ".16/")));
        kubectl(machine, 0, "delete validatingwebhookconfiguration down").success();
        let changed =
            "--for=jsonpath={.spec.addresses[0]}=198.51.100.16-198.51.100.31 --timeout=60s";
        kubectl(machine, 0, &format!("wait ippools --all {changed}")).success();
    });
}

#[test]
fn server_that_missed_the_rotations_serves_with_neither_old_key_nor_old_ca() {
    alone(|machine| {
        let first = ready(server(machine, 0, "--secrets-encryption"));
        let mut far = ready(server(machine, 1, "--follower"));
        let run = |args: &str| crate::rotation::step(machine, &format!("{args} --data-dir @s0"));
        let pki = |n: usize, name: &str| machine.path(&format!("s{n}/pki/{name}"));
        let copy = |name: &str| fs::copy(pki(0, name), pki(1, name)).unwrap();

        far.end(Signal::TERM);
        sites_say(machine, 0, "UNREACHABLE");
        assert!(run("encryption rotate").success().contains("member s1 is down"));
        assert!(run("encryption prune --yes").failure().contains("down or behind: s1"));

        run("certificate rotate-ca prepare").success();
        copy("next-ca.pem");
        let refusal = run("certificate rotate-ca switch --catch-up-timeout 1s").failure();
        assert!(refusal.contains("member s1"), "{refusal}");
        for step in ["switch", "finish"] {
            run(&format!("certificate rotate-ca {step} --force")).success();
        }
        first.until_output("Ready: ", 4);

        says(&server(machine, 1, "--follower"), "encrypted with keys that this server lacks");
        copy("encryption.json");
        let _far = ready(server(machine, 1, "--follower"));
        kubectl(machine, 1, "get secrets -A").success();

        let ca = fs::read_to_string(pki(0, "ca.crt")).unwrap();
        assert_eq!(fs::read_to_string(pki(1, "ca.crt")).unwrap(), ca);
        let bundle = "get -n kube-system cm knarr-node-config -o jsonpath={.data.caBundle}";
        assert_eq!(kubectl(machine, 1, bundle).success().trim(), ca.trim());
    });
}

/// The IDs of a server's default tokens.
fn token_ids(machine: &Machine, n: usize) -> [String; 2] {
    let read = |name| fs::read_to_string(machine.path(&format!("s{n}/{name}"))).unwrap();
    ["token", "server-token"].map(|name| read(name).split("::").nth(1).unwrap()[..6].to_owned())
}

#[test]
fn default_tokens_are_revoked_with_a_lost_disk_and_with_their_member() {
    alone(|machine| {
        let mut first = ready(server(machine, 0, ""));
        let mut far = ready(server(machine, 1, "--follower"));
        // The member list that joining servers receive now has both.
        first.end(Signal::TERM);
        let _first = ready(server(machine, 0, ""));
        let listed = |ids: &[String; 2]| {
            let list = machine.knarr("token list --data-dir @s0").success();
            ids.iter().filter(|id| list.contains(*id)).count()
        };
        let lost = token_ids(machine, 1);
        far.end(Signal::KILL);
        fs::remove_dir_all(machine.path("s1")).unwrap();
        let _far = ready(server(machine, 1, "--follower"));
        assert_eq!((listed(&lost), listed(&token_ids(machine, 1))), (0, 2));

        machine.knarr("token rotate --role server --data-dir @s1").success();
        let ids = token_ids(machine, 1);
        let preview = machine.knarr("sites remove s1 --data-dir @s0 --dry-run").success();
        assert!(ids.iter().all(|id| preview.contains(id)), "{preview}");
        assert_eq!(listed(&ids), 2);
        machine.knarr("sites remove s1 --data-dir @s0 --yes").success();
        assert_eq!((listed(&ids), listed(&token_ids(machine, 0))), (0, 2));
    });
}

#[test]
fn member_keeps_its_site_and_name_without_the_flag() {
    alone(|machine| {
        let start = |flags: &str| {
            ready(machine.start(&format!("server --bind-address 127.0.0.1 --data-dir @s0 {flags}")))
        };
        start("--site north").end(Signal::TERM);

        // The second start is like the first one after an upgrade.
        for _ in 0..2 {
            let mut server = start("--forget site");
            sites_say(machine, 0, "north   north    voter");
            server.end(Signal::TERM);
            fs::remove_file(machine.path("s0/site")).ok();
        }
    });
}

#[test]
fn server_without_quorum_stops_cleanly_and_a_superseded_one_says_so() {
    alone(|machine| {
        let [mut a, mut b] = [0, 1].map(|n| ready(server(machine, n, "")));
        sites_say(machine, 1, "s1       voter");
        [&mut a, &mut b].into_iter().for_each(|lost| _ = lost.end(Signal::KILL));
        let mut waiting = server(machine, 0, "");
        says(&waiting, "waiting for quorum");
        assert!(waiting.end(Signal::TERM).success(), "{}", waiting.output());

        let _b = ready(server(machine, 1, "--force-new-cluster=yes"));
        let mut old = server(machine, 0, "");
        says(&old, "this server is superseded");
        assert!(!old.wait().success());
    });
}

#[test]
fn member_that_waits_to_be_admitted_stops_cleanly() {
    alone(|machine| {
        for role in ["server --follower", "server --witness", "etcd --follower"] {
            let mut member = machine.start(&format!(
                "{role} --data-dir @{} --initial-cluster a=https://127.0.0.9:2380",
                role.replace(' ', "")
            ));
            says(&member, "failed to join the group");
            assert!(member.end(Signal::TERM).success(), "{}", member.output());
        }
    });
}

#[test]
fn server_token_outlasts_the_same_rotation_step_on_other_servers() {
    alone(|machine| {
        let _first = ready(server(machine, 0, ""));
        let far = ready(server(machine, 1, "--follower"));
        let rotate = |step: &str, n: usize| {
            let args = format!("certificate rotate-ca {step} --force --data-dir @s{n}");
            crate::rotation::step(machine, &args).success()
        };

        rotate("prepare", 0);
        fs::copy(machine.path("s0/pki/next-ca.pem"), machine.path("s1/pki/next-ca.pem")).unwrap();
        far.until_output("Ready: ", 2);

        for step in ["switch", "finish"] {
            let ids = || [0, 1].map(|n| token_ids(machine, n)[1].clone());
            let old = ids();
            (0..2).for_each(|n| _ = rotate(step, n));
            let list = machine.knarr("token list --data-dir @s0").success();
            assert!(ids().iter().all(|id| list.contains(id)), "{step}: {list}");
            assert!(!old.iter().any(|id| list.contains(id)), "{step}: {list}");
        }
    });
}

#[test]
fn promoted_follower_is_demoted_after_the_old_site_returns() {
    alone(|machine| {
        let mut near = ready(server(machine, 0, ""));
        let far = ready(server(machine, 1, "--follower"));
        near.end(Signal::KILL);

        let promote = || machine.knarr("sites promote s1 --data-dir @s1 --yes --others-are-off");
        eventually(PATIENCE, "the promotion", || promote().status.success());
        assert!(promote().success().contains("already promoted"));

        let demote = || machine.knarr("sites demote s1 --data-dir @s1 --yes");
        assert!(demote().failure().contains("last voter"));
        server(machine, 0, "").wait();
        let _near = ready(server(machine, 0, ""));
        far.until_output("run `knarr sites demote", 1);
        sites_say(machine, 1, "stored on 2 disks");

        eventually(PATIENCE, "the demotion", || demote().status.success());
        sites_say(machine, 0, "s0       voter      leader");
        sites_say(machine, 0, "s1       follower");
        kubectl(machine, 1, "create configmap after").success();
    });
}

#[test]
fn files_that_a_power_cut_has_emptied_do_not_stop_a_start() {
    alone(|machine| {
        let mut first = ready(server(machine, 0, ""));
        kubectl(machine, 0, "create configmap kept").success();

        let files = "format token server-token site superseded.json last-start.json pid \
                     admin.kubeconfig store/origin pki/admin.crt pki/apiserver.key \
                     pki/front-proxy-ca.crt pki/peers/server.crt";
        for content in [&[][..], &[0; 64]] {
            let old = token_ids(machine, 0);
            first.end(Signal::KILL);
            for name in files.split(' ') {
                fs::write(machine.path(&format!("s0/{name}")), content).unwrap();
            }

            first = ready(server(machine, 0, ""));
            kubectl(machine, 0, "get configmap kept").success();
            let list = machine.knarr("token list --data-dir @s0").success();
            assert!(token_ids(machine, 0).iter().all(|id| list.contains(id)), "{list}");
            assert!(!old.iter().any(|id| list.contains(id)), "{list}");
            assert!(fs::read_to_string(machine.path("s0/format")).unwrap().starts_with("6 "));
        }
    });
}
