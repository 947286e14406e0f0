//! The ways from a developer's machine into a local cluster: the built-in registry, `images load`,
//! and the host's names.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, Running, UP, alone, cases};
use rustix::process::Signal;
use serde_json::{Value, json};

const UPLOADS: &str = "http://127.0.0.1:5001/v2/app/blobs/uploads/";
const HOSTING: &str = "configmap/local-registry-hosting --namespace kube-public";
const SECOND_ROOT: &str = "--root-dir @root/var/lib/knarr/nodes/node-1-2";
/// The user who starts the cluster with sudo.
const OWNER: &str = "65534";

/// Runs a script in the test's directory, with knarr and the archive of busybox as `$0` and `$1`.
fn sh(machine: &Machine, script: &str) -> Outcome {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).arg(machine.binary()).arg(machine.archive("busybox"));
    Outcome::of(command.current_dir(machine.path("")).env("no_proxy", "*"))
}

fn push(machine: &Machine, name: &str) {
    let copy = "skopeo --insecure-policy copy --dest-tls-verify=false oci-archive:$1";
    sh(machine, &format!("{copy} docker://localhost:5001/{name}")).success();
}

/// Starts a Pod with further fields of its spec.
fn run(machine: &Machine, name: &str, image: &str, fields: &str) {
    machine.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{{fields},
        terminationGracePeriodSeconds: 0,
        containers: [{{name: main, image: '{image}', command: [sleep, '1000']}}]}}}}"
    ));
    machine.wait(&format!("pod/{name}"), "condition=Ready");
}

fn tags(machine: &Machine, root: &str) -> Vec<String> {
    let listed = machine.knarr(&format!("images ls -o json {root}")).success();
    let listed: Value = serde_json::from_str(&listed).unwrap();
    let images = listed["images"].as_array().unwrap().iter();
    let tags = images.flat_map(|image| image["repoTags"].as_array().unwrap());
    tags.map(|tag| tag.as_str().unwrap().replace("docker.io/library/", "")).collect()
}

#[test]
fn registry_and_host_names_serve_all_local_nodes() {
    alone(|machine| {
        let start = |flags: &str| {
            let mut command = machine.command(&format!("{UP} --resolv-conf /dev/null {flags}"));
            let up = Running::start("up", command.env("SUDO_UID", OWNER));
            up.line("Ready", |line| line.starts_with("Ready"));
            up
        };
        machine.import("busybox");
        let mut up = start("--nodes 2 --registry");
        cases!(
            machine,
            only_root_and_the_owner_can_push,
            pods_resolve_the_names_of_the_host,
            pushed_image_runs_on_both_nodes,
            pull_tag_and_rm_act_on_both_nodes,
        );
        let hosting = machine.json(&format!("get {HOSTING}"));
        let text = hosting["data"]["localRegistryHosting.v1"].as_str().unwrap();
        assert_eq!(
            serde_saphyr::from_str::<Value>(text).unwrap(),
            json!({"host": "localhost:5001"})
        );
        let reserved =
            machine.values("service/reserved-ports -n kube-system", ".spec.ports[*].port");
        assert!(reserved.contains(&"5001".to_owned()), "{reserved:?}");

        up.end(Signal::TERM);
        let _up = start("--nodes 2 --forget all");
        assert!(machine.try_kubectl(&format!("get {HOSTING}")).failure().contains("NotFound"));
    });
}

fn pushed_image_runs_on_both_nodes(machine: &Machine) {
    push(machine, "team/app:1");
    for node in ["node-1", "node-1-2"] {
        run(machine, node, "localhost:5001/team/app:1", &format!("nodeName: {node}"));
    }

    // The pull record of the same image ID must not restrict the imported name.
    run(machine, "imported", "busybox:1", "nodeName: node-1");

    let inspect = |name| {
        sh(machine, &format!("skopeo inspect --tls-verify=false docker://localhost:5001/{name}"))
    };
    inspect("team/app:1").success();
    // The nodes have this image, but it was not pushed.
    assert!(inspect("library/busybox:1").failure().contains("has no manifest"));
    sh(machine, "skopeo delete --tls-verify=false docker://localhost:5001/team/app:1").success();
    assert_eq!(sh(machine, "find data/registry/repositories -type f").success(), "");
}

fn pull_tag_and_rm_act_on_both_nodes(machine: &Machine) {
    push(machine, "other:1");
    for line in ["pull localhost:5001/other:1", "tag localhost:5001/other:1 short:2"] {
        machine.knarr(&format!("images {line} @root")).success();
    }
    machine.knarr("images rm localhost:5001/other:1 @root").success();
    for root in ["@root", SECOND_ROOT] {
        let tags = tags(machine, root).join(" ");
        assert!(tags.contains("short:2") && !tags.contains("other:1"), "{root}: {tags}");
    }
}

