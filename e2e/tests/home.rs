//! First use: detached mode, kubectl without root, named clusters, and image import from a pipe.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

/// A name that every cluster's DNS knows.
const API: &str = "kubernetes.default.svc.cluster.local";
/// The user behind `sudo`.
const ADA: u32 = 1000;

fn sh(script: &str) {
    Outcome::of(Command::new("sh").args(["-ec", script])).success();
}

/// Gives the test a private `/var/lib` and `/etc/passwd`.
fn isolate_system_files(machine: &Machine) {
    let home = machine.path("ada");
    let var = machine.path("var-lib");
    let passwd = machine.path("passwd");
    fs::create_dir_all(&var).unwrap();
    fs::create_dir_all(&home).unwrap();
    chown(&home, Some(ADA), Some(ADA)).unwrap();

    let users =
        format!("root:x:0:0::/root:/bin/sh\nada:x:{ADA}:{ADA}::{}:/bin/sh\n", home.display());
    fs::write(&passwd, users).unwrap();
    let mounts = [(var, "/var/lib"), (passwd, "/etc/passwd")];
    for (from, to) in mounts {
        sh(&format!("mount --bind {} {to}", from.display()));
    }
}

/// Undoes those mounts.
fn leave() {
    sh("umount /var/lib /etc/passwd");
}

/// Runs kubectl as ada, with only her home directory.
fn kubectl_as_ada(machine: &Machine, args: &str) -> Outcome {
    let kubectl = machine.path("kubectl");
    let original = machine.kubectl_command("");
    fs::copy(original.get_program(), &kubectl).unwrap();
    let mut command = Command::new("setpriv");
    command.args([&format!("--reuid={ADA}"), &format!("--regid={ADA}"), "--clear-groups"]);
    command.arg(kubectl).args(args.split(' ')).env_remove("KUBECONFIG");
    Outcome::of(command.env("HOME", machine.path("ada")))
}

fn up_detached(machine: &Machine, args: &str) -> Outcome {
    let mut command = machine.command(&format!("up --detach --bind-address 127.0.0.1 {args}"));
    Outcome::of(command.stdin(Stdio::null()).env("SUDO_UID", ADA.to_string()))
}

/// A kubeconfig with three clusters.
fn three_clusters() -> Value {
    let entries = |kind: &str, value: fn(&str) -> Value| {
        ["prod", "stage", "kind-dev"].map(|name| json!({"name": name, kind: value(name)}))
    };
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "stage",
        "clusters": entries("cluster", |name| json!({"server": format!("https://{name}")})),
        "contexts": entries("context", |name| json!({"cluster": name, "user": name})),
        "users": entries("user", |name| json!({"token": name.repeat(100)})),
    })
}

/// Runs a knarr command with a 512-byte file size limit, so that it dies mid-write.
fn killed_while_writing(machine: &Machine, args: &str) {
    let command = machine.command(args);
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -f 1; exec \"$0\" \"$@\""]).arg(command.get_program());
    let outcome = Outcome::of(limited.args(command.get_args()));
    assert_eq!(outcome.status.signal(), Some(Signal::XFSZ.as_raw()), "{outcome}");
}

