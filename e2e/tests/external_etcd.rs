//! A control plane on an external etcd (`--etcd-servers`), Debian's or knarr's: two servers share
//! three members, which are killed under load.
#![allow(clippy::print_stdout)] // what it measured

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use knarr_e2e::{Etcd, Machine, Members, Outcome, Running, alone};
use rustix::process::Signal;
use serde_json::Value;

/// Starts a server with these flags.
fn serve(machine: &Machine, words: &str) -> Running {
    let server = machine.start(&format!("-v 1 server --bind-address 127.0.0.1 {words}"));
    server.line("Ready", |line| line.starts_with("Ready"));
    server
}

/// Two servers that share a CA.
pub(crate) fn two_servers(machine: &Machine, etcd: &Etcd<'_>, words: &[String; 2]) -> [Running; 2] {
    let etcd = format!("--etcd-servers {}", etcd.servers());
    let one = serve(machine, &format!("@data @kubeconfig {etcd} {}", words[0]));
    let pki = machine.path("other/pki");
    fs::create_dir_all(pki.parent().unwrap()).unwrap();
    Outcome::of(Command::new("cp").arg("-r").arg(machine.path("data/pki")).arg(pki)).success();
    let place = "--data-dir @other --kubeconfig @other.kubeconfig --secure-port 6444";
    [one, serve(machine, &format!("{place} {etcd} {}", words[1]))]
}

fn etcdctl(servers: &str, args: &str) -> Command {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--endpoints", servers]).args(args.split_whitespace());
    command
}

/// A kubectl command for the second server.
fn at_other(machine: &Machine, args: &str) -> Command {
    let mut command = machine.kubectl_command(args);
    command.env("KUBECONFIG", machine.path("other.kubeconfig"));
    command
}

#[test]
fn two_api_servers_share_state_through_etcd() {
    alone(|machine| servers_share(machine, Members::Debian));
}

#[test]
fn two_api_servers_share_state_through_knarr_etcd() {
    alone(|machine| servers_share(machine, Members::Knarr));
}

fn servers_share(machine: &Machine, implementation: Members) {
    let etcd = Etcd::start_of(implementation, machine, 3, "http", "");
    let _servers = two_servers(machine, &etcd, &Default::default());
    let other = |args: &str| Outcome::of(&mut at_other(machine, args));

    for n in 0..10 {
        machine.kubectl(&format!("create configmap from-one-{n}"));
        other(&format!("get configmap from-one-{n}")).success();
        other(&format!("delete configmap from-one-{n}")).success();
        let gone = machine.try_kubectl(&format!("get configmap from-one-{n}")).failure();
        assert!(gone.contains("NotFound"), "{gone}");
    }

    // An RBAC change on one server applies on the other at once.
    machine.kubectl("create clusterrolebinding viewer --clusterrole view --user eve");
    let can = other("auth can-i list pods --as eve");
    assert_eq!(can.out.trim(), "yes", "{can}");

    // The second server's start recreated nothing, and one server holds the leases.
    let elected = "leases -n kube-system kube-controller-manager kube-scheduler";
    let holders = machine.values(elected, ".items[*].spec.holderIdentity");
    assert_eq!(holders.len(), 2);
    assert_eq!(holders[0], holders[1]);
    let count_lines = |args: &str| machine.kubectl(args).lines().count();
    assert_eq!(count_lines("get namespaces -o name"), 4);
    assert_eq!(count_lines("get services -o name"), 1);

    // An object written by upstream's API server can be read and updated at its revision.
    foreign(&etcd);
    assert_eq!(machine.value("configmap/foreign", ".data.k"), "v");
    machine.kubectl("label configmap foreign a=b");
    assert_eq!(machine.value("configmap/foreign", ".metadata.labels.a"), "b");
    assert!(!machine.path("data/store").exists(), "the state is etcd's alone");
}

#[test]
fn kubernetes_endpoints_list_only_running_api_servers() {
    alone(|machine| {
        let etcd = Etcd::start(machine, 1, "http", "");
        let [one, other] = ["198.51.100.10", "198.51.100.11"];
        let advertise = [one, other].map(|ip| format!("--advertise-address {ip}"));
        let [_one, mut other_runs] = two_servers(machine, &etcd, &advertise);

        let column = "custom-columns=A:.subsets[*].addresses[*].ip";
        let here = "-s https://127.0.0.1:6443";
        let endpoints =
            machine.follow(&format!("{here} get endpoints -w --no-headers -o {column}"));
        endpoints.line("both", |line| line == format!("{one},{other}"));

        other_runs.end(Signal::TERM);
        endpoints.line("the one that is left", |line| line == one);
        let slice = "get endpointslice kubernetes -o jsonpath={.endpoints[*].addresses[0]}";
        assert_eq!(machine.kubectl(&format!("{here} {slice}")), one);
    });
}

