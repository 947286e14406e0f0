//! A cluster of one node whose files and command lines are kubeadm's. The components run as plain
//! processes, so that either implementation can be started with the same arguments.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use knarr_e2e::{Containerd, Machine, Outcome, PATIENCE, Running, cached, eventually};
use rustix::process::Signal;
use serde_json::Value;

use super::host;

pub(crate) const NODE: &str = "node-1";
pub(crate) const API_SERVER: &str = "kube-apiserver";
pub(crate) const CONTROLLER_MANAGER: &str = "kube-controller-manager";
pub(crate) const SCHEDULER: &str = "kube-scheduler";
pub(crate) const KUBELET: &str = "kubelet";
pub(crate) const PROXY: &str = "kube-proxy";

/// The arguments in the systemd drop-in of kubeadm's packages.
const KUBELET_ARGUMENTS: [&str; 3] = [
    "--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf",
    "--kubeconfig=/etc/kubernetes/kubelet.conf",
    "--config=/var/lib/kubelet/config.yaml",
];
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The implementation that runs a component.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Implementation {
    Upstream,
    Knarr,
}

pub(crate) struct Cluster<'a> {
    machine: &'a Machine,
    /// By component, without the program's name.
    pub(crate) arguments: BTreeMap<&'static str, Vec<String>>,
    running: BTreeMap<&'static str, Running>,
    _etcd: Running,
    pub(crate) containerd: Containerd,
}

impl<'a> Cluster<'a> {
    /// Starts all of upstream's components, and waits until the node is Ready.
    pub(super) fn start(machine: &'a Machine) -> Self {
        let mut cluster = Self::without_node(machine);
        cluster.run(KUBELET, Implementation::Upstream);
        cluster.run(PROXY, Implementation::Upstream);
        machine.wait(&format!("node/{NODE}"), "condition=Ready");
        cluster
    }

    /// Runs the phases of `kubeadm init`, and starts upstream's control plane.
    pub(crate) fn without_node(machine: &'a Machine) -> Self {
        host::isolate(machine);
        let containerd = Containerd::start(machine);
        containerd.import(&machine.archive("nginx"));
        configure(machine, &containerd);

        let files = ["certs all", "kubeconfig all", "etcd local", "control-plane all"];
        files.into_iter().chain(["kubelet-start"]).for_each(|name| phase(machine, name));
        fs::copy("/etc/kubernetes/super-admin.conf", machine.kubeconfig()).unwrap();

        let etcd = Running::start("etcd", Command::new("etcd").args(take_manifest("etcd")));
        let control_plane = [API_SERVER, CONTROLLER_MANAGER, SCHEDULER];
        let mut arguments = BTreeMap::from(control_plane.map(|name| (name, take_manifest(name))));
        arguments.insert(KUBELET, kubelet_arguments());
        let running = BTreeMap::new();
        let mut cluster = Self { machine, arguments, running, _etcd: etcd, containerd };

        cluster.run(API_SERVER, Implementation::Upstream);
        let objects = ["upload-config kubeadm", "bootstrap-token", "addon kube-proxy"];
        objects.into_iter().for_each(|name| phase(machine, name));
        cluster.arguments.insert(PROXY, take_proxy_daemon_set(machine));

        cluster.run(CONTROLLER_MANAGER, Implementation::Upstream);
        cluster.run(SCHEDULER, Implementation::Upstream);
        machine.wait("serviceaccount/default", "create");
        cluster
    }

    /// Starts a component, after stopping the process that runs it now.
    pub(crate) fn run(&mut self, component: &'static str, implementation: Implementation) {
        self.stop(component);
        eprintln!("starting {component} of {implementation:?}");

        let mut command = match implementation {
            Implementation::Upstream => Command::new(upstream(component)),
            Implementation::Knarr => self.machine.command(component),
        };
        command.args(&self.arguments[component]).env_remove("KNARR_EVICTION_HARD");
        let name = format!("{component} of {implementation:?}");
        self.running.insert(component, Running::start(&name, &mut command));

        if component == API_SERVER {
            let is_ready = || self.machine.try_kubectl("get --raw /readyz").status.success();
            eventually(PATIENCE, "the API server is ready", is_ready);
        }
    }

