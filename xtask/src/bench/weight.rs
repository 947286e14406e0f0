//! Measures the size of the binary, and the run time of the README's first command.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use super::cluster::Site;
use super::process::{TICKS, children_ticks};
use super::{Outcome, Row, root};

pub(super) fn size(site: &Site) -> Outcome<Vec<Row>> {
    let megabytes = fs::metadata(&site.knarr)?.len() as f64 / 1e6;
    Ok(vec![Row::new("binary size", "MB", vec![megabytes]).at_most(60.0)])
}

/// Runs `scripts/quickstart` with an empty build directory. There is no network here, so the crates
/// and Debian packages must be present.
pub(super) fn quickstart(site: &Site) -> Outcome<Vec<Row>> {
    // It ends with a reset, which must not reach a cluster of this machine.
    if let Some(dir) = ["/var/lib/knarr", "/etc/knarr"].iter().find(|dir| Path::new(dir).exists()) {
        eprintln!("xtask: not measuring the quickstart, because {dir} exists");
        return Ok(Vec::new());
    }

    let run = |args: &[&str]| {
        let mut script = Command::new(root().join("scripts/quickstart"));
        script.args(args).env("CARGO_TARGET_DIR", site.dir.join("target"));
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"KNARR_") {
                script.env_remove(name);
            }
        }
        script.stdin(Stdio::null()).output()
    };

    let started = Instant::now();
    let ticks_before = children_ticks()?;
    let output = run(&[])?;
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    let cpu_minutes = (children_ticks()? - ticks_before) / TICKS / 60.0;

    let reset = run(&["--reset"])?;
    if let Some(failed) = [output, reset].into_iter().find(|output| !output.status.success()) {
        return Err(String::from_utf8_lossy(&failed.stderr).into());
    }
    Ok(vec![
        Row::new("scripts/quickstart, nothing compiled", "min", vec![minutes]).at_most(8.0),
        Row::new("its CPU time", "min", vec![cpu_minutes]),
    ])
}