#[test]
fn kubectl_works_without_root_after_sudo_knarr_up() {
    alone(|machine| {
        isolate_system_files(machine);
        let kube = machine.path("ada/.kube");
        fs::create_dir(&kube).unwrap();
        chown(&kube, Some(ADA), Some(ADA)).unwrap();
        let foreign = three_clusters();
        fs::write(kube.join("config"), foreign.to_string()).unwrap();
        chown(kube.join("config"), Some(ADA), Some(ADA)).unwrap();

        let output = up_detached(machine, "@data @root --wait 60s --node-name n1").success();
        assert!(output.contains("Ready: node n1"), "{output}");
        let nodes = kubectl_as_ada(machine, "get nodes").success();
        let ready =
            |line: &str| line.split_whitespace().take(3).eq(["n1", "Ready", "control-plane"]);
        assert!(nodes.lines().any(ready), "{nodes}");
        let config = fs::metadata(kube.join("config")).unwrap();
        assert_eq!((config.uid(), config.permissions().mode() & 0o777), (ADA, 0o600));

        let status = machine.knarr("status @data @root -o json").success();
        let status: Value = serde_json::from_str(&status).unwrap();
        assert_eq!(status["nodes"][0], serde_json::json!({"name": "n1", "ready": true}));

        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let unread = Outcome::of(machine.command("status @data @root").stdout(writer));
        assert_eq!((unread.status.code(), &*unread.err), (Some(141), ""), "as after SIGPIPE");

        let status = Outcome::of(&mut machine.command_as_nobody("status @data @root"));
        assert!(status.out.contains("control plane: unknown (needs root)"), "{status}");
        assert!(status.failure().contains("run this with sudo"));
        let second = up_detached(machine, "@data @root").failure();
        assert!(second.contains("already running") && second.contains("--name"), "{second}");

        let log = machine.path("root/var/log/knarr.log");
        sh(&format!("head -c 11M /dev/zero >> {}", log.display()));
        eventually(PATIENCE, "the log is rotated", || log.with_extension("log.1").exists());

        machine.record_cgroups();
        let before = fs::read_to_string(kube.join("config")).unwrap();
        killed_while_writing(machine, "reset @data @root --yes");
        assert_eq!(fs::read_to_string(kube.join("config")).unwrap(), before);
        machine.knarr("reset @data @root --yes").success();
        let left = fs::read_to_string(kube.join("config")).unwrap();
        let left: Value = serde_saphyr::from_str(&left).unwrap();
        for list in ["clusters", "contexts", "users"] {
            assert_eq!(left[list], foreign[list]);
        }

        let files = fs::read_dir(&kube).unwrap().map(|entry| entry.unwrap().file_name());
        let files: Vec<_> = files.filter(|name| name != "cache").collect();
        assert_eq!(files, ["config"], "no lock and no part of a file");
        leave();
        machine.assert_as_before();
    });
}

#[test]
fn failed_or_slow_detached_start_reports_the_reason() {
    alone(|machine| {
        isolate_system_files(machine);
        let last = machine.path("data/last-start.json");
        fs::create_dir(machine.path("data")).unwrap();
        fs::write(&last, json!({"version": "v1.34.1"}).to_string()).unwrap();
        let old = up_detached(machine, "@data @root").failure();
        assert!(old.contains("Kubernetes v1.34.1") && old.contains("to v1.35 first"), "{old}");
        fs::remove_file(last).unwrap();

        let refused = up_detached(machine, "@data @root --service-cidr 127.0.0.0/16").failure();
        assert!(refused.contains("--service-cluster-ip-range"), "{refused}");
        // Without a controller to assign a Pod CIDR, a node does not become Ready.
        let late = up_detached(machine, "@data @root --wait 1ms").failure();
        assert!(late.contains("not ready after") && late.contains("knarr down"), "{late}");

        machine.record_cgroups();
        machine.knarr("reset @data @root --yes").success();
        leave();
        machine.assert_as_before();
    });
}

#[test]
fn full_disk_error_names_the_path() {
    alone(|machine| {
        let data = machine.path("data");
        let large = machine.path("large");
        fs::create_dir(&data).unwrap();
        sh(&format!("mount -t tmpfs -o size=64M data {}", data.display()));
        let fill = || sh(&format!("cat /dev/zero > {}/filler || true", data.display()));

        let args = "kube-apiserver @data @kubeconfig --bind-address 127.0.0.1";
        let mut server = machine.start(args);
        server.line("Ready", |line| line.starts_with("Ready"));

        fill();
        fs::write(&large, "x".repeat(1_000_000)).unwrap();
        let create = |number: u32| {
            let from = large.display();
            machine.try_kubectl(&format!("create configmap large-{number} --from-file={from}"))
        };
        // The preallocated log takes a few more writes.
        let refused = (0..30).map(create).find(|outcome| !outcome.status.success());
        let refused = refused.expect("the disk is full").failure();
        let full = |path: &str| format!("{}/{path}: No space left on device", data.display());
        assert!(refused.contains(&full("store")), "{refused}");

        server.end(Signal::TERM);
        // The pid file keeps its block.
        fs::remove_file(data.join("pid")).unwrap();
        fill();
        let refused = machine.knarr(args).failure();
        assert!(refused.contains(&full("pid")), "{refused}");

        // An unwritable log file does not stop knarr.
        let other = "--data-dir=@other @root";
        up_detached(machine, &format!("{other} --log-file=@data/log")).success();
        machine.record_cgroups();
        machine.knarr(&format!("reset {other} --yes")).success();

        fs::remove_file(data.join("filler")).unwrap();
        let again = machine.start(args);
        again.line("Ready", |line| line.starts_with("Ready"));
        create(30).success();
    });
}