#[test]
fn watch_resumes_on_a_restarted_server_until_etcd_compacts() {
    alone(|machine| {
        let etcd = Etcd::start(machine, 1, "http", "");
        let servers = etcd.servers();
        let flags = format!("@data @kubeconfig --etcd-servers {servers}");
        let mut server = serve(machine, &flags);

        machine.kubectl("create configmap before");
        let from = machine.value("configmap/before", ".metadata.resourceVersion");
        machine.kubectl("create configmap a");
        machine.kubectl("label configmap a seen=yes");
        let labelled = machine.value("configmap/a", ".metadata.resourceVersion");
        machine.kubectl("delete configmap a");

        server.end(Signal::KILL);
        let _restarted = serve(machine, &flags);
        machine.kubectl("create configmap a");

        let event_types = |selector: &str| -> Vec<String> {
            let path = "/api/v1/namespaces/default/configmaps?watch=1&timeoutSeconds=3";
            let events =
                machine.kubectl(&format!("get --raw {path}&resourceVersion={from}&{selector}"));
            let events = events.lines().map(|line| line.parse::<Value>().unwrap());
            events.map(|event| event["type"].as_str().unwrap().to_owned()).collect()
        };
        let by_name = "fieldSelector=metadata.name=a";
        assert_eq!(event_types(by_name), ["ADDED", "MODIFIED", "DELETED", "ADDED"]);
        assert_eq!(event_types("labelSelector=seen"), ["ADDED", "DELETED"]);

        Outcome::of(&mut etcdctl(&servers, &format!("compact {labelled}"))).success();
        assert_eq!(event_types(by_name), ["ERROR"]);
    });
}

/// Writes a ConfigMap as upstream's API server does.
fn foreign(etcd: &Etcd<'_>) {
    let field = |tag: u8, parts: &[&[u8]]| {
        let body = parts.concat();
        [&[tag << 3 | 2, u8::try_from(body.len()).unwrap()][..], &body].concat()
    };

    let kind = field(1, &[&field(1, &[b"v1"]), &field(2, &[b"ConfigMap"])]);
    let metadata = field(1, &[&field(1, &[b"foreign"]), &field(3, &[b"default"])]);
    let data = field(2, &[&field(1, &[b"k"]), &field(2, &[b"v"])]);
    let value = [&b"k8s\0"[..], &kind, &field(2, &[&metadata, &data])].concat();

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), value).unwrap();
    let mut etcdctl = etcdctl(&etcd.servers(), "put /registry/configmaps/default/foreign");
    etcdctl.stdin(fs::File::open(file.path()).unwrap());
    Outcome::of(&mut etcdctl).success();
}

/// A watcher's events: revision, name and arrival time.
type ReceivedEvents = Vec<(u64, String, Instant)>;

/// Watches ConfigMaps until one is named "last".
fn follow(command: &mut Command) -> ReceivedEvents {
    let watcher = Running::start("watcher", command);
    let mut seen = ReceivedEvents::new();
    loop {
        let line = watcher.line("a change", |line| !line.is_empty());
        let event: Value = serde_json::from_str(&line).unwrap_or_else(|_| panic!("{line}"));
        assert_eq!(event["type"], "ADDED", "{line}");

        let text = |pointer: &str| event.pointer(pointer).unwrap().as_str().unwrap().to_owned();
        let revision = text("/object/metadata/resourceVersion").parse().unwrap();
        seen.push((revision, text("/object/metadata/name"), Instant::now()));
        if seen.last().unwrap().1 == "last" {
            return seen;
        }
    }
}

/// Creates ConfigMaps in batches until `stop` is set. Returns the acknowledged names.
fn write(make: impl Fn(&str) -> Command, writer: usize, stop: &AtomicBool) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for round in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let object = |n| {
            let name = format!("w{writer}-{round}-{n}");
            format!("kind: ConfigMap\napiVersion: v1\nmetadata: {{name: {name}}}\n---\n")
        };

        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), (0..20).map(object).collect::<String>()).unwrap();
        let mut command = make("create -n load -f");
        let outcome = Outcome::of(command.arg(file.path()));

        let created = outcome.out.lines().filter_map(|line| line.strip_suffix(" created"));
        acknowledged.extend(created.map(|line| line.trim_start_matches("configmap/").to_owned()));
    }
    acknowledged
}

