//! The `facts` subresource of Pods: each fact, its authorization, and the data that it withholds.

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, cases, eventually_some};
use serde_json::{Value, json};

/// A Pod with one busybox container, to which `container` and `spec` add fields.
fn pod(name: &str, container: Value, spec: Value) -> Value {
    let merged = |mut base: Value, more: Value| {
        base.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        base
    };
    let base = json!({"name": "main", "image": "busybox:1", "imagePullPolicy": "Never"});
    let base = json!({"terminationGracePeriodSeconds": 0, "containers": [merged(base, container)]});
    let spec = merged(base, spec);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

fn script(text: &str) -> Value {
    json!({"command": ["sh", "-c", text]})
}

fn secret(word: &str) -> Value {
    let metadata = json!({"name": "s"});
    let data = json!({"WORD": word});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})
}

fn apply(machine: &Machine, objects: &[Value]) {
    machine.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
}

fn route(machine: &Machine, pod: &str) -> String {
    let namespace = machine.value(&format!("pod/{pod}"), ".metadata.namespace");
    format!("/api/v1/namespaces/{namespace}/pods/{pod}/facts")
}

/// A Pod's facts, once they satisfy `wanted`.
#[track_caller]
fn facts_when(machine: &Machine, pod: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let get = format!("get --raw {}", route(machine, pod));
    let mut last = String::new();
    eventually_some(PATIENCE, &format!("the facts of {pod} are complete"), || {
        let Outcome { out, err, .. } = machine.try_kubectl(&get);
        if out != last || !err.is_empty() {
            eprintln!("{pod}: {out}{err}");
            last.clone_from(&out);
        }
        serde_json::from_str(&out).ok().filter(&wanted)
    })
}

/// A file of a Pod's first container, once it is reported.
#[track_caller]
fn file(machine: &Machine, pod: &str, source: &str, path: &str) -> Value {
    let find = |facts: &Value| {
        let mut files = facts["containers"][0]["files"].as_array()?.iter();
        files.find(|file| file["source"] == source && file["path"] == path).cloned()
    };
    find(&facts_when(machine, pod, |facts| find(facts).is_some())).unwrap()
}

fn column(list: &Value, key: &str) -> Vec<Value> {
    let mut values =
        Vec::from_iter(list.as_array().into_iter().flatten().map(|it| it[key].clone()));
    values.sort_by_key(Value::to_string);
    values
}

fn listeners_are_only_the_pods_own(machine: &Machine) {
    let servers = script("httpd -p 127.0.0.1:8080; httpd -f -p 0.0.0.0:9090");
    let on_host = pod("host", script("httpd -f -p 127.0.0.1:18080"), json!({"hostNetwork": true}));
    apply(machine, &[pod("web", servers, json!({})), on_host]);
    let web =
        facts_when(machine, "web", |facts| column(&facts["listeners"], "port") == [8080, 9090]);
    assert_eq!(column(&web["listeners"], "address"), ["0.0.0.0", "127.0.0.1"]);
    assert_eq!((&web["containers"][0]["uid"], &web["unchecked"]), (&json!(0), &json!([])));
    let host = facts_when(machine, "host", |facts| facts["listeners"][0].is_object());
    assert_eq!(column(&host["listeners"], "port"), [18080]);
    assert!(host["unresolved"].is_null());
}

fn facts_are_authorized_as_logs(machine: &Machine) {
    apply(machine, &["a", "b"].map(|name| pod(name, script("sleep 1000"), json!({}))));
    for (user, rule) in
        [("logs", "--resource=pods/log --resource-name=a"), ("pods", "--resource=pods")]
    {
        machine.kubectl(&format!("create role {user} --verb=get {rule}"));
        machine.kubectl(&format!("create rolebinding {user} --role={user} --user={user}"));
    }
    machine.kubectl("create rolebinding view --clusterrole=view --user=viewer");
    machine.wait("pod/a pod/b", "condition=Ready");

    let get =
        |user, pod| machine.try_kubectl(&format!("--as {user} get --raw {}", route(machine, pod)));
    for (user, pod) in [("logs", "a"), ("viewer", "b")] {
        assert!(get(user, pod).success().contains("\"listeners\":[]"));
    }
    for (user, pod) in [("logs", "b"), ("pods", "a"), ("nobody", "a")] {
        assert!(get(user, pod).failure().contains("cannot get resource \"pods/log\""));
    }

    let node = machine.value("pod/a", ".spec.nodeName");
    let pod = ["namespace", "name", "uid"]
        .map(|it| machine.value("pod/a", &format!(".metadata.{it}")))
        .join("/");
    let direct = format!("get --raw /api/v1/nodes/{node}/proxy/podFacts/{pod}");
    assert!(machine.kubectl(&direct).contains("listeners"));
    machine.try_kubectl(&format!("{direct}-other")).failure();

    // The permission for a Pod's log does not open the kubelet's port.
    let namespace = machine.value("pod/a", ".metadata.namespace");
    machine.kubectl("create serviceaccount reader");
    machine.kubectl(&format!(
        "create rolebinding own --role=logs --serviceaccount={namespace}:reader"
    ));
    let token = machine.kubectl("create token reader");
    let code = |token| crate::node_server::get(machine, &format!("podFacts/{pod}"), token).0;
    assert_eq!([None, Some(token.trim())].map(code), ["401", "403"]);

    let past = machine.try_kubectl(&format!("get --raw /at/-1s{}", route(machine, "a"))).failure();
    assert!(past.contains("only stored objects"), "{past}");
    machine.try_kubectl(&format!("delete --raw {}", route(machine, "a"))).failure();
    assert!(!machine.kubectl("get --raw /api/v1").contains("facts"));
}

