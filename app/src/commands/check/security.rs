//! `knarr check security`: finds the effective configuration, collects the facts about it and
//! prints the report.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use knarr_api_core::json::{items, text};
use knarr_api_core::{ClientError, Method, encoded};
use knarr_client::Client;
use knarr_config::instance::InstanceFlags;
use knarr_config::local::UpFlags;
use knarr_config::security::{HashedFile, Inspector};
use knarr_config::server::ServerFlags;
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::invocation::Invocation;
use knarr_process::output::Format;
use knarr_process::pid_file;
use knarr_security_check_core::cluster::{Cluster, LISTS, List};
use knarr_security_check_core::facts::{Facts, Readable};
use knarr_security_check_core::files::Kind;
use knarr_security_check_core::{Report, Status, checks};

use crate::commands::agent::AgentFlags;

const DEFAULT_DATA_DIR: &str = "/var/lib/knarr";
/// The exit status if no check failed, but one lacks a fact.
const INCOMPLETE: i32 = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const PAGE_SIZE: usize = 500;
const UNIT_DIRS: [&str; 3] =
    ["/etc/systemd/system", "/lib/systemd/system", "/usr/lib/systemd/system"];

/// Flags of `knarr check security`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SecurityFlags {
    #[command(flatten)]
    place: InstanceFlags,
    /// IDs of checks that do not affect the exit status.
    #[arg(long, value_name = "ID,…", value_delimiter = ',', value_parser = check_id)]
    ignore_checks: Vec<&'static str>,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
    /// Check what `up`, `server` or `agent` with these flags would use now.
    ///
    /// Nothing is started. The configuration files and this shell's variables apply.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

fn check_id(text: &str) -> Result<&'static str, &'static str> {
    checks().map(|check| check.id).find(|id| *id == text).ok_or("no check has this ID")
}

/// A command that can be checked.
pub(crate) enum Role {
    Up(UpFlags),
    Server(ServerFlags),
    Agent(AgentFlags),
}

/// The command line parser, which belongs to the layer above.
pub(crate) trait CommandLines {
    /// Merges the files, the environment and further `variables` into a command line.
    fn merge(
        &self,
        words: &[String],
        variables: Vec<(String, String)>,
    ) -> Result<Invocation, Fatal>;
    fn parse(&self, invocation: &Invocation) -> Result<Role, Fatal>;
}

/// A process that runs, or would run.
struct Subject {
    invocation: Invocation,
    role: Role,
    user: u32,
}

/// Prints the report, and fails unless all checks that are not ignored were decided and met.
pub(crate) fn run(flags: &SecurityFlags, parser: &dyn CommandLines) -> Result<(), Fatal> {
    let mut subjects =
        if flags.command.is_empty() { running_subjects(&flags.place, parser)? } else { vec![] };
    if subjects.is_empty() {
        subjects.push(planned_subject(flags, parser)?);
    }

    let mut facts = Facts::default();
    let mut sources = Vec::new();
    for subject in &subjects {
        sources.push(subject.inspect(&mut facts)?);
    }
    // A server's data directory is also its node's.
    let unique_files: BTreeMap<_, _> =
        facts.files.drain(..).map(|it| ((it.path.clone(), it.kind as u8), it)).collect();
    facts.files = unique_files.into_values().collect();

    let report = Report::new(&facts, &flags.ignore_checks);
    let heading: String = sources.iter().map(describe).collect();
    let mut tree = report.json();
    tree["sources"] = sources.into();
    flags.output.print(&tree, &format!("{heading}\n{}", report.text()))?;

    let failed = report.blocking(Status::Fail).join(", ");
    if !failed.is_empty() {
        return Err(Fatal(format!("failed checks: {failed}")));
    }
    let unknown = report.blocking(Status::Unknown).join(", ");
    if !unknown.is_empty() {
        eprintln!("knarr: checks that could not be decided: {unknown}");
        std::process::exit(INCOMPLETE);
    }
    Ok(())
}

fn describe(source: &Value) -> String {
    let command = text(source, "/command");
    let files: Vec<_> = items(source, "/files").filter_map(Value::as_str).collect();
    let files = if files.is_empty() { "none".to_owned() } else { files.join(", ") };

    let settings = match source["running"] == true {
        true => format!(
            "those that the running `knarr {command}` started with. To check later edits, add \
             `-- {command}` and its flags."
        ),
        false => format!(
            "those that `knarr {command}` would use if this shell started it now. They are not \
             those of a running process."
        ),
    };
    format!("Settings: {settings}\nConfiguration files: {files}\n")
}

