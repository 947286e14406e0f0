//! The programs of `knarr envtest`, started as controller-runtime v0.24 starts them.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};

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
        let etcd = Running::start("etcd", &mut command);
        etcd.line("Ready", |line| line.starts_with("Ready"));

        let mut command = as_nobody(&dir, &dir.join("kube-apiserver"));
        command.args(FLAGS.lines()).arg(format!("--etcd-servers={etcd_url}"));
        command.arg(format!("--secure-port={port}")).env("KNARR_ENVTEST_CONTROLLERS", controllers);
        // A setting for the user's own cluster, which would conflict with --client-ca-file.
        command.env("KNARR_TLS_SAN", "example.org");
        let server = Running::start("kube-apiserver", &mut command);
        server.line("Ready", |line| line.starts_with("Ready"));

        Self { dir, port, _processes: [server, etcd] }
    }

    fn kubectl(&self, args: &str) -> String {
        let mut command = as_nobody(&self.dir, &self.dir.join("kubectl"));
        command.arg(format!("--server=https://127.0.0.1:{}", self.port));
        command.arg("--certificate-authority=ca.crt");
        command.args(["--client-certificate=admin.crt", "--client-key=admin.key"]);
        Outcome::of(command.args(args.split(' '))).success()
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
