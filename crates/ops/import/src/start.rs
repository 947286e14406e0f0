//! Finds the imported settings that would stop `knarr up`, by loading them as it does.
//!
//! Settings name files that the import has yet to write, so those are staged in a private
//! directory.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;

use clap::{Command, FromArgMatches as _};
use knarr_api_core::KubernetesVersion;
use knarr_apiserver::{Credentials, ServerConfig};
use knarr_components::certificates::{Certificates, LocalNodes, Urls};
use knarr_components::cluster_info::server_ports;
use knarr_components::credentials::CredentialSources;
use knarr_components::kubelet;
use knarr_components::storage::random_bytes;
use knarr_config::container_runtime::default_registries_file;
use knarr_config::gateway::GatewaySettings;
use knarr_config::local::UpFlags;
use knarr_config::node::KubeletSettings;
use knarr_config::ranges::{self, Ranges};
use knarr_config::settings::up_arguments;
use knarr_json_core::Value;
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_pki::Authority;
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_file;
use knarr_process::process::clean_up_on_signal;

use super::files::{CONFIG, DROP_IN, Plan, drop_in};

/// Flags that would lead out of the stage.
const PLACES: [&str; 4] = ["--config=", "--data-dir=", "--name=", "--root-dir="];

/// The planned files below a temporary directory, which is removed however this process ends.
pub(super) struct Stage(PathBuf, Option<Child>);

impl Stage {
    pub(super) fn new(plan: &Plan<'_>) -> Result<Self, Fatal> {
        let name = format!("knarr-import-{:016x}", u64::from_le_bytes(random_bytes()?));
        let create = |dir: PathBuf| fs::DirBuilder::new().mode(0o700).create(&dir).map(|()| dir);
        // The files include keys, so memory is preferred to a disk.
        let dir = create(Path::new("/run").join(&name));
        let dir = dir.or_else(|_| create(std::env::temp_dir().join(&name)))?;

        let remover = spawn_remover(&dir).inspect_err(|error| {
            eprintln!("knarr: if this import is killed, remove {}: sh: {error}", dir.display());
        });
        let stage = Self(dir.clone(), remover.ok());
        clean_up_on_signal(move || drop(fs::remove_dir_all(dir)))?;

        let config = plan.root.join(CONFIG);
        let mut files = Vec::new();
        if let Ok(drop_ins) = fs::read_dir(config.with_extension("yaml.d")) {
            files.extend(drop_ins.filter_map(Result::ok).map(|entry| entry.path()));
        }
        files.push(config);
        for file in files.iter().filter(|it| it.is_file()) {
            stage.write(file, &read_file(file)?)?;
        }

        // The plan has checked the registries, whose errors would hide the kubelet's.
        let registries = default_registries_file(&plan.root);
        for (file, bytes) in plan.files.iter().filter(|(file, _)| **file != registries) {
            stage.write(file, bytes)?;
        }

        let mut settings = plan.config.clone();
        settings.values_mut().for_each(|value| stage.redirect(value, plan));
        stage.write(&plan.root.join(DROP_IN), &drop_in(settings))?;
        Ok(stage)
    }

    /// The staged place of an absolute path.
    pub(super) fn path(&self, path: &Path) -> PathBuf {
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    fn write(&self, file: &Path, bytes: &[u8]) -> Result<(), Fatal> {
        let file = self.path(file);
        fs::create_dir_all(file.parent().unwrap_or(&self.0))?;
        Ok(fs::write(file, bytes)?)
    }

    /// Makes a setting that names a planned file name the staged one.
    fn redirect(&self, value: &mut Value, plan: &Plan<'_>) {
        match value {
            Value::Array(list) => list.iter_mut().for_each(|value| self.redirect(value, plan)),
            Value::String(path) if plan.files.contains_key(Path::new(path.as_str())) => {
                *path = self.path(Path::new(path.as_str())).display().to_string().into();
            }
            _ => {}
        }
    }

    /// A message with the final paths instead of the staged ones.
    pub(super) fn unstaged(&self, message: &str) -> String {
        message.replace(&*self.0.to_string_lossy(), "")
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("knarr: failed to remove {}, which holds keys: {error}", self.0.display());
        }
        if let Some(remover) = &mut self.1 {
            remover.wait().ok();
        }
    }
}

