//! Compares the plugins for link types that not every kernel has with the reference ones, in a
//! guest whose kernel has them.

use knarr_test_vm::Guest;

#[test]
fn kernel_module_dependent_tests_pass_in_a_guest() {
    let mut guest = Guest::new();
    guest.programs("/usr/lib/cni");
    for program in ["bridge", "ip", "ip6tables-save", "iptables-save", "nft", "tc"] {
        guest.program(format!("/usr/sbin/{program}"));
    }
    guest.program("/usr/bin/nsenter");
    // Load modules up front: the kernel does not wait for one that another thread is loading.
    for module in ["8021q", "bridge", "ipvlan", "macvlan", "nf_tables", "veth", "vrf"] {
        guest.module(module);
    }
    guest.run_tests(&["beside --ignored"]);
}