    pub(crate) fn stop(&mut self, component: &str) {
        // Upstream's API server waits a minute for its watches after SIGTERM.
        let signal = if component == API_SERVER { Signal::KILL } else { Signal::TERM };
        if let Some(mut process) = self.running.remove(component) {
            process.end(signal);
        }
    }
}

pub(crate) fn upstream(program: &str) -> PathBuf {
    let path = cached("../upstream/bin").join(program);
    assert!(path.exists(), "{}: run scripts/fetch-upstream first", path.display());
    path
}

fn configure(machine: &Machine, containerd: &Containerd) {
    let kubernetes =
        Outcome::of(Command::new(upstream("kubeadm")).args(["version", "-o", "short"])).success();
    let etcd = Outcome::of(Command::new("etcd").arg("--version")).success();
    let config = include_str!("kubeadm.yaml")
        .replace("CRI_SOCKET", &containerd.endpoint())
        .replace("KUBERNETES_VERSION", kubernetes.trim())
        .replace("ETCD_VERSION", etcd.split_whitespace().nth(2).unwrap())
        .replace("CGROUP_ROOT", &host::cgroup_root(machine));
    fs::write(machine.path("kubeadm.yaml"), config).unwrap();
}

/// Runs a phase of `kubeadm init`. Without a PATH it finds no init system to start a kubelet with.
pub(super) fn phase(machine: &Machine, name: &str) {
    let mut command = Command::new(upstream("kubeadm"));
    command.args(["init", "phase"]).args(name.split(' ')).env("PATH", "");
    Outcome::of(command.arg("--config").arg(machine.path("kubeadm.yaml"))).success();
}

/// Removes a static Pod's manifest, so that the kubelet does not run it, and returns its arguments.
fn take_manifest(component: &str) -> Vec<String> {
    let path = format!("/etc/kubernetes/manifests/{component}.yaml");
    let pod: Value = serde_saphyr::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
    fs::remove_file(path).unwrap();
    arguments_of(&pod)
}

fn arguments_of(pod: &Value) -> Vec<String> {
    let command = pod["spec"]["containers"][0]["command"].as_array().unwrap();
    command[1..].iter().map(|word| word.as_str().unwrap().replace("$(NODE_NAME)", NODE)).collect()
}

fn kubelet_arguments() -> Vec<String> {
    let variable = fs::read_to_string("/var/lib/kubelet/kubeadm-flags.env").unwrap();
    let flags = variable.split('"').nth(1).unwrap().split_whitespace();
    KUBELET_ARGUMENTS.into_iter().chain(flags).map(str::to_owned).collect()
}

/// Deletes kube-proxy's DaemonSet, writes the files of its volumes, and returns its arguments.
fn take_proxy_daemon_set(machine: &Machine) -> Vec<String> {
    let daemon_set = machine.json("-n kube-system get daemonset kube-proxy");
    machine.kubectl("-n kube-system delete daemonset kube-proxy");
    let config_map = machine.json("-n kube-system get configmap kube-proxy");
    for (name, text) in config_map["data"].as_object().unwrap() {
        host::write(&format!("/var/lib/kube-proxy/{name}"), text.as_str().unwrap());
    }
    let token = machine.kubectl("-n kube-system create token kube-proxy");
    host::write(&format!("{SERVICE_ACCOUNT}/token"), &token);
    fs::copy("/etc/kubernetes/pki/ca.crt", format!("{SERVICE_ACCOUNT}/ca.crt")).unwrap();
    arguments_of(&daemon_set["spec"]["template"])
}
