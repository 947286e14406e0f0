//! Each fault at each step, PostgreSQL, and the manual's drill. The last needs
//! `scripts/fetch-programs`.

use std::process::Command;
use std::time::Duration;

use knarr_e2e::{Outcome, alone, alone_within, cached};

use super::cluster::Cluster;
use super::faults::{
    FAULTS, SLOW_STANDBY, move_with_fault_before, promote_after_interrupted_update,
    with_fault_before,
};
use super::{STANDBY, move_programs, promote_programs};
use crate::docs::{blocks, isolate_default_dirs, typed};

const PROGRAMS: [&str; 4] = ["mapped", "sqlite", "redis", "postgres"];
const LIMIT: Duration = Duration::from_mins(20);

#[test]
fn move_of_four_programs_loses_no_write() {
    alone(|machine| move_programs(machine, &PROGRAMS));
}

#[test]
fn promotion_of_four_programs_loses_no_more_than_it_printed() {
    alone(|machine| promote_programs(machine, &PROGRAMS));
}

#[test]
fn moves_survive_each_fault_at_each_step() {
    alone_within(LIMIT, |machine| {
        let mut cluster = Cluster::start(machine, "");
        cluster.start_writer();
        for phase in ["Copying", "Stopping", "Finishing", "Activating", "Switching", "Succeeded"] {
            FAULTS.into_iter().for_each(|fault| move_with_fault_before(&mut cluster, phase, fault));
        }
    });
}

#[test]
fn promotions_survive_each_fault_at_each_step() {
    alone_within(LIMIT, |machine| {
        let mut cluster = Cluster::start(machine, STANDBY);
        cluster.start_writer();
        for phase in ["Stopping", "Activating", "Switching", "Succeeded"] {
            for fault in FAULTS {
                let blob = cluster.write_blob(1);
                cluster.wait_for_new_copy();
                with_fault_before(&mut cluster, "promote data-log-0 --yes", phase, fault);
                cluster.wait_until_writing_on(&cluster.owner("data-log-0"));
                assert_eq!(cluster.blob_hash(), blob);
                assert!(!cluster.acknowledged().contains("torn"));
            }
        }
    });
}

#[test]
fn standby_copy_stays_complete_through_each_fault() {
    alone_within(LIMIT, |machine| {
        let mut cluster = Cluster::start(machine, SLOW_STANDBY);
        cluster.start_writer();
        FAULTS.into_iter().for_each(|fault| promote_after_interrupted_update(&mut cluster, fault));
    });
}

#[test]
fn drill_of_the_manual_ends_with_postgresql_answering_in_the_far_city() {
    alone_within(LIMIT, |machine| {
        let mut build = Command::new("python3");
        build.args(["-c", include_str!("postgres_image.py")]);
        build.arg(cached("").parent().unwrap().join("programs/patroni.tar"));
        let image = machine.path("postgres.tar");
        Outcome::of(build.arg(&image)).success();

        isolate_default_dirs(machine);
        let import = format!("knarr images import {}", image.display());
        typed(machine, &format!("{import}; ssh root@198.51.100.13 {import}")).success();
        let drill = typed(machine, &blocks("operate/drill", "sh drill").concat());

        machine.record_cgroups();
        typed(machine, "ssh 198.51.100.13 knarr reset --yes; knarr reset --yes");
        let output = drill.success();
        assert!(output.ends_with("written in near\nwritten in far\n"), "{output}");
    });
}
