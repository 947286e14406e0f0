//! Runs control plane components as separate processes.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};

use super::cluster::megabytes;
use super::{Outcome, Site};

/// A process that is killed on drop.
pub(super) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Process {
    /// Starts a role of the binary.
    pub(super) fn start(site: &Site, role: &str, words: &[&str]) -> Outcome<Self> {
        Self::run(site, role, Command::new(&site.knarr).arg(role).args(words))
    }

    /// Starts a program with its standard error in `NAME.log`.
    pub(super) fn run(site: &Site, name: &str, command: &mut Command) -> Outcome<Self> {
        let log = File::create(site.dir.join(format!("{name}.log")))?;
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        Ok(Self(command.spawn()?))
    }

    /// Starts an API server on its own store, and waits until it is ready.
    pub(super) fn api_server(site: &Site, data: &Path, port: u16) -> Outcome<Self> {
        Self::api_server_with(site, data, port, &[])
    }

    /// The same with more flags.
    pub(super) fn api_server_with(
        site: &Site,
        data: &Path,
        port: u16,
        flags: &[&str],
    ) -> Outcome<Self> {
        let data = format!("--data-dir={}", data.display());
        let port = port.to_string();
        let args = [&*data, "--bind-address", "127.0.0.1", "--secure-port", &port];
        let mut server = Self::start(site, "kube-apiserver", &[&args[..], flags].concat())?;

        let mut lines = BufReader::new(server.0.stdout.take().expect("stdout is piped"));
        let mut line = String::new();
        while !line.starts_with("Ready") {
            line.clear();
            if lines.read_line(&mut line)? == 0 {
                return Err(fs::read_to_string(site.dir.join("kube-apiserver.log"))?.into());
            }
        }
        Ok(server)
    }

    /// Waits until it exits.
    pub(super) fn wait(&mut self) -> Outcome<ExitStatus> {
        Ok(self.0.wait()?)
    }

    /// Sends a signal, such as `TERM`.
    pub(super) fn signal(&self, signal: &str) -> Outcome<()> {
        let command = format!("kill -s {signal} {}", self.id());
        let sent = Command::new("sh").args(["-c", &command]).status()?;
        sent.success().then_some(()).ok_or_else(|| format!("failed to send SIG{signal}").into())
    }

    pub(super) fn id(&self) -> u32 {
        self.0.id()
    }

    /// CPU time so far, in ticks.
    pub(super) fn cpu(&self) -> Outcome<f64> {
        ticks(&Path::new("/proc").join(self.0.id().to_string()))
    }

    /// Takes its standard output.
    pub(super) fn stdout(&mut self) -> Outcome<ChildStdout> {
        Ok(self.0.stdout.take().ok_or("standard output is already taken")?)
    }

    /// Peak resident set size, in MB. Fails once the process has exited.
    pub(super) fn peak_memory(&self) -> Outcome<f64> {
        megabytes(&fs::read_to_string(format!("/proc/{}/status", self.0.id()))?, "VmHWM:")
    }

    /// Proportional set size, in MB.
    pub(super) fn memory(&self) -> Outcome<f64> {
        let rollup = fs::read_to_string(format!("/proc/{}/smaps_rollup", self.0.id()))?;
        megabytes(&rollup, "Pss:")
    }
}

/// CPU time of the process at a `/proc` directory, in ticks.
pub(super) fn ticks(dir: &Path) -> Outcome<f64> {
    user_and_system_ticks(dir, UTIME)
}

/// CPU time of the descendants that this process has waited for, in ticks.
pub(super) fn children_ticks() -> Outcome<f64> {
    user_and_system_ticks(Path::new("/proc/self"), CUTIME)
}

/// Positions in `/proc/PID/stat`, after the command's name. Each is followed by the system time.
const UTIME: usize = 11;
const CUTIME: usize = 13;

fn user_and_system_ticks(dir: &Path, position: usize) -> Outcome<f64> {
    let stat = fs::read_to_string(dir.join("stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(position).take(2);
    Ok(fields.filter_map(|ticks| ticks.parse::<f64>().ok()).sum())
}

/// Clock ticks per second.
pub(super) const TICKS: f64 = 100.0;

/// The busy time of all processors so far, in ticks.
pub(super) fn machine_ticks() -> Outcome<f64> {
    let stat = fs::read_to_string("/proc/stat")?;
    let columns: Vec<&str> = stat.split_whitespace().skip(1).take(7).collect();
    // Columns 3 and 4 are idle and iowait.
    [0, 1, 2, 5, 6].iter().map(|at| Ok(columns[*at].parse::<f64>()?)).sum()
}
