//! Gets a subtree of cgroups for the cluster, if the user can have one.
//!
//! With systemd it is a scope of the user's manager with `Delegate=yes`. The caller's own cgroup
//! will not do there: it usually lacks controllers, and ends with its terminal. Without systemd it
//! is below the caller's cgroup, if an administrator has given that to the user.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use knarr_sandbox::Hierarchies;

use crate::{failed, run_program};

/// The cgroup of the cluster's own processes, below the subtree's root.
const INIT: &str = "init";
/// The environment variable with the name of the scope that a process was started in.
const SCOPE: &str = "_KNARR_SCOPE";

/// The root of the subtree in each hierarchy, with its mount point below `/sys/fs/cgroup`.
pub(crate) type Roots = Vec<(String, PathBuf)>;

fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// A program of systemd that talks to the user's manager; `None` if there is none.
fn user_program(name: &str) -> Option<Command> {
    // `su` and cron do not set the variable.
    let dir = format!("/run/user/{}", rustix::process::geteuid().as_raw());
    let mut command = Command::new(name);
    command.arg("--user").env("XDG_RUNTIME_DIR", &dir).env_remove("DBUS_SESSION_BUS_ADDRESS");
    (has_systemd() && Path::new(&dir).join("bus").exists()).then_some(command)
}

/// Wraps a command so that it runs in a new delegated scope; `None` without a user's manager.
pub(crate) fn in_scope(inner: &Command, name: &str) -> Option<Command> {
    let mut command = user_program("systemd-run")?;
    let unit = format!("{name}-{}", std::process::id());
    command.args(["--scope", "--quiet", "--collect", "--property=Delegate=yes", "--unit", &unit]);
    command.arg("--").arg(inner.get_program()).args(inner.get_args());
    command.env(SCOPE, format!("{unit}.scope"));
    Some(command)
}

/// Creates the subtree `name`, and moves this process to its root. Empty if nothing is delegated.
pub(crate) fn create(name: &str) -> io::Result<Option<Hierarchies>> {
    if has_systemd() && std::env::var_os(SCOPE).is_none() {
        return Ok(None);
    }

    let delegated = Hierarchies::delegated()?;
    delegated.create(name, &Default::default(), &[])?;
    delegated.add(name, std::process::id().cast_signed())?;
    Ok(Some(delegated.below(name)))
}

/// Leaves the subtree's root, which may not have processes if it is to have controllers.
pub(crate) fn leave_root(subtree: &Hierarchies) -> io::Result<()> {
    subtree.create(INIT, &Default::default(), &[])?;
    subtree.add(INIT, std::process::id().cast_signed())
}

/// Moves this process into the subtree.
pub(crate) fn join(roots: &Roots) -> io::Result<()> {
    let pid = std::process::id().to_string();
    for dir in roots.iter().map(|(_, root)| root.join(INIT)) {
        let Err(error) = fs::write(dir.join("cgroup.procs"), &pid) else { continue };

        // Only systemd may move a process out of a login session's scope.
        let scope = dir.ancestors().nth(2).unwrap_or(&dir);
        let unit = scope.file_name().filter(|name| name.as_encoded_bytes().ends_with(b".scope"));
        let Some((unit, mut busctl)) = unit.zip(user_program("busctl")) else {
            return Err(failed(format!("join the cgroup {}", dir.display()))(error));
        };

        busctl.args(["call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"]);
        busctl.args(["org.freedesktop.systemd1.Manager", "AttachProcessesToUnit", "ssau"]);
        let below = Path::new("/").join(dir.strip_prefix(scope).unwrap_or(&dir));
        run_program(busctl.arg(unit).arg(below).args(["1", &pid]))?;
    }
    Ok(())
}
