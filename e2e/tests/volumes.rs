//! Volume contents as containers see them, and updates while they run.

use std::fs;

use knarr_e2e::{Machine, alone, cases};

/// A busybox Pod `p`; `volumes` and `mounts` are the items of JSON lists.
fn pod(script: &str, volumes: &str, mounts: &str, more: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: p
  labels: {{app: first}}
spec:
  terminationGracePeriodSeconds: 1
  {more}
  volumes: [{volumes}]
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    resources: {{limits: {{memory: 64Mi}}}}
    volumeMounts: [{mounts}]
    command: [sh, -c, {script:?}]
"
    )
}

/// A script that prints the output of `line` whenever it changes.
fn print_on_change(line: &str) -> String {
    format!(
        "while true; do now=$({line} 2>&1); [ \"$now\" = \"$last\" ] || echo \"$now\"; \
         last=$now; usleep 100000; done"
    )
}

const SLEEP: &str = "exec sleep 1000";

fn run(machine: &Machine, manifest: &str) {
    machine.apply(manifest);
    machine.wait("pod/p", "condition=Ready");
}

fn inside(machine: &Machine, line: &str) -> String {
    machine.kubectl(&format!("exec p -- {line}")).trim_end().to_owned()
}

/// Deletes the Pod, and asserts that no mounts or files remain.
fn delete_and_check_cleanup(machine: &Machine) {
    machine.kubectl("delete pod p --timeout=60s");
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let pods_dir = machine.path("root/var/lib/kubelet/pods");
    let left: Vec<_> =
        table.lines().filter(|line| line.contains(pods_dir.to_str().unwrap())).collect();
    assert!(left.is_empty(), "still mounted: {left:#?}");
    let pods = fs::read_dir(pods_dir).unwrap().count();
    assert_eq!(pods, 0, "folders of Pods are left");
}

#[test]
fn config_map_updates_reach_a_running_container() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.kubectl("create configmap map --from-literal=key=one --from-literal=old=x");
        machine.kubectl("create secret generic secret --from-literal=key=hidden");

        let script = print_on_change(
            "echo $(for file in /map/key /part /both/* /secret/key; do cat $file; echo; done; \
             ls /map)",
        );
        let volumes = "{name: map, configMap: {name: map}}, \
            {name: secret, secret: {secretName: secret, defaultMode: 0400}}, \
            {name: both, projected: {sources: [{configMap: {name: map, \
            items: [{key: key, path: a}]}}, {secret: {name: none, optional: true}}]}}";
        let mounts = "{name: map, mountPath: /map}, {name: both, mountPath: /both}, \
            {name: map, mountPath: /part, subPath: key}, {name: secret, mountPath: /secret}";
        run(machine, &pod(&script, volumes, mounts, ""));

        let log = machine.follow("logs -f p");
        log.line("the first version", |line| line == "one one one hidden key old");

        let patch = "patch configmap map --type=json -p \
            [{\"op\":\"replace\",\"path\":\"/data/key\",\"value\":\"two\"},\
            {\"op\":\"remove\",\"path\":\"/data/old\"}]";
        machine.kubectl(patch);
        log.line("the second version", |line| line == "two one two hidden key");
        machine.kubectl("patch secret secret -p {\"stringData\":{\"key\":\"other\"}}");
        log.line("the other secret", |line| line == "two one two other key");

        machine.kubectl("create secret generic none --from-literal=b=new");
        log.line("an optional one that came", |line| line == "two one two new other key");
        machine.kubectl("delete secret none");
        log.line("an optional one that went", |line| line == "two one two other key");

        let written = machine.try_kubectl("exec p -- touch /map/new").failure();
        assert!(written.contains("Read-only file system"), "{written}");
        assert_eq!(inside(machine, "stat -L -c %a /map/key /secret/key"), "644\n400");
        delete_and_check_cleanup(machine);
    });
}

fn pod_waits_for_a_missing_config_map_volume(machine: &Machine) {
    let volumes = "{name: map, configMap: {name: late}}";
    machine.apply(&pod(SLEEP, volumes, "{name: map, mountPath: /map}", ""));
    let events = machine.follow("events --for pod/p --watch");
    let missing = "MountVolume.SetUp failed for volume \"map\" : configmap \"late\" not found";
    events.line("FailedMount", |line| line.contains(missing));
    machine.kubectl("create configmap late --from-literal=key=here");
    machine.wait("pod/p", "condition=Ready");
    assert_eq!(inside(machine, "cat /map/key"), "here");
    delete_and_check_cleanup(machine);
}

fn pod_waits_for_a_missing_config_map_key_ref(machine: &Machine) {
    let from = "configMapKeyRef: {name: late, key: key}";
    let env = format!("    env: [{{name: KEY, valueFrom: {{{from}}}}}]\n    command:");
    machine.apply(&pod("echo $KEY; exec sleep 1000", "", "", "").replace("    command:", &env));
    let reason = "jsonpath={.status.containerStatuses[0].state.waiting.reason}";
    machine.wait("pod/p", &format!("{reason}=CreateContainerConfigError"));
    machine.kubectl("create configmap late --from-literal=key=here");
    machine.wait("pod/p", "condition=Ready");
    assert_eq!(machine.kubectl("logs p"), "here\n");
    delete_and_check_cleanup(machine);
}

