//! Compares the cost of Pods on the embedded runtime with Debian's containerd and crun, under the
//! same kubelet.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;

use super::cluster::{Cluster, megabytes};
use super::process::ticks;
use super::pull::{Daemon, daemon};
use super::{Outcome, Row, Site, ms};

/// Pods started sequentially per round, and the number of rounds.
const ONE_BY_ONE: usize = 100;
const ROUNDS: usize = 3;
const AT_ONCE: usize = 100;
const IDLE: usize = 50;
const COMMANDS: usize = 100;
/// How long idle Pods are observed.
const LOOK: Duration = Duration::from_secs(20);
const TICKS_PER_SECOND: f64 = 100.0;

pub(super) fn node(site: &Site) -> Outcome<Vec<Row>> {
    site.import()?;
    let targets = [80.0, 300.0, 4000.0, 20.0, 2.0, 0.5];
    let ours = figures(site, "knarr", "")?.into_iter().zip(targets);
    let mut rows: Vec<Row> = ours.map(|(row, target)| row.at_most(target)).collect();
    let (_containerd, endpoint) = start_containerd(site)?;
    let flags = format!("--container-runtime-endpoint unix://{endpoint}");
    rows.extend(figures(site, "containerd", &flags)?);
    Ok(rows)
}

fn figures(site: &Site, runtime: &str, flags: &str) -> Outcome<Vec<Row>> {
    let cluster = site.up_with(flags)?;
    let mut pods = cluster.pods()?;

    let before = memory()?;
    (0..IDLE).try_for_each(|n| pods.create(&format!("idle-{n}")))?;
    pods.all_running(IDLE)?;
    let commands = (0..COMMANDS).map(|_| execute(&cluster, "idle-0"));
    let commands = commands.collect::<Outcome<Vec<_>>>()?;

    sleep(LOOK / 4);
    let memory_per_pod = (memory()? - before) / IDLE as f64;
    let ticks_before = processors()?;
    sleep(LOOK);
    let cpu_percent =
        (processors()? - ticks_before) / TICKS_PER_SECOND / LOOK.as_secs_f64() * 100.0;

    // The server may have closed the idle connection.
    pods = cluster.pods()?;
    pods.delete_all(IDLE)?;

    let mut starts = Vec::new();
    let mut slowest = Vec::new();
    let mut batch_times = Vec::new();
    for round in 0..ROUNDS {
        let mut times = Vec::new();
        for n in 0..ONE_BY_ONE {
            let name = format!("one-{round}-{n}");
            let before = Instant::now();
            pods.create(&name)?;
            pods.running(&name)?;
            times.push(ms(before.elapsed()));
            pods.delete(&name)?;
        }

        times.sort_by(f64::total_cmp);
        slowest.push(times[ONE_BY_ONE * 99 / 100 - 1]);
        starts.extend(times);

        let before = Instant::now();
        (0..AT_ONCE).try_for_each(|n| pods.create(&format!("many-{round}-{n}")))?;
        pods.all_running(AT_ONCE)?;
        batch_times.push(ms(before.elapsed()));
        pods.delete_all(AT_ONCE)?;
    }

    let row = |what: &str, unit, samples| Row::new(format!("{what}, {runtime}"), unit, samples);
    Ok(vec![
        row("Pod creation to Running", "ms", starts),
        row("p99 of 100 Pods' creation to Running", "ms", slowest),
        row("100 Pods at once until all run", "ms", batch_times),
        row("a command in a container, there and back", "ms", commands),
        row("memory of an idle Pod, without its program", "MB", vec![memory_per_pod]),
        row("a cluster of one node with 50 idle Pods", "% of a core", vec![cpu_percent]),
    ])
}

/// Runs `true` in a Pod over a connection that is open already.
fn execute(cluster: &Cluster<'_>, name: &str) -> Outcome<f64> {
    let mut connection = cluster.connect()?;
    connection.send("GET", "/version", "")?;
    let before = Instant::now();
    let path = format!("/api/v1/namespaces/default/pods/{name}/exec?command=true&stdout=true");
    let status = connection.exec(&path)?;
    let took = ms(before.elapsed());
    (status["status"] == "Success").then_some(took).ok_or(format!("exec: {status}").into())
}

