//! Compares the start and the idle memory of a single-node cluster with upstream's: etcd, the
//! control plane, the kubelet, containerd, kube-proxy and CoreDNS, each as a plain process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;

use super::api::Connection;
use super::cluster::{drop_from_page_cache, memory_of};
use super::node::start_containerd;
use super::process::Process;
use super::pull::sh;
use super::{Outcome, Row, Site, ms, upstream};

const ROUNDS: usize = 3;
/// The time from Ready to the memory sample.
const SETTLE: Duration = Duration::from_secs(20);
const PORT: u16 = 6443;
const NETWORKS: [&str; 2] = ["--cluster-cidr=10.88.0.0/16", SERVICE_CIDR];
const SERVICE_CIDR: &str = "--service-cluster-ip-range=10.96.0.0/16";
const ETCD_URL: &str = "http://127.0.0.1:2379";
const PROGRAMS: [&str; 6] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "coredns",
];

/// Hides the directories and the machine-wide sysctls that the kubelet would change, and adds an
/// address for the node.
const ISOLATE: &str = r#"
    mount -t tmpfs lib /var/lib
    mount -t tmpfs log /var/log
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000
    do
        file=$(mktemp -p .)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    ip link add upstream type bridge
    ip address add 192.0.2.1/24 dev upstream
    ip link set upstream up"#;

/// The milliseconds until the node is Ready, and the PSS of all processes in MB.
struct Figures {
    start: f64,
    memory: f64,
}

pub(super) fn whole_node(site: &Site) -> Outcome<Vec<Row>> {
    site.drop_binary_from_page_cache()?;
    for name in PROGRAMS {
        drop_from_page_cache(&upstream::program(name)?)?;
    }

    // A knarr server generates the certificates and the kubeconfig, and is stopped again.
    let identity = site.dir.join("identity");
    Process::api_server(site, &identity, PORT)?;
    upstream::write_public_key(&identity.join("pki"))?;

    let ours = (0..ROUNDS).map(|_| measure_knarr(site)).collect::<Outcome<Vec<_>>>()?;

    sh(&site.dir, ISOLATE)?;
    let (containerd, endpoint) = start_containerd(site)?;
    let theirs = (0..ROUNDS).map(|_| measure_upstream(site, &identity, &endpoint, containerd.id()));
    let theirs = theirs.collect::<Outcome<Vec<_>>>()?;

    let mut rows = Vec::new();
    for (name, figures) in [("knarr", ours), ("upstream", theirs)] {
        let starts = figures.iter().map(|it| it.start).collect();
        let memory = figures.iter().map(|it| it.memory).collect();
        rows.push(Row::new(format!("a whole node, start to Ready, {name}"), "ms", starts));
        rows.push(Row::new(format!("a whole node, idle memory, {name}"), "MB", memory));
    }
    Ok(rows)
}

fn measure_knarr(site: &Site) -> Outcome<Figures> {
    let cluster = site.up()?;
    sleep(SETTLE);
    Ok(Figures { start: ms(cluster.ready), memory: cluster.memory()?.0 })
}

/// containerd is running already. Each other process starts as soon as it has an API server.
fn measure_upstream(
    site: &Site,
    identity: &Path,
    runtime_socket: &str,
    containerd: u32,
) -> Outcome<Figures> {
    let dir = site.dir.join("upstream");
    let pki = identity.join("pki");
    let kubeconfig = identity.join("admin.kubeconfig");
    fs::create_dir(&dir)?;
    let node_commands = node_commands(&dir, &kubeconfig, runtime_socket)?;

    let began = Instant::now();
    let mut processes = start_api_server(site, &dir, &pki)?;
    processes.extend(upstream::start_controllers(site, &pki, &kubeconfig, NETWORKS)?);
    for (name, mut command) in node_commands {
        processes.push(Process::run(site, name, &mut command)?);
    }
    wait_for_ready_node(&pki)?;
    let start = ms(began.elapsed());

    sleep(SETTLE);
    for process in &processes {
        process.peak_memory().map_err(|_| "one of upstream's processes has exited")?;
    }
    let ids = processes.iter().map(Process::id).chain([containerd]);
    let proc_dirs: Vec<PathBuf> = ids.map(|id| format!("/proc/{id}").into()).collect();
    let (memory, _) = memory_of(&proc_dirs)?;

    drop(processes);
    fs::remove_dir_all(&dir)?;
    Ok(Figures { start, memory })
}

fn start_api_server(site: &Site, dir: &Path, pki: &Path) -> Outcome<Vec<Process>> {
    let mut etcd = Command::new(std::env::var_os("KNARR_ETCD").unwrap_or_else(|| "etcd".into()));
    etcd.arg("--data-dir").arg(dir.join("etcd"));
    etcd.args(["--listen-client-urls", ETCD_URL, "--advertise-client-urls", ETCD_URL]);
    let etcd = Process::run(site, "etcd", &mut etcd)?;

    let mut server = upstream::api_server(pki, 0)?;
    server.args(["--bind-address=127.0.0.1", SERVICE_CIDR, "--etcd-servers", ETCD_URL]);
    let server = Process::run(site, "kube-apiserver", &mut server)?;

    upstream::wait_until_ready(pki, PORT)?;
    Ok(vec![etcd, server])
}

/// Writes the configuration of the kubelet, kube-proxy and CoreDNS, and returns their commands.
fn node_commands(
    dir: &Path,
    kubeconfig: &Path,
    runtime_socket: &str,
) -> Outcome<Vec<(&'static str, Command)>> {
    let kubelet = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": format!("unix://{runtime_socket}"),
        "cgroupsPerQOS": false, "enforceNodeAllocatable": [], "failSwapOn": false,
        "oomScoreAdj": 0, "maxOpenFiles": 1024, "volumePluginDir": dir.join("plugins"),
        "authentication": {"webhook": {"enabled": true}},
    });
    let proxy = json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration",
        "clientConnection": {"kubeconfig": kubeconfig}, "mode": "nftables", "oomScoreAdj": 0,
        "hostnameOverride": "bench", "conntrack": {"maxPerCore": 0},
    });
    let kubeconfig = kubeconfig.display();
    let corefile =
        format!(".:53 {{\nkubernetes cluster.local {{\nkubeconfig {kubeconfig}\n}}\ncache\n}}\n");
    let kubelet_flags =
        format!("--kubeconfig={kubeconfig} --hostname-override=bench --node-ip=192.0.2.1 --config");

    let mut commands = Vec::new();
    for (name, flags, config) in [
        ("kubelet", &*kubelet_flags, kubelet.to_string()),
        ("kube-proxy", "--config", proxy.to_string()),
        ("coredns", "-conf", corefile),
    ] {
        fs::write(dir.join(name), config)?;
        let mut command = Command::new(upstream::program(name)?);
        command.args(flags.split(' ')).arg(dir.join(name));
        commands.push((name, command));
    }
    Ok(commands)
}

fn wait_for_ready_node(pki: &Path) -> Outcome<()> {
    let path = "/api/v1/nodes?watch=1&resourceVersion=0&timeoutSeconds=120";
    let mut events = Connection::open(pki, PORT)?.watch(path)?;
    loop {
        let event = events.next()?;
        let conditions = event["object"]["status"]["conditions"].as_array();
        let mut conditions = conditions.into_iter().flatten();
        if conditions.any(|it| it["type"] == "Ready" && it["status"] == "True") {
            return Ok(());
        }
    }
}
