//! Runs Debian's containerd as an external container runtime.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::machine::{Machine, cached};
use crate::process::{Outcome, Running};

/// A private containerd, which ends with the test.
pub struct Containerd {
    process: Running,
    dir: PathBuf,
}

/// The sandbox image and the test image.
const IMAGES: [&str; 2] = ["pause", "busybox"];

impl Containerd {
    /// Starts containerd with the test images and a bridge for Pods. Its shims use this machine's
    /// private `/run`.
    pub fn start(machine: &Machine) -> Self {
        let dir = machine.path("containerd");
        fs::create_dir_all(dir.join("net.d")).unwrap();
        Outcome::of(Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run"])).success();

        // containerd always writes CNI results to /var/lib/cni, which other tests would report as a
        // leak.
        let var_lib = dir.join("var-lib");
        fs::create_dir(&var_lib).unwrap();
        Outcome::of(Command::new("mount").arg("--bind").arg(var_lib).arg("/var/lib")).success();

        let path_of = |name: &str| dir.join(name).display().to_string();
        let config = format!(
            "version = 3\nroot = '{root}'\nstate = '{state}'\n\
             [grpc]\naddress = '{socket}'\n\
             [plugins.'io.containerd.internal.v1.opt']\npath = '{opt}'\n\
             [plugins.'io.containerd.cri.v1.images'.pinned_images]\n\
             sandbox = 'registry.k8s.io/pause:3.10'\n\
             [plugins.'io.containerd.cri.v1.runtime']\nrestrict_oom_score_adj = true\n\
             cdi_spec_dirs = ['{cdi}']\n\
             [plugins.'io.containerd.cri.v1.runtime'.cni]\n\
             bin_dirs = ['/usr/lib/cni']\nconf_dir = '{net}'\n",
            root = path_of("root"),
            state = path_of("state"),
            socket = path_of("sock"),
            opt = path_of("opt"),
            cdi = machine.path("root/var/run/cdi").display(),
            net = path_of("net.d"),
        );
        fs::write(dir.join("config.toml"), config).unwrap();
        fs::write(dir.join("net.d/10-test.conflist"), bridge(&path_of("addresses"))).unwrap();

        let mut command = Command::new(cached("containerd"));
        // containerd looks for its shim in `PATH`.
        let path = std::env::var("PATH").unwrap_or_default();
        let programs = cached("containerd").parent().unwrap().display().to_string();
        command.env("PATH", format!("{programs}:{path}:/usr/sbin:/sbin"));
        command.arg("--config").arg(dir.join("config.toml"));

        let process = Running::start("containerd", &mut command);
        process.line("that it is there", |line| line.contains("containerd successfully booted"));
        let this = Self { process, dir };
        IMAGES.iter().for_each(|image| this.import(&machine.archive(image)));
        this
    }

    /// Puts an image into its store.
    pub fn import(&self, archive: &Path) {
        self.ctr(&format!("images import {}", archive.display()));
    }

    /// Where it serves CRI.
    pub fn endpoint(&self) -> String {
        format!("unix://{}", self.dir.join("sock").display())
    }

    /// Runs `ctr` in the Kubernetes namespace, and returns its output.
    pub fn ctr(&self, args: &str) -> String {
        let mut command = Command::new(cached("ctr"));
        command.arg("--address").arg(self.dir.join("sock")).args(["--namespace", "k8s.io"]);
        Outcome::of(command.args(args.split(' '))).success()
    }

    /// Its log output.
    pub fn output(&self) -> String {
        self.process.output()
    }
}

fn bridge(addresses: &str) -> String {
    format!(
        r#"{{"cniVersion": "1.0.0", "name": "test", "plugins": [
          {{"type": "bridge", "bridge": "cnitest", "isGateway": true, "ipMasq": true,
            "hairpinMode": true,
            "ipam": {{"type": "host-local", "dataDir": {addresses:?},
              "ranges": [[{{"subnet": "10.88.0.0/24"}}]], "routes": [{{"dst": "0.0.0.0/0"}}]}}}},
          {{"type": "portmap", "capabilities": {{"portMappings": true}}, "snat": true}}]}}"#
    )
}
