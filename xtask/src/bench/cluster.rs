//! A cluster under measurement: the real binary in a temporary directory, its Pods and its memory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Outcome;
use super::api::{Connection, Events};

const PORT: u16 = 6443;
const PODS: &str = "/api/v1/namespaces/default/pods";

/// The directory and binary for a benchmark's clusters.
pub(super) struct Site {
    pub(super) knarr: PathBuf,
    pub(super) dir: PathBuf,
}

impl Site {
    fn knarr(&self, words: &str) -> Command {
        let place = |name: &str| self.dir.join(name).display().to_string();
        let mut command = Command::new(&self.knarr);
        command.args(words.split_whitespace().map(|word| match word {
            "@data" => format!("--data-dir={}", place("data")),
            "@root" => format!("--root-dir={}", place("root")),
            word => word.to_owned(),
        }));
        command
    }

    /// Runs a knarr command to completion.
    pub(super) fn run(&self, words: &str) -> Outcome<()> {
        let output = self.knarr(words).stdin(Stdio::null()).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        output.status.success().then_some(()).ok_or(format!("knarr {words}: {said}").into())
    }

    /// Puts busybox into the image store of the next cluster.
    pub(super) fn import(&self) -> Outcome<()> {
        self.import_image("busybox", "root")
    }

    /// Imports busybox into the node with this root directory.
    pub(super) fn import_into(&self, folder: &str) -> Outcome<()> {
        self.import_image("busybox", folder)
    }

    /// Builds a test image and imports it into the node with this root directory.
    pub(super) fn import_image(&self, image: &str, folder: &str) -> Outcome<()> {
        let archive = self.dir.join(format!("{image}.tar")).display().to_string();
        if !Path::new(&archive).exists() {
            crate::image::run(&["--out".to_owned(), archive.clone(), image.to_owned()])?;
        }
        self.run(&format!("images import {archive} --root-dir {}", self.dir.join(folder).display()))
    }

    /// The kernel maps more pages of a file that has just been written, and charges cached pages to
    /// the cgroup that read them first.
    pub(super) fn drop_binary_from_page_cache(&self) -> Outcome<()> {
        drop_from_page_cache(&self.knarr)
    }

    /// Starts a cluster and waits for `Ready`.
    pub(super) fn up(&self) -> Outcome<Cluster<'_>> {
        self.up_with("")
    }

    /// Starts a cluster with more flags.
    pub(super) fn up_with(&self, flags: &str) -> Outcome<Cluster<'_>> {
        let started = Instant::now();
        let mut cluster =
            Cluster { site: self, flags: flags.to_owned(), started, ready: Duration::ZERO };
        cluster.launch()?;
        Ok(cluster)
    }

    /// Removes the previous cluster.
    fn reset(&self) -> Outcome<()> {
        self.run("reset --yes --purge @data @root")
    }
}

/// A running cluster, removed on drop.
pub(super) struct Cluster<'a> {
    site: &'a Site,
    flags: String,
    pub(super) started: Instant,
    /// From the start of the process to `Ready` on its standard output.
    pub(super) ready: Duration,
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        if let Err(why) = self.site.reset() {
            eprintln!("xtask: {why}");
        }
    }
}

impl Cluster<'_> {
    /// Stops the process and starts it again on its state.
    pub(super) fn restart(&mut self) -> Outcome<()> {
        self.site.run("down @data @root")?;
        self.launch()
    }

    fn launch(&mut self) -> Outcome<()> {
        let log = self.site.dir.join("log");
        let words = "up @data @root --bind-address 127.0.0.1 --node-name bench";
        let mut command = self.site.knarr(&format!("{words} {}", self.flags));
        command.args(["--secure-port".to_owned(), PORT.to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&log)?);

        self.started = Instant::now();
        let mut child = command.spawn()?;
        let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped"));
        // `knarr down` and `reset` stop the process; this thread only reaps it.
        std::thread::spawn(move || child.wait());

        let mut line = String::new();
        while !line.starts_with("Ready") {
            line.clear();
            if lines.read_line(&mut line)? == 0 {
                return Err(format!("no Ready: {}", fs::read_to_string(log)?).into());
            }
        }

        self.ready = self.started.elapsed();
        std::thread::spawn(move || io::copy(&mut lines, &mut io::sink()));
        Ok(())
    }

    pub(super) fn connect(&self) -> Outcome<Connection> {
        Connection::open(&self.site.dir.join("data/pki"), PORT)
    }

    /// Watches Pods, after waiting for the default ServiceAccount.
    pub(super) fn pods(&self) -> Outcome<Pods> {
        let accounts = "/api/v1/namespaces/default/serviceaccounts?watch=1";
        let mut accounts = self.connect()?.watch(accounts)?;
        while accounts.next()?["object"]["metadata"]["name"] != "default" {}
        let events = self.connect()?.watch(&format!("{PODS}?watch=1"))?;
        Ok(Pods { requests: self.connect()?, events })
    }

    /// Total and anonymous PSS of all knarr processes, shims included, in MB.
    pub(super) fn memory(&self) -> Outcome<(f64, f64)> {
        memory_of(&self.processes()?)
    }

    /// Anonymous PSS of the processes that live as long as the cluster, in MB.
    pub(super) fn memory_without_shims(&self) -> Outcome<f64> {
        let mut processes = self.processes()?;
        processes.retain(|process| {
            let command = fs::read_to_string(process.join("cmdline"));
            command.is_ok_and(|command| command.split('\0').nth(1) != Some("pod-shim"))
        });
        Ok(memory_of(&processes)?.1)
    }

    /// The directories in `/proc` of all processes of the binary.
    pub(super) fn processes(&self) -> Outcome<Vec<PathBuf>> {
        let binary = fs::canonicalize(&self.site.knarr)?;
        let is_knarr =
            |dir: &PathBuf| fs::read_link(dir.join("exe")).is_ok_and(|exe| exe == binary);
        Ok(fs::read_dir("/proc")?.flatten().map(|entry| entry.path()).filter(is_knarr).collect())
    }
}

