//! The top-level command line: global flags, the list of subcommands, and dispatch.

mod help;
mod invocation;
mod other_tools;
mod rootless;
mod zpages;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use knarr_components::data_plane::lifetime::Directories;
use knarr_components::node_shutdown;
use knarr_config::etcd::EtcdFlags;
use knarr_config::etcd::sources::CommandLine;
use knarr_config::kubelet_standalone::KubeletFlags;
use knarr_config::local::UpFlags;
use knarr_config::named_clusters::Caller;
use knarr_config::settings::{Completed, environment};
use knarr_config::tls::TlsFlags;
use knarr_config::{node_components, upstream_flags};
use knarr_import::ImportFlags;
use knarr_local_cluster::detach;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::log_filter::LogFilter;
use knarr_process::logging::{self, LogFormat};
use knarr_process::version::VERSION;
use knarr_process::{init, pid_file, process, selection, umask};

use crate::commands::agent::{self, AgentFlags};
use crate::commands::backup::{self, BackupFlags};
use crate::commands::certificate::{self, CertificateFlags};
use crate::commands::check::{self, CheckFlags};
use crate::commands::cni::{self, CniFlags};
use crate::commands::completion::{self, CompletionFlags};
use crate::commands::dashboard::{self, DashboardFlags};
use crate::commands::dns::{self, DnsRoleFlags};
use crate::commands::down::{self, DownFlags};
use crate::commands::encryption::{self, EncryptionFlags};
use crate::commands::envtest::{self, EnvtestFlags};
use crate::commands::gateway::{self, GatewayRoleFlags};
use crate::commands::history::{self, TimelineFlags};
use crate::commands::hollow::{self, HollowFlags};
use crate::commands::images::{self, ImagesCommand, ImagesFlags};
use crate::commands::kube_apiserver::{self, ApiServerFlags};
use crate::commands::kube_controller_manager::{self, ControllerManagerFlags};
use crate::commands::kube_proxy::{self, ProxyFlags};
use crate::commands::kube_scheduler::{self, SchedulerRoleFlags};
use crate::commands::kubeconfig::{self, KubeconfigFlags};
use crate::commands::kubectl::{self, KubectlFlags};
use crate::commands::man::{self, ManFlags};
use crate::commands::manifests::{self, ManifestsFlags};
use crate::commands::plan::{self, PlanFlags};
use crate::commands::reset::{self, ResetFlags};
use crate::commands::restore::{self, RestoreFlags};
use crate::commands::server::{self, ServerRoleFlags};
use crate::commands::sites::{self, SitesFlags};
use crate::commands::status::{self, StatusFlags};
use crate::commands::store::{self, StoreFlags};
use crate::commands::support_bundle::{self, SupportFlags};
use crate::commands::token::{self, TokenFlags};
use crate::commands::trace::{self, TraceFlags};
use crate::commands::undo::{self, UndoFlags};
use crate::commands::upgrade::{self, UpgradeFlags};
use crate::commands::version::{self, VersionFlags};
use crate::commands::volumes::{self, VolumesFlags};
use crate::commands::why::{self, WhyFlags};
use crate::commands::{etcd, kubelet, up};

