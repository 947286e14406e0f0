//! Operating `knarr etcd`: flags, manifests, logs, health checks and metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::{Duration, Instant};

use knarr_e2e::{Etcd, Machine, Outcome, PATIENCE, Running, alone};
use knarr_pki::{Authority, Identity, Usage};
use serde_json::Value;

const URL: &str = "http://127.0.0.1:2379";

fn serve(machine: &Machine, flags: &str) -> Running {
    let running = machine.start(&format!("etcd {flags}"));
    running.line("that it serves", |line| line.starts_with("Ready"));
    running
}

fn etcdctl(line: &str) -> Outcome {
    Outcome::of(Command::new("etcdctl").env("ETCDCTL_API", "3").args(line.split_whitespace()))
}

/// The status code and body of a URL.
fn page(url: &str) -> (u16, String) {
    let mut command = Command::new("curl");
    let out = Outcome::of(command.args(["-s", "-m", "5", "-w", "\n%{http_code}", url])).out;
    let (body, code) = out.rsplit_once('\n').unwrap();
    (code.parse().unwrap(), body.to_owned())
}

/// The flags in etcd's help, each with its default.
fn flags_in_help() -> Vec<String> {
    let help = Outcome::of(Command::new("etcd").arg("--help"));
    let lines = help.out.lines().chain(help.err.lines());
    let flag = |line: &str| {
        let line = line.strip_prefix("  --")?;
        let (name, default) = line.split_once(' ').unwrap_or((line, ""));
        (!matches!(name, "version" | "config-file" | "data-dir")).then(|| {
            let default = default.trim_matches('\'').replace("math.MaxUint32", "4294967295");
            format!("--{name}={default}")
        })
    };
    lines.filter_map(flag).collect()
}

#[test]
fn every_etcd_flag_is_accepted() {
    alone(|machine| {
        let documented = flags_in_help();
        assert!(documented.len() > 70, "{documented:?}");
        let newer = include_str!("etcdctl/flags.txt").lines().filter(|line| line.starts_with("--"));

        let mut command = machine.command("etcd @data");
        command.args(documented.iter().map(String::as_str).chain(newer));
        let running = Running::start("etcd", &mut command);
        running.line("that it serves", |line| line.starts_with("Ready"));
        running.until_output("ignoring --", 61);
        running.until_output("ignoring --max-snapshots", 1);

        let output = running.output();
        let count_lines = |what: &str| output.lines().filter(|line| line.contains(what)).count();
        assert_eq!(
            count_lines("ignoring --max-snapshots=5: the store does not use etcd's file format"),
            1
        );
        assert_eq!(count_lines("ignoring --max-snapshots=5: \""), 0);
    });
}

#[test]
fn invalid_or_unsafe_to_ignore_etcd_flags_are_rejected() {
    alone(|machine| {
        for (flags, message) in [
            ("--initial-cluster a=http://h:1,b=http://h:2", "does not name"),
            (
                "--initial-cluster default=http://h:1,b=http://h:2",
                "but --initial-advertise-peer-urls",
            ),
            ("--initial-cluster default", "is not NAME=URL"),
            ("--discovery http://h", "discovery is not supported"),
            ("--proxy on", "v2 proxy"),
            ("--client-crl-file /x", "revoked"),
            ("--client-cert-allowed-hostname h", "would be accepted"),
            ("--peer-crl-file /x", "revoked"),
            ("--host-whitelist h", "would be accepted"),
            ("--tls-max-version TLS1.2", "TLS 1.3 cannot be disabled"),
            ("--snapshot-count many", "invalid integer"),
            ("--pre-vote=perhaps", "invalid boolean"),
            ("--raft-read-timeout 5", "invalid duration"),
            ("--initial-cluster-state old", "new, existing"),
            ("--listen-metrics-urls https://127.0.0.1:2381", "needs a certificate"),
            ("--unknown", "unexpected argument"),
        ] {
            let refused = machine.knarr(&format!("etcd @data {flags}")).failure();
            assert!(refused.contains(message), "{flags}: {refused}");
        }

        fs::create_dir_all(machine.path("theirs/member/snap")).unwrap();
        fs::write(machine.path("theirs/member/snap/db"), "").unwrap();
        let refused = machine.knarr("etcd --data-dir @theirs").failure();
        assert!(refused.contains("contains etcd's data"), "{refused}");
        let version = machine.knarr("etcd --version").success();
        assert!(version.starts_with("etcd Version: 3."), "{version}");
    });
}

/// The frames that a server sends to an idle HTTP/2 client until it closes the connection.
fn idle_client_frames() -> Vec<u8> {
    let mut stream = TcpStream::connect("127.0.0.1:2379").unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    let mut frames = Vec::new();
    stream.read_to_end(&mut frames).unwrap();
    frames
}