#[test]
fn named_clusters_run_side_by_side() {
    alone(|machine| {
        isolate_system_files(machine);
        for name in ["one", "two"] {
            up_detached(machine, &format!("--name {name} --node-name {name}")).success();
        }

        for name in ["one", "two"] {
            let args = format!("--context knarr-{name} get nodes -o name");
            assert_eq!(kubectl_as_ada(machine, &args).success(), format!("node/{name}\n"));
            let mut import = machine.command(&format!("images import - --name {name}"));
            let archive = fs::File::open(machine.archive("busybox")).unwrap();
            Outcome::of(import.stdin(archive)).success();
            let args = format!(
                "--context knarr-{name} run pod --image busybox:1 --image-pull-policy Never -- \
                 sleep 1000"
            );
            kubectl_as_ada(machine, &args).success();
        }

        for name in ["one", "two"] {
            let args = format!("--context knarr-{name} wait pod/pod --for condition=Ready");
            kubectl_as_ada(machine, &format!("{args} --timeout 60s")).success();
            let args = format!("--context knarr-{name} exec pod -- nslookup {API}");
            let answer = kubectl_as_ada(machine, &args);
            assert!(answer.status.success() && answer.out.contains(API), "{answer}");
        }

        let status = machine.knarr("status").success();
        assert!(status.contains("knarr-one") && status.contains("knarr-two"), "{status}");
        machine.record_cgroups();
        machine.knarr("reset --name one --yes").success();
        let nodes = kubectl_as_ada(machine, "--context knarr-two get nodes").success();
        assert!(nodes.contains("Ready"), "{nodes}");

        machine.knarr("reset --name two --yes").success();
        assert_eq!(fs::read_dir("/var/lib").unwrap().count(), 0);
        leave();
        machine.assert_as_before();
    });
}

#[test]
fn image_imported_from_stdin_reaches_every_node() {
    alone(|machine| {
        let up = machine.start("up @data @root @kubeconfig --node-name n --nodes 2");
        let ready = up.line("Ready", |line| line.starts_with("Ready"));
        assert!(ready.contains("n, n-2"), "{ready}");

        let mut import = machine.command("images import - @root");
        let archive = fs::File::open(machine.archive("busybox")).unwrap();
        let output = Outcome::of(import.stdin(archive)).success();
        assert!(output.contains("on 2 nodes"), "{output}");

        for node in ["n", "n-2"] {
            let names = "jsonpath={.status.images[0].names[1]}=docker.io/library/busybox:1";
            machine.wait(&format!("node/{node}"), names);
        }
        assert!(!Path::new(&machine.path("root/var/lib/knarr/.import")).exists());
    });
}

#[test]
fn load_balancer_port_node_port_and_published_port_answer_on_loopback() {
    alone(|machine| {
        let place = "@data @root @kubeconfig --node-name n --publish 8080:80";
        let refusal =
            up_detached(machine, &format!("{place} --publish 127.0.0.1:443:443")).failure();
        assert!(refusal.contains("the gateway serves it on all addresses"), "{refusal}");

        let start = up_detached(machine, &format!("{place} --publish 443:443"));
        assert!(start.out.contains("published ports: localhost:8080 -> 80\n"), "{start}");
        start.success();

        machine.import("nginx");
        machine.kubectl("run web --image nginx:1 --image-pull-policy Never --port 80");
        machine.kubectl("expose pod web --type LoadBalancer --port 80");
        machine.wait("pod/web", "condition=Ready");

        let port = machine.value("service/web", ".spec.ports[0].nodePort");
        for port in ["80", "8080", &port] {
            // Retry until the proxy has programmed the Service.
            let ask = "curl -fsS --retry 20 --retry-all-errors";
            let mut curl = Command::new("sh");
            let page = Outcome::of(curl.args(["-c", &format!("{ask} http://127.0.0.1:{port}/")]));
            assert_eq!(page.success(), "nginx on web\n", "{port}");
        }

        machine.knarr("down @data @root").success();
        let moved = up_detached(machine, "@data @root --service-cidr 10.50.0.0/16").failure();
        assert!(moved.contains("10.43.0.0/16") && moved.contains("knarr reset"), "{moved}");
        machine.knarr("reset @data @root --yes").success();
        machine.assert_as_before();
    });
}