/// Kubernetes v1.36 in one binary.
#[derive(Debug, Parser)]
#[command(name = "knarr", version, about, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Log verbosity: 0 warnings, 1 info, 2 every request and plan, 4 trace.
    #[arg(short = 'v', long = "v", global = true, default_value_t = 1)]
    pub(crate) verbosity: u8,
    /// Log levels of single modules, such as `controller-manager=debug,gateway=warn`.
    #[arg(long, global = true, value_name = "MODULE=LEVEL")]
    pub(crate) log_filter: Vec<LogFilter>,
    /// Log format.
    #[arg(long, global = true, value_enum, default_value_t = LogFormat::Text)]
    #[arg(value_name = "FORMAT")]
    pub(crate) log_format: LogFormat,
    /// Path to the configuration file [default: /etc/knarr/config.yaml].
    ///
    /// Its keys are flag names (`secure-port: 7443`); a KubeletConfiguration, a
    /// KubeSchedulerConfiguration, or a cluster file of kind or k3d (`-` for standard input) is
    /// also accepted. It is overridden by FILE.d/*.yaml, then by environment variables
    /// (KNARR_SECURE_PORT), then by the command line. The default for an ordinary user's clusters
    /// is ~/.config/knarr/config.yaml.
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a cluster on this machine.
    ///
    /// Runs the control plane and a node in one process. `knarr create cluster` does the same in
    /// the background, and saves the flags for later starts.
    #[command(visible_aliases = ["start", "create"])]
    Up(UpFlags),
    /// Run a control plane without a node.
    ///
    /// Runs the store, API server, controller manager, scheduler and gateway. Does not need root.
    Server(ServerRoleFlags),
    /// Join this machine to a cluster as a node.
    ///
    /// Runs the kubelet, container runtime, kube-proxy and DNS. Needs root.
    Agent(AgentFlags),
    /// Run only the API server and its store.
    #[command(args_override_self = true)]
    KubeApiserver(ApiServerFlags),
    /// Run only the controller manager.
    #[command(args_override_self = true)]
    KubeControllerManager(ControllerManagerFlags),
    /// Run only the scheduler.
    #[command(args_override_self = true)]
    KubeScheduler(SchedulerRoleFlags),
    /// Run only the kubelet, with upstream's flags. Needs root.
    ///
    /// --config takes a KubeletConfiguration. Without --kubeconfig, this is `knarr agent`.
    #[command(args_override_self = true)]
    Kubelet(KubeletFlags),
    /// Run only kube-proxy. Needs root.
    #[command(args_override_self = true)]
    KubeProxy(ProxyFlags),
    /// Run only a node's DNS server. Needs root.
    Dns(DnsRoleFlags),
    /// Run only the Ingress and Gateway API controller and proxy.
    Gateway(GatewayRoleFlags),
    /// Run the store as an etcd v3 server.
    ///
    /// Serves gRPC, and JSON over HTTP. Accepts etcd's flags, ETCD_ variables and configuration
    /// file.
    Etcd(EtcdFlags),
    /// Simulate many nodes in one process, for load tests.
    ///
    /// Hollow nodes report their Pods as Running but run no containers. Does not need root.
    Hollow(HollowFlags),
    /// Create a directory for envtest's KUBEBUILDER_ASSETS, and print its path.
    ///
    /// It has links to this binary named etcd, kube-apiserver and kubectl.
    Envtest(EnvtestFlags),
    /// Run the built-in kubectl.
    ///
    /// A link named `kubectl` does the same. `knarr kubectl --help` lists its commands.
    Kubectl(KubectlFlags),
    /// Show the clusters, knarr processes and nodes on this machine.
    Status(StatusFlags),
    /// Install admin credentials in a user's kubeconfig.
    Kubeconfig(KubeconfigFlags),
    /// Show and manage the members of a highly available cluster.
    ///
    /// Lists each Raft member's role and replication lag, and the impact of losing each site now.
    Sites(SitesFlags),
    /// Explain why objects are unhealthy or a request was denied.
    Why(WhyFlags),
    /// Trace a connection through DNS, Ingresses, Services, network policies and routes.
    Trace(TraceFlags),
    /// Show what a change or an outage will do, without making it.
    ///
    /// It runs kubectl or Helm against a copy of the cluster in memory, and then the controllers.
    /// It only reads the real cluster, with your own permissions.
    Plan(PlanFlags),
    /// List who changed what, with the command that undoes each change.
    History(TimelineFlags),
    /// Take back a command, an edit or a deletion, with the data of local volumes.
    ///
    /// A deleted namespace comes back with its contents, a CRD with its objects, and any object
    /// with its dependents. It needs your own permissions for each write, and passes admission.
    Undo(UndoFlags),
    /// Open a read-only web dashboard: causes of problems, objects, and past states.
    ///
    /// It listens on loopback, and reads with the credentials of the kubeconfig.
    Dashboard(DashboardFlags),
    /// Stop knarr.
    ///
    /// Containers keep running, and the next start adopts them.
    #[command(visible_alias = "stop")]
    Down(DownFlags),
    /// Stop knarr and delete the cluster's data on this machine.
    #[command(visible_alias = "delete")]
    Reset(ResetFlags),
    /// Check a host, the Pod network, security or an upgrade.
    Check(CheckFlags),
    /// Inspect certificates, or rotate the CA.
    ///
    /// Running servers and nodes rotate their own certificates.
    Certificate(CertificateFlags),
    /// Rotate the keys of encryption at rest.
    Encryption(EncryptionFlags),
    /// Show the status of each file in the manifests directory.
    ///
    /// Fails if a file could not be applied.
    Manifests(ManifestsFlags),
    /// Move local volumes, promote their standby copies, or list and purge kept ones.
    Volumes(VolumesFlags),
    /// Take over a cluster of another distribution.
    Import(ImportFlags),
    /// Manage join tokens for nodes and servers.
    Token(TokenFlags),
    /// Manage a node's container images.
    Images(ImagesFlags),
    /// Manage the built-in CNI plugins (bridge, host-local, portmap and others).
    Cni(CniFlags),
    /// Back up a control plane, running or stopped.
    ///
    /// The backup holds the state, keys, tokens and configuration, and all nodes' local volumes.
    Backup(BackupFlags),
    /// Restore a backup, or roll back a running cluster.
    Restore(RestoreFlags),
    /// Install another release on this machine, and restart its services.
    ///
    /// Verifies the release, checks and backs up the state, and rolls back if a service does not
    /// become ready. Containers keep running. Needs root, and refuses a binary from a package.
    Upgrade(UpgradeFlags),
    /// Inspect the store's history, or create a store from an etcd snapshot.
    Store(StoreFlags),
    /// Collect logs and diagnostics in an archive, without Secrets.
    SupportBundle(SupportFlags),
    /// Print the Kubernetes version, the knarr version and the commit.
    Version(VersionFlags),
    /// Print a shell completion script.
    Completion(CompletionFlags),
    /// Write man pages.
    Man(ManFlags),
}

