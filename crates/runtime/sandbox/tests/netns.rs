//! A sandbox's network namespace is pinned in `/var/run/netns` for as long as the sandbox runs.

use std::fs;
use std::os::unix::fs::MetadataExt;

use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::support::{Fixture, netns_pin};

fn netns(fixture: &Fixture, sandbox: &str) -> String {
    fixture.runtime().config_and_netns(sandbox).unwrap().1.unwrap()
}

#[test]
fn pin_survives_a_restart_and_ends_with_the_sandbox() {
    let mut fixture = Fixture::new();
    let sandbox = fixture.sandbox();
    let pin = netns_pin(&sandbox);
    let inode = |path: &str| fs::metadata(path).unwrap().ino();
    assert_eq!(inode(&pin), inode(&format!("/proc/{}/ns/net", fixture.shim_of(&sandbox))));
    assert_eq!(netns(&fixture, &sandbox), pin);
    fixture.close();
    fixture.open();
    assert_eq!(netns(&fixture, &sandbox), pin);
    fixture.runtime().stop_pod_sandbox(&sandbox).unwrap();
    assert!(!fs::exists(pin).unwrap());
    fixture.finish();
}

#[test]
fn pins_are_removed_after_a_crash_and_by_cleanup() {
    let mut fixture = Fixture::new();
    let crashed = fixture.sandbox();
    let running = fixture.sandbox();
    let shim = Pid::from_raw(fixture.shim_of(&crashed)).unwrap();

    fixture.close();
    kill_process(shim, Signal::KILL).unwrap();
    waitpid(Some(shim), WaitOptions::empty()).unwrap();
    let pinned = || [&crashed, &running].map(|id| fs::exists(netns_pin(id)).unwrap());
    assert_eq!(pinned(), [true, true]);

    fixture.open();
    assert_eq!(pinned(), [false, true]);

    fixture.close();
    knarr_sandbox::cleanup(&fixture.state_dir()).unwrap();
    assert_eq!(pinned(), [false, false]);
    fixture.assert_clean();
}

/// Earlier releases made no pin, and a crash can leave the file without its mount.
#[test]
fn sandbox_without_a_pin_is_reached_through_its_shim() {
    let mut fixture = Fixture::new();
    let earlier = fixture.sandbox();
    let interrupted = fixture.sandbox();

    fixture.close();
    for sandbox in [&earlier, &interrupted] {
        unmount(netns_pin(sandbox), UnmountFlags::DETACH).unwrap();
    }
    fs::remove_file(netns_pin(&earlier)).unwrap();

    fixture.open();
    for sandbox in [&earlier, &interrupted] {
        assert_eq!(netns(&fixture, sandbox), format!("/proc/{}/ns/net", fixture.shim_of(sandbox)));
    }
    fixture.finish();
}
