//! One test for each program.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, cached, eventually};
use serde_json::Value;

/// Starts a cluster, imports an image of `scripts/fetch-programs`, and applies a manifest. In the
/// manifest, `$PROGRAMS` is that script's directory and `$MACHINE` the test's.
fn install(machine: &Machine, image: &str, manifest: &str) -> Running {
    let programs = cached("").parent().unwrap().join("programs");
    assert!(programs.join("stamp").exists(), "run scripts/fetch-programs first");

    // Pods must reach the API server.
    let up = machine.start(&UP.replace("--bind-address 127.0.0.1", ""));
    up.line("Ready", |line| line.starts_with("Ready"));
    machine.import("busybox");
    // On a busy machine, importing 500 MB can exceed the time limit of `Machine::knarr`.
    let archive = programs.join(format!("{image}.tar"));
    Outcome::of(machine.command("images import @root").arg(archive)).success();

    let manifest = read(manifest)
        .replace("$PROGRAMS", programs.to_str().unwrap())
        .replace("$MACHINE", machine.path("").to_str().unwrap());
    machine.apply(&manifest);
    up
}

fn read(manifest: &str) -> String {
    fs::read_to_string(format!("{}/tests/programs/{manifest}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn exec(machine: &Machine, pod: &str, script: &str) -> Outcome {
    Outcome::of(machine.kubectl_command(&format!("exec {pod} -- sh -ec")).arg(script))
}

/// Requests a path of a Service from the node, and returns the body, which is empty on failure.
fn curl(machine: &Machine, service: &str, path: &str, arguments: &[&str]) -> String {
    let address = machine.value(&format!("service/{service}"), ".spec.clusterIP");
    let mut command = Command::new("curl");
    command.args(["--silent", "--fail", "--noproxy", "*"]).args(arguments);
    Outcome::of(command.arg(format!("http://{address}{path}"))).out
}

/// Waits until the output of `observe` is `expected`. Otherwise it shows the logs of all Pods.
#[track_caller]
fn until(machine: &Machine, expected: &str, mut observe: impl FnMut() -> String) {
    struct LogsOnPanic<'a>(&'a Machine, String);
    impl Drop for LogsOnPanic<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                let logs = self.0.try_kubectl("logs -l !none --all-containers --prefix --tail 40");
                let pods = self.0.try_kubectl("get pods,events").out;
                eprintln!("{pods}\n{logs}\nlast seen: {}", self.1);
            }
        }
    }

    let mut last = LogsOnPanic(machine, String::new());
    eventually(2 * PATIENCE, &format!("the output is {expected:?}"), || {
        last.1 = observe();
        last.1.trim() == expected
    });
}

#[track_caller]
fn until_value(machine: &Machine, object: &str, path: &str, expected: &str) {
    let get = format!("get {object} -o jsonpath={{{path}}}");
    until(machine, expected, || machine.try_kubectl(&get).out);
}