/// Parses the command line, sets up logging and runs the subcommand.
pub(crate) fn run(args: Vec<String>) -> Result<ExitCode, Fatal> {
    let mut args = upstream_flags::with_subcommand(other_tools::translate(args));
    if upstream_flags::asks_for_version(&args) {
        println!("Kubernetes {VERSION}");
        return Ok(ExitCode::SUCCESS);
    }

    let run_id = knarr_os::clock::now().as_nanosecond();
    let envtest_args = knarr_config::envtest::complete(&args, environment(), run_id);
    let is_envtest = envtest_args.is_some();
    args = envtest_args.unwrap_or(args);

    node_components::resolve_kubelet(Cli::command, &mut args);
    let mut line = CommandLine::read(Cli::command, args, environment())?;
    upstream_flags::remove(Cli::command, &mut line)?;
    node_components::expand_config(Cli::command, &mut line)?;

    let caller = Caller::of_this_process();
    // The machine's settings are not for a test's server, unless it names a file itself.
    let mut completed = if is_envtest && !line.args.iter().any(|arg| arg.starts_with("--config")) {
        Completed { args: line.args, ..Completed::default() }
    } else {
        Completed::of(Cli::command(), line.args, environment(), &caller)?
    };
    upstream_flags::remove_switched_off(Cli::command, &mut completed.args);
    why::remove_wait_setting(Cli::command, &mut completed);
    let mut cli = parse(&completed);
    std::mem::take(&mut completed.selection).publish();

    if std::process::id() == 1 && matches!(cli.command, Command::Up(_) | Command::Agent(_)) {
        return Ok(init::run()?);
    }
    prepare_cluster(&mut cli, &mut completed)?;

    if let Command::Up(flags) = &cli.command
        && flags.server_number.is_none()
    {
        if flags.detach.detach && !flags.detach.background {
            completed.notes.iter().for_each(|note| eprintln!("knarr: {note}"));
            return detach::run(flags).map(|()| ExitCode::SUCCESS);
        }
        detach::begin(flags)?;
    }

    if let Command::Up(flags) = &mut cli.command
        && flags.nodes > 1
    {
        flags.inherited = flags.given.inherited(agent_command().get_arguments());
    }
    rootless::prepare(&mut cli.command)?;

    start_logging(&cli)?;
    line.notes.iter().chain(&completed.notes).for_each(|note| tracing::warn!("{note}"));

    configure_process(&cli.command, &completed);

    dispatch(cli.command, cli.config).map(|()| ExitCode::SUCCESS)
}

fn start_logging(cli: &Cli) -> Result<(), Fatal> {
    let filter = LogFilter::merge(&cli.log_filter);
    let settings = logging::LogSettings::new(cli.verbosity, filter, cli.log_format);
    match &cli.command {
        Command::Etcd(flags) => flags.log.start(&settings)?,
        _ => settings.apply(),
    }
    Ok(())
}

