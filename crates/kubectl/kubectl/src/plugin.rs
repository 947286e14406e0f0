//! Runs a plugin, with the path of this kubectl in `KUBECTL_PATH`.
//!
//! Upstream passes the path of its executable. knarr acts as kubectl only under that name, so the
//! path is that of a link.

use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{self, Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use knarr_kubeconfig::{Host, System};
use knarr_kubectl_core::Error;

use crate::console;
use crate::files::cause;

const NAME: &str = "kubectl";

/// Replaces the process with a plugin. Returns only if that fails.
pub(crate) fn exec(program: &str, args: &[String]) -> Error {
    let mut command = Command::new(program);
    match kubectl_path() {
        Ok(path) => _ = command.env("KUBECTL_PATH", path),
        Err(error) => {
            let why = cause(&error);
            let remedy = "put a link to knarr named kubectl in PATH";
            console::note(format!("Warning: failed to set KUBECTL_PATH: {why}; {remedy}"));
        }
    }

    let error = command.args(args).exec();
    Error::Verbatim(format!("Error: {program}: {}", cause(&error)))
}

/// An absolute path that ends in `kubectl` and leads to this executable.
fn kubectl_path() -> io::Result<PathBuf> {
    let executable = env::current_exe()?;
    let search_path = env::var_os("PATH").unwrap_or_default();

    let mut candidates = vec![executable.clone()];
    candidates.extend(env::args_os().next().map(PathBuf::from));
    candidates.extend(env::split_paths(&search_path).map(|dir| dir.join(NAME)));

    match candidates.iter().find(|it| it.ends_with(NAME) && leads_to(it, &executable)) {
        Some(existing) => path::absolute(existing),
        None => cached_link(&executable),
    }
}

fn leads_to(link: &Path, executable: &Path) -> bool {
    link.canonicalize().is_ok_and(|target| target == executable)
}

/// Creates a link in kubectl's cache. Each executable has its own, so a link is never replaced.
fn cached_link(executable: &Path) -> io::Result<PathBuf> {
    let cache = System.variable("KUBECACHEDIR").unwrap_or_else(|| System.kube_file("cache"));
    let relative = executable.strip_prefix("/").unwrap_or(executable);
    let dir = path::absolute(cache)?.join("knarr-links").join(relative);
    fs::create_dir_all(&dir)?;

    let link = dir.join(NAME);
    match symlink(executable, &link) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && leads_to(&link, executable) => {}
        result => result?,
    }
    Ok(link)
}
