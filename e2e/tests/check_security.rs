//! `knarr check security`, and the hardened example that it recommends.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use knarr_e2e::{Machine, Outcome, PATIENCE, alone, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

const SECRET: &str = "plaintext-of-a-secret";
/// The checks of the control plane that the default settings fail.
const SERVER_FAILURES: &str = "api-anonymous api-token-lifetime api-encryption \
    admission-external-ips audit-log pod-security-default pod-security-baseline \
    pod-security-restricted";

struct Report {
    code: i32,
    tree: Value,
}

impl Report {
    fn of(machine: &Machine, args: &str) -> Self {
        let outcome = machine.knarr(&format!("check security -o json {args}"));
        let tree = serde_json::from_str(&outcome.out).unwrap_or_else(|_| panic!("{outcome}"));
        Self { code: outcome.status.code().unwrap(), tree }
    }

    fn ids(&self, status: &str) -> String {
        let checks = self.tree["checks"].as_array().unwrap().iter();
        let found = checks.filter(|check| check["status"] == status);
        found.map(|check| check["id"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn assert(&self, code: i32, failed: &str, unknown: &str) {
        let actual = (self.code, &*self.ids("fail"), &*self.ids("unknown"));
        assert_eq!(actual, (code, failed, unknown), "{:#}", self.tree);
    }
}

/// Installs the example as the manual says, in private copies of `/etc` and `/var/log`.
fn install_example(machine: &Machine) {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/hardened");
    let script = "umask 022; mkdir etc work log; mount --bind log /var/log
        mount -t overlay etc -o lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/work /etc
        install -D -m 644 -t /etc/knarr/hardened $0/*.yaml; mkdir -p /etc/knarr/config.yaml.d
        ln -s ../hardened/config.yaml /etc/knarr/config.yaml.d/hardened.yaml";
    let mut command = Command::new("sh");
    Outcome::of(command.args(["-ec", script]).arg(example).current_dir(machine.path(""))).success();
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn anonymous_status() -> String {
    let args = ["-sko", "/dev/null", "-w", "%{http_code}", "https://127.0.0.1:6443/version"];
    Outcome::of(Command::new("curl").args(["--noproxy", "*"]).args(args)).success()
}

/// Creates a Secret, and looks for its value in the store's files.
fn stores_plaintext(machine: &Machine, name: &str) -> bool {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
        "data": {"key": format!("{name}Value0")}});
    machine.kubectl_with("create -f -", &secret.to_string());
    let files = fs::read_dir(machine.path("data/store")).unwrap().map(|it| it.unwrap().path());
    let mut texts = files.filter_map(|file| fs::read(file).ok());
    texts.any(|bytes| String::from_utf8_lossy(&bytes).contains(&format!("{name}Value0")))
}

/// The hardened settings act on requests, the store and a container.
fn assert_protections_act(machine: &Machine) {
    assert_eq!(anonymous_status(), "401");
    assert!(!stores_plaintext(machine, "second"));
    let refusal = machine.try_kubectl("run root --image busybox:1").failure();
    assert!(refusal.contains("violates PodSecurity \"restricted:latest\""), "{refusal}");
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"},
        "spec": {"ports": [{"port": 80}], "externalIPs": ["203.0.113.1"]}});
    fs::write(machine.path("service"), service.to_string()).unwrap();
    let create = format!("create -f {}", machine.path("service").display());
    assert!(machine.try_kubectl(&create).failure().contains("external IPs"));

    machine.kubectl("run -n kube-system p --image busybox:1 -- sleep 1000");
    machine.wait("-n kube-system pod/p", "condition=Ready");
    let read = |file: &str| machine.kubectl(&format!("exec -n kube-system p -- cat {file}"));
    assert!(read("/proc/1/status").contains("Seccomp:\t2"));
    let token = read("/var/run/secrets/kubernetes.io/serviceaccount/token");
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    assert_eq!(claims["exp"].as_i64().unwrap() - claims["iat"].as_i64().unwrap(), 3607);

    machine.kubectl(&format!("create secret generic audited --from-literal key={SECRET}"));
    let log = || fs::read_to_string("/var/log/knarr-audit.log").unwrap_or_default();
    eventually(PATIENCE, "the Secret's creation is audited", || log().contains("\"audited\""));
    assert!(!log().contains(SECRET) && !log().contains("\"data\""));
}

/// Files, bindings and edits each change the report of the running, hardened cluster.
fn assert_changes_are_reported(machine: &Machine) {
    let key = machine.path("data/pki/ca.key");
    chmod(&key, 0o644);
    machine.kubectl("create clusterrolebinding open --clusterrole view --user system:anonymous");
    Report::of(machine, "@data").assert(1, "file-keys rbac-anonymous", "");
    let text = machine.knarr("check security @data --ignore-checks file-keys,rbac-anonymous");
    assert!(text.success().contains(&format!("{}: mode 0644, owner 0", key.display())));
    chmod(&key, 0o600);
    machine.kubectl("delete clusterrolebinding open");

    let policy = Path::new("/etc/knarr/hardened/audit-policy.yaml");
    fs::write(policy, fs::read(policy).unwrap()).unwrap();
    Report::of(machine, "@data").assert(3, "", "audit-log audit-policy");
}

#[test]
fn hardened_example_protects_a_cluster_and_passes_the_checks_that_the_defaults_fail() {
    alone(|machine| {
        let mut server = machine.server();
        Report::of(machine, "@data").assert(1, SERVER_FAILURES, "");
        assert_eq!(anonymous_status(), "200");
        assert!(stores_plaintext(machine, "plainx"));

        // The report is of the process, unless it is asked for the next start.
        install_example(machine);
        let running = Report::of(machine, "@data");
        let next = Report::of(machine, "@data -- server");
        running.assert(1, SERVER_FAILURES, "");
        next.assert(0, "", "");
        assert_eq!(
            [running, next].map(|it| it.tree["sources"][0]["running"] == true),
            [true, false]
        );
        server.end(Signal::TERM);
        let stopped = Report::of(machine, "@data");
        assert!(stopped.code == 3 && stopped.ids("unknown").contains("rbac-cluster-admin"));

        machine.import("busybox");
        let mut up = machine.up();
        let report = Report::of(machine, "@data @root");
        report.assert(0, "", "");
        assert!(report.ids("pass").contains("file-audit-log"), "{:#}", report.tree);
        assert_protections_act(machine);
        machine.check_network("@kubeconfig").success();
        assert_changes_are_reported(machine);
        up.end(Signal::TERM);
        machine.knarr("reset --yes @data @root").success();
    });
}

#[test]
fn agent_report_has_its_flags_and_variables_and_no_token() {
    alone(|machine| {
        let line = "server @data @kubeconfig --bind-address 127.0.0.1 --anonymous-auth=false";
        let server = machine.start(line);
        server.line("Ready", |line| line.starts_with("Ready"));
        let token = fs::read_to_string(machine.path("data/token")).unwrap();
        let line = format!("agent --server https://127.0.0.1:6443 @root --token {token}");
        let mut command = machine.command(&line);
        let agent = knarr_e2e::Running::start("agent", command.env("KNARR_POD_MAX_PIDS", "500"));
        agent.line("Joined", |line| line.starts_with("Joined"));

        let report = Report::of(machine, "@root");
        report.assert(1, "command-line-secrets node-seccomp", "");
        assert!(report.ids("pass").contains("node-pid-limit"));
        assert!(report.ids("not-applicable").contains("api-anonymous"));
        let both = Report::of(machine, "@data @root");
        assert_eq!(both.tree["sources"].as_array().unwrap().len(), 2);
        assert!(
            both.ids("pass").contains("api-anonymous") && both.ids("fail").contains("node-seccomp")
        );
        let record =
            fs::read_to_string(machine.path("root/var/lib/knarr/invocation.json")).unwrap();
        let secret = token.trim().rsplit('.').next().unwrap();
        assert!(!record.contains(secret) && !both.tree.to_string().contains(secret));

        let mut as_nobody = machine.command_as_nobody("check security @data");
        assert!(Outcome::of(&mut as_nobody).failure().contains("Permission denied"));
    });
}

#[test]
fn edited_authentication_config_counts_only_once_the_server_has_loaded_it() {
    alone(|machine| {
        let write = |rest: &str| {
            let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration";
            fs::write(machine.path("access.yaml"), format!("{head}\n{rest}")).unwrap();
        };
        let has = |status: &str| Report::of(machine, "@data").ids(status).contains("api-anonymous");
        write("anonymous: {enabled: true}");
        let flags = "--site a --virtual-ip 198.51.100.99 --authentication-config @access.yaml";
        let server = machine.start(&format!("server @data @kubeconfig {flags}"));
        server.line("Ready", |line| line.starts_with("Ready"));
        assert!(has("fail"));
        // The check must ask this server, whichever one holds the virtual IP.
        let admin = machine.path("data/admin.kubeconfig");
        let text = fs::read_to_string(&admin).unwrap();
        assert!(text.contains("198.51.100.99:6443"), "{admin:?}");
        fs::write(&admin, text.replace("198.51.100.99:6443", "127.0.0.1:1")).unwrap();

        // The file is valid, but the server refuses it because its issuer does not answer.
        write(
            "anonymous: {enabled: false}\njwt: [{issuer: {url: 'https://127.0.0.1:1', \
             audiences: [a]}, claimMappings: {username: {claim: sub, prefix: ''}}}]",
        );
        server.line("the refusal", |line| line.contains("keeping the old one"));
        assert_eq!(anonymous_status(), "200");
        assert!(has("unknown"));

        write("anonymous: {enabled: false}");
        eventually(PATIENCE, "the check passes", || has("pass"));
        assert_eq!(anonymous_status(), "401");
    });
}
