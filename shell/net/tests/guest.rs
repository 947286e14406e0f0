//! Runs the tests that need optional kernel features in a VM.

use knarr_test_vm::Guest;

#[test]
fn wireguard_encrypts_between_nodes() {
    let mut guest = Guest::new();
    guest.program("/usr/sbin/ip");
    guest.module("wireguard");
    guest.run_tests(&["wireguard --ignored"]);
}
