//! Starting, crashing, stopping and removing a cluster, and startup errors.

use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually, eventually_some};
use rustix::process::Signal;

use crate::manifests::{READY_3, nginx};

fn with_web(machine: &Machine) -> Running {
    let up = machine.up();
    machine.import("nginx");
    machine.apply(&nginx(3));
    machine.wait("deployment/web", READY_3);
    up
}

/// The state that a restart must preserve: Pod UIDs, IPs, container IDs and restart counts.
fn identities(machine: &Machine) -> Vec<String> {
    let template = "{.metadata.uid}/{.status.podIP}/{.status.containerStatuses[0].containerID}\
               /{.status.containerStatuses[0].restartCount}/{.status.phase}";
    let pods =
        machine.kubectl(&format!("get pods -o jsonpath={{range.items[*]}}{template},{{end}}"));
    let mut identities: Vec<_> = pods.trim_end_matches(',').split(',').map(str::to_owned).collect();
    identities.sort();
    identities
}

#[track_caller]
fn assert_one_sentence(refusal: Outcome, words: &[&str]) {
    let text = refusal.failure();
    let lines: Vec<_> = text.lines().filter(|line| !line.contains(" INFO ")).collect();
    assert_eq!(lines.len(), 1, "one sentence, not: {text}");
    assert!(lines[0].starts_with("knarr: "), "{text}");
    for word in words {
        assert!(lines[0].contains(word), "no {word:?} in {text}");
    }
}

#[test]
fn up_prints_the_kubeconfig_and_next_steps() {
    alone(|machine| {
        let up = machine.start(UP);
        up.line("Ready", |line| line.starts_with("Ready"));
        let kubeconfig = machine.kubeconfig().display().to_string();
        up.line("the kubeconfig", |line| line.contains(&kubeconfig));
        up.line("what is next", |line| line.contains("kubectl create deployment"));
        machine.wait("node/node-1", "condition=Ready");
    });
}

#[test]
fn sigkill_loses_neither_pods_nor_acknowledged_writes() {
    alone(|machine| {
        let mut up = with_web(machine);
        let before = identities(machine);

        let many: String = (0..2000)
            .map(|n| format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: map-{n}}}\n"))
            .collect();
        std::fs::write(machine.path("many.yaml"), many).unwrap();
        let file = machine.path("many.yaml").display().to_string();

        let mut creating = machine.follow(&format!("create -f {file}"));
        creating.line("the hundredth", |line| line == "configmap/map-100 created");
        up.end(Signal::KILL);
        creating.wait();

        let output = creating.output();
        let acknowledged: Vec<_> =
            output.lines().filter_map(|line| line.strip_suffix(" created")).collect();
        assert!(
            acknowledged.len() > 100 && acknowledged.len() < 2000,
            "killed at the wrong time: {}",
            acknowledged.len()
        );
        let processes = machine.running_containers();
        assert_eq!(processes, 3, "containers died with knarr");

        let mut up = machine.up();
        let stored = machine.kubectl("get configmaps -o name");
        let lost: Vec<_> =
            acknowledged.iter().filter(|name| !stored.lines().any(|k| k == **name)).collect();
        assert!(lost.is_empty(), "acknowledged, and gone: {lost:?}");

        // A completed scale-up shows that the kubelet has synced its Pods.
        machine.kubectl("scale deployment/web --replicas=4");
        machine.wait("deployment/web", "jsonpath={.status.readyReplicas}=4");
        let after = identities(machine);
        let missing: Vec<_> = before.iter().filter(|identity| !after.contains(identity)).collect();
        assert!(missing.is_empty(), "{missing:?} not among {after:?}");

        assert!(up.end(Signal::TERM).success(), "a stop is no error");
        assert_eq!(machine.running_containers(), 4, "containers died with a stop");
    });
}

