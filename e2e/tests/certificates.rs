//! Certificates that `openssl` made, and certificates from a clock that was wrong.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, Running, UP, alone};
use rustix::process::Signal;

/// Sets the wall clock of [`start`], in hours from the true time.
fn set_clock(machine: &Machine, hours: i32) {
    fs::write(machine.path("clock.new"), format!("{hours:+}h\n")).unwrap();
    fs::rename(machine.path("clock.new"), machine.path("clock")).unwrap();
}

/// Starts a cluster that goes by the clock of [`set_clock`].
fn start(machine: &Machine) -> Running {
    let mut command = machine.command(&format!("-v 1 {UP}"));
    command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
    command.env("FAKETIME_TIMESTAMP_FILE", machine.path("clock"));
    command.env("FAKETIME_CACHE_DURATION", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    let up = Running::start("up", command.env("NO_FAKE_STAT", "1"));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

#[test]
fn certificates_from_a_clock_that_was_ahead_are_renewed_at_the_next_start() {
    alone(|machine| {
        set_clock(machine, 2);
        start(machine).end(Signal::TERM);
        let token = fs::read(machine.path("data/token")).unwrap();
        let error = machine.knarr("certificate check @data @root").failure();
        assert!(error.contains("the clock is before the start of"), "{error}");
        assert!(error.contains("apiserver.crt") && error.contains("serving.crt"), "{error}");
        let _up = machine.up();
        machine.kubectl("get --raw /api/v1/nodes/node-1/proxy/healthz");
        machine.knarr("certificate check @data @root").success();
        assert_eq!(fs::read(machine.path("data/token")).unwrap(), token);
    });
}

#[test]
fn certificates_are_renewed_when_the_clock_is_set_back_while_everything_runs() {
    alone(|machine| {
        set_clock(machine, 2);
        let up = start(machine);
        set_clock(machine, 0);
        // In either order.
        let is_renewal = |line: &str| line.contains("certificates were renewed");
        let is_node_s = |line: &str| line.contains("the node's certificates are renewed");
        match is_renewal(&up.line("a renewal", |line| is_renewal(line) || is_node_s(line))) {
            true => up.line("the node's", is_node_s),
            false => up.line("the control plane's", is_renewal),
        };
        machine.knarr("certificate check @data @root").success();
        machine.kubectl("get node node-1");
    });
}

#[test]
fn a_user_s_certificate_signed_with_openssl_is_accepted() {
    alone(|machine| {
        let _up = machine.up();
        // OpenSSL 3.0 makes X.509 v1 of this.
        let script = "openssl req -newkey rsa:2048 -nodes -keyout alice.key -subj /CN=alice | \
            openssl x509 -req -CA data/pki/ca.crt -CAkey data/pki/ca.key -days 1 -out alice.crt";
        Outcome::of(Command::new("sh").args(["-c", script]).current_dir(machine.path("")))
            .success();
        let path = |name: &str| machine.path(name).display().to_string();
        let (certificate, key) = (path("alice.crt"), path("alice.key"));
        machine.kubectl(&format!(
            "config set-credentials alice --client-certificate {certificate} --client-key {key}"
        ));
        let user = machine.json("auth whoami --user alice");
        assert_eq!(user["status"]["userInfo"]["username"], "alice");
    });
}