#[test]
fn api_server_survives_etcd_member_failures_under_load() {
    alone(|machine| die_under_load(machine, Members::Debian));
}

#[test]
fn api_server_survives_knarr_etcd_member_failures_under_load() {
    alone(|machine| die_under_load(machine, Members::Knarr));
}

fn die_under_load(machine: &Machine, implementation: Members) {
    let mut etcd = Etcd::start_of(implementation, machine, 3, "http", "");
    let _servers = two_servers(machine, &etcd, &Default::default());
    machine.kubectl("create namespace load");
    machine.wait("configmap/kube-root-ca.crt -n load", "create");

    let path = "/api/v1/namespaces/load/configmaps";
    // Use the raw list: kubectl's has no resourceVersion, and a watch without one starts with
    // existing objects in name order.
    let list: Value = machine.kubectl(&format!("get --raw {path}")).parse().unwrap();
    let from = list["metadata"]["resourceVersion"].as_str().unwrap();
    assert!(!from.is_empty(), "{list}");
    let watch = format!("get --raw {path}?watch=true&resourceVersion={from}");

    let one = |args: &str| machine.kubectl_command(args);
    let other = |args: &str| at_other(machine, args);
    let stop = AtomicBool::new(false);
    let (acknowledged, seen) = thread::scope(|scope| {
        let watchers = [one(&watch), other(&watch)]
            .map(|mut command| scope.spawn(move || follow(&mut command)));
        let writers: Vec<_> = (0..4)
            .map(|n| {
                let stop = &stop;
                scope.spawn(move || match n % 2 {
                    0 => write(one, n, stop),
                    _ => write(other, n, stop),
                })
            })
            .collect();

        let mut killed = Vec::new();
        for member in [0, 1, 2] {
            thread::sleep(Duration::from_secs(1));
            etcd.kill(member);
            killed.push(Instant::now());
            thread::sleep(Duration::from_secs(1));
            etcd.restart(member);
        }

        stop.store(true, Ordering::Relaxed);
        let acknowledged: Vec<String> =
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
        machine.kubectl("create configmap last -n load");
        let seen = watchers.map(|watcher| watcher.join().unwrap());
        seen.iter().for_each(|seen| report(seen, &killed));
        (acknowledged, seen)
    });

    assert!(acknowledged.len() > 50, "only {} writes", acknowledged.len());
    println!("{} writes acknowledged", acknowledged.len());
    check(&acknowledged, &seen);
    let stored = machine.kubectl("get configmaps -n load -o name");
    for name in &acknowledged {
        assert!(stored.lines().any(|line| line.ends_with(&format!("/{name}"))), "{name} is lost");
    }
}

/// Prints the event gap after each kill.
fn report(seen: &ReceivedEvents, killed: &[Instant]) {
    for at in killed {
        let next = seen.iter().find(|(.., when)| when > at).map(|(.., when)| *when - *at);
        println!("the first event after the kill came after {next:?}");
    }
}

/// Asserts that both watchers saw the same events in order, with none lost or duplicated.
fn check(acknowledged: &[String], seen: &[ReceivedEvents; 2]) {
    let revisions = seen.each_ref().map(|seen| {
        assert!(seen.is_sorted_by(|a, b| a.0 < b.0), "out of order");
        let revisions: BTreeMap<&str, u64> =
            seen.iter().map(|(revision, name, _)| (&**name, *revision)).collect();
        assert_eq!(revisions.len(), seen.len(), "told twice");
        revisions
    });
    assert_eq!(revisions[0], revisions[1]);
    for name in acknowledged {
        assert!(revisions[0].contains_key(&**name), "nobody was told of {name}");
    }
}

