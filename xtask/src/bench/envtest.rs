//! Starts and stops etcd and kube-apiserver with the steps of controller-runtime's envtest.
//!
//! `KNARR_KUBE_APISERVER` names upstream's binary; without it only knarr is measured. `KNARR_ETCD`
//! overrides the etcd in `PATH`. The two are measured in alternation.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use super::process::Process;
use super::{Outcome, RUNS, Row, Site, ms};

const CERTIFICATES: &str = include_str!("../../../e2e/tests/envtest/certificates.sh");
const FLAGS: &str = include_str!("../../../e2e/tests/envtest/flags.txt");
const ETCD_ADDRESS: &str = "127.0.0.1:23790";
/// envtest's interval between health checks.
const POLL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(60);

struct Programs {
    etcd: PathBuf,
    api_server: PathBuf,
}

/// The times of one run, in milliseconds.
struct Times {
    start: f64,
    stop: f64,
}

pub(super) fn envtest(site: &Site) -> Outcome<Vec<Row>> {
    let assets = site.dir.join("envtest-assets");
    output(Command::new(&site.knarr).arg("envtest").arg(&assets))?;
    let knarr = Programs { etcd: assets.join("etcd"), api_server: assets.join("kube-apiserver") };
    let upstream = env::var_os("KNARR_KUBE_APISERVER").map(|binary| Programs {
        etcd: env::var_os("KNARR_ETCD").map_or_else(|| "etcd".into(), PathBuf::from),
        api_server: binary.into(),
    });

    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for _ in 0..RUNS {
        ours.push(measure(site, &knarr)?);
        if let Some(upstream) = &upstream {
            theirs.push(measure(site, upstream)?);
        }
    }

    let mut rows = Vec::from(time_rows("knarr", &ours));
    if upstream.is_some() {
        rows.extend(time_rows("upstream", &theirs));
        let total = |times: &Times| times.start + times.stop;
        let ratios = ours.iter().zip(&theirs).map(|(ours, theirs)| total(ours) / total(theirs));
        rows.push(Row::new("envtest start and stop", "ratio", ratios.collect()).at_most(0.1));
    }
    Ok(rows)
}

fn time_rows(name: &str, runs: &[Times]) -> [Row; 2] {
    [
        Row::new(format!("envtest start, {name}"), "ms", runs.iter().map(|it| it.start).collect()),
        Row::new(format!("envtest stop, {name}"), "ms", runs.iter().map(|it| it.stop).collect()),
    ]
}

fn measure(site: &Site, programs: &Programs) -> Outcome<Times> {
    let dir = site.dir.join("envtest");
    fs::create_dir(&dir)?;
    output(Command::new("sh").args(["-ec", CERTIFICATES]).current_dir(&dir))?;

    let began = Instant::now();
    let etcd = start_etcd(site, &programs.etcd, &dir)?;
    let api_server = start_api_server(site, &programs.api_server, &dir)?;
    let start = ms(began.elapsed());

    let began = Instant::now();
    for mut process in [api_server, etcd] {
        output(Command::new("sh").arg("-c").arg(format!("kill {}", process.id())))?;
        process.wait()?;
    }
    let stop = ms(began.elapsed());

    fs::remove_dir_all(&dir)?;
    Ok(Times { start, stop })
}

fn start_etcd(site: &Site, program: &Path, dir: &Path) -> Outcome<Process> {
    let mut command = Command::new(program);
    command.current_dir(dir).args(["--data-dir=data", "--listen-peer-urls=http://127.0.0.1:23800"]);
    command.arg(format!("--listen-client-urls=http://{ETCD_ADDRESS}"));
    command.arg(format!("--advertise-client-urls=http://{ETCD_ADDRESS}"));
    if output(Command::new(program).arg("--help"))?.contains("--unsafe-no-fsync") {
        command.arg("--unsafe-no-fsync=true");
    }

    let process = Process::run(site, "envtest-etcd", &mut command)?;
    wait_until_healthy("http", ETCD_ADDRESS, "health")?;
    Ok(process)
}

fn start_api_server(site: &Site, program: &Path, dir: &Path) -> Outcome<Process> {
    // envtest looks for --insecure-port there.
    output(Command::new(program).arg("--help"))?;

    let mut command = Command::new(program);
    command.current_dir(dir).args(FLAGS.lines()).arg("--secure-port=16443");
    command.arg(format!("--etcd-servers=http://{ETCD_ADDRESS}"));
    // Upstream would take it from the default route, which this network namespace lacks.
    command.arg("--advertise-address=192.0.2.1");

    let process = Process::run(site, "envtest-apiserver", &mut command)?;
    wait_until_healthy("https", "127.0.0.1:16443", "healthz")?;
    Ok(process)
}

fn wait_until_healthy(scheme: &str, address: &str, path: &str) -> Outcome<()> {
    let url = format!("{scheme}://{address}/{path}");
    let check = || -> Outcome<String> {
        TcpStream::connect(address)?;
        output(Command::new("curl").args(["-fksS", "--max-time", "60", "--noproxy", "*"]).arg(&url))
    };

    let began = Instant::now();
    while let Err(error) = check() {
        if began.elapsed() > TIMEOUT {
            return Err(format!("{url} is not healthy: {error}").into());
        }
        thread::sleep(POLL);
    }
    Ok(())
}

/// The standard output and error of a command that must succeed.
fn output(command: &mut Command) -> Outcome<String> {
    let output = command.output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if !output.status.success() {
        return Err(format!("{command:?} failed: {text}").into());
    }
    Ok(text)
}