#[test]
fn network_check_passes_on_a_host_with_ipv6() {
    alone(|machine| {
        sh("ip address add 2001:db8:7::10/64 dev uplink nodad
            ip -6 route add default via 2001:db8:7::1");
        let _up = machine.up();
        // As a script for the first release calls it.
        machine.import("busybox");
        let outcome = machine.check_network("@kubeconfig --image busybox:1");
        assert!(outcome.err.contains("busybox:1 is not knarr"), "{outcome}");
        outcome.success();
    });
}

#[test]
fn flags_are_read_from_config_files_and_env_vars() {
    alone(|machine| {
        let write = |name: &str, text: &str| fs::write(machine.path(name), text).unwrap();
        fs::create_dir(machine.path("config.yaml.d")).unwrap();
        write("config.yaml", "node-labels: [disk=ssd]\nsecure-port: 7000\n");
        write("config.yaml.d/10-rack.yaml", "node-labels+: rack=7\nsecure-port: 7001\n");

        let config = format!("--config={}", machine.path("config.yaml").display());
        let args = format!("up @data @root @kubeconfig {config} --node-name n");
        let mut command = machine.command(&args);
        command.env("KNARR_REGISTER_WITH_TAINTS", "gpu=yes:PreferNoSchedule");
        let up = Running::start("up", &mut command);
        up.line("Ready", |line| line.starts_with("Ready") && line.contains(":7001"));

        assert_eq!(machine.value("node/n", ".metadata.labels.disk"), "ssd");
        assert_eq!(machine.value("node/n", ".metadata.labels.rack"), "7");
        assert_eq!(machine.value("node/n", ".spec.taints[0].key"), "gpu");

        write("config.yaml.d/20.yaml", "secure-port: no\n");
        let wrong = machine.knarr(&args).failure();
        assert!(wrong.contains("20.yaml") && wrong.contains("--secure-port"), "{wrong}");
        write("config.yaml.d/20.yaml", "no-such-flag: 1\n");
        let wrong = machine.knarr(&args).failure();
        assert!(wrong.contains("20.yaml") && wrong.contains("no-such-flag"), "{wrong}");
    });
}

/// Release 0.1 read `node-name: 01` as `1.0`.
#[test]
fn node_keeps_its_previously_parsed_name_and_reads_yaml_1_1() {
    alone(|machine| {
        let write = |name: &str, text: &str| fs::write(machine.path(name), text).unwrap();
        let up = |config: &str| {
            write("config.yaml", config);
            let files = "--config @config.yaml --pod-manifest-path @manifests";
            let up = machine.start(&format!("up @data @root @kubeconfig {files}"));
            up.line("Ready", |line| line.starts_with("Ready"));
            up
        };

        fs::create_dir(machine.path("manifests")).unwrap();
        up("node-name: '1.0'").end(Signal::TERM);
        write(
            "manifests/pod.yaml",
            "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec:\n  \
             containers: [{name: a, image: a, imagePullPolicy: Never}]\n  \
             volumes: [{name: a, downwardAPI: {defaultMode: 0400}}]\n---\n",
        );

        let running = up("node-name: 01\n---\n");
        running.until_output("keeping the node name 1.0", 1);
        assert_eq!(machine.values("nodes", ".items[*].metadata.name"), ["1.0"]);
        machine.kubectl("wait --for=create pod/a-1.0 --timeout=60s");
        assert_eq!(machine.value("pod/a-1.0", ".spec.volumes[0].downwardAPI.defaultMode"), "256");
    });
}

/// Replaces a certificate with one that expires soon.
fn age(certificate: &Path) {
    sh(&format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout /dev/null -subj /CN=old -days 9 \
         -out {0}.new 2>/dev/null; mv {0}.new {0}",
        certificate.display()
    ));
}