/// Starts a process that removes `dir` when its standard input closes, so also after SIGKILL.
fn spawn_remover(dir: &Path) -> std::io::Result<Child> {
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", r#"read -r _; exec rm -rf -- "$0""#]).arg(dir);

    // Its own process group keeps the terminal's signals from it.
    shell.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0).spawn()
}

/// The configuration of a server that would start.
pub(super) struct Loaded {
    pub(super) flags: UpFlags,
    pub(super) credentials: Credentials,
    pub(super) apiserver: ServerConfig,
    pub(super) kubelet: KubeletSettings,
    pub(super) gateway: GatewaySettings,
    pub(super) reserved: ReservedPorts,
}

/// Why a list of arguments stops the start.
#[derive(Debug, PartialEq, Eq)]
enum Failure {
    Usage(String),
    Setting(String),
}

/// The configuration without the settings that stop the start, and a line for each of those. There
/// is none if something else stops it, such as an expired CA.
pub(super) fn check(
    root: &Command,
    plan: &Plan<'_>,
    stage: &Stage,
    version: KubernetesVersion,
) -> (Option<Loaded>, Vec<String>) {
    let (mut arguments, mut errors) = up_arguments(root, &stage.path(&plan.root.join(CONFIG)));
    arguments.retain(|argument| !PLACES.iter().any(|flag| argument.starts_with(flag)));
    let dir_flags = [("data-dir", &plan.data_dir), ("root-dir", &plan.root)]
        .map(|(flag, dir)| format!("--{flag}={}", stage.path(dir).display()));

    let up = root.find_subcommand("up").expect("it is a subcommand").clone().no_binary_name(true);
    let loaded = without_failures(arguments, &mut errors, |arguments| {
        let matches = up.clone().try_get_matches_from(dir_flags.iter().chain(arguments));
        let flags = matches.and_then(|matches| UpFlags::from_arg_matches(&matches));
        load(flags.map_err(|error| usage(&error))?, version)
            .map_err(|Fatal(error)| Failure::Setting(error))
    });
    (loaded, errors.iter().map(|error| stage.unstaged(error)).collect())
}