fn hollow_node_reports_no_facts(machine: &Machine) {
    let metadata = json!({"name": "hollow", "labels": {"knarr.io/hollow": "true"}});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata});
    apply(machine, &[node, pod("a", json!({}), json!({"nodeName": "hollow"}))]);
    let refusal = machine.try_kubectl(&format!("get --raw {}", route(machine, "a"))).failure();
    machine.kubectl("delete pod/a node/hollow --force");
    assert!(refusal.contains("NotFound") && refusal.contains("does not report facts"), "{refusal}");
}

fn failed_starts_are_explained(machine: &Machine) {
    let data = json!({"crlf": "#!/bin/sh\r\n", "plain": "echo\n", "other": "#!/opt/private/x\n"});
    let map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "s"}, "data": data});
    let run = |name, program: &str, mount: Value, mode: u32| {
        let volumes = json!([{"name": "s", "configMap": {"name": "s", "defaultMode": mode}}]);
        let container = json!({"command": [program], "volumeMounts": [mount]});
        pod(name, container, json!({"volumes": volumes, "restartPolicy": "Never"}))
    };

    let mount_at = |path| json!({"name": "s", "mountPath": path});
    let scripts =
        ["crlf", "plain", "other"].map(|it| run(it, &format!("/s/{it}"), mount_at("/s"), 0o755));
    apply(machine, &[&[map], &scripts[..]].concat());
    let typo = json!({"name": "s", "mountPath": "/run.sh", "subPath": "typo"});
    apply(
        machine,
        &[
            run("mode", "/s/crlf", mount_at("/s"), 0o644),
            run("directory", "/run.sh", typo, 0o755),
            run("hidden", "/bin/sh", mount_at("/bin"), 0o755),
        ],
    );

    // The volumes of a failed Pod are removed.
    machine.wait("pods --all", "jsonpath={.status.phase}=Failed");
    for (name, path, error) in [
        ("crlf", "/s/crlf", json!({"reason": "carriageReturn"})),
        ("plain", "/s/plain", json!({"reason": "unknownFormat"})),
        ("other", "/s/other", json!({"reason": "missingInterpreter", "interpreter": ""})),
        ("mode", "/s/crlf", json!({"reason": "notExecutable"})),
        ("directory", "/run.sh", json!({"reason": "directory"})),
    ] {
        assert_eq!(file(machine, name, "program", path)["execError"], error, "{name}");
    }
    let hidden = file(machine, "hidden", "program", "/bin/sh");
    assert_eq!(
        json!([hidden["exists"], hidden["hidden"], hidden["mount"]]),
        json!([false, true, "/bin"])
    );
}

fn removed_files_and_uncreated_containers_are_examined(machine: &Machine) {
    let env = json!([{"configMapRef": {"name": "absent"}}]);
    let uncreated = pod("uncreated", json!({"command": ["/missing"], "envFrom": env}), json!({}));
    let removes = script("rm /bin/cat; /bin/cat");
    apply(machine, &[uncreated, pod("removes", removes, json!({"restartPolicy": "Never"}))]);
    assert_eq!(file(machine, "uncreated", "program", "/missing")["exists"], false);
    assert_eq!(file(machine, "removes", "log", "/bin/cat")["exists"], false);
}

