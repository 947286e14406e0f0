//! The built-in kubectl agrees with upstream's.
//!
//! Each line of a table in `kubectl/` is a shell command. It runs once with each kubectl, against
//! one server but in different namespaces (`$NS`), and must give the same output, error text and
//! exit code. A line that must fail starts with `! `.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use knarr_e2e::{Machine, Outcome, Running, alone};
use regex::Regex;

/// Patterns for what differs between any two runs, and their replacements.
const VOLATILE: [(&str, &str); 8] = [
    // At a `--timeout`, upstream's reflector races with the exit of the process.
    (r#"(?m)^E\d{4} .* "Failed to watch" err=".*context deadline exceeded.*\n"#, ""),
    (r"ns-(one|two)", "NS"),
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[.\d]*", "TIME"),
    (r"\w{3}, \d\d \w{3} \d{4} [\d:]{8}", "TIME"),
    (r"(?i)(resource ?version\W+)\d+", "$1"),
    (r"(?m)\b(\d+m)?\d+[sm]( +|$)", "AGE "),
    (r"(LIVE|MERGED|kubectl-edit)-\w+", "$1"),
];

/// One kubectl, with its own home directory, kubeconfig and namespace.
struct Side {
    home: PathBuf,
    namespace: &'static str,
}

impl Side {
    fn new(machine: &Machine, namespace: &'static str, program: &Path) -> Self {
        let home = machine.path(namespace);
        let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kubectl/files");
        Outcome::of(Command::new("cp").arg("-r").args([&files, &home])).success();
        fs::create_dir(home.join("bin")).unwrap();
        symlink(program, home.join("bin/kubectl")).unwrap();
        fs::copy(machine.kubeconfig(), home.join("config")).unwrap();

        let side = Self { home, namespace };
        side.run("kubectl create ns $NS && kubectl config set-context --current --namespace $NS");
        // Without controllers, nothing else creates it.
        side.run("kubectl create serviceaccount default || kubectl get serviceaccount default");
        side.run(
            "kubectl apply -f crd.yaml && kubectl wait -f crd.yaml --for condition=Established",
        );
        side
    }

    fn start(&self, line: &str) -> Child {
        let mut command = Command::new("bash");
        command.args(["-o", "pipefail", "-c", line]).current_dir(&self.home).env_clear();
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", self.home.display()));
        command.env("HOME", &self.home).env("KUBECONFIG", self.home.join("config"));
        command.env("NS", self.namespace).env("TMPDIR", &self.home).stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn run(&self, line: &str) -> String {
        finish(self.start(line)).success()
    }
}

fn finish(child: Child) -> Outcome {
    Outcome::from(child.wait_with_output().unwrap())
}

fn comparable(outcome: &Outcome) -> String {
    static RULES: LazyLock<[(Regex, &str); VOLATILE.len()]> =
        LazyLock::new(|| VOLATILE.map(|(pattern, to)| (Regex::new(pattern).unwrap(), to)));
    let text = format!("{}-- stderr\n{}-- {}", outcome.out, outcome.err, outcome.status);
    RULES.iter().fold(text, |text, (pattern, to)| pattern.replace_all(&text, *to).into_owned())
}

fn compare(machine: &Machine, table: &str) {
    let upstream = Side::new(machine, "ns-one", machine.kubectl_binary());
    let built_in = Side::new(machine, "ns-two", machine.binary());
    let is_ours = |side: &Side| side.run("kubectl version --client").contains("+knarr");
    assert_eq!([&upstream, &built_in].map(is_ours), [false, true]);

    let mut differences = String::new();
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let command = line.strip_prefix("! ").unwrap_or(line);
        let outcomes = [&upstream, &built_in].map(|side| side.start(command)).map(finish);
        let [theirs, ours] = outcomes.each_ref().map(comparable);
        if theirs != ours || outcomes[0].status.success() != (command == line) {
            differences += &format!("$ {line}\n== upstream\n{theirs}\n== built in\n{ours}\n\n");
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

/// An API server without controllers, so that objects change only when a command changes them.
fn serve(machine: &Machine) -> Running {
    let server = machine.start("kube-apiserver @data @kubeconfig --bind-address 127.0.0.1");
    server.line("ready", |line| line.starts_with("Ready"));
    machine.wait("namespace/default", "create");
    server
}

#[test]
fn reads_agree_with_upstream() {
    alone(|machine| {
        let _server = serve(machine);
        compare(machine, include_str!("kubectl/reads.txt"));
    });
}

#[test]
fn writes_agree_with_upstream() {
    alone(|machine| {
        let _server = serve(machine);
        compare(machine, include_str!("kubectl/writes.txt"));
    });
}

#[test]
fn apply_agrees_with_upstream() {
    alone(|machine| {
        let _server = serve(machine);
        compare(machine, include_str!("kubectl/apply.txt"));
    });
}

#[test]
fn rollouts_and_streams_agree_with_upstream() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        compare(machine, include_str!("kubectl/pods.txt"));
    });
}

#[test]
fn kubectl_subcommand_ignores_knarr_settings() {
    alone(|machine| {
        let _server = serve(machine);
        let mut command = machine.command("kubectl -v 6 get namespace default -o name");
        command.env("KUBECONFIG", machine.kubeconfig()).env("KNARR_CONFIG", "/missing");
        let outcome = Outcome::of(&mut command);
        assert!(outcome.err.contains("/api/v1/namespaces/default"), "{outcome}");
        assert_eq!(outcome.success(), "namespace/default\n");
        let refusal = machine.knarr("-v 2 kubectl get pods").failure();
        assert!(refusal.contains("run `knarr kubectl get pods`"), "{refusal}");
    });
}

#[test]
fn get_supports_namespace_lists_all_kinds_at_and_decode_secrets() {
    alone(|machine| {
        let _server = serve(machine);
        let one = Side::new(machine, "ns-one", machine.binary());
        let two = Side::new(machine, "ns-two", machine.binary());
        one.run("kubectl create -f dir/a.yaml -f widget.yaml");
        two.run("kubectl create -f dir/sub");
        let both = one.run("kubectl get cm -l set=dir -n ns-one,ns-two --no-headers | tr -s ' '");
        let starts: Vec<_> = both.lines().map(|line| &line[..8]).collect();
        assert_eq!(starts, ["ns-one a", "ns-two b"]);
        assert_eq!(
            one.run("kubectl get --all-kinds -o name"),
            "configmap/a\nserviceaccount/default\nwidget.example.com/w\n"
        );

        let before = one.run("kubectl get cm a -o jsonpath={.metadata.resourceVersion}");
        one.run("kubectl delete cm a");
        assert_eq!(
            one.run(&format!("kubectl get cm a --at {before} -o jsonpath={{.data.key}}")),
            "one"
        );

        one.run(
            r"printf text >a; printf '\377' >b; kubectl create secret generic s --from-file a,b",
        );
        let decoded =
            one.run("kubectl get secret s --decode-secrets -o jsonpath={.stringData}{.data}");
        assert_eq!(decoded, r#"{"a":"text"}{"b":"/w=="}"#);
    });
}

#[test]
fn waits_outlast_a_restart_of_the_server() {
    alone(|machine| {
        let server = serve(machine);
        machine.kubectl("create deployment web --image box:1 --replicas 0");
        for name in ["flag", "held"] {
            machine.kubectl(&format!("create configmap {name}"));
        }
        let patch = |object: &str, patch: &str| {
            machine.kubectl(&format!("patch {object} --type merge -p {patch}"));
        };
        patch("configmap/held", r#"{"metadata":{"finalizers":["example.com/hold"]}}"#);
        let mut waits = [
            ("wait configmap/flag --for jsonpath={.data.done}=yes", "watch=true"),
            ("wait configmap/late --for create", "404 Not Found"),
            ("rollout status deployment/web", "watch=true"),
            ("delete configmap/held", "watch=true"),
        ]
        .map(|(line, sign)| {
            let mut command = machine.command(&format!("kubectl -v 6 {line} --timeout 1h"));
            let wait = Running::start(line, command.env("KUBECONFIG", machine.kubeconfig()));
            wait.until_output(sign, 1);
            wait
        });
        drop(server);
        waits.iter().for_each(|wait| wait.until_output("will retry", 1));

        let _server = serve(machine);
        patch("configmap/flag", r#"{"data":{"done":"yes"}}"#);
        machine.kubectl("create configmap late");
        patch("deployment/web --subresource status", r#"{"status":{"observedGeneration":1}}"#);
        patch("configmap/held", r#"{"metadata":{"finalizers":null}}"#);
        waits.iter_mut().for_each(|wait| assert!(wait.wait().success()));
    });
}

#[test]
fn discovery_follows_a_recreated_crd_and_skips_an_unavailable_api() {
    alone(|machine| {
        let _server = serve(machine);
        let side = Side::new(machine, "ns-one", machine.binary());
        side.run("kubectl get widgets");
        // The commands name only built-in types, and so leave the cache as it is.
        side.run("kubectl delete -f crd.yaml && sed -i 's/name: v1/name: v2/' crd.yaml");
        side.run(
            "kubectl create -f crd.yaml && kubectl wait -f crd.yaml --for condition=Established",
        );
        side.run("kubectl get widgets.example.com");

        machine.apply(
            "{apiVersion: apiregistration.k8s.io/v1, kind: APIService, \
             metadata: {name: v1.dead.example.com}, spec: {group: dead.example.com, version: v1, \
             groupPriorityMinimum: 1, versionPriority: 1, insecureSkipTLSVerify: true, \
             service: {namespace: default, name: missing}}}",
        );
        for command in ["kubectl api-resources -o name", "kubectl api-versions"] {
            let outcome = finish(side.start(command));
            assert!(outcome.err.contains("dead.example.com/v1 is left out"), "{outcome}");
            assert!(!outcome.success().contains("dead.example.com"));
        }
    });
}

#[test]
fn bash_completion_expands_variables_and_quotes() {
    alone(|machine| {
        let _server = serve(machine);
        let side = Side::new(machine, "ns-one", machine.binary());
        let script = r#". <(kubectl completion bash)
            COMP_LINE='kubectl --kubeconfig ~/config -n "$NS" get serviceaccount de'
            COMP_POINT=${#COMP_LINE}; __start_kubectl; echo "${COMPREPLY[*]}"
            COMP_LINE='kubectl ${A:=1} $[B=1] [C=1]=1 de'
            COMP_POINT=${#COMP_LINE}; __start_kubectl; echo "assigned:${A-}${B-}${C-}""#;
        assert_eq!(side.run(script), "default\nassigned:\n");
    });
}

#[test]
fn unsupported_kubectl_flags_are_rejected() {
    alone(|machine| {
        for line in ["version --client --profile cpu", "kustomize --enable-alpha-plugins"] {
            let refusal = machine.knarr(&format!("kubectl {line}")).failure();
            assert!(refusal.contains("is not supported"), "{refusal}");
        }
    });
}

#[test]
fn control_characters_in_objects_do_not_reach_a_terminal() {
    alone(|machine| {
        let _server = serve(machine);
        let side = Side::new(machine, "ns-one", machine.binary());
        side.run(r"kubectl create cm odd --from-literal a=$'\e[31mred\a\xc2\x9b'");

        for command in ["describe cm odd", "get cm odd -o jsonpath={.data.a}", "get cm odd -o json"]
        {
            let shown = side.run(&format!("script -qec 'kubectl {command}' /dev/null"));
            assert!(shown.contains("31mred"), "{shown}");
            assert!(!shown.contains(['\x1b', '\x07', '\u{9b}']), "{shown:?}");
        }

        let command = "kubectl get cm odd -o go-template-file=bold";
        fs::write(side.home.join("bold"), r#"{{"\033[1m"}}{{.data.a}}"#).unwrap();
        let bold = side.run(&format!("script -qec '{command}' /dev/null"));
        assert!(bold.starts_with("\x1b[1m^[[31mred"), "{bold:?}");
        let piped = side.run("kubectl get cm odd -o jsonpath={.data.a}");
        assert_eq!(piped, "\x1b[31mred\x07\u{9b}");
    });
}

#[test]
fn output_is_coloured_only_on_a_terminal() {
    alone(|machine| {
        let _server = serve(machine);
        let side = Side::new(machine, "ns-one", machine.binary());
        let on_terminal = |variables: &str, command: &str| {
            side.run(&format!("{variables} script -qc 'kubectl {command}' /dev/null"))
        };

        for command in ["get ns default", "describe ns default"] {
            let shown = on_terminal("TERM=xterm", command);
            assert!(shown.contains("\x1b[32mActive\x1b[0m"), "{shown:?}");
            let piped = side.run(&format!("TERM=xterm kubectl {command}"));
            let plain = ["TERM=xterm NO_COLOR=1", "TERM=dumb"].map(|it| on_terminal(it, command));
            assert!(!(piped + &plain.concat()).contains('\x1b'), "{plain:?}");
        }

        let refusal = on_terminal("TERM=xterm", "get ns missing");
        assert!(refusal.starts_with("\x1b[31mError from server\x1b[0m"), "{refusal:?}");
    });
}

#[test]
fn describe_appends_a_diagnosis_with_why_or_on_a_terminal() {
    alone(|machine| {
        let _server = serve(machine);
        let side = Side::new(machine, "ns-one", machine.binary());
        side.run("kubectl create service nodeport orphan --tcp 80");

        let why = side.run(&format!("{} why service/orphan", machine.binary().display()));
        let indented: String = why.lines().map(|line| format!("  {line}\n")).collect();
        let plain = side.run("kubectl describe service orphan");
        let explained = side.run("kubectl describe service orphan --why");
        assert_eq!(explained, format!("{plain}Diagnosis:\n{indented}"));

        for (arguments, has_diagnosis) in [
            ("service orphan", true),
            ("service orph", true),
            ("service orphan --why=false", false),
            ("serviceaccount default", false),
        ] {
            let shown = side.run(&format!("script -qec 'kubectl describe {arguments}' /dev/null"));
            assert_eq!(shown.contains("Diagnosis:"), has_diagnosis, "{arguments}: {shown}");
        }
    });
}

#[test]
fn non_utf8_file_name_does_not_bypass_the_load_restrictor() {
    alone(|machine| {
        let script = r#"echo private >outside; mkdir root; cd root
            touch $'\xff'; ln -s $'\xff' a; ln -s ../outside $'\xef\xbf\xbd'
            echo 'configMapGenerator: [{name: x, files: [a]}]' >kustomization.yaml
            "$0" kubectl kustomize"#;
        let mut bash = Command::new("bash");
        bash.args(["-ec", script]).arg(machine.binary()).current_dir(machine.path(""));
        let refusal = Outcome::of(&mut bash).failure();
        assert!(refusal.contains("is not UTF-8"), "{refusal}");
    });
}
