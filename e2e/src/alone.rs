//! Isolates each test: the test executable re-executes itself in new namespaces.
//!
//! PID 1 of the new PID namespace is a shell, which reaps orphans. When it exits, the kernel kills
//! every process that the test left behind.

use std::any::type_name;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::Machine;
use crate::machine::noted_clusters;
use crate::snapshot::cgroups;

/// Set inside; holds the test's folder.
const INSIDE: &str = "E2E_INSIDE";
/// A marker file in that folder, created once the test runs inside the namespaces.
const BEGUN: &str = "begun";

/// Runs `test` on a machine of its own. Needs root, and says so.
///
/// # Panics
/// The test failed, or there is no root.
pub fn alone<F: FnOnce(&Machine)>(test: F) {
    alone_within(Duration::from_secs(280), test);
}

/// The same with another time limit, which must be below that of `.config/nextest.toml`.
///
/// # Panics
/// As [`alone`].
pub fn alone_within<F: FnOnce(&Machine)>(limit: Duration, test: F) {
    let name = test_name(type_name::<F>());
    if let Some(dir) = std::env::var_os(INSIDE) {
        prepare();
        let dir = PathBuf::from(dir);
        fs::write(dir.join(BEGUN), "").unwrap();
        return test(&Machine::new(dir, name));
    }

    assert!(
        rustix::process::geteuid().is_root(),
        "end-to-end tests start containers: run them as root"
    );
    let dir = tempfile::Builder::new().prefix("knarr-e2e-").tempdir_in("/var/tmp").unwrap();
    fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();

    // Time out here, before the test runner does, so that the cleanup still runs.
    let status = Command::new("timeout")
        .args([
            "--foreground",
            "--kill-after=5",
            &limit.as_secs().to_string(),
            "unshare",
            "--mount",
            "--net",
            "--pid",
            "--ipc",
            "--uts",
            "--fork",
            "--mount-proc",
        ])
        .args(["--kill-child", "sh", "-c", r#""$0" "$@"; exit $?"#])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture", "--include-ignored"])
        .env(INSIDE, dir.path())
        // Keep a full test disk from causing disk-pressure evictions.
        .env("KNARR_EVICTION_HARD", "memory.available<100Mi")
        .status()
        .expect("coreutils has timeout");

    remove_cgroups(dir.path());
    let has_begun = dir.path().join(BEGUN).exists();
    assert!(has_begun, "there is no test {name}: the closure has to be written in the test itself");
    assert!(status.success(), "{name} failed on its machine: {status}");
}

/// The test that a closure was written in: `deploy::scales::{{closure}}` is `scales`.
fn test_name(closure: &str) -> &str {
    let function = closure.strip_suffix("::{{closure}}").unwrap_or(closure);
    function.split_once("::").map_or(function, |(_, path)| path)
}

/// Loopback, and a link with an address and the default route, as a machine has. An empty `/run`
/// hides the sockets of other tests and of the host's services.
fn prepare() {
    let script = "conf=$(realpath /etc/resolv.conf); mount -t tmpfs run /run
        [ -e $conf ] || install -D -m 644 /dev/null $conf";
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success());

    for line in [
        "link set lo up",
        "link add uplink type bridge",
        // Otherwise the kernel adds IPv6 link-local addresses and routes asynchronously.
        "link set uplink addrgenmode none",
        "address add 198.51.100.10/24 dev uplink",
        "link set uplink up",
        "route add default via 198.51.100.1",
    ] {
        let status = Command::new("ip").args(line.split(' ')).status().unwrap();
        assert!(status.success(), "ip {line}: {status}");
    }
}

/// Removes the test's cgroups, which outlive its namespaces.
fn remove_cgroups(dir: &Path) {
    for group in cgroups(&noted_clusters(dir)) {
        fs::remove_dir(group).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_name_is_derived_from_the_closure_type() {
        assert_eq!(test_name("deploy::scales::{{closure}}"), "scales");
        assert_eq!(test_name("deploy::inner::scales::{{closure}}"), "inner::scales");
    }
}
