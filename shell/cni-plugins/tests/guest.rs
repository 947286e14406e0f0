//! Plugins for links that not every kernel has, beside the reference ones, on one that has them.

use knarr_test_vm::Guest;

#[test]
fn links_that_not_every_kernel_has_are_those_of_the_reference_plugins() {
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
