//! `knarr status`: lists the knarr processes and nodes on this machine.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use knarr_client::Client;
use knarr_kubeconfig::Kubeconfig;
use serde_json::{Value, json};

use crate::base::fatal::Fatal;
use crate::base::output::Format;
use crate::base::pid_file::running;
use crate::base::{kubeconfig, process};
use crate::config::instance::InstanceFlags;
use crate::config::named_clusters;
use crate::local::instance::nodes;
use crate::local::readiness::{NODES, is_ready};

/// Timeout for listing the nodes.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Flags of `knarr status`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StatusFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

/// The state of the process that uses a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Running(i32),
    Stopped,
    /// Unknown without root.
    Hidden,
    /// There is no such directory.
    Absent,
}

impl State {
    fn of(dir: &Path) -> Self {
        let pid = fs::metadata(dir.join("pid"));
        let is_hidden = pid.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
        match running(dir) {
            Some(pid) => Self::Running(pid.as_raw_nonzero().get()),
            None if is_hidden => Self::Hidden,
            None if dir.exists() => Self::Stopped,
            None => Self::Absent,
        }
    }

    fn text(self, what: &str, dir: &Path) -> String {
        let dir = dir.display();
        match self {
            Self::Running(pid) => format!("{what}: running (process {pid}) in {dir}"),
            Self::Hidden => format!("{what}: unknown (needs root), state in {dir}"),
            Self::Stopped => format!("{what}: stopped, state in {dir}"),
            Self::Absent => format!("{what}: no state in {dir}"),
        }
    }

    fn json(self, what: &str, dir: &Path) -> Value {
        let (word, pid) = match self {
            Self::Running(pid) => ("Running", Some(pid)),
            Self::Hidden => ("Unknown", None),
            Self::Stopped => ("Stopped", None),
            Self::Absent => ("Absent", None),
        };
        json!({"name": what, "state": word, "pid": pid, "dir": dir})
    }
}

/// Prints the processes and nodes, and fails if nothing is running.
pub(crate) fn run(flags: &StatusFlags) -> Result<(), Fatal> {
    let place = &flags.place;
    let plane = ("control plane".to_owned(), place.data_dir.clone());
    let further = nodes(place).into_iter();
    let further = further.map(|(what, paths)| (State::of(&paths.pid_dir()), what, paths.state));
    let servers = knarr_paths::servers(&place.data_dir).into_iter().map(|dir| {
        let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        (name, dir)
    });
    let parts: Vec<_> = [plane]
        .into_iter()
        .chain(servers)
        .map(|(what, dir)| (State::of(&dir), what, dir))
        .chain(further)
        .collect();
    let mut lines: Vec<_> = parts.iter().map(|(state, what, dir)| state.text(what, dir)).collect();
    let is_running = parts.iter().any(|(state, ..)| matches!(state, State::Running(_)));
    let known = if is_running { known_nodes(place) } else { Vec::new() };
    let word = |is_ready: &bool| if *is_ready { "Ready" } else { "NotReady" };
    lines.extend(known.iter().map(|(name, is_ready)| format!("{name}: {}", word(is_ready))));
    let file = knarr_paths::kubeconfig(&place.data_dir).exists();
    let file = file.then(|| kubeconfig::last_installed(&place.data_dir));
    lines.extend(file.iter().map(|file| format!("kubeconfig: {}", file.display())));
    let others = if place.name.is_none() { named_clusters::all() } else { Vec::new() };
    lines.extend(others.iter().map(|name| {
        State::of(&named_clusters::dir(name))
            .text(&format!("cluster {name}"), &named_clusters::dir(name))
    }));
    let ready: Vec<_> =
        known.iter().map(|(name, ready)| json!({"name": name, "ready": ready})).collect();
    let processes: Vec<_> = parts.iter().map(|(state, what, dir)| state.json(what, dir)).collect();
    let tree = json!({"running": is_running, "processes": processes, "nodes": ready,
        "kubeconfig": file, "clusters": others});
    flags.output.print(&tree, &lines.join("\n"))?;
    let why = match parts.iter().any(|(state, ..)| *state == State::Hidden) {
        true => "cannot tell whether knarr is running: run this with sudo",
        false => "knarr is not running here",
    };
    if is_running { Ok(()) } else { Err(Fatal(why.to_owned())) }
}

/// Each node's name and readiness; empty if this user cannot list them.
fn known_nodes(place: &InstanceFlags) -> Vec<(String, bool)> {
    let Ok(config) = Kubeconfig::read(&knarr_paths::kubeconfig(&place.data_dir)) else {
        return Vec::new();
    };
    let mut known = Vec::new();
    let asked = process::run(|_| async {
        let client = Client::connect(&config)?;
        let list = tokio::time::timeout(TIMEOUT, client.list(NODES, "", "")).await;
        let list = list.ok().and_then(Result::ok).unwrap_or_default();
        for node in list["items"].as_array().into_iter().flatten() {
            let name = node.pointer("/metadata/name").and_then(Value::as_str);
            known.push((name.unwrap_or_default().to_owned(), is_ready(node)));
        }
        Ok(())
    });
    if let Err(why) = asked {
        tracing::debug!("failed to list nodes: {why}");
    }
    known
}
