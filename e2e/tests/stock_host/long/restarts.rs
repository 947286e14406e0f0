//! Traffic while systemd restarts and stops knarr.

use std::process::Command;

use knarr_e2e::{Outcome, alone_within, eventually};

use crate::data_plane::load::{GATEWAY_AND_DNS, Load, backend};
use crate::stock_host::{GUEST, Host, LIMIT, PATIENCE};

const CRASH: &str = "systemctl kill --kill-whom=main --signal=KILL knarr";
const LISTENERS: &str = "ss --listening --tcp --udp --numeric --processes | grep knarr || true";

#[test]
fn no_request_fails_across_restarts_and_a_stop_leaves_no_listener() {
    alone_within(LIMIT, |machine| {
        let mut host = Host::boot(machine, &[]);
        host.install();
        let _backend = backend(machine, Command::new("/usr/bin/python3"), "10.0.2.2");
        Outcome::of(Command::new("ip").args(["route", "add", "10.43.0.10", "via", GUEST]))
            .success();
        host.assert_serves("after the installation");
        let load = Load::start(GUEST, GATEWAY_AND_DNS, PATIENCE);

        host.run("systemctl restart knarr");
        load.assert_no_failure("after a restart");

        host.run(CRASH);
        eventually(PATIENCE, "systemd restarts knarr", || {
            let state = host.guest.run("sleep 1; systemctl show knarr -p NRestarts,SubState");
            state.contains("NRestarts=1") && state.contains("SubState=running")
        });
        load.assert_no_failure("after a crash");
        drop(load);

        host.run("systemctl stop knarr");
        assert_eq!(host.run(LISTENERS), "");

        // systemd runs nothing when it stops a service that waits for its restart.
        host.run("mkdir /run/systemd/system/knarr.service.d");
        host.write("/run/systemd/system/knarr.service.d/slow.conf", "[Service]\nRestartSec=1h");
        host.run(&format!("systemctl daemon-reload; systemctl start knarr; {CRASH}"));
        assert!(host.run(LISTENERS).contains("knarr-dataplane"));
        host.run("systemctl stop knarr");
        eventually(PATIENCE, "the data plane stops", || host.run(LISTENERS).is_empty());
    });
}
