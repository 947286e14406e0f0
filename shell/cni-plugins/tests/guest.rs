//! Plugins for links that not every kernel has, beside the reference ones, on one that has them.

use knarr_test_vm::Guest;

#[test]
fn kernel_module_dependent_tests_pass_in_a_guest() {
    let mut guest = Guest::new();
    guest.programs("/usr/lib/cni");
    for program in ["bridge", "ip", "ip6tables-save", "iptables-save", "nft", "tc"] {
        guest.program(format!("/usr/sbin/{program}"));
    }
    guest.program("/usr/bin/nsenter");
    // Who asks for a module that another thread has just asked for does not wait for it.
    for module in ["8021q", "bridge", "ipvlan", "macvlan", "nf_tables", "veth", "vrf"] {
        guest.module(module);
    }
    guest.run_tests(&["beside --ignored"]);
}