#[test]
fn mounts_propagate_between_containers_and_are_cleaned_up() {
    alone(|machine| {
        // Make mounts shared, as systemd does; the test's are private.
        let shared = std::process::Command::new("mount").args(["--make-rshared", "/"]).status();
        assert!(shared.unwrap().success());
        let _up = machine.up();
        machine.import("busybox");

        let host_dir = machine.path("host");
        fs::create_dir_all(host_dir.join("inner")).unwrap();
        fs::write(host_dir.join("inner/file"), "of the node").unwrap();
        let shown = host_dir.display();

        let volumes =
            format!("{{name: host, hostPath: {{path: {shown}}}}}, {{name: v, emptyDir: {{}}}}");
        let mounts = "{name: v, mountPath: /v, mountPropagation: Bidirectional}, \
            {name: host, mountPath: /host}";
        let script = "mkdir /v/a && mount --bind /host/inner /v/a && exec sleep 1000";
        let first = pod(script, &volumes, mounts, "")
            .replace("    command:", "    securityContext: {privileged: true}\n    command:");
        let other = format!(
            "  - name: other
    image: busybox:1
    imagePullPolicy: Never
    volumeMounts: [{{name: v, mountPath: /v, mountPropagation: HostToContainer}}]
    command: [sh, -c, {:?}]
",
            print_on_change("cat /v/a/file")
        );

        run(machine, &[first, other].concat());
        let log = machine.follow("logs -f p -c other");
        log.line("what the first one mounted", |line| line == "of the node");

        delete_and_check_cleanup(machine);
        let kept = fs::read_to_string(host_dir.join("inner/file")).unwrap();
        assert_eq!(kept, "of the node", "what a Pod mounted is not its own");
    });
}

fn downward_api_volume_reflects_label_changes(machine: &Machine) {
    let volumes = "{name: self, downwardAPI: {items: [\
        {path: labels, fieldRef: {fieldPath: metadata.labels}}, \
        {path: deep/name, fieldRef: {fieldPath: metadata.name}}, \
        {path: memory, mode: 0440, resourceFieldRef: {containerName: main, \
        resource: limits.memory, divisor: 1Mi}}]}}";
    let script = print_on_change("echo $(cat /self/labels /self/deep/name /self/memory)");
    run(machine, &pod(&script, volumes, "{name: self, mountPath: /self}", ""));

    let log = machine.follow("logs -f p");
    log.line("its first labels", |line| line == "app=\"first\"p64");
    machine.kubectl("label pod p app=second --overwrite");
    log.line("its second labels", |line| line == "app=\"second\"p64");

    assert_eq!(inside(machine, "stat -L -c %a /self/memory"), "440");
    // The tmpfs has the size of the Pod's memory limit, in blocks of 4 KiB.
    assert_eq!(inside(machine, "stat -f -c %b /self"), "16384");
    delete_and_check_cleanup(machine);
}

#[test]
fn projected_token_is_bound_to_its_audience_and_pod() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let volumes = "{name: own, projected: {sources: [{serviceAccountToken: \
            {path: token, audience: vault, expirationSeconds: 600}}]}}";
        let user = "securityContext: {runAsUser: 1000, fsGroup: 2000}";
        run(machine, &pod(SLEEP, volumes, "{name: own, mountPath: /own}", user));

        let folder = "/var/run/secrets/kubernetes.io/serviceaccount";
        let review = |token: &str, audience: &str| {
            let review = format!(
                "{{\"apiVersion\": \"authentication.k8s.io/v1\", \"kind\": \"TokenReview\", \
                 \"spec\": {{\"token\": {token:?}, \"audiences\": [{audience}]}}}}"
            );
            let answer = machine.kubectl_with("create --validate=false -o json -f -", &review);
            let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
            answer["status"]["user"]["username"].as_str().unwrap_or_default().to_owned()
        };

        let token = inside(machine, &format!("cat {folder}/token"));
        let vault_token = inside(machine, "cat /own/token");
        let account = "system:serviceaccount:default:default";
        assert_eq!(
            (review(&token, ""), review(&vault_token, "\"vault\"")),
            (account.into(), account.into())
        );
        assert_eq!(review(&vault_token, ""), "", "a token for others is none for the API server");

        let shown = inside(machine, &format!("stat -L -c %a:%u:%g {folder}/token /own/token"));
        assert_eq!(shown, "640:1000:2000\n640:1000:2000");
        assert_eq!(inside(machine, &format!("cat {folder}/namespace")), "default");
        delete_and_check_cleanup(machine);
    });
}

