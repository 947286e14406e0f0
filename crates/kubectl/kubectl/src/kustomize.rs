//! `kubectl kustomize` and `-k`: the files, URLs, git and helm of a build.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use knarr_api_core::IoError;
use knarr_json_core::Value;
use knarr_kubectl_core::cli::Invocation;
use knarr_kubectl_core::{Error, Result};
use knarr_kustomize_core::{
    Entry, FetchError, HelmOptions, Host, LoadRestrictor, Options, Output, Reorder, Repository,
    Warning,
};
use tempfile::TempDir;

use crate::console;
use crate::context::Context;
use crate::download::download;
use crate::files::{self, failed};

type Outcome<T> = std::result::Result<T, IoError>;

const PLUGIN_FLAGS: [&str; 6] =
    ["as-current-user", "enable-alpha-plugins", "env", "mount", "network", "network-name"];

/// The objects of `-k`.
pub(crate) fn objects(target: &str) -> Result<impl Iterator<Item = Value> + use<>> {
    Ok(build(target, "helm", &Options::default())?.objects.into_iter().map(|object| object.value))
}

pub(crate) fn run(cx: &Context<'_>) -> Result<()> {
    let flags = cx.flags;
    if let Some(flag) = PLUGIN_FLAGS.iter().find(|flag| flags.is_set(flag)) {
        return Err(
            format!("--{flag} is not supported: this kubectl runs no kustomize plugins").into()
        );
    }
    Error::when(flags.args.len() > 1, "specify one path to kustomization.yaml")?;

    let target = flags.args.first().map_or(".", String::as_str);
    let output = build(target, flags.text("helm-command"), &options(flags)?)?;

    match Path::new(flags.text("output")) {
        _ if !flags.has("output") => console::print(&output.to_yaml()),
        dir if dir.is_dir() => {
            for object in &output.objects {
                files::write(
                    &dir.join(object.file_name.replace('/', "_")),
                    object.to_yaml().as_bytes(),
                )?;
            }
        }
        file => std::fs::write(file, output.to_yaml()).map_err(failed("open", file))?,
    }
    Ok(())
}

fn options(flags: &Invocation<'_>) -> Result<Options> {
    let load_restrictor = match flags.text("load-restrictor") {
        "LoadRestrictionsRootOnly" | "" => LoadRestrictor::RootOnly,
        "LoadRestrictionsNone" => LoadRestrictor::None,
        other => {
            let legal = "[LoadRestrictionsRootOnly LoadRestrictionsNone]";
            return Err(format!(
                "illegal flag value --load-restrictor {other}; legal values: {legal}"
            )
            .into());
        }
    };

    let helm = flags.is_on("enable-helm").then(|| HelmOptions {
        api_versions: flags.list("helm-api-versions").to_vec(),
        kube_version: flags.text("helm-kube-version").to_owned(),
        debug: flags.is_on("helm-debug"),
    });
    let reorder = match flags.given("reorder") {
        None => None,
        Some("legacy") => Some(Reorder::Legacy),
        Some("none") => Some(Reorder::None),
        Some(other) => {
            return Err(format!(
                "illegal flag value --reorder {other}; legal values: [legacy none]"
            )
            .into());
        }
    };

    let managed_by_label = flags.is_on("enable-managedby-label")
        || std::env::var("KUSTOMIZE_ENABLE_MANAGEDBY_LABEL").is_ok_and(|it| it == "on");
    Ok(Options { load_restrictor, helm, managed_by_label, reorder })
}

fn build(target: &str, helm: &str, options: &Options) -> Result<Output> {
    let machine = Machine { helm, dirs: RefCell::default() };
    Ok(knarr_kustomize_core::build(&machine, target, options).map_err(|error| error.to_string())?)
}

struct Machine<'a> {
    helm: &'a str,
    /// Clones and other temporary directories, which last as long as the build.
    dirs: RefCell<Vec<TempDir>>,
}

impl Machine<'_> {
    fn new_dir(&self) -> Outcome<PathBuf> {
        let dir = files::temporary_dir("kustomize-").map_err(|error| error.text())?;
        let path = dir.path().canonicalize().map_err(|error| IoError(error.to_string()));
        self.dirs.borrow_mut().push(dir);
        path
    }
}

