//! A sandbox's network namespace is pinned in `/var/run/netns` for as long as the sandbox runs.

use std::fs;
use std::os::unix::fs::MetadataExt;

use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::support::{World, netns_pin};

fn netns(world: &World, sandbox: &str) -> String {
    world.runtime().config_and_netns(sandbox).unwrap().1.unwrap()
}

#[test]
fn pin_survives_a_restart_and_ends_with_the_sandbox() {
    let mut world = World::new();
    let sandbox = world.sandbox();
    let pin = netns_pin(&sandbox);
    let inode = |path: &str| fs::metadata(path).unwrap().ino();
    assert_eq!(inode(&pin), inode(&format!("/proc/{}/ns/net", world.shim_of(&sandbox))));
    assert_eq!(netns(&world, &sandbox), pin);
    world.close();
    world.open();
    assert_eq!(netns(&world, &sandbox), pin);
    world.runtime().stop_pod_sandbox(&sandbox).unwrap();
    assert!(!fs::exists(pin).unwrap());
    world.finish();
}

#[test]
fn pins_are_removed_after_a_crash_and_by_cleanup() {
    let mut world = World::new();
    let (crashed, running) = (world.sandbox(), world.sandbox());
    let shim = Pid::from_raw(world.shim_of(&crashed)).unwrap();
    world.close();
    kill_process(shim, Signal::KILL).unwrap();
    waitpid(Some(shim), WaitOptions::empty()).unwrap();
    let pinned = || [&crashed, &running].map(|id| fs::exists(netns_pin(id)).unwrap());
    assert_eq!(pinned(), [true, true]);
    world.open();
    assert_eq!(pinned(), [false, true]);
    world.close();
    knarr_sandbox::cleanup(&world.state_dir()).unwrap();
    assert_eq!(pinned(), [false, false]);
    world.assert_clean();
}

/// Earlier releases made no pin, and a crash can leave the file without its mount.
#[test]
fn sandbox_without_a_pin_is_reached_through_its_shim() {
    let mut world = World::new();
    let (earlier, interrupted) = (world.sandbox(), world.sandbox());
    world.close();
    for sandbox in [&earlier, &interrupted] {
        unmount(netns_pin(sandbox), UnmountFlags::DETACH).unwrap();
    }
    fs::remove_file(netns_pin(&earlier)).unwrap();
    world.open();
    for sandbox in [&earlier, &interrupted] {
        assert_eq!(netns(&world, sandbox), format!("/proc/{}/ns/net", world.shim_of(sandbox)));
    }
    world.finish();
}