/// Sets process-wide state: the z-pages, the invocation, the TLS options and the umask.
fn configure_process(command: &Command, completed: &Completed) {
    if let Some(process) = zpages::process(Cli::command(), &completed.args) {
        knarr_metrics::set_process(process);
    }
    if matches!(command, Command::Up(_) | Command::Server(_) | Command::Agent(_)) {
        invocation::publish(completed);
    }
    tls_flags(command).apply();

    if matches!(command, Command::Up(_) | Command::Agent(_) | Command::Kubelet(_)) {
        umask::reset();
    }
}

/// Parses a command line without running it.
///
/// # Errors
/// A flag is unknown, invalid or refused.
pub fn check_arguments(line: impl IntoIterator<Item: Into<OsString>>) -> Result<(), clap::Error> {
    Cli::try_parse_from(line.into_iter().map(Into::<OsString>::into)).map(drop)
}

/// The whole command tree.
pub fn command() -> clap::Command {
    Cli::command()
}

/// The command `knarr agent`, with the global flags.
pub fn agent_command() -> clap::Command {
    let root = Cli::command();
    let agent = root.find_subcommand("agent").expect("it is a subcommand");
    agent.clone().args(root.get_arguments())
}

fn tls_flags(command: &Command) -> TlsFlags {
    match command {
        Command::Up(UpFlags { server, .. })
        | Command::Server(ServerRoleFlags { server, .. })
        | Command::KubeApiserver(ApiServerFlags { server, .. }) => server.tls,
        Command::Agent(AgentFlags { node, .. }) | Command::Kubelet(KubeletFlags { node, .. }) => {
            node.tls
        }
        Command::KubeControllerManager(ControllerManagerFlags { component, .. })
        | Command::KubeScheduler(SchedulerRoleFlags { component, .. }) => component.tls,
        _ => TlsFlags::default(),
    }
}

/// Exits after a usage error.
fn parse(completed: &Completed) -> Cli {
    Cli::try_parse_from(&completed.args).unwrap_or_else(|error| {
        if let Some(origin) = completed.origin(&error) {
            eprintln!("knarr: invalid setting in {origin}:");
        }

        // The completed command line has more flags after the subcommand.
        let typed =
            upstream_flags::with_subcommand(other_tools::translate(std::env::args().collect()));
        if let Some(advice) = other_tools::advice(&error, &typed) {
            eprintln!("knarr: {advice}");
            std::process::exit(error.exit_code());
        }
        help::improve(error, Cli::command(), &completed.args).exit()
    })
}

/// Prints the hints, and hands a start what it is to remember. For `up`, allocates the cluster's
/// ports and ranges.
fn prepare_cluster(cli: &mut Cli, completed: &mut Completed) -> Result<(), Fatal> {
    let print = |hint: &String| eprintln!("knarr: {}", selection::qualify(hint));
    let (flags, start) = match (&mut cli.command, completed.start.take()) {
        (Command::Up(flags), Some(start)) => (&*flags, start),
        (command, start) => {
            completed.hints.iter().for_each(print);
            match (command, start) {
                (Command::Server(flags), Some(start)) => flags.remembered = start.remembered,
                (Command::Agent(flags), Some(start)) => flags.remembered = Some(start.remembered),
                _ => {}
            }
            return Ok(());
        }
    };
    if flags.server_number.is_some() {
        return Ok(());
    }

    pid_file::refuse_second(&flags.server.data_dir)?;
    completed.hints.iter().for_each(print);
    // A rootless node does not see all of the host's paths.
    if !knarr_rootless::is_inside() {
        if selection::is_rootless() {
            knarr_rootless::Machine::new(&flags.node.root_dir).check_root()?;
        }
        flags.check_mounts(&start.remembered)?.iter().for_each(print);
    }

    let allocated = start.prepare(flags)?;
    if !allocated.is_empty() {
        completed.args.extend(allocated);
        *cli = parse(completed);
    }

    if let Command::Up(flags) = &mut cli.command {
        flags.remembered = start.remembered;
    }
    Ok(())
}

/// Runs a role that includes a node.
fn run_node<F: Future<Output = Result<(), Fatal>>>(
    paths: &NodePaths,
    data: Option<PathBuf>,
    role: impl FnOnce(process::ShutdownSignal) -> F,
) -> Result<(), Fatal> {
    let result = Directories { data, node: Some(paths.clone()) }.run(role);
    node_shutdown::stop_remaining_containers(paths);
    result
}

fn run_agent(flags: AgentFlags) -> Result<(), Fatal> {
    let paths = flags.node.paths();
    let is_child_node = flags.end_with_stdin;
    let role = |shutdown| agent::run(flags, shutdown);

    // The parent of a child node stops its containers.
    match is_child_node {
        true => Directories { data: None, node: Some(paths) }.run(role),
        false => run_node(&paths, None, role),
    }
}