#[test]
fn api_server_uses_etcd_with_tls_and_a_prefix_restricted_user() {
    alone(|machine| {
        let issue = |name: &str| {
            format!(
                "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} \
                 -keyout {name}.key -out {name}.csr && openssl x509 -req -in {name}.csr -CA ca.crt \
                 -CAkey ca.key -days 2 -extfile san -out {name}.crt"
            )
        };
        let script = format!(
            "cd {} && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
             -days 2 -subj /CN=ca -keyout ca.key -out ca.crt && \
             echo subjectAltName=IP:127.0.0.1 > san && {} && {} && {}",
            machine.path("").display(),
            issue("etcd"),
            issue("knarr"),
            issue("root"),
        );
        Outcome::of(Command::new("sh").args(["-c", &script])).success();

        let flags = "--cert-file @etcd.crt --key-file @etcd.key --trusted-ca-file @ca.crt \
                     --client-cert-auth";
        let etcd = Etcd::start(machine, 1, "https", flags);
        let servers = etcd.servers();
        let as_root = |args: &str| {
            let mut etcdctl = etcdctl(&servers, "--cacert=ca.crt --cert=root.crt --key=root.key");
            Outcome::of(etcdctl.current_dir(machine.path("")).args(args.split(' '))).success()
        };

        for name in ["root", "knarr"] {
            as_root(&format!("user add {name} --no-password"));
            as_root(&format!("role add {name}"));
            as_root(&format!("user grant-role {name} {name}"));
        }
        as_root("role grant-permission knarr --prefix readwrite /elsewhere/");
        as_root("auth enable");

        let words = format!("server @data --bind-address 127.0.0.1 --etcd-servers {servers}");
        let stranger = machine.start(&format!("{words} --etcd-cafile @san"));
        stranger.line("why", |line| line.contains(&servers) && line.contains("certificate"));
        drop(stranger);

        let tls_flags =
            "--etcd-cafile @ca.crt --etcd-certfile @knarr.crt --etcd-keyfile @knarr.key";
        let server = serve(
            machine,
            &format!(
                "@data @kubeconfig --etcd-servers {servers} {tls_flags} --etcd-prefix elsewhere \
                 --etcd-compaction-interval 0"
            ),
        );
        machine.kubectl("create configmap a");
        assert!(!server.output().contains("PRIVATE"), "a key is logged");

        // The server's user cannot watch this revision, and a read has to wait for it.
        as_root("put /elsewhere-not 1");
        as_root("del /elsewhere-not");
        machine.kubectl("get configmap a");

        // As JSON it is larger than etcd's limit for a request.
        fs::write(machine.path("quotes"), "\"".repeat(1_000_000)).unwrap();
        let file = machine.path("quotes").display().to_string();
        machine.kubectl(&format!("create configmap quotes --from-file {file}"));
        assert_eq!(machine.value("configmap/quotes", ".data.quotes").len(), 1_000_000);

        let keys = as_root("get  --from-key --keys-only");
        let mut keys = keys.lines().filter(|line| !line.is_empty());
        assert!(keys.all(|key| key.starts_with("/elsewhere/")), "a key is outside of the prefix");
    });
}

#[test]
fn api_server_follows_an_etcd_restore_but_not_an_empty_etcd() {
    alone(|machine| {
        let mut etcd = Etcd::start(machine, 1, "http", "");
        let servers = etcd.servers();
        let dir = machine.path("");
        let etcdctl = |args: &str| Outcome::of(etcdctl(&servers, args).current_dir(&dir)).success();
        let server = serve(machine, &format!("@data @kubeconfig --etcd-servers {servers}"));
        machine.kubectl("create configmap kept");
        etcdctl("snapshot save snapshot.db");
        machine.kubectl("create configmap lost");
        let lost: u64 = machine.value("cm/lost", ".metadata.resourceVersion").parse().unwrap();

        // An empty etcd is not followed: every Pod would be stopped.
        etcd.kill(0);
        fs::remove_dir_all(machine.path("etcd-0")).unwrap();
        etcd.restart(0);
        server.until_output("lost the cluster's state", 1);
        machine.try_kubectl("get --raw /readyz").failure();
        // Not even after a running server has written to it.
        etcdctl("put /registry/leases/kube-system/stray {}");
        let refusals = server.output().matches("lost the cluster's state").count();
        server.until_output("lost the cluster's state", refusals + 2);
        assert!(!server.output().contains("restarting"));
        let second =
            format!("server @data @kubeconfig --etcd-servers {servers} --secure-port 6444");
        let refused = machine.knarr(&second).failure();
        assert!(refused.contains("restore it from a snapshot"), "{refused}");

        etcd.kill(0);
        fs::remove_dir_all(machine.path("etcd-0")).unwrap();
        let peer = "http://127.0.0.1:2380";
        etcdctl(&format!(
            "snapshot restore snapshot.db --data-dir etcd-0 --name m0 --initial-cluster m0={peer} \
             --initial-advertise-peer-urls {peer}"
        ));
        etcd.restart(0);
        server.until_output("Ready: ", 2);
        machine.kubectl("get configmap kept");
        assert!(machine.try_kubectl("get configmap lost").failure().contains("NotFound"));
        machine.kubectl("create configmap new");
        // A node that watches from a revision of the lost history has to list again.
        let watch =
            format!("/api/v1/pods?watch=1&timeoutSeconds=5&resourceVersion={}", lost + 9999);
        assert!(machine.kubectl(&format!("get --raw {watch}")).contains(r#""code":410"#));
    });
}