#[test]
fn container_that_died_while_the_node_was_down_is_restarted() {
    alone(|machine| {
        let mut up = with_web(machine);
        let path = ".items[0].status.containerStatuses[0].containerID";
        let container = machine.value("pods", path);
        let pod = machine.value("pods", ".items[0].metadata.name");
        up.end(Signal::INT);
        machine.signal_container(&container, Signal::KILL);
        let _up = machine.up();
        let restarts = "jsonpath={.status.containerStatuses[0].restartCount}=1";
        machine.wait(&format!("pod/{pod}"), restarts);
        machine.wait(&format!("pod/{pod}"), "condition=Ready");
    });
}

#[test]
fn down_keeps_containers_unless_drain_is_given() {
    alone(|machine| {
        let mut up = with_web(machine);
        machine.knarr("status @data @root").success();

        machine.knarr("down @data @root").success();
        assert!(up.wait().success(), "a stop is no error");
        assert_eq!(machine.running_containers(), 3);
        machine.knarr("status @data @root").failure();

        machine.knarr("down --drain @data @root").success();
        assert_eq!(machine.running_containers(), 0);

        let _up = machine.up();
        machine.wait("deployment/web", READY_3);
        machine.knarr("reset --yes @data @root").success();
    });
}

#[test]
fn down_does_not_stop_the_containers_of_another_cluster() {
    alone(|machine| {
        let up = machine.start(&UP.replace("@data", "--data-dir @root/var/lib/knarr"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("nginx");
        machine.apply(&nginx(3));
        machine.wait("deployment/web", READY_3);

        let refused = machine.knarr("down --stop-containers @data @root").failure();
        assert!(refused.contains("holds another cluster"), "{refused}");
        assert_eq!(machine.running_containers(), 3);
    });
}

#[test]
fn reset_restores_the_host_to_its_previous_state() {
    alone(|machine| {
        let mut up = with_web(machine);
        machine.knarr("reset --yes @data @root").success();
        up.wait();
        machine.assert_as_before();
    });
}

#[test]
fn reset_cleans_up_after_a_kill_during_pod_startup() {
    alone(|machine| {
        let mut up = machine.up();
        machine.import("nginx");
        let pods = machine.follow("get pods -w");
        machine.apply(&nginx(20));
        pods.line("the first to run", |line| line.contains("Running"));
        up.end(Signal::KILL);
        machine.record_cgroups();
        assert!(machine.shims() > 0, "nothing had started: a poor test");
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}

#[test]
fn reset_requires_confirmation() {
    alone(|machine| {
        let _up = machine.up();
        assert_one_sentence(machine.knarr("reset @data @root"), &["--yes"]);
        machine.wait("node/node-1", "condition=Ready");
    });
}

#[test]
fn agent_refuses_to_run_without_root() {
    alone(|machine| {
        let agent = "agent @root --server https://127.0.0.1:6443 --token x";
        assert_one_sentence(Outcome::of(&mut machine.command_as_nobody(agent)), &["root"]);
        machine.assert_as_before();
    });
}

#[test]
fn api_port_in_use_is_reported_with_its_flag() {
    alone(|machine| {
        let _holder = TcpListener::bind("127.0.0.1:6443").unwrap();
        assert_one_sentence(machine.knarr(UP), &["6443", "--secure-port"]);
        machine.assert_as_before();
    });
}

#[test]
fn kubelet_port_in_use_is_reported_with_its_flag() {
    alone(|machine| {
        let _holder = TcpListener::bind("0.0.0.0:10250").unwrap();
        assert_one_sentence(machine.knarr(UP), &["10250", "--kubelet-port"]);
        assert_eq!(machine.running_containers(), 0);
    });
}

#[test]
fn every_tcp_port_queues_as_many_connections_as_the_kernel_allows() {
    alone(|machine| {
        let _up = machine.up();
        let limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();

        let listeners = Outcome::of(Command::new("ss").arg("-Hltn")).success();
        assert!(listeners.contains(":6443 "), "{listeners}");
        for listener in listeners.lines() {
            assert_eq!(listener.split_whitespace().nth(2), Some(limit.trim()), "{listener}");
        }
    });
}

#[test]
fn interrupt_ends_a_command_that_waits_for_a_silent_server() {
    alone(|machine| {
        machine.server().end(Signal::TERM);
        let kubeconfig = format!("--kubeconfig {}", machine.kubeconfig().display());

        for command in [
            format!("sites {kubeconfig}"),
            format!("trace pod/a service/b:80 {kubeconfig}"),
            "manifests @data".to_owned(),
        ] {
            let server = TcpListener::bind("0.0.0.0:6443").unwrap();
            server.set_nonblocking(true).unwrap();
            let mut running = machine.start(&command);
            let _connection = eventually_some(PATIENCE, &command, || server.accept().ok());

            assert_eq!(running.end(Signal::INT).signal(), Some(Signal::INT.as_raw()), "{command}");
        }
    });
}

#[test]
fn data_plane_is_silent_if_knarr_ends_before_configuring_it() {
    alone(|machine| {
        let closed_socket = || OwnedFd::from(UnixStream::pair().unwrap().0);
        for role in ["node", "gateway", "proxy"] {
            let mut command = Command::new(knarr_e2e::binary());
            command.args(["data-plane", role, "0,text,stderr,"]);
            command.args((role != "proxy").then(|| machine.path("")));

            let output = command.stdin(closed_socket()).stdout(closed_socket()).output().unwrap();
            assert!(output.status.success() && output.stderr.is_empty(), "{role}: {output:?}");
        }
    });
}

#[test]
fn second_instance_is_refused_and_the_first_keeps_running() {
    alone(|machine| {
        let _up = machine.up();
        let second = machine.knarr(&format!("{UP} --secure-port 7443 --kubelet-port 11250"));
        assert_one_sentence(second, &["already running", "--name"]);
        machine.kubectl("create configmap still-there");
    });
}

#[test]
fn up_refuses_a_host_without_cgroups() {
    alone(|machine| {
        let status = Command::new("umount").args(["-R", "/sys/fs/cgroup"]).status().unwrap();
        assert!(status.success());
        let before = knarr_e2e::Snapshot::take();
        assert_one_sentence(machine.knarr(UP), &["control groups"]);
        let left = before.changes(&knarr_e2e::Snapshot::take());
        assert!(left.is_empty(), "{left:?}");
    });
}

#[test]
fn images_are_imported_listed_and_removed() {
    alone(|machine| {
        machine.import("nginx");
        machine.import("busybox");
        let list = machine.knarr("images ls @root").success();
        assert!(list.contains("docker.io/library/nginx") && list.contains("busybox"), "{list}");

        machine.knarr("images rm nginx:1 @root").success();
        let list = machine.knarr("images ls @root").success();
        assert!(!list.contains("nginx"), "{list}");
        let text = machine.knarr("images rm nginx:1 @root").failure();
        assert!(text.contains("nginx:1"), "{text}");

        let mut find = Command::new("find");
        let marks = find.arg(machine.path("root")).args(["-path", "*/imported-images/*"]);
        assert_eq!(Outcome::of(marks).success().lines().count(), 1);
    });
}

/// kubectl validates a `List` client-side with OpenAPI v2, because the server has no such kind.
#[test]
fn kubectl_validates_and_creates_a_list_of_objects() {
    alone(|machine| {
        let server = machine.start("kube-apiserver @data @kubeconfig --bind-address 127.0.0.1");
        server.line("Ready", |line| line.starts_with("Ready"));

        let list = include_str!("manifests/list.yaml");
        let created = machine.kubectl_with("create -f -", list);
        assert_eq!(created, "configmap/c created\ndeployment.apps/d created\n");
        let applied = machine.kubectl_with("apply -f -", list);
        assert!(applied.contains("deployment.apps/d "), "{applied}");

        std::fs::write(machine.path("bad.yaml"), list.replace("data:", "date:")).unwrap();
        let bad = machine.path("bad.yaml").display().to_string();
        let refused = machine.try_kubectl(&format!("create -f {bad}")).failure();
        assert!(refused.contains("unknown field \"date\""), "{refused}");

        let paths = machine.kubectl("get --raw /openapi/v2");
        assert!(paths.starts_with("{"), "{}", &paths[..20]);
    });
}

#[test]
fn openapi_documents_are_revalidated_by_etag() {
    alone(|machine| {
        let _server = machine.server();
        let get = |path: &str, etag: &str| {
            let mut curl = Command::new("curl");
            curl.current_dir(machine.path("data/pki"));
            curl.args("-sSk --noproxy * --cert admin.crt --key admin.key -o /dev/null".split(' '));
            curl.args(["-w", "%{http_code} %header{etag}"]);
            curl.arg("-H").arg(format!("If-None-Match: {etag}"));
            Outcome::of(curl.arg(format!("https://127.0.0.1:6443/openapi/{path}"))).success()
        };

        let mut etag = r#""stale""#.to_owned();
        for path in ["v2", "v3", "v3/apis/batch/v1"] {
            // The previous document's ETag does not match.
            let response = get(path, &etag);
            assert!(response.starts_with("200 \""), "{path}: {response}");

            etag = response.replace("200 ", "");

            // A new server installs its own CRDs, which changes the documents.
            eventually(PATIENCE, "the document stays the same", || {
                let response = get(path, &etag);
                let (status, current) = response.split_once(' ').unwrap();
                let is_same = std::mem::replace(&mut etag, current.into()) == current;
                assert_eq!(status, if is_same { "304" } else { "200" }, "{path}");
                is_same
            });
        }
    });
}

#[test]
fn sigkill_during_network_setup_leaves_no_pod_without_a_network_and_no_address_in_use() {
    alone(|machine| {
        let mut up = machine.up();
        machine.import("nginx");

        // The sandbox runs when its address is allocated.
        let addresses = machine.path("root/var/lib/knarr/addresses");
        let mut strace = Command::new("strace");
        strace.args(["-f", "-e", "inject=openat:signal=KILL", &format!("-p{}", up.pid()), "-P"]);
        let strace = Running::start("strace", strace.arg(addresses.join("10.42.0.2")));
        strace.until_output("attached", 1);
        machine.try_kubectl("run web --image nginx:1 --image-pull-policy Never --restart Never");
        up.wait();

        // As after a power cut that has lost a sandbox's record.
        std::fs::write(addresses.join("10.42.0.99"), "lost").unwrap();
        let _up = machine.up();

        machine.wait("pod/web", "condition=Ready");
        let address = machine.value("pod/web", ".status.podIP");
        assert_ne!(address, "");
        eventually(PATIENCE, "the Pod answers", || TcpStream::connect((&*address, 80)).is_ok());
        assert_eq!(std::fs::read_dir(addresses).unwrap().count(), 1);
    });
}

#[test]
fn ctrl_c_ends_a_command_at_its_prompt() {
    const TYPE_CTRL_C: &str = "import os, pty, sys
pid, terminal = pty.fork()
if pid == 0: os.execv(sys.argv[1], sys.argv[1:])
seen = b''
while b'[y/N]' not in seen: seen += os.read(terminal, 1000)
os.write(terminal, b'\\x03y\\n')
print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))";

    alone(|machine| {
        let _server = machine.server();
        let reset = machine.command("reset @data @root");
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-c", TYPE_CTRL_C]).arg(reset.get_program()).args(reset.get_args());

        assert_eq!(Outcome::of(&mut python).success(), "-2\n");
        machine.kubectl("get namespace default");
    });
}

#[test]
fn failed_command_does_not_show_the_secret_that_it_expands() {
    alone(|machine| {
        let up = machine.up();
        machine.import("busybox");
        machine.kubectl("create secret generic s --from-literal WORD=hunter2");
        machine.apply(
            "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {restartPolicy: Never,
              containers: [{name: c, image: 'busybox:1', imagePullPolicy: Never,
                command: ['$(WORD)'], envFrom: [{secretRef: {name: s}}]}]}}",
        );
        machine.wait("pod/p", "jsonpath={.status.phase}=Failed");
        eventually(PATIENCE, "the Event", || machine.kubectl("events").contains("exec: "));

        for text in [up.output(), machine.kubectl("get pods,events -o yaml")] {
            assert!(!text.contains("hunter2"), "{text}");
        }
    });
}
