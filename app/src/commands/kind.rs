//! A link named `kind`, and kind's commands under knarr's own name.
//!
//! Flags, messages and exit codes follow `pkg/cmd/kind` in kind. Clusters are changed by running
//! knarr's own commands, because those repeat their command line and enter namespaces.
//!
//! Invariant: as `kind`, only a cluster with the marker of `kind create cluster` is listed or
//! changed, and no variable or configuration file of knarr can select another.

mod clusters;
mod flags;
mod kubeconfig;
mod lifecycle;
mod load;
mod logs;
mod marker;

use std::fmt::Display;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::{env, io};

use clap::{CommandFactory as _, Parser as _};
use knarr_cluster_config_core::as_kind::DEFAULT_NAME;
use knarr_cluster_config_core::{image_version, kind_args};
use knarr_config::named_clusters::Caller;
use knarr_process::fatal::Fatal;
use knarr_process::process::clear_own_variables;

use self::flags::{Cli, Create, Delete, Export, Get, KIND_VERSION, Load, Verb};

/// The name by which the program was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Kind,
    Knarr,
}

/// One run of a command.
struct Kind {
    program: Program,
    caller: Caller,
    is_quiet: bool,
}

/// Runs the command line if it is one of kind's.
pub(crate) fn main(args: &[String]) -> Option<ExitCode> {
    let (path, args) = args.split_first()?;
    let word = |index: usize| args.get(index).map_or("", String::as_str);
    let new = |program| Kind { program, caller: Caller::of_this_process(), is_quiet: false };

    match (word(0), word(1)) {
        // A hard link or a copy starts the cluster's processes under its own name.
        ("up", _) if args.iter().any(|arg| arg == "--background") => None,
        ("agent", _) if args.iter().any(|arg| arg == "--end-with-stdin") => None,
        _ if Path::new(path).ends_with("kind") => Some(new(Program::Kind).run(args)),
        ("get", "clusters" | "kubeconfig" | "nodes")
        | ("export", "kubeconfig" | "logs")
        | ("delete", "clusters") => Some(new(Program::Knarr).run(args)),
        ("create" | "delete", "cluster") | ("load", "docker-image" | "image-archive") => {
            new(Program::Knarr).adapt(args)
        }
        _ => None,
    }
}

fn parse(args: &[String]) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(["kind".to_owned()].into_iter().chain(kind_args::normalize(args)))
}

/// Has knarr's version where kind has Go's.
fn display_version() -> String {
    let architecture = env::consts::ARCH.replace("x86_64", "amd64").replace("aarch64", "arm64");
    format!("kind v{KIND_VERSION} knarr{} linux/{architecture}", env!("CARGO_PKG_VERSION"))
}

/// Runs a command that reports its own errors.
fn run_to_end(command: &mut Command) -> Result<(), Fatal> {
    let status = command.status()?;
    if status.success() { Ok(()) } else { Err(Fatal(format!("knarr ended with {status}"))) }
}

impl Kind {
    fn run(mut self, args: &[String]) -> ExitCode {
        self.is_quiet = kind_args::normalize(args).iter().any(|it| it == "-q" || it == "--quiet");

        let result = match parse(args) {
            Ok(Cli { verb: Some(verb), .. }) => self.dispatch(verb),
            Ok(Cli { version: true, .. }) => {
                println!("kind version {KIND_VERSION}");
                Ok(())
            }
            Ok(_) => Cli::command().print_help().map_err(Fatal::from),
            Err(help) if !help.use_stderr() => help.print().map_err(Fatal::from),
            Err(error) => Err(Fatal(error.to_string().trim_start_matches("error: ").to_owned())),
        };
        self.exit_code(result)
    }

