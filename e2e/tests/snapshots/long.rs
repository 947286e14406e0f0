//! Fifty snapshots of each program: half by copying, and half by reflinks.

use std::time::Duration;

use knarr_e2e::{Machine, alone_within};

use super::databases::Load;
use super::{VOLUMES, mount_large_disk, start};

const PROGRAMS: [&str; 4] = ["mapped", "sqlite", "redis", "postgres"];
const LIMIT: Duration = Duration::from_mins(30);

fn check_snapshots(machine: &Machine) {
    let _up = start(machine, "");
    let load = Load::start(machine, &PROGRAMS);

    (0..25).for_each(|round| load.check_snapshot(round));
    load.check_plain_copy().unwrap_err();
}

#[test]
fn snapshots_by_copying_pass_the_checks_of_four_programs() {
    alone_within(LIMIT, |machine| {
        mount_large_disk(machine, "ext4", VOLUMES);
        check_snapshots(machine);
    });
}

#[test]
fn snapshots_by_reflinks_pass_the_checks_of_four_programs() {
    alone_within(LIMIT, |machine| {
        mount_large_disk(machine, "xfs", VOLUMES);
        check_snapshots(machine);
    });
}
