//! Runs the quota tests in a VM, as the host's kernel may lack project quotas.

#[test]
fn project_quota_tests_pass_in_a_guest() {
    let mut guest = knarr_test_vm::Guest::new();
    guest.program("/usr/sbin/mke2fs");
    guest.program("/usr/sbin/mkfs.xfs");
    guest.run_tests(&["quota --ignored"]);
}