fn only_root_and_the_owner_can_push(machine: &Machine) {
    for (user, flags, status) in [
        ("0", "", "202"),
        (OWNER, "", "202"),
        ("1234", "", "403"),
        // As the supervisor of a rootless cluster connects for its Pods.
        (OWNER, "--interface lo", "403"),
    ] {
        let curl = format!("curl -q -s -o /dev/null -w %{{http_code}} -X POST {flags} {UPLOADS}");
        let line = format!("setpriv --reuid={user} --regid={user} --clear-groups {curl}");
        assert_eq!(sh(machine, &line).success(), status, "{line}");
    }

    run(machine, "local", "busybox:1", "nodeName: node-1, hostNetwork: true");
    machine.kubectl("exec local -- wget -qO- http://127.0.0.1:5001/v2/");
    let post = machine.try_kubectl(&format!("exec local -- wget -qO- --post-data x {UPLOADS}"));
    assert!(post.failure().contains("403"));
}

fn pods_resolve_the_names_of_the_host(machine: &Machine) {
    let address = machine.value("node/node-1", ".status.addresses[0].address");
    run(machine, "far", "busybox:1", "nodeName: node-1-2");
    let fields = "nodeName: node-1, hostNetwork: true, dnsPolicy: ClusterFirstWithHostNet";
    run(machine, "near", "busybox:1", fields);
    for (pod, tool) in [("far", "knarr"), ("far", "docker"), ("far", "k3d"), ("near", "containers")]
    {
        let answer = machine.kubectl(&format!("exec {pod} -- nslookup host.{tool}.internal"));
        assert!(answer.contains(&format!("Address: {address}\n")), "{answer}");
    }
}

/// Installs stand-ins for Docker, which has `docker:latest` and fails to save `broken:1`, and for
/// Podman, which has `localhost/app:dev`.
fn install_engines(machine: &Machine) {
    let docker = r#"case "$*" in
        "image inspect docker:latest" | "image inspect broken:1") ;;
        "save docker:latest") cat docker.tar ;;
        *) echo "No such image" >&2; exit 1 ;;
        esac"#;
    let podman = r#"case "$*" in
        "image inspect app:dev") ;;
        "save --quiet app:dev") cat podman.tar ;;
        *) echo "image not known" >&2; exit 125 ;;
        esac"#;

    fs::create_dir(machine.path("bin")).unwrap();
    for (name, script) in [("bin/docker", docker), ("bin/podman", podman)] {
        fs::write(machine.path(name), format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(machine.path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
}

/// Writes busybox in the formats that the tests load.
const CONVERT: &str = "for to in docker-archive:docker.tar:docker:latest oci:layout:dev \
    docker-archive:podman.tar:localhost/app:dev docker-archive:unnamed.tar; do
    skopeo --insecure-policy copy oci-archive:$1 $to; done";

#[test]
fn images_are_loaded_from_engines_layouts_and_unnamed_archives() {
    alone(|machine| {
        install_engines(machine);
        sh(machine, CONVERT).success();
        let images = |line: &str| {
            sh(machine, &format!("PATH=$PWD/bin:$PATH $0 images {line} --root-dir root"))
        };
        let unnamed = images("load unnamed.tar");
        assert!(unnamed.out.starts_with("<none> sha256:"), "{unnamed}");
        assert!(unnamed.err.contains("--image-name"), "{unnamed}");
        let listed = images("ls").success();
        let id = listed.lines().find_map(|line| line.strip_prefix("<none>")).unwrap();
        images(&format!("tag {} named:1", &id.trim_start()[..12])).success();

        images("load docker app:dev").success();
        images("load layout --image-name layout:1").success();
        let mut tags = tags(machine, "@root");
        tags.sort();
        assert_eq!(tags, ["app:dev", "docker:latest", "layout:1", "localhost/app:dev", "named:1"]);
        assert!(images("load layout").err.contains("so it is dev:latest"));

        for (line, expected) in [
            ("load absent:1", "docker: No such image\n  podman: image not known"),
            ("load absent.tar", "failed to read absent.tar"),
            ("load broken:1", "`docker save broken:1` failed"),
            ("load - </dev/null", "standard input is empty"),
            ("load bin", "no index.json"),
        ] {
            let error = images(line).failure();
            assert!(error.contains(expected), "{line}: {error}");
        }
    });
}

#[test]
fn transfers_show_progress_only_on_a_terminal() {
    alone(|machine| {
        let _server = machine.server();
        for (line, expected) in [
            ("images import $1 --root-dir root", "Unpacking ["),
            ("images export busybox:1 copy.tar --root-dir root", "Packing ["),
            ("backup saved --data-dir data", "Writing "),
            ("restore --check saved", "Reading ["),
        ] {
            let shown = sh(machine, &format!("script -qec \"$0 {line}\" /dev/null")).success();
            assert!(shown.contains(expected) && shown.contains(" MB\r"), "{line}: {shown:?}");
        }

        assert!(!machine.knarr("restore --check @saved").err.contains("Reading"));
    });
}
