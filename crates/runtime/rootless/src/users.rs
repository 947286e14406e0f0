//! Creates the user namespace in which the user is root.
//!
//! Only a process outside a namespace may map subordinate IDs into it. So a short-lived child
//! creates it, and the caller maps the IDs and joins.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use knarr_rootless_core::ids;
use nix::sched::{CloneFlags, setns, unshare};
use rustix::process::{getegid, geteuid};

use crate::{READY, failed, own_program, run_program};

/// The role of the child that creates the namespace.
pub(crate) const HOLD: &str = "user-namespace";
const APPARMOR_RESTRICTION: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";

/// The maps of user and group IDs, in the format of `/proc/PID/uid_map`.
pub(crate) type IdMaps = [String; 2];

fn maps_from(read: impl Fn(&str) -> String) -> IdMaps {
    let uid = geteuid().as_raw();
    let passwd = read("/etc/passwd");
    let has_uid = |line: &&str| line.split(':').nth(2) == Some(&uid.to_string());
    let name = passwd.lines().find(has_uid).and_then(|line| line.split(':').next());
    // A static program cannot look up the users of a directory service.
    let name = name.map_or_else(|| std::env::var("USER").unwrap_or_default(), str::to_owned);

    [(uid, "/etc/subuid"), (getegid().as_raw(), "/etc/subgid")]
        .map(|(id, file)| ids::map(id, &read(file), (&name, uid)))
}

/// Enters a new user namespace with the `recorded` maps, or else with all IDs that the user can
/// get. Returns the maps. The process must have one thread.
pub(crate) fn enter(recorded: Option<IdMaps>) -> io::Result<IdMaps> {
    if let Some(maps) = recorded {
        return enter_with(&maps).map(|()| maps);
    }
    let maps = maps_from(|file| fs::read_to_string(file).unwrap_or_default());
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    let has_program = std::env::split_paths(&path).any(|dir| dir.join("newuidmap").exists());
    let has_ranges = has_program && maps.iter().all(|map| ids::has_ranges(map));
    let maps = if has_ranges { maps } else { maps_from(|_| String::new()) };
    enter_with(&maps).map(|()| maps)
}

fn enter_with(maps: &IdMaps) -> io::Result<()> {
    let mut holder = own_program(HOLD)?.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let lines = holder.stdout.take().map(|out| BufReader::new(out).lines());
    let opened = match lines.into_iter().flatten().next().transpose()? {
        Some(line) if line == READY => write_maps(holder.id(), maps)
            .and_then(|()| File::open(format!("/proc/{}/ns/user", holder.id()))),
        why => Err(io::Error::other(explain(&why.unwrap_or_default()))),
    };
    holder.wait()?;
    setns(opened?, CloneFlags::CLONE_NEWUSER).map_err(failed("enter a user namespace"))
}

fn write_maps(pid: u32, [users, groups]: &IdMaps) -> io::Result<()> {
    if ids::has_ranges(users) {
        return [("newuidmap", users), ("newgidmap", groups)].iter().try_for_each(|(name, map)| {
            run_program(Command::new(name).arg(pid.to_string()).args(map.split_whitespace()))
        });
    }
    let files = [("setgroups", "deny"), ("uid_map", users), ("gid_map", groups)];
    let mut written =
        files.iter().map(|(file, text)| fs::write(format!("/proc/{pid}/{file}"), text));
    written.try_for_each(|result| result.map_err(failed("map the user's ID")))
}

/// Creates the namespace, and holds it until standard input ends.
pub(crate) fn hold(ready: impl FnOnce()) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWUSER)?;
    // AppArmor may allow the namespace, and deny its creator every capability in it.
    unshare(CloneFlags::CLONE_NEWUTS)?;
    ready();
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop)
}

/// The cause and remedy for a refused user namespace.
fn explain(error: &str) -> String {
    if !fs::read_to_string(APPARMOR_RESTRICTION).is_ok_and(|it| it.trim() == "1") {
        return format!(
            "failed to create a user namespace: {error}. Set the sysctl user.max_user_namespaces \
             above 0 and kernel.unprivileged_userns_clone to 1, or use sudo; in a container, run \
             it privileged"
        );
    }
    apparmor_remedy(&std::env::current_exe().unwrap_or_default())
}

fn apparmor_remedy(program: &Path) -> String {
    // Each binary needs a profile of its own.
    let name = format!("knarr-{}", knarr_os::paths::NodePaths::new(program).instance);
    format!(
        "AppArmor forbids user namespaces to this program. Allow them once with: echo 'abi \
         <abi/4.0>, profile {name} \"{}\" flags=(unconfined) {{ userns, }}' | sudo tee \
         /etc/apparmor.d/{name} && sudo apparmor_parser -r /etc/apparmor.d/{name}",
        program.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_writes_and_loads_the_packaged_profile_for_another_path() {
        let remedy = apparmor_remedy(Path::new("/opt/my tools/knarr"));
        let sudo = r#"sudo() { if [ "$1" = tee ]; then cat; else echo "$@"; fi; }"#;
        let script = format!("{sudo}; {}", remedy.split_once("with: ").unwrap().1);
        let output = Command::new("sh").args(["-ec", &script]).output().unwrap().stdout;
        let output = String::from_utf8(output).unwrap();
        let name = output.trim_end().rsplit('/').next().unwrap();
        let packaged = include_str!("../../../../scripts/packaging/apparmor-profile");
        let rules = packaged.lines().filter(|line| !line.starts_with('#'));
        let profile = rules.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
        let profile =
            profile.replace("knarr /usr/bin/knarr", &format!("{name} \"/opt/my tools/knarr\""));
        assert_eq!(output, format!("{profile}\napparmor_parser -r /etc/apparmor.d/{name}\n"));
    }
}
