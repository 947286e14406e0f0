//! `knarr status`: lists the clusters, and the knarr processes and nodes of one of them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use knarr_client::{Client, discovery};
use knarr_config::instance::InstanceFlags;
use knarr_config::named_clusters::{Caller, Cluster};
use knarr_config::publish::Published;
use knarr_data_plane::{ControlSocket, Role};
use knarr_diagnosis_core::{Limits, Selection, quoted};
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_local_cluster::instance::nodes;
use knarr_local_cluster::ports::{self, GatewayPorts};
use knarr_local_cluster::readiness::{NODES, is_ready};
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::output::Format;
use knarr_process::pid_file::{is_hidden, running};
use knarr_process::{kubeconfig, process, selection};

/// Timeout for the requests to the API server.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The bounds of the survey, as in `knarr why -A`.
const LIMITS: Limits = Limits { listed: 5000, explained: 250 };
/// The time that a node gets to report logs and facts. One that is down must not use up
/// [`TIMEOUT`].
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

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
        match running(dir) {
            Some(pid) => Self::Running(pid.as_raw_nonzero().get()),
            None if is_hidden(dir) => Self::Hidden,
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

    fn word(self) -> &'static str {
        match self {
            Self::Running(_) => "Running",
            Self::Hidden => "Unknown",
            Self::Stopped => "Stopped",
            Self::Absent => "Absent",
        }
    }

    fn pid(self) -> Option<i32> {
        if let Self::Running(pid) = self { Some(pid) } else { None }
    }

    fn json(self, what: &str, dir: &Path) -> Value {
        json!({"name": what, "state": self.word(), "pid": self.pid(), "dir": dir})
    }
}

/// A row of the list of clusters.
struct Listed {
    cluster: Cluster,
    state: State,
    gateway: Option<GatewayPorts>,
}

impl Listed {
    /// This user's clusters, and root's.
    fn all() -> Vec<Self> {
        let caller = Caller::of_this_process();
        let homes = [&caller.home]
            .into_iter()
            .chain(caller.other_home.iter().filter(|_| !caller.is_root()));
        let listed = homes.flat_map(|home| home.clusters()).map(|cluster| {
            let dir = cluster.dir();
            Self { state: State::of(&dir), gateway: GatewayPorts::recorded(&dir), cluster }
        });
        listed.collect()
    }

    fn json(&self) -> Value {
        let Self { cluster, state, gateway } = self;
        json!({"name": cluster.name, "state": state.word(), "pid": state.pid(),
            "dir": cluster.dir(), "context": cluster.context(), "gateway": gateway})
    }

    fn cells(&self) -> [String; 5] {
        let Self { cluster, state, gateway } = self;
        let state = if *state == State::Hidden { "Unknown (needs root)" } else { state.word() };
        let ports = gateway.map_or("-".to_owned(), |it| format!("{},{}", it.http, it.https));
        let dir = cluster.dir().display().to_string();
        [cluster.label().to_owned(), state.to_owned(), cluster.context(), ports, dir]
    }
}

