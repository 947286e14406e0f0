//! Traffic during the upgrade from a release that `scripts/build-releases` has built.

use std::fs;
use std::process::Command;

use knarr_e2e::{Outcome, PATIENCE, alone};
use rustix::process::Signal;

use super::load::{GATEWAY_AND_DNS, Load};
use super::{NODE, PROXY, PUBLISH};
use super::{assert_follows_the_api, echo, install, processes, until_replaced, up, web};

#[test]
fn no_request_fails_across_the_upgrade_from_format_5() {
    alone(|machine| {
        let release = machine.program("../releases/0e767edd");
        fs::copy(release, machine.path("knarr")).expect("run scripts/build-releases first");
        let import = format!("images import {} @root", machine.archive("nginx").display());
        let import = machine.command(&import);
        Outcome::of(Command::new(machine.path("knarr")).args(import.get_args())).success();

        let mut old = up(machine, PUBLISH);
        web(machine);
        let _echo = echo(machine);
        let load = Load::start("127.0.0.1", &format!("{GATEWAY_AND_DNS} published"), PATIENCE);
        let old_processes = processes(machine);
        let containers =
            || machine.values("pods", ".items[*].status.containerStatuses[*].containerID");
        let old_containers = containers();

        install(machine);
        assert!(old.end(Signal::USR2).success());
        load.assert_no_failure("between the releases");
        let _new = up(machine, PUBLISH);
        until_replaced(machine, NODE, old_processes[0]);
        until_replaced(machine, PROXY, old_processes[2]);

        assert_follows_the_api(machine, "upgraded");
        load.assert_no_failure("after the upgrade");
        assert_eq!(containers(), old_containers);
    });
}