fn replaced_image_is_reported(machine: &Machine) {
    let mut idle = script("sleep 1000");
    idle["image"] = "own:1".into();
    machine.knarr("images tag busybox:1 own:1 @root").success();
    apply(machine, &[pod("old", idle, json!({}))]);
    facts_when(machine, "old", |facts| facts["containers"][0]["imageReplaced"] == false);
    machine.wait("pod/old", "condition=Ready");
    machine.import("nginx");
    machine.knarr("images tag nginx:1 own:1 @root").success();
    facts_when(machine, "old", |facts| facts["containers"][0]["imageReplaced"] == true);
}

fn missing_command_counts_restarts_and_backs_off(machine: &Machine) {
    apply(machine, &[pod("missing", json!({"command": ["/missing"]}), json!({}))]);
    let status = "jsonpath={.status.containerStatuses[0]";
    machine.wait("pod/missing", &format!("{status}.restartCount}}=1"));
    machine.wait("pod/missing", &format!("{status}.state.waiting.reason}}=CrashLoopBackOff"));
    assert_eq!(file(machine, "missing", "program", "/missing")["exists"], false);
}

fn logged_paths_stay_inside_the_container(machine: &Machine) {
    let on_node = machine.kubeconfig().display().to_string();
    let text = format!(
        "ln -s ../../../../../../../../..{on_node} /v/link; mkfifo -m 777 /v/fifo; mkdir /bin/new; \
         for path in /proc/1/root{on_node} /v/fifo /v/link; do echo $path: not found; done; \
         sleep 1000"
    );
    let mut container = script(&text);
    container["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    container["readinessProbe"] = json!({"exec": {"command": ["curl"]}});
    let spec = json!({"volumes": [{"name": "v"}], "securityContext": {"runAsUser": 1000}});
    apply(machine, &[pod("user", container, spec)]);

    assert_eq!(file(machine, "user", "log", "/v/link")["exists"], false);
    assert_eq!(file(machine, "user", "log", "/v/fifo")["exists"], true);
    assert_eq!(file(machine, "user", "probe", "curl")["exists"], false);
    let parent = &file(machine, "user", "log", "/bin/new")["inode"];
    assert_eq!(json!([parent["path"], parent["uid"], parent["mode"]]), json!(["/bin", 0, 0o755]));
    let facts = facts_when(machine, "user", |facts| facts["containers"][0]["uid"] == 1000);
    assert!(!facts["containers"].to_string().contains("/proc/1"), "{facts}");
}

fn owners_are_those_inside_a_user_namespace(machine: &Machine) {
    let mut container = script(
        "touch /new /v/new /dev/shm/new; chown 7:8 /new /v/new /dev/shm/new; \
         for path in /bin /new /v/new /dev/shm/new; do echo $path: Permission denied; done; \
         sleep 1000",
    );
    container["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    let spec = json!({"volumes": [{"name": "v"}], "hostUsers": false});
    apply(machine, &[pod("mapped", container, spec)]);

    for (path, owner) in
        [("/dev/shm/new", [7, 8]), ("/v/new", [7, 8]), ("/new", [7, 8]), ("/bin", [0, 0])]
    {
        let inode = &file(machine, "mapped", "log", path)["inode"];
        assert_eq!(json!([inode["uid"], inode["gid"]]), json!(owner), "{path}");
    }
    let facts = facts_when(machine, "mapped", |facts| facts["listeners"].is_array());
    assert_eq!(facts["containers"][0]["uid"], 0);
}

fn unresolved_names_are_reported_without_secrets(machine: &Machine) {
    let mut container = script(
        "cat /data/$WORD; nslookup kubernetes.default > /dev/null; \
         for name in kubernetes.default db db-1.db x-$WORD example.com; \
         do (while :; do nc -w 1 $name 1; sleep 1; done) > /dev/null 2>&1 & done; wait",
    );
    container["envFrom"] = json!([{"secretRef": {"name": "s"}}]);
    container["readinessProbe"] = json!({"tcpSocket": {"port": 1}});
    apply(machine, &[secret("Hunter2x"), pod("client", container, json!({}))]);

    let names = |facts: &Value| column(&facts["unresolved"], "name");
    facts_when(machine, "client", |facts| names(facts) == ["db", "db-1.db", "x-[redacted]"]);

    apply(machine, &[secret("rotated")]);
    machine.kubectl("create service clusterip db --tcp=1");
    let facts = facts_when(machine, "client", |facts| names(facts) == ["db-1.db", "x-[redacted]"]);
    assert!(!facts.to_string().to_lowercase().contains("hunter2x"), "{facts}");
    file(machine, "client", "log", "/data/[redacted]");
}

fn drops_are_reported_without_foreign_addresses(machine: &Machine) {
    let idle = |name| pod(name, script("sleep 1000"), json!({}));
    let mut foreign = idle("foreign");
    foreign["metadata"]["namespace"] = "default".into();
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "deny"}, "spec": spec});
    apply(machine, &[policy, idle("a"), idle("b"), foreign]);

    let [a, b, foreign] = ["pod/a", "pod/b", "-n default pod/foreign"].map(|pod| {
        machine.wait(pod, "condition=Ready");
        machine.value(pod, ".status.podIP")
    });

    let connect = |pod: &str, text: String| {
        Outcome::of(machine.kubectl_command(&format!("exec {pod} -- sh -c")).arg(text)).success();
    };
    // A scan exhausts only its own client's share.
    connect("b", format!("for port in $(seq 100); do nc -w 1 {a} $port & done; wait"));
    connect("a", format!("nc -w 1 {b} 80 & nc -w 1 {foreign} 81 & wait"));
    connect("-n default foreign", format!("! nc -w 1 {a} 82"));

    let facts = facts_when(machine, "a", |facts| column(&facts["dropped"], "port") == [80, 81, 82]);
    for (outbound, peer, port) in [(true, b.as_str(), 80), (true, "", 81), (false, "", 82)] {
        let dropped = json!({"outbound": outbound, "peer": peer, "protocol": "TCP", "port": port});
        assert!(facts["dropped"].as_array().unwrap().contains(&dropped), "{facts}");
    }

    let scan = facts_when(machine, "b", |facts| facts["dropped"][0].is_object());
    assert!(scan["dropped"].as_array().unwrap().len() < 64, "{scan}");
    machine.kubectl("delete -n default pod/foreign");
}