impl Host for Machine<'_> {
    fn resolve(&self, path: &str) -> Outcome<Entry> {
        let absolute = knarr_kubeconfig::Host::absolute(&knarr_kubeconfig::System, path);
        let resolved = Path::new(&absolute)
            .canonicalize()
            .map_err(|it| failed("lstat", &absolute)(it).text())?;
        // A lossy conversion would name a different file than the one that the load restrictor
        // checks.
        let name = resolved.to_str().ok_or(format!("the path {resolved:?} is not UTF-8"))?.into();
        Ok(if resolved.is_dir() { Entry::Directory(name) } else { Entry::File(name) })
    }

    fn read(&self, path: &str) -> Outcome<Vec<u8>> {
        files::read(path).map_err(|error| IoError(error.text()))
    }

    fn warn(&self, warning: Warning) {
        let (Warning::Deprecation(text) | Warning::Log(text)) = warning;
        console::note(text);
    }

    fn fetch(&self, url: &str) -> std::result::Result<Vec<u8>, FetchError> {
        let (status, bytes) = download(url).map_err(|error| FetchError::Failed(error.text()))?;
        let reason = status.canonical_reason().unwrap_or_default().to_owned();
        if status.is_success() {
            Ok(bytes)
        } else {
            Err(FetchError::Status(status.as_u16(), reason))
        }
    }

    fn clone_repository(&self, repository: &Repository) -> Outcome<String> {
        let dir = self.new_dir()?;
        let reference =
            if repository.reference.is_empty() { "HEAD" } else { &repository.reference };
        let git = |args: &[&str]| run_git(&dir, args, repository.timeout);
        git(&["init"])?;
        git(&["remote", "add", "--", "origin", &repository.url])?;
        git(&["fetch", "--depth=1", "--", "origin", reference])?;
        git(&["checkout", "FETCH_HEAD"])?;
        if repository.submodules {
            git(&["submodule", "update", "--init", "--recursive"])?;
        }
        Ok(dir.to_string_lossy().into_owned())
    }

    fn write_temporary(&self, name: &str, content: &[u8]) -> Outcome<String> {
        let file = self.new_dir()?.join(name.replace('/', "_"));
        files::write(&file, content).map_err(|error| error.text())?;
        Ok(file.to_string_lossy().into_owned())
    }

    fn helm(&self, arguments: &[String], config_home: Option<&str>) -> Outcome<Vec<u8>> {
        let home = config_home.map_or_else(|| self.new_dir(), |home| Ok(home.into()))?;
        let mut command = Command::new(self.helm);
        command.args(arguments).env("HELM_CONFIG_HOME", &home);
        command
            .env("HELM_CACHE_HOME", home.join(".cache"))
            .env("HELM_DATA_HOME", home.join(".data"));

        let subject = format!("unable to run: '{} {}'", self.helm, arguments.join(" "));
        let output =
            command.output().map_err(|error| format!("{subject}: {}", files::cause(&error)))?;
        if !output.status.success() {
            return Err(
                format!("{subject}: {}", String::from_utf8_lossy(&output.stderr).trim()).into()
            );
        }
        Ok(output.stdout)
    }
}

fn run_git(dir: &Path, args: &[&str], timeout: Duration) -> Outcome<()> {
    let failed = |cause: &dyn std::fmt::Display| {
        IoError(format!("failed to run 'git {}': {cause}", args.join(" ")))
    };

    let log = tempfile::NamedTempFile::new().map_err(|cause| failed(&cause))?;
    let mut command = Command::new("git");
    command.args(args).current_dir(dir).stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(log.reopen().map_err(|cause| failed(&cause))?);
    let mut child = command.spawn().map_err(|cause| failed(&cause))?;

    let start = Instant::now();
    while start.elapsed() < timeout {
        match child.try_wait().map_err(|cause| failed(&cause))? {
            Some(status) if status.success() => return Ok(()),
            Some(_) => {
                return Err(failed(&std::fs::read_to_string(&log).unwrap_or_default().trim()));
            }
            None => std::thread::sleep(Duration::from_millis(10)),
        }
    }

    _ = child.kill().and_then(|()| child.wait());
    Err(failed(&format!("no result after {timeout:?}")))
}