fn table(clusters: &[Listed]) -> String {
    let header = ["CLUSTER", "STATE", "CONTEXT", "INGRESS PORTS", "DIRECTORY"].map(str::to_owned);
    let rows: Vec<_> = [header].into_iter().chain(clusters.iter().map(Listed::cells)).collect();

    let width =
        |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or_default() + 3;
    let line = |row: &[String; 5]| {
        let cells =
            row.iter().enumerate().map(|(column, cell)| format!("{cell:0$}", width(column)));
        cells.collect::<String>().trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// What the API server reports.
#[derive(Default)]
struct ApiStatus {
    /// Its `gitVersion`.
    version: Option<String>,
    /// The name of each node, and whether it is Ready.
    nodes: Vec<(String, bool)>,
    /// The number of problems that `knarr why -A` finds; `None` if it found none, but did not
    /// check everything.
    problems: Option<usize>,
}

/// The status of the selected cluster.
struct ClusterStatus {
    is_running: bool,
    /// The state, name and directory of each process.
    processes: Vec<(State, String, PathBuf)>,
    data_plane: Vec<(State, String, PathBuf)>,
    api: ApiStatus,
    kubeconfig: Option<PathBuf>,
    data_dir: PathBuf,
    gateway: Option<GatewayPorts>,
    published: Vec<Published>,
    /// About gateway ports that another process has.
    warnings: Vec<String>,
}

impl ClusterStatus {
    fn read(place: &InstanceFlags) -> Self {
        let processes = processes(place);
        let data_plane = data_plane(place);
        let is_running = processes.iter().any(|(state, ..)| matches!(state, State::Running(_)));
        let api = if is_running { api_status(place) } else { ApiStatus::default() };
        let has_kubeconfig = knarr_os::paths::kubeconfig(&place.data_dir).exists();

        let gateway = GatewayPorts::recorded(&place.data_dir);
        let node = NodePaths::new(&place.root_dir);
        let warnings = gateway.map(|it| it.warnings(&place.data_dir, &node)).unwrap_or_default();

        Self {
            is_running,
            processes,
            data_plane,
            api,
            kubeconfig: has_kubeconfig.then(|| kubeconfig::last_installed(&place.data_dir)),
            data_dir: place.data_dir.clone(),
            gateway,
            published: ports::recorded_published(&place.data_dir),
            warnings,
        }
    }

    fn lines(&self) -> Vec<String> {
        let processes = self.processes.iter().chain(&self.data_plane);
        let mut lines: Vec<_> = processes.map(|(state, name, dir)| state.text(name, dir)).collect();
        lines.extend(self.api.version.iter().map(|version| format!("Kubernetes: {version}")));
        for (name, is_ready) in &self.api.nodes {
            let readiness = if *is_ready { "Ready" } else { "NotReady" };
            lines.push(format!("{name}: {readiness}"));
        }
        if self.api.version.is_some() {
            lines.push(problems_line(self.api.problems, &self.data_dir));
        }

        if let Some(file) = &self.kubeconfig {
            lines.push(format!("kubeconfig: {}", file.display()));
        }
        lines.extend(ports::describe(self.gateway, &self.published));
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        lines
    }

    fn json(&self, clusters: &[Listed]) -> Value {
        let processes: Vec<_> =
            self.processes.iter().map(|(state, name, dir)| state.json(name, dir)).collect();
        let data_plane: Vec<_> =
            self.data_plane.iter().map(|(state, name, dir)| state.json(name, dir)).collect();
        let nodes = self.api.nodes.iter();
        let nodes: Vec<_> =
            nodes.map(|(name, ready)| json!({"name": name, "ready": ready})).collect();

        let cluster_names: Vec<_> =
            clusters.iter().filter_map(|listed| listed.cluster.name.as_ref()).collect();
        let cluster_states: Vec<_> = clusters.iter().map(Listed::json).collect();

        json!({
            "running": self.is_running,
            "version": self.api.version,
            "processes": processes,
            "nodes": nodes,
            "problems": self.api.problems,
            "dataPlane": data_plane,
            "kubeconfig": self.kubeconfig,
            "gateway": self.gateway,
            "publishedPorts": self.published,
            "warnings": self.warnings,
            "clusters": cluster_names,
            "clusterStates": cluster_states,
        })
    }
}

/// Prints one cluster's processes and nodes and, unless the user named it, a list of all clusters.
/// Fails if none is running, or not the one that the user selected.
pub(crate) fn run(flags: &StatusFlags) -> Result<(), Fatal> {
    let place = &flags.place;
    let status = ClusterStatus::read(place);
    let is_explicit = selection::is_explicit();
    let clusters = if is_explicit && place.name.is_some() { Vec::new() } else { Listed::all() };

    let mut lines = status.lines();
    if !clusters.is_empty() {
        let is_listed = clusters.iter().any(|listed| listed.cluster.dir() == place.data_dir);
        // An unused default cluster is not worth describing beside the list.
        if !is_listed && !status.is_running && !is_explicit {
            lines.clear();
        }
        if !lines.is_empty() {
            lines.push(String::new());
        }
        lines.push(table(&clusters));
    }
    flags.output.print(&status.json(&clusters), &lines.join("\n"))?;

    // With neither a selection nor a default cluster, any cluster counts for the exit status.
    let has_default = clusters.iter().any(|listed| listed.cluster.name.is_none());
    let mut deciding_states: Vec<_> = status.processes.iter().map(|(state, ..)| *state).collect();
    if !is_explicit && !has_default {
        deciding_states.extend(clusters.iter().map(|listed| listed.state));
    }
    verdict(&deciding_states)
}

/// The control plane, the child servers and the nodes, each with its name and directory.
fn processes(place: &InstanceFlags) -> Vec<(State, String, PathBuf)> {
    let data_dir = &place.data_dir;
    let mut processes = vec![(State::of(data_dir), "control plane".to_owned(), data_dir.clone())];

    for dir in knarr_os::paths::servers(data_dir) {
        let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        processes.push((State::of(&dir), name, dir));
    }
    for (name, paths) in nodes(place) {
        processes.push((State::of(&paths.pid_dir()), name, paths.state));
    }
    processes
}

/// The processes of the data plane, each with its name and directory.
fn data_plane(place: &InstanceFlags) -> Vec<(State, String, PathBuf)> {
    let pid = |dir: &Path, role| Some(ControlSocket::new(dir, role).pid().ok()??.as_raw_pid());
    let mut processes = Vec::new();

    for (node, paths) in nodes(place) {
        let is_node_running = State::of(&paths.pid_dir()).pid().is_some();
        let state = match pid(&paths.state, Role::Node) {
            Some(pid) => State::Running(pid),
            None if is_node_running => State::Stopped,
            None => continue,
        };
        processes.push((state, format!("data plane of {node}"), paths.state));
    }

    let running = |pid, name: &str| (State::Running(pid), name.to_owned(), place.data_dir.clone());
    processes.extend(pid(&place.data_dir, Role::VirtualIp).map(|pid| running(pid, "virtual IP")));
    if let Some(controller) = pid(&place.data_dir, Role::Gateway) {
        processes.push(running(controller, "gateway controller"));

        // Its main thread starts no other process.
        let children = format!("/proc/{controller}/task/{controller}/children");
        let proxy = std::fs::read_to_string(children).ok().and_then(|it| it.trim().parse().ok());
        processes.extend(proxy.map(|pid| running(pid, "gateway proxy")));
    }
    processes
}

fn verdict(states: &[State]) -> Result<(), Fatal> {
    let why = match states.contains(&State::Hidden) {
        true => "cannot tell whether knarr is running: run this with sudo",
        false => "knarr is not running here",
    };
    if states.iter().any(|state| state.pid().is_some()) { Ok(()) } else { Err(Fatal(why.into())) }
}

/// Empty if this user cannot reach the API server.
fn api_status(place: &InstanceFlags) -> ApiStatus {
    let Ok(config) = Kubeconfig::read(&knarr_os::paths::kubeconfig(&place.data_dir)) else {
        return ApiStatus::default();
    };

    let mut status = ApiStatus::default();
    let result = process::run_command(async {
        let client = Client::connect(&config)?;
        let (info, list) = tokio::join!(
            tokio::time::timeout(TIMEOUT, discovery::get(&client, "/version")),
            tokio::time::timeout(TIMEOUT, client.list(NODES, "", "")),
        );
        // Afterwards, so that the survey's work cannot make those requests time out.
        if matches!(info, Ok(Ok(_))) {
            let count = count_problems(client.clone(), config.server.clone());
            status.problems = tokio::time::timeout(TIMEOUT, count).await.ok().flatten();
        }

        let info = info.ok().and_then(Result::ok).unwrap_or_default();
        status.version = info["gitVersion"].as_str().map(str::to_owned);

        let list = list.ok().and_then(Result::ok).unwrap_or_default();
        for node in list["items"].as_array().into_iter().flatten() {
            let name = node.pointer("/metadata/name").and_then(Value::as_str);
            status.nodes.push((name.unwrap_or_default().to_owned(), is_ready(node)));
        }
        Ok(())
    });

    if let Err(error) = result {
        tracing::debug!("failed to list nodes: {error}");
    }
    status
}

async fn count_problems(client: Client, server: String) -> Option<usize> {
    let cluster = knarr_diagnosis::Cluster::new(client, server).with_timeout(Some(NODE_TIMEOUT));
    let cluster = cluster.with_max_items(LIMITS.listed);
    let survey =
        cluster.ask(|known| Selection::default().survey(LIMITS, known)).await.ok()?.ok()?;

    let groups = survey.groups().into_iter().filter(|group| !group.is_suspicion);
    let count = groups.map(|group| group.cases.len()).sum();
    (count > 0 || survey.unchecked.is_empty()).then_some(count)
}

/// `knarr why` would otherwise use the current context, which may be another cluster's.
fn problems_line(count: Option<usize>, data_dir: &Path) -> String {
    let kubeconfig = quoted(&knarr_os::paths::kubeconfig(data_dir).to_string_lossy());
    let advice = format!("see `knarr why -A --kubeconfig {kubeconfig}`");
    match count {
        Some(0) => "problems: none known".to_owned(),
        Some(count) => format!("problems: {count}; {advice}"),
        None => format!("problems: not all was checked; {advice}"),
    }
}
