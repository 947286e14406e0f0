//! Fifty snapshots of each program: half by copying, and half by reflinks.

use std::time::Duration;

use knarr_e2e::alone_within;

use super::databases::Load;
use super::{VOLUMES, mount_xfs, start};

const PROGRAMS: [&str; 4] = ["mapped", "sqlite", "redis", "postgres"];

fn check_snapshots(has_reflinks: bool) {
    alone_within(Duration::from_mins(30), |machine| {
        if has_reflinks {
            mount_xfs(machine, VOLUMES);
        }
        let _up = start(machine, "");
        let load = Load::start(machine, &PROGRAMS);

        (0..25).for_each(|round| load.check_snapshot(round));
        load.check_plain_copy().unwrap_err();
    });
}

#[test]
fn snapshots_by_copying_pass_the_checks_of_four_programs() {
    check_snapshots(false);
}

#[test]
fn snapshots_by_reflinks_pass_the_checks_of_four_programs() {
    check_snapshots(true);
}
