//! The one binary: a table of roles, each with upstream's name and flags where upstream has it.
#![allow(clippy::print_stdout, reason = "a command line talks to the person who runs it")]

use std::process::ExitCode;

use clap::Parser;

mod about;
mod access;
mod address;
mod admission;
mod agent;
mod audit;
mod backend;
mod backup;
mod certificates;
mod cgroups;
mod check;
mod cluster;
mod cni_plugins;
mod confirm;
mod connection;
mod credential_providers;
mod detach;
mod dns;
mod etcd;
mod flags;
mod gateway;
mod group;
mod health;
mod history;
mod host_network;
mod images;
mod in_place;
mod init;
mod journal;
mod keep;
mod kubeconfig;
mod kubelet_config;
mod lifecycle;
mod localhost;
mod log_file;
mod named;
mod node_resources;
mod nodes;
mod notify;
mod paths;
mod process;
mod proxy;
mod pull_progress;
mod ranges;
mod readiness;
mod registration;
mod restore;
mod rings;
mod runtime;
mod s3;
mod server;
mod server_token;
mod servers;
mod service_addresses;
mod settings;
mod shutdown;
mod sites;
mod snapshots;
mod socket;
mod status;
mod support;
mod token;
mod up;
mod upgrade;
mod virtual_ip;
mod why;

use flags::{CertificateCommand, CertificateFlags, CheckCommand, CheckFlags, Cli, Command};
use process::{Fatal, run};

#[global_allocator]
static ALLOCATOR: knarr_allocator::ByRole = knarr_allocator::ByRole(POD_SHIM);

/// The subcommand under which the binary starts itself as the shim of a Pod.
const POD_SHIM: &str = "pod-shim";

fn main() -> ExitCode {
    // Before any thread exists: a shim is single-threaded and forks.
    let args: Vec<String> = std::env::args().collect();
    if args.get(1).is_some_and(|arg| arg == POD_SHIM) {
        return knarr_sandbox::shim_main(&args[2..]);
    }
    if cfg!(target_feature = "crt-static") {
        knarr_net::use_builtin_nss();
    }
    init::unblock_signals();
    let args = cni_plugins::as_daemon(&args).unwrap_or(args);
    // Nor does a plugin need any.
    if let Some(plugin) = args.first().and_then(|name| knarr_cni_plugins::find(name.as_ref())) {
        return plugin.main();
    }
    end_with_the_reader();
    ALLOCATOR.give_back_soon();
    // Small memory comes in small pages, here and in the shims, which inherit it; containers do
    // not. A kernel without this has no huge pages either.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    match etcd::CommandLine::read(args, variables()).and_then(start) {
        Ok(code) => code,
        Err(why) => {
            notify::failed(&why.to_string());
            process::report(&why);
            ExitCode::FAILURE
        }
    }
}

/// Has `knarr status | head -1` end as other commands do, without a word: nobody reads the rest.
fn end_with_the_reader() {
    let told = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>();
        if text.is_some_and(|text| text.starts_with("failed printing to stdout: Broken pipe")) {
            std::process::exit(128 + 13);
        }
        told(panic);
    }));
}

/// The environment, as far as it is text.
fn variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

fn start(line: etcd::CommandLine) -> Result<ExitCode, Fatal> {
    let completed = settings::Completed::of(line.args, variables())?;
    let cli = Cli::try_parse_from(&completed.args).unwrap_or_else(|error| {
        if let Some(origin) = completed.origin(&error) {
            eprintln!("knarr: {origin} says what cannot be:");
        }
        error.exit()
    });
    if std::process::id() == 1 && matches!(cli.command, Command::Up(_) | Command::Agent(_)) {
        return Ok(init::run()?);
    }
    if let Command::Up(flags) = &cli.command
        && flags.server_number.is_none()
    {
        if flags.detach.detach && !flags.detach.background {
            return detach::run(flags).map(|()| ExitCode::SUCCESS);
        }
        detach::begin(flags)?;
    }
    match &cli.command {
        Command::Etcd(flags) => flags.log.start(cli.verbosity, cli.log_format)?,
        _ => process::log_to_stderr(cli.verbosity, cli.log_format),
    }
    line.notes.iter().chain(&completed.notes).for_each(|note| tracing::warn!("{note}"));
    dispatch(cli.command).map(|()| ExitCode::SUCCESS)
}

fn dispatch(command: Command) -> Result<(), Fatal> {
    match command {
        Command::Up(flags) => run(|drain| up::run(flags, drain)),
        Command::Server(flags) => run(|drain| server::run(flags, drain)),
        Command::Agent(flags) => run(|drain| agent::run(flags, drain)),
        Command::KubeApiserver(flags) => run(|drain| server::run_alone(flags, drain)),
        Command::KubeControllerManager(flags) => run(|drain| rings::run_manager(flags, drain)),
        Command::KubeScheduler(flags) => run(|drain| rings::run_scheduler(flags, drain)),
        Command::Dns(flags) => run(|drain| dns::run(flags, drain)),
        Command::KubeProxy(flags) => run(|drain| proxy::run(flags, drain)),
        Command::Gateway(flags) => run(|drain| gateway::run(flags, drain)),
        Command::Etcd(flags) => run(|drain| etcd::run(flags, drain)),
        Command::Status(flags) => status::run(&flags),
        Command::Kubeconfig(flags) => kubeconfig::run(&flags),
        Command::Sites(flags) => run(|_| sites::run(flags)),
        Command::Why(flags) => run(|_| why::run(flags)),
        Command::Trace(flags) => run(|_| why::trace(flags)),
        Command::Down(flags) => run(|_| lifecycle::down(flags)),
        Command::Reset(flags) => run(|_| lifecycle::reset(flags)),
        Command::Check(CheckFlags { command: CheckCommand::Network(flags) }) => {
            run(|drain| check::run(flags, drain))
        }
        Command::Check(CheckFlags { command: CheckCommand::Host(flags) }) => {
            run(|_| check::host::run(flags))
        }
        Command::Check(CheckFlags { command: CheckCommand::Upgrade(flags) }) => {
            upgrade::check(&flags.data_dir, &[])
        }
        Command::Check(CheckFlags { command: CheckCommand::Probe(flags) }) => {
            check::probe::run(&flags)
        }
        Command::Certificate(CertificateFlags { command: CertificateCommand::Check(flags) }) => {
            certificates::check(&flags)
        }
        Command::Token(flags) => run(|_| token::command::run(flags)),
        Command::Images(flags) => images::run(flags),
        Command::Cni(flags) => cni_plugins::run(&flags),
        Command::Backup(flags) => backup::run(&flags),
        Command::Restore(flags) => restore::run(&flags),
        Command::Store(flags) => snapshots::run(flags),
        Command::SupportBundle(flags) => run(|_| support::run(flags)),
        Command::Version(flags) => about::version(&flags),
        Command::Completion(flags) => about::completion(&flags),
        Command::Man(flags) => about::manual(&flags),
    }
}