    fn dispatch(&self, verb: Verb) -> Result<(), Fatal> {
        match verb {
            Verb::Build { .. } => {
                Err(Fatal("this kind is knarr, which has no node images".to_owned()))
            }
            Verb::Completion { shell } => {
                clap_complete::generate(shell, &mut Cli::command(), "kind", &mut io::stdout());
                Ok(())
            }
            Verb::Create(Create::Cluster(flags)) => self
                .create(&flags)
                .map_err(|error| Fatal(format!("failed to create cluster: {error}"))),
            Verb::Delete(Delete::Cluster { name, file }) => self.delete_one(&name, &file),
            Verb::Delete(Delete::Clusters(flags)) => self.delete_many(flags),
            Verb::Export(Export::Kubeconfig { source, file }) => {
                self.export_kubeconfig(&self.name(&source.name), source.endpoint(), &file)
            }
            Verb::Export(Export::Logs { name, dir }) => self.export_logs(&self.name(&name), dir),
            Verb::Get(Get::Clusters) => {
                self.print_clusters();
                Ok(())
            }
            Verb::Get(Get::Kubeconfig(source)) => self.print_kubeconfig(&source),
            Verb::Get(Get::Nodes { name, all_clusters }) => {
                self.print_nodes((!all_clusters).then(|| self.name(&name)));
                Ok(())
            }
            Verb::Load(Load::DockerImage(flags)) => self.load_images(flags),
            Verb::Load(Load::ImageArchive(flags)) => self.load_archives(&flags),
            Verb::Version => {
                let text = if self.is_quiet { KIND_VERSION.to_owned() } else { display_version() };
                println!("{text}");
                Ok(())
            }
        }
    }

    /// For a command that knarr has too: replaces the process if there are flags that only kind
    /// has. Returns `None` if the command line is fine as it is.
    fn adapt(mut self, args: &[String]) -> Option<ExitCode> {
        let has_alias = self.find(DEFAULT_NAME).is_some_and(|cluster| cluster.name.is_none());
        let adapted = kind_args::adapt(args, has_alias.then_some(DEFAULT_NAME));
        self.is_quiet = adapted.is_quiet;

        if let Ok(Cli { verb: Some(Verb::Delete(Delete::Cluster { name, .. })), .. }) = parse(args)
            && let Some(name) = name.name
            && self.is_absent(&name)
        {
            self.log(format!("knarr: there is no cluster {name} to delete"));
            return Some(ExitCode::SUCCESS);
        }
        if adapted.args == args {
            return None;
        }

        // A deletion may ask for confirmation on standard error.
        self.is_quiet &= args[0] != "delete";
        let version = self.flag_of_image(&adapted.image);
        let error = match self.knarr() {
            Ok(mut command) => command.args(&adapted.args).args(version).exec(),
            Err(error) => error,
        };
        Some(self.exit_code(Err(error.into())))
    }

    fn exit_code(&self, result: Result<(), Fatal>) -> ExitCode {
        let Err(error) = result else { return ExitCode::SUCCESS };
        self.log(format!("ERROR: {error}"));
        ExitCode::FAILURE
    }

    fn log(&self, message: impl Display) {
        if !self.is_quiet {
            eprintln!("{message}");
        }
    }

    /// The flag that selects the version of `--image`. Warns of an image that has no effect.
    fn flag_of_image(&self, image: &str) -> Option<String> {
        match image_version(image) {
            Ok(version) => Some(format!("--emulated-version={version}")),
            Err(_) if image.is_empty() => None,
            Err(why) => {
                self.log(format!("knarr: warning: --image {image} has no effect: {why}"));
                None
            }
        }
    }

    /// This program under its own name.
    fn knarr(&self) -> io::Result<Command> {
        let mut command = Command::new(env::current_exe()?);
        command.arg0("knarr");

        if self.program == Program::Kind {
            clear_own_variables(&mut command);
            command.stdout(Stdio::null());
        }
        if self.is_quiet {
            command.stderr(Stdio::null());
        }
        Ok(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_flags_of_each_command_are_accepted() {
        Cli::command().debug_assert();

        for (line, is_valid) in [
            ("--kubeconfig f create cluster -v7 --wait 0s --config= --image= --retain", true),
            ("create cluster --config - --name a --name b", true),
            ("load --name a docker-image b c --nodes d,e", true),
            ("delete clusters -A -q", true),
            ("delete cluster a", false),
            ("delete cluster --config f", false),
            ("reset --yes", false),
        ] {
            let args: Vec<String> = line.split(' ').map(String::from).collect();
            assert_eq!(parse(&args).is_ok(), is_valid, "{line}");
        }
    }
}