/// The processes that use the directories. A default directory counts only beside the other
/// default, as it may belong to another cluster.
fn running_subjects(
    place: &InstanceFlags,
    parser: &dyn CommandLines,
) -> Result<Vec<Subject>, Fatal> {
    let is_custom_data = place.data_dir != *DEFAULT_DATA_DIR;
    let is_custom_root = place.root_dir != *"/";
    let data = (is_custom_data || !is_custom_root).then(|| place.data_dir.clone());
    let node =
        (is_custom_root || !is_custom_data).then(|| NodePaths::new(&place.root_dir).pid_dir());

    let mut subjects = Vec::new();
    for dir in data.into_iter().chain(node) {
        if let Some((invocation, user)) = Invocation::running(&dir)? {
            let role = parser.parse(&invocation)?;
            let has_node = !matches!(role, Role::Server(_));
            // Only an agent can be a second process of the same cluster.
            if subjects.is_empty() || matches!(role, Role::Agent(_)) {
                subjects.push(Subject { invocation, role, user });
            }
            if has_node {
                break;
            }
        } else if let Some(pid) = pid_file::running(&dir) {
            return Err(Fatal(format!(
                "process {} has not recorded its flags in {}: it is starting, of an earlier \
                 release or a single component, or the disk was full. Restart it, or name its \
                 command line, as in `knarr check security -- up`",
                pid.as_raw_nonzero(),
                dir.display()
            )));
        }
    }
    Ok(subjects)
}

/// The given command, or else the one that the state on the machine belongs to.
fn planned_subject(flags: &SecurityFlags, parser: &dyn CommandLines) -> Result<Subject, Fatal> {
    let InstanceFlags { name, data_dir, root_dir } = &flags.place;
    let node_kubeconfig = knarr_node_identity::file(&NodePaths::new(root_dir).state, "kubeconfig");
    let guess = match (knarr_os::paths::pki(data_dir).exists(), node_kubeconfig.exists()) {
        (true, false) => "server",
        (false, true) => "agent",
        _ => "up",
    };
    let guess = [guess.to_owned()];
    let words = if flags.command.is_empty() { &guess[..] } else { &flags.command };

    let unless_default =
        |dir: &PathBuf, default| Some(dir.display().to_string()).filter(|it| it != default);
    let variables = [
        ("KNARR_NAME", name.clone()),
        ("KNARR_DATA_DIR", unless_default(data_dir, DEFAULT_DATA_DIR)),
        ("KNARR_ROOT_DIR", unless_default(root_dir, "/")),
    ];
    let variables = variables.into_iter().filter_map(|(name, value)| Some((name.into(), value?)));

    let invocation = parser.merge(words, variables.collect())?;
    let role = parser.parse(&invocation).map_err(|Fatal(error)| {
        Fatal(format!("{error}\nName the command line: `knarr check security -- COMMAND …`"))
    })?;
    Ok(Subject { invocation, role, user: rustix::process::geteuid().as_raw() })
}

impl Subject {
    /// Adds this process's facts, in its working directory. Returns its entry in `sources`.
    fn inspect(&self, facts: &mut Facts) -> Result<Value, Fatal> {
        let invocation = &self.invocation;
        // If the directory is gone, so are the files below it.
        std::env::set_current_dir(&invocation.directory)
            .or_else(|_| std::env::set_current_dir("/"))?;
        let mut inspector = Inspector {
            user: self.user,
            started: invocation.started,
            files: std::mem::take(&mut facts.files),
            ..Inspector::default()
        };

        let (command, server, node) = match &self.role {
            Role::Up(up) => {
                ("up", Some(&up.server), up.server_number.is_none().then_some(&up.node))
            }
            Role::Server(server) => ("server", Some(server), None),
            Role::Agent(agent) => {
                agent.token_file.iter().for_each(|file| inspector.add(Kind::Token, file));
                facts.component_addresses.push(agent.monitoring.addresses().scheduler.address.ip());
                ("agent", None, Some(&agent.node))
            }
        };

        if let Some(server) = server {
            facts.store = Some(inspector.store(server)?);
            if !server.backend.is_witness() {
                inspect_server(server, node.map(|it| &*it.root_dir), &mut inspector, facts)?;
            }
        }
        facts.node = node.map(|node| inspector.node(node, &invocation.missing_controllers));

        facts.has_secret_argument |= invocation.has_secret_argument;
        add_configuration(&mut inspector, invocation, command);
        facts.files = inspector.files;
        let is_running = invocation.started.is_some();
        Ok(json!({"command": command, "running": is_running, "files": invocation.files}))
    }
}