/// The runtime's processes: all in this namespace except the benchmark and the containers.
fn holders() -> Outcome<Vec<PathBuf>> {
    let is_one = |dir: &Path| {
        let program = fs::read_link(dir.join("exe")).unwrap_or_default();
        let name = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        ["knarr", "containerd"].iter().any(|holder| name.starts_with(holder))
    };
    let dirs = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    Ok(dirs.filter(|dir| is_one(dir)).collect())
}

fn memory() -> Outcome<f64> {
    let rollups = holders()?.into_iter().map(|dir| fs::read_to_string(dir.join("smaps_rollup")));
    rollups.map(|rollup| megabytes(&rollup?, "Pss:")).sum()
}

fn processors() -> Outcome<f64> {
    holders()?.iter().map(|dir| ticks(dir)).sum()
}

/// Starts containerd with a private `/run`, a bridge and the test images. Returns its socket.
pub(super) fn start_containerd(site: &Site) -> Outcome<(Daemon, String)> {
    let mount = Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run"]).status()?;
    mount.success().then_some(()).ok_or("no /run for containerd")?;
    // crun refuses hybrid cgroups, yet creates directories at the v2 mount point, which systemd
    // makes read-only. Both commands fail harmlessly on other hosts.
    Command::new("umount").args(["--lazy", "/sys/fs/cgroup/unified"]).output()?;
    Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/sys/fs/cgroup/unified"]).output()?;

    let dir = site.dir.join("containerd");
    let path = |name: &str| dir.join(name).display().to_string();
    fs::create_dir_all(dir.join("net.d"))?;
    let config = format!(
        "version = 2\nroot = '{}'\nstate = '{}'\n[grpc]\naddress = '{}'\n\
         [plugins.'io.containerd.internal.v1.opt']\npath = '{}'\n\
         [plugins.'io.containerd.grpc.v1.cri']\nsandbox_image = 'registry.k8s.io/pause:3.10'\n\
         restrict_oom_score_adj = true\n\
         [plugins.'io.containerd.grpc.v1.cri'.containerd.runtimes.runc]\n\
         runtime_type = 'io.containerd.runc.v2'\n\
         [plugins.'io.containerd.grpc.v1.cri'.containerd.runtimes.runc.options]\n\
         BinaryName = 'crun'\n\
         [plugins.'io.containerd.grpc.v1.cri'.cni]\n\
         bin_dir = '/usr/lib/cni'\nconf_dir = '{}'\n",
        path("root"),
        path("state"),
        path("sock"),
        path("opt"),
        path("net.d"),
    );
    fs::write(dir.join("config.toml"), config)?;

    let addresses = json!({
        "type": "host-local", "dataDir": path("addresses"),
        "ranges": [[{"subnet": "10.88.0.0/24"}]], "routes": [{"dst": "0.0.0.0/0"}],
    });
    let bridge = json!({
        "type": "bridge", "bridge": "cnibench", "isGateway": true, "ipMasq": true,
        "ipam": addresses,
    });
    let network = json!({"cniVersion": "1.0.0", "name": "bench", "plugins": [bridge]});
    fs::write(dir.join("net.d/bench.conflist"), network.to_string())?;

    let mut command = Command::new("containerd");
    command.args(["--config", &path("config.toml")]);
    let running = daemon(&mut command, "successfully booted")?;

    let socket = path("sock");
    for image in ["pause", "busybox"] {
        let archive = site.dir.join(format!("{image}.tar"));
        if !archive.exists() {
            let out = archive.display().to_string();
            crate::image::run(&["--out".to_owned(), out, image.to_owned()])?;
        }

        let mut ctr = Command::new("ctr");
        ctr.args(["--address", &socket, "--namespace", "k8s.io"]);
        let import = ctr.args(["images", "import"]).arg(archive).stdout(Stdio::null()).status()?;
        import.success().then_some(()).ok_or("ctr images import failed")?;
    }
    Ok((running, socket))
}