/// Total and anonymous PSS of the processes with these directories in `/proc`, in MB.
pub(super) fn memory_of(processes: &[PathBuf]) -> Outcome<(f64, f64)> {
    let mut total = 0.0;
    let mut anonymous = 0.0;
    for process in processes {
        // The shim of a deleted Pod may exit at any time.
        let rollup = fs::read_to_string(process.join("smaps_rollup"));
        let Some(rollup) = rollup.ok().filter(|rollup| !rollup.is_empty()) else { continue };
        total += megabytes(&rollup, "Pss:")?;
        anonymous += megabytes(&rollup, "Pss_Anon:")?;
    }
    Ok((total, anonymous))
}

/// Pages that a process has mapped stay.
pub(super) fn drop_from_page_cache(file: &Path) -> Outcome<()> {
    File::open(file)?.sync_all()?;

    let mut dd = Command::new("dd");
    dd.arg(format!("if={}", file.display())).args(["iflag=nocache", "count=0", "status=none"]);
    dd.status()?.success().then_some(()).ok_or("dd failed to drop a file from the cache".into())
}

/// A line of `smaps_rollup`, which counts in units of 1024 bytes.
pub(super) fn megabytes(rollup: &str, name: &str) -> Outcome<f64> {
    let line = rollup.lines().find_map(|line| line.strip_prefix(name));
    let count = line.and_then(|rest| rest.split_whitespace().next()).ok_or(name)?;
    Ok(count.parse::<f64>()? * 1024.0 / 1e6)
}

/// A client and a watch for the Pods of the default namespace.
pub(super) struct Pods {
    requests: Connection,
    events: Events,
}

impl Pods {
    /// Creates a Pod that sleeps until SIGTERM.
    pub(super) fn create(&mut self, name: &str) -> Outcome<()> {
        self.create_on(name, "")
    }

    /// Creates a Pod on a node; an empty name leaves it to the scheduler.
    pub(super) fn create_on(&mut self, name: &str, node: &str) -> Outcome<()> {
        let script = "trap 'exit 0' TERM; sleep 1000000 & wait";
        let pod = json!({
            "metadata": {"name": name},
            "spec": {"nodeName": node, "containers": [{
                "name": "sleep",
                "image": "docker.io/library/busybox:1",
                "command": ["/bin/sh", "-c", script],
            }]},
        });
        self.requests.send("POST", PODS, &pod.to_string()).map(drop)
    }

    /// Deletes a Pod and waits until it is gone.
    pub(super) fn delete(&mut self, name: &str) -> Outcome<()> {
        self.requests.send("DELETE", &format!("{PODS}/{name}"), "")?;
        self.until(name, |event| event["type"] == "DELETED")
    }

    /// Waits until a Pod runs.
    pub(super) fn running(&mut self, name: &str) -> Outcome<()> {
        self.until(name, runs)
    }

    /// Waits until a Pod runs, and returns its IP.
    pub(super) fn address(&mut self, name: &str) -> Outcome<String> {
        let mut address = None;
        while address.is_none() {
            let event = self.events.next()?;
            let mine = event["object"]["metadata"]["name"] == name && runs(&event);
            let ip = event["object"]["status"]["podIP"].as_str();
            address = ip.filter(|_| mine).map(str::to_owned);
        }
        address.ok_or("a Pod without address".into())
    }

    /// Waits until `count` Pods run.
    pub(super) fn all_running(&mut self, count: usize) -> Outcome<()> {
        self.until_all(count, runs)
    }

    /// Waits until `count` Pods are Ready.
    pub(super) fn all_ready(&mut self, count: usize) -> Outcome<()> {
        self.until_all(count, |event| {
            let mut conditions =
                event["object"]["status"]["conditions"].as_array().into_iter().flatten();
            conditions
                .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        })
    }

    /// Deletes all `count` Pods and waits until they are gone.
    pub(super) fn delete_all(&mut self, count: usize) -> Outcome<()> {
        self.requests.send("DELETE", PODS, "")?;
        self.until_all(count, |event| event["type"] == "DELETED")
    }

    fn until_all(&mut self, count: usize, wanted: impl Fn(&Value) -> bool) -> Outcome<()> {
        let mut names = BTreeSet::new();
        while names.len() < count {
            let event = self.events.next()?;
            if wanted(&event) {
                names.insert(event["object"]["metadata"]["name"].to_string());
            }
        }
        Ok(())
    }

    fn until(&mut self, name: &str, wanted: impl Fn(&Value) -> bool) -> Outcome<()> {
        loop {
            let event = self.events.next()?;
            if event["object"]["metadata"]["name"] == name && wanted(&event) {
                return Ok(());
            }
        }
    }
}

fn runs(event: &Value) -> bool {
    event["type"] != "DELETED" && event["object"]["status"]["phase"] == "Running"
}