#[test]
fn grpc_keepalive_stream_and_gateway_flags_take_effect() {
    alone(|machine| {
        let times = "--grpc-keepalive-interval 1s --grpc-keepalive-timeout 1s";
        let limits = "--max-concurrent-streams 7 --enable-grpc-gateway=false";
        let _knarr = serve(machine, &format!("@data {times} {limits}"));

        let begun = Instant::now();
        let frames = idle_client_frames();
        assert!(begun.elapsed() >= Duration::from_secs(2));

        let ping = &[0, 0, 8, 6, 0][..];
        let limit = &[0, 3, 0, 0, 0, 7][..];
        for part in [ping, limit] {
            assert!(
                frames.windows(part.len()).any(|window| window == part),
                "{part:?} in {frames:?}"
            );
        }
        assert_eq!(page(&format!("{URL}/v3/kv/range")).0, 404);
    });
}

#[test]
fn kubeadm_etcd_static_pod_command_runs_and_passes_probes() {
    alone(|machine| {
        let pki = machine.path("pki");
        let authority = Authority::load_or_create(&pki).unwrap();
        let identity = Identity {
            name: "node-1".to_owned(),
            addresses: vec![[127, 0, 0, 1].into(), [198, 51, 100, 10].into()],
            ..Identity::default()
        };
        authority.issue_to(&pki, "server", &identity, Usage::Server).unwrap();
        authority.issue_to(&pki, "client", &identity, Usage::Client).unwrap();

        let path = |name: &str| machine.path(name).display().to_string();
        let manifest = include_str!("manifests/kubeadm-etcd.yaml")
            .replace("/etc/kubernetes/pki/etcd", &path("pki"))
            .replace("/var/lib/etcd", &path("data"));
        let pod: Value = serde_saphyr::from_str(&manifest).unwrap();
        let container = &pod["spec"]["containers"][0];
        let words: Vec<&str> =
            container["command"].as_array().unwrap().iter().map(|w| w.as_str().unwrap()).collect();

        symlink(machine.command("").get_program(), machine.path(words[0])).unwrap();
        let mut command = Command::new(machine.path(words[0]));
        let running = Running::start("etcd", command.args(&words[1..]));
        running.line("that it serves", |line| line.starts_with("Ready"));

        for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
            let get = &container[probe]["httpGet"];
            let url = format!("http://127.0.0.1:{}{}", get["port"], get["path"].as_str().unwrap());
            assert_eq!(page(&url), (200, "ok\n".to_owned()), "{probe}");
        }

        let tls = ["--cacert", "ca.crt", "--cert", "client.crt", "--key", "client.key"];
        let mut secured = Command::new("etcdctl");
        secured.current_dir(&pki).env("ETCDCTL_API", "3").args(tls);
        secured.args(["--endpoints", "https://198.51.100.10:2379", "put", "a", "1"]);
        Outcome::of(&mut secured).success();

        // The unauthenticated listener serves metrics and health, never keys.
        assert!(page("http://127.0.0.1:2381/metrics").1.contains("\netcd_server_has_leader 1\n"));
        assert_eq!(page("http://127.0.0.1:2381/health").0, 200);
        assert_eq!(page("http://127.0.0.1:2381/v3/kv/range").0, 404);
        assert_eq!(page("http://127.0.0.1:2381/version").0, 404);
        let plain = etcdctl("--endpoints 127.0.0.1:2381 --command-timeout 1s get a");
        assert!(!plain.status.success());
    });
}

#[test]
fn env_vars_config_file_and_log_outputs_work_like_etcd() {
    alone(|machine| {
        let log = machine.path("log");
        let data = machine.path("named");
        let mut command = machine.command("etcd");
        command.env("ETCD_NAME", "by-variable").env("ETCD_DATA_DIR", &data);
        command.env("ETCD_LOG_OUTPUTS", format!("stderr,{}", log.display()));
        command.env("ETCD_LOG_FORMAT", "json").env("ETCD_NONSENSE", "1");
        let running = Running::start("etcd", &mut command);
        running.line("that it serves", |line| line.starts_with("Ready"));
        assert!(etcdctl("member list").success().contains("by-variable"));
        let lines = fs::read_to_string(&log).unwrap();
        assert!(lines.contains("unknown environment variable ETCD_NONSENSE"), "{lines}");
        lines.lines().for_each(|line| drop(serde_json::from_str::<Value>(line).unwrap()));
        assert!(running.output().contains("ETCD_NONSENSE"));
        drop(running);

        let file = machine.path("etcd.yaml");
        let text = format!(
            "name: by-file\ndata-dir: {}\nlog-level: error\nlisten-client-urls: {URL}\n\
             log-outputs: [stdout]\ngrpc-keepalive-min-time: 5000000000\nmax-txn-ops: 2\n",
            data.display()
        );
        fs::write(&file, text).unwrap();
        let mut command = machine.command("etcd --config-file @etcd.yaml --name by-flag");
        let running = Running::start("etcd", command.env("ETCD_NAME", "by-variable"));
        running.line("that it serves", |line| line.starts_with("Ready"));
        assert_eq!(running.output().lines().count(), 1, "{}", running.output());
        assert!(etcdctl("member list").success().contains("by-file"));
    });
}

