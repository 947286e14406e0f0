//! Pairs of faults on a whole cluster under traffic. `faults/run.py` is the driver, and
//! `docs/contributing/fault-tests.md` describes it.

use std::path::Path;
use std::process::Command;

use knarr_e2e::binary;

/// Runs the driver, which makes its own namespaces.
fn run(arguments: &str) {
    let mut driver = Command::new("/usr/bin/python3");
    driver.arg("-B").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/faults/run.py"));
    driver.arg(binary()).args(arguments.split_whitespace());

    // An unoptimised binary runs four times on two cores.
    assert!(driver.env("PATIENCE", "2").status().unwrap().success(), "{driver:?} failed");
}

#[test]
fn short_seed_loses_duplicates_and_leaks_nothing() {
    run("--network dual-stack --seed 1 --rounds 2 --agents 1 --hold 10");
}

#[test]
fn traffic_has_no_gap_without_quorum_and_follows_another_server() {
    let rounds = "--faults kill:s1,pause:s2 --faults restart:a1,reroute:s3";
    run(&format!("--network no-icmp --agents 1 --hold 5 {rounds}"));
}

#[test]
fn data_survives_an_undo_during_a_power_cut_and_two_failing_disks() {
    let rounds = "--faults undo:a1,power_cut:s1 --faults broken_disk:s1,read_only_disk:s2";
    run(&format!("--network ipv6-only --agents 1 --hold 10 {rounds}"));
}

#[test]
fn bgp_router_avoids_a_partitioned_server_and_a_partitioned_agent() {
    let rounds = "--faults partition:s2,restart:a1 --faults partition:a1,one_way_partition:s3";
    run(&format!("--network bgp --agents 1 --hold 5 {rounds}"));
}