fn empty_dir_is_shared_and_its_memory_size_limit_is_enforced(machine: &Machine) {
    let volumes = "{name: disk, emptyDir: {}}, \
        {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}";
    let mounts = "{name: disk, mountPath: /disk}, {name: memory, mountPath: /memory}, \
        {name: disk, mountPath: /memory/inner}";
    let second = format!(
        "{}  - name: other
    image: busybox:1
    imagePullPolicy: Never
    volumeMounts: [{{name: disk, mountPath: /shared}}]
    command: [sh, -c, {:?}]
",
        pod(
            "echo mine > /disk/file; exec sleep 1000",
            volumes,
            mounts,
            "securityContext: {fsGroup: 3000}"
        ),
        print_on_change("cat /shared/file")
    );

    run(machine, &second);
    let log = machine.follow("logs -f p -c other");
    log.line("the other's file", |line| line == "mine");

    let fits = "exec p -c main -- dd if=/dev/zero of=/memory/file bs=1k count=";
    machine.kubectl(&format!("{fits}900"));
    let full = machine.try_kubectl(&format!("{fits}2000")).failure();
    assert!(full.contains("No space left on device"), "{full}");

    let shown = inside(machine, "stat -c %a:%g /disk /memory /disk/file");
    assert_eq!(shown, "2777:3000\n3777:3000\n644:3000");
    assert_eq!(inside(machine, "cat /memory/inner/file"), "mine");
    delete_and_check_cleanup(machine);
}

fn host_path_type_is_checked(machine: &Machine) {
    let host_dir = machine.path("host");
    fs::create_dir(&host_dir).unwrap();
    fs::write(host_dir.join("file"), "of the node").unwrap();
    let host_dir = host_dir.display();
    let volume = |path: &str, kind: &str| {
        format!("{{name: host, hostPath: {{path: {host_dir}/{path}, type: {kind}}}}}")
    };
    let mount = "{name: host, mountPath: /host, readOnly: true}";

    for (path, kind, wrong) in [
        ("file", "Directory", "a directory"),
        ("", "File", "a file"),
        ("file", "Socket", "a socket file"),
        ("file", "CharDevice", "a character device"),
        ("file", "BlockDevice", "a block device"),
    ] {
        machine.apply(&pod(SLEEP, &volume(path, kind), mount, ""));
        let text = format!("hostPath type check failed: {host_dir}/{path} is not {wrong}");
        let text = text.replace("/ is", " is");
        let events = machine.follow("events --for pod/p --watch");
        events.line(&text, |line| line.replace("/ is", " is").contains(&text));
        delete_and_check_cleanup(machine);
    }

    run(machine, &pod(SLEEP, &volume("new/deep", "DirectoryOrCreate"), mount, ""));
    let written = machine.try_kubectl("exec p -- touch /host/x").failure();
    assert!(written.contains("Read-only file system"), "{written}");
    delete_and_check_cleanup(machine);
    assert!(machine.path("host/new/deep").is_dir(), "what is the node's stays");

    run(machine, &pod(SLEEP, &volume("file", "FileOrCreate"), mount, ""));
    assert_eq!(inside(machine, "cat /host"), "of the node");
    delete_and_check_cleanup(machine);
    assert!(machine.path("host/file").is_file());
}

fn sub_path_is_created_and_cannot_escape_through_a_symlink(machine: &Machine) {
    let volumes = "{name: v, emptyDir: {}}";
    let mounts = "{name: v, mountPath: /all}, {name: v, mountPath: /part, subPath: a/b}, \
        {name: v, mountPath: /named, subPathExpr: logs/$(NAME)}";
    let script = "echo x > /part/file; echo y > /named/file; cat /all/a/b/file \
        /all/logs/box/file; usleep 300000; rm -r /all/a; ln -s / /all/a; exit 1";
    let manifest = pod(script, volumes, mounts, "")
        .replace("    command:", "    env: [{name: NAME, value: box}]\n    command:");
    machine.apply(&manifest);

    let waiting = "WAITING:.status.containerStatuses[*].state.waiting";
    let states = machine.follow(&format!("get pod p --watch -o custom-columns={waiting}"));
    // The error does not reveal whether `/b` exists on the node.
    let expected = "map[message:failed to prepare subPath for volumeMount \"v\" of container \
               \"main\" reason:CreateContainerConfigError]";
    states.line("why it waits", |line| line.trim() == expected);
    assert_eq!(machine.kubectl("logs p"), "x\ny\n");
    assert!(!std::path::Path::new("/b").exists());
    delete_and_check_cleanup(machine);
}

#[test]
fn volume_types_are_mounted_and_cleaned_up() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");

        cases!(
            machine,
            pod_waits_for_a_missing_config_map_volume,
            pod_waits_for_a_missing_config_map_key_ref,
            downward_api_volume_reflects_label_changes,
            empty_dir_is_shared_and_its_memory_size_limit_is_enforced,
            host_path_type_is_checked,
            sub_path_is_created_and_cannot_escape_through_a_symlink
        );
    });
}
