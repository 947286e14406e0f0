//! The programs of `knarr envtest`, started as controller-runtime v0.24 starts them.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};

use crate::webhooks;

const CERTIFICATES: &str = include_str!("envtest/certificates.sh");
const FLAGS: &str = include_str!("envtest/flags.txt");
const NOBODY: u32 = 65_534;

/// The control plane of one test package.
struct Environment {
    dir: PathBuf,
    port: u16,
    _processes: [Running; 2],
}

fn as_nobody(dir: &Path, program: &Path) -> Command {
    let mut command = Command::new(program);
    command.uid(NOBODY).gid(NOBODY).current_dir(dir).env("HOME", dir).env_remove("KUBECONFIG");
    command
}

/// Polls without credentials, as envtest does.
fn wait_until_healthy(url: &str) {
    eventually(PATIENCE, url, || {
        Outcome::of(Command::new("curl").args(["-fks", "--noproxy", "*", url])).status.success()
    });
}

impl Environment {
    /// Uses three ports from `port` on. `controllers` is the value of the variable.
    fn start(machine: &Machine, port: u16, controllers: &str) -> Self {
        let dir = machine.path(&port.to_string());
        fs::create_dir(&dir).unwrap();
        chown(&dir, Some(NOBODY), Some(NOBODY)).unwrap();
        Outcome::of(as_nobody(&dir, Path::new("sh")).args(["-ec", CERTIFICATES])).success();
        Outcome::of(&mut machine.command_as_nobody(&format!("envtest @{port}"))).success();

        let etcd_url = format!("http://127.0.0.1:{}", port + 1);
        let mut command = as_nobody(&dir, &dir.join("etcd"));
        command.arg("--data-dir=data").arg(format!("--listen-client-urls={etcd_url}"));
        command.arg(format!("--listen-peer-urls=http://127.0.0.1:{}", port + 2));
        command.arg(format!("--advertise-client-urls={etcd_url}"));
        let etcd = Running::start("etcd", &mut command);
        wait_until_healthy(&format!("{etcd_url}/health"));

        let mut command = as_nobody(&dir, &dir.join("kube-apiserver"));
        command.args(FLAGS.lines()).arg(format!("--etcd-servers={etcd_url}"));
        command.arg(format!("--secure-port={port}")).env("KNARR_ENVTEST_CONTROLLERS", controllers);
        // A setting for the user's own cluster, which would conflict with --client-ca-file.
        command.env("KNARR_TLS_SAN", "example.org");
        let server = Running::start("kube-apiserver", &mut command);
        wait_until_healthy(&format!("https://127.0.0.1:{port}/healthz"));

        Self { dir, port, _processes: [server, etcd] }
    }

    fn kubectl(&self, args: &str) -> String {
        self.try_kubectl(args).success()
    }

    fn apply(&self, manifest: &str) {
        let file = self.dir.join("manifest.yaml");
        fs::write(&file, manifest).unwrap();
        chown(&file, Some(NOBODY), Some(NOBODY)).unwrap();
        self.kubectl("apply -f manifest.yaml");
    }

    fn try_kubectl(&self, args: &str) -> Outcome {
        let mut command = as_nobody(&self.dir, &self.dir.join("kubectl"));
        command.arg(format!("--server=https://127.0.0.1:{}", self.port));
        command.arg("--certificate-authority=ca.crt");
        command.args(["--client-certificate=admin.crt", "--client-key=admin.key"]);
        Outcome::of(command.args(args.split(' ')))
    }
}

#[test]
fn environments_run_side_by_side_and_collect_garbage_on_request() {
    alone(|machine| {
        let plain = Environment::start(machine, 16_440, "");
        let collecting = Environment::start(machine, 16_450, "true");

        for environment in [&plain, &collecting] {
            environment.kubectl("create namespace doomed");
            environment.kubectl("create configmap content -n doomed");
            environment.kubectl("delete namespace doomed --wait=false");
            environment.kubectl("create configmap doomed");
            environment.kubectl("delete configmap doomed --cascade=foreground --wait=false");
        }

        let remaining = |environment: &Environment| {
            environment.kubectl("get namespaces,configmaps -o name").matches("doomed").count()
        };
        eventually(PATIENCE, "both objects are gone", || remaining(&collecting) == 0);
        assert_eq!(remaining(&plain), 2);
    });
}

/// envtest replaces each webhook's Service with a URL on loopback, whose path starts with `//`.
#[test]
fn webhooks_on_loopback_deny_and_mutate_objects() {
    alone(|machine| {
        let (_webhook, ca) = machine.serve("webhook", webhooks::SERVER, "IP:127.0.0.1");
        let environment = Environment::start(machine, 16_440, "");
        let install = |kind: &str, path: &str| {
            let client = format!("url: 'https://127.0.0.1:8443//{path}', caBundle: {ca}");
            environment.apply(&webhooks::configuration(kind, path, &client, ""));
        };

        install("Validating", "judge");
        let refusal = environment.try_kubectl("create configmap a --from-literal=secret=x");
        assert!(refusal.failure().contains("denied the request: no secrets here"));

        install("Mutating", "mutate");
        assert_eq!(
            environment.kubectl("create configmap a -o jsonpath={.data.made}"),
            "by a webhook"
        );

        let calls = "webhook_admission_duration_seconds_count{name=\"judge.example.com\",\
                     operation=\"CREATE\",rejected=\"true\",type=\"validating\"} 1\n";
        assert!(environment.kubectl("get --raw /metrics").contains(calls));
    });
}