#[test]
fn expiring_certificates_are_renewed_at_runtime() {
    alone(|machine| {
        let up = machine.start(&format!("{UP} --certificate-check-interval 1s"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        machine.kubectl("run pod --image busybox:1 --image-pull-policy Never -- sleep 1000");
        machine.wait("pod/pod", "condition=Ready");
        let id = machine.value("pod/pod", ".status.containerStatuses[0].containerID");

        let served = "openssl s_client -connect 127.0.0.1:6443 </dev/null 2>/dev/null | \
                      openssl x509 -noout -serial";
        let serial = || Outcome::of(Command::new("sh").args(["-c", served])).success();
        let before = serial();
        let node = machine.path("root/var/lib/knarr/node/serving.crt");
        for old in [&machine.path("data/pki/apiserver.crt"), &node] {
            age(old);
        }

        let check = machine.knarr("certificate check @data @root");
        assert!(check.status.success() || check.err.contains("within 30 days"), "{check}");
        up.until_output("renewed the control plane's certificates", 1);
        up.until_output("renewed the node's certificates", 1);
        assert_ne!(serial(), before);

        machine.knarr("certificate check @data @root").success();
        assert_eq!(machine.kubectl("exec pod -- echo here"), "here\n");
        let after = machine.value("pod/pod", ".status.containerStatuses[0].containerID");
        assert_eq!(after, id, "the container runs on");
    });
}

#[test]
fn node_certificate_renewal_waits_for_the_api_server() {
    alone(|machine| {
        let serve = || {
            let server = machine.start("server @data @kubeconfig --bind-address 127.0.0.1");
            server.line("Ready", |line| line.starts_with("Ready"));
            server
        };

        let mut server = serve();
        let token = fs::read_to_string(machine.path("data/token")).unwrap();
        let node = machine.start(&format!(
            "-v 1 agent --server https://127.0.0.1:6443 --token {} --node-name n @root \
             --certificate-check-interval 1s",
            token.trim()
        ));
        node.line("the node's first", |line| line.contains("node registered"));

        server.end(Signal::KILL);
        age(&machine.path("root/var/lib/knarr/node/serving.crt"));
        node.line("that it waits", |line| line.contains("failed to reach the API server"));

        let _server = serve();
        node.line("the node's next", |line| line.contains("renewed the node's certificates"));
        machine.kubectl("get --raw /api/v1/nodes/n/proxy/healthz");
    });
}

#[test]
fn restart_keeps_the_namespace_and_the_flags_and_warns_of_unapplied_labels() {
    alone(|machine| {
        let up = |flags: &str| machine.knarr(&format!("{UP} --detach {flags}"));
        let first = up("--max-pods 50 --node-labels disk=ssd");
        assert!(!first.err.contains("--node-labels"), "{first}");
        first.success();
        machine.kubectl("config set-context --current --namespace shop");
        let cluster = machine.kubectl("config view --minify -o jsonpath={.clusters[0].name}");
        machine.kubectl(&format!("config set-cluster {cluster} --tls-server-name kubernetes"));
        machine.knarr("down @data @root").success();

        let second = up("--node-labels disk=ssd,rack=7");
        let settings = machine.kubectl("config view --minify");
        assert!(settings.contains("tls-server-name: kubernetes"), "{settings}");
        assert!(settings.contains("namespace: shop"), "{settings}");

        assert!(second.err.contains("remembered flags --max-pods=50"), "{second}");
        assert!(second.err.contains("already registered") && second.err.contains(" rack=7`"));
        second.success();
        assert_eq!(machine.value("node/node-1", ".status.capacity.pods"), "50");
        let log = fs::metadata(machine.path("root/var/log/knarr.log")).unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&log) & 0o777, 0o600);
        machine.knarr("down @data @root").success();
    });
}