async fn run_up(mut flags: UpFlags, shutdown: process::ShutdownSignal) -> Result<(), Fatal> {
    flags.choose_admission_plugins();
    up::run(flags, shutdown).await
}

fn dispatch(command: Command, config: Option<PathBuf>) -> Result<(), Fatal> {
    match command {
        Command::Up(flags) if flags.server_number.is_some() => {
            process::run(|shutdown| run_up(flags, shutdown))
        }
        Command::Up(flags) => {
            let data = Some(flags.server.data_dir.clone());
            run_node(&flags.node.paths(), data, |shutdown| run_up(flags, shutdown))
        }
        Command::Server(flags) => {
            let directories = Directories { data: Some(flags.server.data_dir.clone()), node: None };
            directories.run(|shutdown| server::run(flags, shutdown))
        }
        Command::Agent(flags) => run_agent(flags),
        Command::KubeApiserver(flags) => {
            process::run(|shutdown| kube_apiserver::run(flags, shutdown))
        }
        Command::KubeControllerManager(flags) => {
            process::run(|shutdown| kube_controller_manager::run(flags, shutdown))
        }
        Command::KubeScheduler(flags) => {
            process::run(|shutdown| kube_scheduler::run(flags, shutdown))
        }
        Command::Dns(flags) => process::run(|shutdown| dns::run(flags, shutdown)),
        Command::Kubelet(flags) => process::run(|shutdown| kubelet::run(flags, shutdown)),
        Command::KubeProxy(flags) => process::run(|shutdown| kube_proxy::run(flags, shutdown)),
        Command::Gateway(flags) => process::run(|shutdown| gateway::run(flags, shutdown)),
        Command::Etcd(flags) => process::run(|shutdown| etcd::run(flags, shutdown)),
        Command::Hollow(flags) => process::run(|shutdown| hollow::run(flags, shutdown)),
        Command::Envtest(flags) => envtest::run(&flags),
        Command::Kubectl(flags) => kubectl::refuse(&flags),
        Command::Status(flags) => status::run(&flags),
        Command::Kubeconfig(flags) => kubeconfig::run(&flags),
        Command::Sites(flags) => process::run_command(sites::run(flags)),
        Command::Why(flags) => process::run_command(why::run(flags)),
        Command::Trace(flags) => process::run_command(trace::run(flags)),
        Command::History(flags) => process::run_command(history::run(flags)),
        Command::Plan(flags) => plan::run(&flags),
        Command::Undo(flags) => process::run_command(undo::run(&flags)),
        Command::Dashboard(flags) => process::run(|shutdown| dashboard::run(flags, shutdown)),
        Command::Down(flags) => process::run_command(down::run(flags)),
        Command::Reset(flags) => process::run_command(reset::run(flags)),
        Command::Check(flags) => check::run(flags, &invocation::Parser { config }),
        Command::Certificate(flags) => certificate::run(&flags),
        Command::Encryption(flags) => process::run_command(encryption::run(flags)),
        Command::Manifests(flags) => process::run_command(manifests::run(flags)),
        Command::Volumes(flags) => process::run_command(volumes::run(flags)),
        Command::Import(flags) => knarr_import::run(flags, Cli::command()),
        Command::Token(flags) => process::run_command(token::run(flags)),
        Command::Images(flags) => {
            // `docker save` would not work in the user namespace.
            let sources = images::open_sources(&flags)?;
            rootless::enter_users(&flags.root_dir)?;
            if !matches!(flags.command, ImagesCommand::Export { .. }) {
                umask::reset();
            }
            images::run(flags, sources)
        }
        Command::Cni(flags) => cni::run(&flags),
        Command::Backup(flags) => backup::run(&flags),
        Command::Restore(flags) => restore::run(&flags),
        Command::Upgrade(flags) => upgrade::run(&flags),
        Command::Store(flags) => store::run(flags),
        Command::SupportBundle(flags) => {
            process::run_command(support_bundle::run(flags, Cli::command()))
        }
        Command::Version(flags) => version::run(&flags),
        Command::Completion(flags) => completion::run(&flags, Cli::command()),
        Command::Man(flags) => man::run(&flags, help::with_examples(Cli::command())),
    }
}

#[cfg(test)]
mod examples;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod released_flags;
