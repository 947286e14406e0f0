//! Runs the tests that need optional kernel features in a VM.

use knarr_test_vm::Guest;

#[test]
fn wireguard_encrypts_between_nodes() {
    let mut guest = Guest::new();
    guest.program("/usr/sbin/ip");
    guest.program("/usr/sbin/nft");
    // Load modules up front: the kernel does not wait for one that another thread is loading.
    for module in ["wireguard", "veth", "nf_tables", "nft_chain_nat", "nft_masq"] {
        guest.module(module);
    }
    guest.run_tests(&["wireguard --ignored"]);
}