fn usage(error: &clap::Error) -> Failure {
    let text = error.to_string();
    let cause = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
    Failure::Usage(cause.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// The steps of `knarr up` that read settings and their files, without those that use the machine.
fn load(flags: UpFlags, imported: KubernetesVersion) -> Result<Loaded, Fatal> {
    let server = &flags.server;
    let node = &flags.node;
    flags.check_node_numbers()?;
    let config = server.control_plane()?;
    server.host_tasks(Some(&node.root_dir))?;
    let ranges = Ranges::check(&config.service_cidrs, &config.cluster_cidrs, config.advertise)?;

    let authority = Arc::new(Authority::load_or_create(&knarr_os::paths::pki(&config.data_dir))?);
    let urls = Urls { server: String::new(), endpoint: String::new() };
    let certificates = Certificates::new(authority, &config, urls, &LocalNodes::default(), &ranges);
    let (credentials, _) =
        CredentialSources::new(config.apiserver.pki.clone(), Some(certificates)).load()?;
    let advertise = SocketAddr::new(config.advertise, server.secure_port);
    let version = config.emulated_version.unwrap_or(imported);
    let apiserver = config.apiserver.load(advertise, &ranges, version)?;

    kubelet::node_name(node.node_name.as_deref(), None, &node.paths().state)?;
    ranges::node_ips(&node.node_ip)?;
    if !node.node_ip.is_empty() {
        kubelet::addresses(&node.node_ip, &ranges.pods, "")?;
    }
    let mut kubelet = node.kubelet(node.credential_providers.read()?)?;
    kubelet.features = kubelet.features.at(version);

    let gateway = server.gateway.settings(&node.node_ip)?;
    let mut reserved = server_ports(&config, &LocalNodes::default(), server.secure_port, &[]);
    reserved.add_kubelet(node.kubelet_port);
    Ok(Loaded { flags, credentials, apiserver, kubelet, gateway, reserved })
}

/// Removes arguments until `load` succeeds, since it reports only its first error. Adds each error
/// to `errors`, with the flag that causes it.
fn without_failures<T>(
    mut arguments: Vec<String>,
    errors: &mut Vec<String>,
    load: impl Fn(&[String]) -> Result<T, Failure>,
) -> Option<T> {
    loop {
        let failure = match load(&arguments) {
            Ok(loaded) => return Some(loaded),
            Err(failure) => failure,
        };
        let (Failure::Usage(message) | Failure::Setting(message)) = &failure;

        // Removing an innocent flag may break another one that requires it.
        let is_progress = |rest: &[String]| match (load(rest), &failure) {
            (Err(Failure::Usage(_)), Failure::Setting(_)) => false,
            (Err(other), _) => other != failure,
            (Ok(_), _) => true,
        };
        let Some((flag, rest)) = removals(&arguments, message).find(|(_, rest)| is_progress(rest))
        else {
            errors.push(message.clone());
            return None;
        };

        errors.push(format!("`{flag}`: {message}"));
        arguments = rest;
    }
}

/// Each flag, and the arguments that are left without one of its values; then without all flags of
/// the same first word, such as `audit`. Flags that the error names come first.
fn removals<'a>(
    arguments: &'a [String],
    error: &str,
) -> impl Iterator<Item = (&'a str, Vec<String>)> + use<'a> {
    fn name(argument: &str) -> &str {
        argument.trim_start_matches('-').split('=').next().unwrap_or_default()
    }

    let mut suspects: Vec<&String> = arguments.iter().collect();
    suspects.sort_by_key(|argument| !error.contains(name(argument)));

    let without_value = suspects.clone().into_iter().map(move |suspect| {
        let rest = arguments.iter().filter(|it| *it != suspect);
        (name(suspect), rest.cloned().collect::<Vec<_>>())
    });
    let without_family = suspects.into_iter().map(move |suspect| {
        let first_word = name(suspect).split('-').next();
        let rest = arguments.iter().filter(|it| name(it).split('-').next() != first_word);
        (name(suspect), rest.cloned().collect::<Vec<_>>())
    });
    without_value.chain(without_family)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `--a-log` requires `--a-policy`, and a value that starts with `bad` fails.
    fn check(line: &str) -> (Option<String>, Vec<String>) {
        let load = |args: &[String]| {
            let has = |flag: &str| args.iter().any(|it| it.starts_with(flag));
            match args.iter().find_map(|it| it.split('=').find(|it| it.starts_with("bad"))) {
                _ if has("--a-log") && !has("--a-policy") => Err(Failure::Usage("policy".into())),
                Some(value) => Err(Failure::Setting(value.to_owned())),
                None if line.contains("expired") => Err(Failure::Setting("expired".into())),
                None => Ok(args.join(" ")),
            }
        };

        let mut errors = Vec::new();
        (without_failures(line.split(' ').map(Into::into).collect(), &mut errors, load), errors)
    }

    #[test]
    fn every_failing_setting_is_found_and_the_others_are_kept() {
        let (rest, errors) = check("--a-log=x --a-policy=x --b=bad1 --b=x --b=bad2");
        assert_eq!(rest.unwrap(), "--a-log=x --a-policy=x --b=x");
        assert_eq!(errors, ["`b`: bad1", "`b`: bad2"]);
        let (rest, errors) = check("--a-policy=bad --a-log=x --b=x");
        assert_eq!((rest.unwrap(), errors), ("--b=x".into(), vec!["`a-policy`: bad".into()]));
        assert_eq!(check("--a-log=x --b=x").1, ["`a-log`: policy"]);
        assert_eq!(check("--b=expired"), (None, vec!["expired".into()]));
    }
}
