//! A start on a machine without a hardware random number generator, right after its boot.

use knarr_e2e::alone;
use knarr_test_vm::Guest;

/// Otherwise the first key generation of a static binary polls `/dev/random` for ever.
#[test]
fn start_makes_the_kernel_initialize_its_random_pool() {
    alone(|machine| {
        let mut guest = Guest::new();
        let knarr = machine.binary().display();
        guest.program(machine.binary());
        let is_ready = "dmesg | grep -c 'crng init done'";
        let said = guest.run(&format!(
            "echo before $({is_ready}); {knarr} version >/dev/null; echo after $({is_ready})"
        ));
        assert!(said.contains("before 0") && said.contains("after 1"), "{said}");
    });
}
