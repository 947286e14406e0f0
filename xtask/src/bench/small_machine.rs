//! Runs nginx Pods in a cgroup that limits knarr, the Pods, their page cache and their kernel
//! memory together.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;

use super::cluster::Cluster;
use super::soak::responds;
use super::{Outcome, Row, Site};

const LIMIT_BYTES: u64 = 512_000_000;
const FIRST_PODS: usize = 80;
/// The Pods that are added in each later step.
const STEP: usize = 10;
/// A node's subnet has addresses for no more.
const MAX_PODS: usize = 250;
/// A step that takes longer has failed.
const TIMEOUT: Duration = Duration::from_secs(60);
const PODS: &str = "/api/v1/namespaces/default/pods";

pub(super) fn small_machine(site: &Site) -> Outcome<Vec<Row>> {
    site.drop_binary_from_page_cache()?;
    let cgroup = LimitedCgroup::create()?;
    let cluster = cgroup.run_inside(|| {
        site.import_image("nginx", "root")?;
        site.up_with(&format!("--max-pods {MAX_PODS}"))
    })?;
    // Waits for the default ServiceAccount.
    cluster.pods()?;

    let kills_before = oom_kills()?;
    let grow = |existing, total| -> Outcome<()> {
        add_pods(&cluster, existing, total)?;
        (oom_kills()? == kills_before).then_some(()).ok_or("a process was killed".into())
    };

    let began = Instant::now();
    grow(0, FIRST_PODS)?;
    let seconds = began.elapsed().as_secs_f64();

    let mut count = FIRST_PODS;
    while count < MAX_PODS {
        if let Err(error) = grow(count, count + STEP) {
            eprintln!("xtask: {} Pods do not fit: {error}", count + STEP);
            break;
        }
        count += STEP;
    }

    // The cluster's removal needs memory too.
    cgroup.set_limit(LIMIT_BYTES * 4)?;
    Ok(vec![
        Row::new(format!("{FIRST_PODS} nginx Pods until all respond, 512 MB"), "s", vec![seconds]),
        Row::new("nginx Pods that respond, 512 MB", "Pods", vec![count as f64]),
    ])
}

/// Creates Pods up to `total`, and waits until all of them respond.
fn add_pods(cluster: &Cluster<'_>, existing: usize, total: usize) -> Outcome<()> {
    let began = Instant::now();
    let mut api = cluster.connect()?;
    for number in existing..total {
        let container = json!({"name": "web", "image": "docker.io/library/nginx:1"});
        let metadata = json!({"name": format!("web-{number}")});
        let pod = json!({"metadata": metadata, "spec": {"containers": [container]}});
        api.send("POST", PODS, &pod.to_string())?;
    }

    while began.elapsed() < TIMEOUT {
        sleep(Duration::from_millis(200));
        let pending = format!("{PODS}?fieldSelector=status.phase=Pending&limit=1");
        if api.send("GET", &pending, "")?["items"][0].is_object() {
            continue;
        }

        let list = api.send("GET", PODS, "")?;
        let pods = list["items"].as_array().ok_or("a list without items")?;
        let addresses = pods.iter().filter_map(|pod| pod["status"]["podIP"].as_str());
        if addresses.take_while(|ip| responds(&format!("{ip}:80"), "web")).count() == total {
            return Ok(());
        }
    }
    Err(format!("not all respond within {TIMEOUT:?}").into())
}

/// A cgroup that covers the memory hierarchy in this mount namespace, so that knarr creates the
/// Pods' cgroups below it.
struct LimitedCgroup {
    mount_point: &'static Path,
    dir: PathBuf,
    is_v1: bool,
    /// `cgroup.procs` of the cgroup in which the benchmark itself runs.
    outside: fs::File,
}

impl LimitedCgroup {
    fn create() -> Outcome<Self> {
        let is_v1 = Path::new("/sys/fs/cgroup/memory").exists();
        let mount_point = Path::new(if is_v1 { "/sys/fs/cgroup/memory" } else { "/sys/fs/cgroup" });
        let outside = fs::File::options().write(true).open(mount_point.join("cgroup.procs"))?;

        let dir = mount_point.join("knarr-bench-small-machine");
        fs::create_dir_all(dir.join("knarr"))?;
        let mount = Command::new("mount").arg("--bind").arg(&dir).arg(mount_point).status()?;
        mount.success().then_some(()).ok_or("failed to mount the cgroup")?;

        let cgroup = Self { mount_point, dir, is_v1, outside };
        cgroup.set_limit(LIMIT_BYTES)?;
        let no_swap = if is_v1 { "memory.swappiness" } else { "memory.swap.max" };
        fs::write(mount_point.join(no_swap), "0")?;
        Ok(cgroup)
    }

    fn set_limit(&self, bytes: u64) -> Outcome<()> {
        let file = if self.is_v1 { "memory.limit_in_bytes" } else { "memory.max" };
        Ok(fs::write(self.mount_point.join(file), bytes.to_string())?)
    }

    /// The processes that `start` creates stay in the cgroup.
    fn run_inside<T>(&self, start: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
        fs::write(self.mount_point.join("knarr/cgroup.procs"), "0")?;
        let started = start();
        (&self.outside).write_all(b"0")?;
        started
    }
}

impl Drop for LimitedCgroup {
    fn drop(&mut self) {
        let script = r#"umount --lazy "$0" && find "$1" -depth -type d -delete"#;
        let mut remove = Command::new("sh");
        remove.args(["-c", script]).arg(self.mount_point).arg(&self.dir);
        if !remove.status().is_ok_and(|status| status.success()) {
            eprintln!("xtask: failed to remove the cgroup {}", self.dir.display());
        }
    }
}

/// The machine's count. cgroup v1 counts only in the victim's cgroup, which may be gone.
fn oom_kills() -> Outcome<u64> {
    let counters = fs::read_to_string("/proc/vmstat")?;
    let count = counters.lines().find_map(|line| line.strip_prefix("oom_kill "));
    Ok(count.ok_or("/proc/vmstat has no oom_kill")?.parse()?)
}