/// Adds the configuration files, and the command's systemd unit with its drop-ins and variables.
fn add_configuration(inspector: &mut Inspector, invocation: &Invocation, command: &str) {
    invocation.files.iter().for_each(|file| inspector.add_settings(file.as_ref()));
    invocation.secret_files.iter().for_each(|file| inspector.add(Kind::Token, file.as_ref()));
    let unit = if command == "up" { "knarr".to_owned() } else { format!("knarr-{command}") };
    for dir in UNIT_DIRS {
        inspector.add(Kind::Configuration, &Path::new(dir).join(format!("{unit}.service")));
        inspector.add_configuration_dir(&Path::new(dir).join(format!("{unit}.service.d")));
    }
    inspector.add_by_content(&Path::new("/etc/default").join(unit), &["TOKEN=", "SECRET"]);
}

fn inspect_server(
    flags: &ServerFlags,
    root: Option<&Path>,
    inspector: &mut Inspector,
    facts: &mut Facts,
) -> Result<(), Fatal> {
    let mut server = inspector.server(flags, root);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = connect(flags).await;
        facts.cluster = read_cluster(&client).await;
        if inspector.started.is_none() {
            return;
        }

        if let Err(error) = confirm_loaded(&client, inspector.encryption_file.as_slice()).await {
            server.secrets_provider = Err(error);
        }
        if let Err(error) = confirm_loaded(&client, &inspector.access_files).await {
            server.access = Err(error);
        }
    });

    facts.server = Some(server);
    facts.component_addresses.push(flags.monitoring.addresses().scheduler.address.ip());
    Ok(())
}

async fn request<T>(what: &str, call: impl Future<Output = Result<T, ClientError>>) -> Readable<T> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
    let result = result.map_or(Err("timed out".to_owned()), |it| it.map_err(|it| it.to_string()));
    result.map_err(|why| format!("Failed to {what}: {why}").into())
}

async fn get(client: &Client, path: &str, what: &str) -> Readable<bytes::Bytes> {
    request(what, client.send(Method::Get, path, "text/plain", Default::default())).await
}

/// A client of a server that has answered, so that an absent one costs one timeout.
async fn connect(flags: &ServerFlags) -> Readable<Client> {
    let data = &flags.data_dir;
    // The error could quote a key.
    let unusable =
        |file: &Path| format!("{} is missing or unusable; start the server.", file.display());
    let read = |file: &Path| Kubeconfig::read(file).map_err(|_| unusable(file));

    let file = knarr_os::paths::kubeconfig(data);
    let mut config = read(&file)?;
    // The admin's kubeconfig then has the virtual IP, which another server may hold.
    if flags.virtual_ip.is_some() || !knarr_os::paths::servers(data).is_empty() {
        config.server = read(&data.join("scheduler.kubeconfig"))?.server;
    }

    let client = Client::connect(&config).map_err(|_| unusable(&file))?;
    get(&client, "/version", "reach the API server").await.map(|_| client)
}

/// Fails unless the server's metrics have the hash of each file.
async fn confirm_loaded(client: &Readable<Client>, files: &[HashedFile]) -> Readable<()> {
    for (file, hash) in files {
        let metrics = get(client.as_ref()?, "/metrics", "read the API server's metrics").await?;
        if !String::from_utf8_lossy(&metrics).contains(hash) {
            return Err(format!(
                "The API server has not loaded the current {}; see its log, or restart knarr.",
                file.display()
            )
            .into());
        }
    }
    Ok(())
}

async fn read_cluster(client: &Readable<Client>) -> Cluster {
    let mut cluster = Cluster::default();
    for list in LISTS {
        cluster.lists.insert(list.resource.plural, read_list(client, list).await);
    }
    cluster
}

async fn read_list(client: &Readable<Client>, list: List) -> Readable<Vec<Value>> {
    let client = client.as_ref()?;
    let operation = format!("list the {}", list.resource.plural);
    let mut objects = Vec::new();
    let mut token = String::new();

    loop {
        let query = format!("limit={PAGE_SIZE}&continue={token}&{}", list.query);
        let page = request(&operation, client.list(list.resource, "", &query)).await?;
        objects.extend(items(&page, "/items").cloned().map(list.reduce));
        token = encoded(text(&page, "/metadata/continue"));
        if token.is_empty() {
            return Ok(objects);
        }
    }
}