fn throttling_and_oom_kills_are_reported(machine: &Machine) {
    let mut busy = script("while :; do :; done");
    busy["resources"] = json!({"limits": {"cpu": "20m"}});
    let mut hungry = script(
        "test -e /dev/shm/file && exec sleep 1000; dd if=/dev/zero of=/dev/shm/file bs=1M count=4; \
         exec dd if=/dev/zero of=/dev/null bs=100M",
    );
    hungry["resources"] = json!({"limits": {"memory": "32Mi"}});
    apply(machine, &[pod("busy", busy, json!({})), pod("hungry", hungry, json!({}))]);

    let throttled =
        |facts: &Value| facts["containers"][0]["throttling"]["throttledPeriods"].as_u64();
    facts_when(machine, "busy", |facts| throttled(facts) > Some(0));

    machine.wait("pod/hungry", "jsonpath={.status.containerStatuses[0].restartCount}=1");
    let kill = &facts_when(machine, "hungry", |_| true)["containers"][0]["oomKill"];
    assert_eq!(kill["limit"], 32 << 20, "{kill}");
    assert!(
        kill["peak"].as_u64() > Some(16 << 20) && kill["shared"].as_u64() >= Some(3 << 20),
        "{kill}"
    );
}

/// The part of the facts that an external runtime allows.
pub fn external_runtime_gives_some_facts(machine: &Machine) {
    let mut web = script("nc -w 1 x-$WORD 1; httpd -f -p 0.0.0.0:9090");
    web["envFrom"] = json!([{"secretRef": {"name": "s"}}]);
    web["resources"] = json!({"limits": {"cpu": "500m"}});
    web["readinessProbe"] = json!({"tcpSocket": {"port": 1}});
    apply(machine, &[secret("hunter2x"), pod("web", web, json!({}))]);

    let facts = facts_when(machine, "web", |facts| {
        column(&facts["listeners"], "port") == [9090]
            && column(&facts["unresolved"], "name") == ["x-[redacted]"]
    });
    assert!(facts["containers"][0]["throttling"]["periods"].as_u64() > Some(0), "{facts}");
    assert!(facts["unchecked"].to_string().contains("files of main"), "{facts}");

    apply(machine, &[secret("rotated")]);
    facts_when(machine, "web", |facts| facts["unresolved"].is_null());
}

#[test]
fn node_reports_facts_about_pods() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");

        cases!(
            machine,
            listeners_are_only_the_pods_own,
            facts_are_authorized_as_logs,
            hollow_node_reports_no_facts,
            failed_starts_are_explained,
            removed_files_and_uncreated_containers_are_examined,
            replaced_image_is_reported,
            missing_command_counts_restarts_and_backs_off,
            logged_paths_stay_inside_the_container,
            owners_are_those_inside_a_user_namespace,
            unresolved_names_are_reported_without_secrets,
            drops_are_reported_without_foreign_addresses,
            throttling_and_oom_kills_are_reported,
        );
    });
}
