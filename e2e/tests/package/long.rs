//! Releases with the real binary. `scripts/test --all` runs these.

use std::path::{Path, PathBuf};

use knarr_e2e::{alone, alone_within};

use super::run_script;
use crate::stock_host::{Host, LIMIT};

#[test]
fn get_script_installs_a_server_and_an_agent_on_a_stock_host() {
    alone_within(LIMIT, |machine| {
        let tarball = machine.package(".tar.gz");
        run_script(&machine.path(""), "sign_tarball.sh", &[tarball.as_path()]);
        let signed = ["get.sh", "release.pub", "SHA256SUMS", "SHA256SUMS.minisig"];
        let signed = signed.map(|name| machine.path(name));
        let mut files = vec![tarball.as_path(), Path::new("/bin/busybox")];
        files.extend(signed.iter().map(PathBuf::as_path));

        let mut host = Host::boot(machine, &files);
        host.write("/run/guest.sh", include_str!("guest.sh"));
        for step in ["refusals", "server", "agent", "node"] {
            host.run(&format!("bash /run/guest.sh {step}"));
        }
    });
}

#[test]
fn recorded_profile_optimises_a_build_reproducibly() {
    alone(|machine| run_script(&machine.path(""), "pgo.sh", &[]));
}

/// Runs outside a test machine, because it downloads crates and glibc's source.
#[test]
fn two_compiled_releases_are_identical() {
    // After a failure it stays, for diffoscope.
    let dir = tempfile::TempDir::with_prefix_in("knarr-releases-", "/var/tmp").unwrap().keep();
    run_script(&dir, "reproducible.sh", &[]);
    std::fs::remove_dir_all(dir).unwrap();
}