#[test]
fn argo_cd_syncs_heals_and_prunes() {
    alone(|machine| {
        let _up = install(machine, "tools", "argo_cd.yaml");
        machine.wait("crd --all", "condition=Established");
        machine.wait("pod --all", "condition=Ready");
        machine.apply(&read("argo_cd_application.yaml"));
        until_value(machine, "deployment/app", ".status.availableReplicas", "1");
        until_value(machine, "application/app", ".status.health.status", "Healthy");

        machine.kubectl(r#"patch configmap app -p {"data":{"from":"kubectl"}}"#);
        until_value(machine, "configmap/app", ".data.from", "git");

        exec(machine, "git", "cd /data/app; git rm settings.yaml; git commit -m Prune").success();
        machine.kubectl("annotate application/app argocd.argoproj.io/refresh=hard");
        until(machine, "", || machine.kubectl("get configmap app --ignore-not-found"));
    });
}

#[test]
fn traefik_routes_an_ingress_and_follows_its_endpoints() {
    alone(|machine| {
        let _up = install(machine, "tools", "traefik.yaml");
        let page = || curl(machine, "traefik", "/hostname", &["--header", "Host: app.test"]);
        until(machine, "one", page);
        machine.kubectl("set selector service/app name=two");
        until(machine, "two", page);
        until_value(machine, "ingress/app", ".status.loadBalancer.ingress[0].ip", "192.0.2.1");
    });
}

#[test]
fn prometheus_discovers_and_scrapes_the_api_server_the_kubelet_and_pods() {
    alone(|machine| {
        let _up = install(machine, "tools", "prometheus.yaml");
        let query = |query: &str| {
            let query = ["--data-urlencode", &format!("query={query}")];
            let response = curl(machine, "prometheus", "/api/v1/query", &query);
            let response: Value = serde_json::from_str(&response).unwrap_or_default();
            response["data"]["result"][0]["value"][1].as_str().unwrap_or_default().to_owned()
        };
        until(machine, "4", || query("count(sum by (job) (up) > 0)"));
        let usage = r#"sum(container_memory_working_set_bytes{container="prometheus",image!=""})"#;
        until(machine, "1", || query(&format!("{usage} > bool 1e7")));
    });
}

#[test]
fn patroni_fails_over_without_losing_a_row() {
    alone(|machine| {
        let _up = install(machine, "patroni", "patroni.yaml");
        let sql = |sql: &str| exec(machine, "client", &format!("psql -At -h db -c \"{sql}\"")).out;
        until(machine, "sync", || sql("select sync_state from pg_stat_replication"));
        sql("create table t as select 42 as n");

        let leader = || machine.value("endpoints/db", ".metadata.annotations.leader");
        until_value(machine, "endpoints/db-sync", ".metadata.annotations.sync_standby", "db-1");
        assert_eq!(leader(), "db-0");

        // The Pod's emptyDir is deleted with it.
        machine.kubectl("delete pod db-0");
        until(machine, "db-1", leader);
        until(machine, "42", || sql("select n from t"));
    });
}

#[test]
fn buildah_builds_an_image_without_privileges() {
    alone(|machine| {
        let _up = install(machine, "containers", "buildah.yaml");
        until_value(machine, "pod/buildah", ".status.phase", "Succeeded");
        assert!(machine.kubectl("logs buildah").ends_with("built by 0\n"));
    });
}

/// Builds an image on the host, in a chroot of the archive `$0`, and pushes and pulls it.
const BUILDAH: &str = "\
    mkdir tools; mount --bind tools tools; tar -xOf $0 layer.tar | tar -xC tools
    mount -t proc proc tools/proc; mount --rbind /dev tools/dev
    STORAGE_DRIVER=vfs chroot tools sh -ec '
        new=$(buildah from scratch); buildah copy $new /usr/bin/busybox /; buildah commit $new built
        for format in oci v2s2; do
            buildah push --tls-verify=false --format $format built localhost:5001/built:$format
            buildah pull -q --tls-verify=false localhost:5001/built:$format
        done'";

#[test]
fn buildah_pushes_to_and_pulls_from_the_built_in_registry() {
    alone(|machine| {
        let up = machine.start(&format!("{UP} --registry"));
        up.line("Ready", |line| line.starts_with("Ready"));

        let mut build = Command::new("unshare");
        build.args(["--mount", "sh", "-ec", BUILDAH]).current_dir(machine.path(""));
        let tools = cached("").parent().unwrap().join("programs/containers.tar");
        Outcome::of(build.arg(tools)).success();

        for format in ["oci", "v2s2"] {
            let image = format!("--image localhost:5001/built:{format}");
            machine.kubectl(&format!("run {format} {image} --command -- /busybox sleep 1000"));
            machine.wait(&format!("pod/{format}"), "condition=Ready");
        }
    });
}

#[test]
fn spark_runs_a_job_that_is_submitted_with_the_admin_kubeconfig() {
    alone(|machine| {
        let _up = install(machine, "java", "spark.yaml");
        until_value(machine, "pod/submit", ".status.phase", "Succeeded");
        until_value(machine, "pod/driver", ".status.phase", "Succeeded");
        assert!(machine.kubectl("logs driver").contains("Pi is roughly 3.1"));
    });
}

/// Creates the Secret `vpn` with a self-signed certificate and its fingerprint.
fn create_vpn_secret(machine: &Machine) {
    let script = "mkdir vpn && cd vpn
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=vpn -keyout key -out cert
        openssl x509 -in cert -noout -fingerprint -sha256 | cut -d = -f 2 >fingerprint";
    Outcome::of(Command::new("sh").args(["-ec", script]).current_dir(machine.path(""))).success();
    let dir = machine.path("vpn");
    machine.kubectl(&format!("create secret generic vpn --from-file {}", dir.display()));
}

#[test]
fn openvpn_connects_two_unprivileged_pods() {
    alone(|machine| {
        let _up = install(machine, "tools", "openvpn.yaml");
        create_vpn_secret(machine);
        machine.wait("pod/server", "condition=Ready");
        machine.wait("pod/client", "condition=Ready");

        let fetch = |address: &str| {
            machine.try_kubectl(&format!("exec client -- timeout 5 busybox wget -qO- {address}"))
        };
        let is_served = || fetch("http://10.8.0.1").out == "through the tunnel\n";
        eventually(PATIENCE, "the page is served through the tunnel", is_served);
        let direct = fetch(&format!("http://{}", machine.value("pod/server", ".status.podIP")));
        assert!(direct.err.contains("Connection refused"), "{direct}");
    });
}

#[test]
fn docker_in_docker_uses_overlay2_and_passes_its_exec_probe() {
    alone(|machine| {
        let up = install(machine, "containers", "docker.yaml");
        machine.wait("pod/dind", "condition=Ready");
        let job = "docker info --format '{{.Driver}}'
            tar -C /usr -c bin/busybox | docker import - busybox >/dev/null
            docker run --detach --name web --memory 64m busybox \\
                busybox httpd -f -h /etc >/dev/null
            docker run --rm --link web busybox busybox sh -c \\
                'until busybox wget -qO- web/hostname; do busybox sleep 1; done' >/tmp/page
            docker exec web busybox hostname | cmp - /tmp/page && echo served\n";
        let output = machine.kubectl_with("exec -i dind -- timeout 60 sh -e", job);
        assert_eq!(output, "overlay2\nserved\n");

        // The inner container still runs, in cgroups below the Pod's.
        machine.kubectl("delete pod dind --wait");
        drop(up);
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}