/// The type and label names of each metric family.
fn metrics(page: &str) -> BTreeMap<String, (String, BTreeSet<String>)> {
    let mut metrics: BTreeMap<String, (String, BTreeSet<String>)> = BTreeMap::new();
    for line in page.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            let (name, kind) = family.split_once(' ').unwrap();
            metrics.entry(name.to_owned()).or_default().0 = kind.to_owned();
        } else if let Some((series, labels)) = line.split_once('{') {
            let family = series.strip_suffix("_bucket").unwrap_or(series);
            let labels = labels.split('}').next().unwrap().split(',');
            let names = labels.map(|label| label.split('=').next().unwrap().to_owned());
            metrics.entry(family.to_owned()).or_default().1.extend(names);
        }
    }
    metrics
}

/// Whether the docs list a metric as missing; `*` matches the rest of a name.
fn is_documented_as_missing(name: &str) -> bool {
    let text = include_str!("../../docs/reference/etcd.md");
    let table = text.split("| not there | because |").nth(1).unwrap().split("\n\n").next().unwrap();
    let first = table.lines().filter_map(|row| row.split('|').nth(1));
    let mut names = first.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    names.any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => pattern == name,
    })
}

/// The metrics that the alerts and dashboards of etcd's mixin use.
const MIXIN: &[&str] = &[
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_disk_wal_fsync_duration_seconds",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "etcd_server_quota_backend_bytes",
    "grpc_server_handled_total",
    "grpc_server_handling_seconds",
    "grpc_server_started_total",
    "process_resident_memory_bytes",
];

#[test]
fn metric_names_types_and_labels_match_etcd() {
    alone(|machine| {
        let exercise = || {
            etcdctl("put a 1").success();
            etcdctl("get a").success();
            etcdctl("lease grant 100").success();
            assert!(!etcdctl("compact 99").status.success());
            page(&format!("{URL}/metrics")).1
        };

        let etcd = Etcd::start(machine, 1, "http", "--metrics extensive");
        let their_text = exercise();
        drop(etcd);
        let _knarr = serve(machine, "@data --metrics extensive");
        let text = exercise();

        let theirs = metrics(&their_text);
        let ours = metrics(&text);
        for (name, metric) in &theirs {
            match is_documented_as_missing(name) {
                true => assert_eq!(ours.get(name), None, "{name} is there"),
                false => assert_eq!(ours.get(name), Some(metric), "{name}"),
            }
        }
        for name in MIXIN {
            assert!(ours.contains_key(*name) != is_documented_as_missing(name), "{name}");
        }

        let value_in = |text: &str, series: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(series)).expect(series);
            line.trim().parse::<f64>().unwrap()
        };
        let value = |series: &str| value_in(&text, series);
        for series in ["etcd_network_client_grpc_received_bytes_total ", "etcd_mvcc_put_total "] {
            assert_eq!(value(series), value_in(&their_text, series), "{series}");
        }

        for (series, least, most) in [
            ("etcd_mvcc_put_total ", 1.0, 1.0),
            ("etcd_debugging_lease_granted_total ", 1.0, 1.0),
            ("etcd_disk_wal_fsync_duration_seconds_count ", 2.0, 9.0),
            ("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} ", 2.0, 9.0),
            ("etcd_disk_wal_fsync_duration_seconds_sum ", 1e-9, 60.0),
            // The response size varies with the random cluster and member IDs.
            ("etcd_network_client_grpc_sent_bytes_total ", 60.0, 200.0),
            ("process_open_fds ", 5.0, 1000.0),
            ("process_start_time_seconds ", 1.7e9, 1e11),
            ("process_cpu_seconds_total ", 0.0, 60.0),
        ] {
            let value = value(series);
            assert!((least..=most).contains(&value), "{series}{value}");
        }

        for method in ["KV\",grpc_method=\"Put", "Lease\",grpc_method=\"LeaseGrant"] {
            let labels = format!("grpc_service=\"etcdserverpb.{method}\",grpc_type=\"unary\"");
            for way in ["received", "sent"] {
                assert_eq!(value(&format!("grpc_server_msg_{way}_total{{{labels}}} ")), 1.0);
            }
            assert_eq!(value(&format!("grpc_server_handling_seconds_count{{{labels}}} ")), 1.0);
        }
    });
}
