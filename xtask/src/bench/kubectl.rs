//! Compares the built-in kubectl with upstream's, in alternation against one API server.
//!
//! `KUBECTL` names upstream's binary; the default is the one that `scripts/setup` fetches.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Instant;

use serde_json::{Value, json};

use super::api::Connection;
use super::process::Process;
use super::{Outcome, Row, Site, ms};

const PORT: u16 = 6443;
const FEW: usize = 20;
const MANY: usize = 50_000;
const APPLIED: usize = 500;
const CLIENTS: usize = 16;
/// Bytes of output between two samples of the peak memory.
const SAMPLE_INTERVAL: u64 = 1 << 20;

/// Wall time in ms, and the peak memory in MB if the output was long enough to sample it.
type Sample = (f64, Option<f64>);

/// Both programs, knarr's first.
struct Kubectls<'a> {
    site: &'a Site,
    programs: [PathBuf; 2],
    kubeconfig: PathBuf,
}

pub(super) fn kubectl(site: &Site) -> Outcome<Vec<Row>> {
    let data = site.dir.join("kubectl-server");
    let _server = Process::api_server(site, &data, PORT)?;
    let link = site.dir.join("kubectl");
    symlink(&site.knarr, &link)?;
    let kubeconfig = data.join("admin.kubeconfig");
    let both = Kubectls { site, programs: [link, upstream()?], kubeconfig };
    let pki = data.join("pki");
    both.run(0, "create serviceaccount default")?;
    create_pods(&pki, 0..FEW)?;
    // Fills the discovery caches.
    (0..2).try_for_each(|side| both.run(side, "get pods").map(drop))?;
    let mut rows = both.compare("get pods, 20 Pods", 0.25, 20, |_, _| "get pods".to_owned())?;

    let file = site.dir.join("objects.yaml");
    fs::write(&file, (0..APPLIED).map(manifest).collect::<String>())?;
    let apply = |side, round| format!("apply -n apply-{side}-{round} -f {}", file.display());
    for (side, round) in (0..2).flat_map(|side| (0..3).map(move |round| (side, round))) {
        both.run(0, &format!("create namespace apply-{side}-{round}"))?;
    }
    rows.extend(both.compare("apply, 500 new objects", 1.0 / 3.0, 3, apply)?);
    rows.extend(both.compare("apply, 500 unchanged objects", 1.0 / 3.0, 3, apply)?);

    create_pods(&pki, FEW..MANY)?;
    let list = |_, _| "get pods -A -o json".to_owned();
    rows.extend(both.compare("get pods -A -o json, 50,000 Pods", 0.2, 3, list)?);
    Ok(rows)
}

fn upstream() -> Outcome<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let program = variable("KUBECTL").or_else(|| Some(cache?.join("knarr/bin/kubectl")));
    let is_upstream = |program: &PathBuf| {
        let version = Command::new(program).args(["version", "--client"]).output();
        version.is_ok_and(|it| !String::from_utf8_lossy(&it.stdout).contains("+knarr"))
    };
    Ok(program
        .filter(is_upstream)
        .ok_or("no upstream kubectl: run scripts/setup or set KUBECTL")?)
}

impl Kubectls<'_> {
    /// Runs a command line and discards its output.
    fn run(&self, side: usize, words: &str) -> Outcome<Sample> {
        let mut command = Command::new(&self.programs[side]);
        command.args(words.split(' ')).env("KUBECONFIG", &self.kubeconfig);
        command.env("HOME", self.site.dir.join(format!("home-{side}")));

        let start = Instant::now();
        let mut process = Process::run(self.site, "kubectl", &mut command)?;
        let mut output = process.stdout()?;

        let mut memory = None;
        while io::copy(&mut (&mut output).take(SAMPLE_INTERVAL), &mut io::sink())?
            == SAMPLE_INTERVAL
        {
            memory = process.peak_memory().ok().or(memory);
        }

        if !process.wait()?.success() {
            let log = fs::read_to_string(self.site.dir.join("kubectl.log"))?;
            return Err(format!("kubectl {words}: {log}").into());
        }
        Ok((ms(start.elapsed()), memory))
    }

    /// The figures of both programs, and their ratios. `words` gets the side and the round.
    fn compare(
        &self,
        name: &str,
        target: f64,
        rounds: usize,
        words: impl Fn(usize, usize) -> String,
    ) -> Outcome<Vec<Row>> {
        let mut times = Vec::new();
        let mut peaks = Vec::new();

        for round in 0..rounds {
            let (our_time, our_peak) = self.run(0, &words(0, round))?;
            let (their_time, their_peak) = self.run(1, &words(1, round))?;
            times.push((our_time, their_time));
            peaks.extend(our_peak.zip(their_peak));
        }
        let mut rows = Vec::new();
        for (metric, unit, pairs) in [("time", "ms", times), ("peak memory", "MB", peaks)] {
            if pairs.is_empty() {
                continue;
            }

            let ratios = pairs.iter().map(|(ours, theirs)| ours / theirs).collect();
            let (ours, theirs) = pairs.into_iter().unzip();
            rows.extend([
                Row::new(format!("{name}: {metric}, knarr"), unit, ours),
                Row::new(format!("{name}: {metric}, upstream"), unit, theirs),
                Row::new(format!("{name}: {metric} of upstream's"), "ratio", ratios)
                    .at_most(target),
            ]);
        }
        Ok(rows)
    }
}

fn template() -> Value {
    json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{
        "name": "web", "image": "nginx:1", "ports": [{"containerPort": 80}],
        "env": [{"name": "MODE", "value": "production"}],
        "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}},
    }]}})
}

/// A ConfigMap or a Deployment, as a YAML document.
fn manifest(n: usize) -> String {
    let name = format!("app-{n}");
    let template = template();
    let object = match n % 2 {
        0 => json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
            "data": {"text": "x".repeat(200)}}),
        _ => json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template}}),
    };
    format!("---\n{object}\n")
}

fn create_pods(pki: &Path, numbers: std::ops::Range<usize>) -> Outcome<()> {
    let create = |first: usize| -> Outcome<()> {
        let mut server = Connection::open(pki, PORT)?;
        for n in numbers.clone().skip(first).step_by(CLIENTS) {
            let mut pod = template();
            pod["metadata"]["name"] = format!("web-{n}").into();
            server.send("POST", "/api/v1/namespaces/default/pods", &pod.to_string())?;
        }
        Ok(())
    };

    thread::scope(|scope| {
        let start = |first| scope.spawn(move || create(first).map_err(|error| error.to_string()));
        let mut clients = (0..CLIENTS).map(start).collect::<Vec<_>>().into_iter();
        Ok(clients.try_for_each(|it| it.join().unwrap_or(Err("a client panicked".into())))?)
    })
}
