//! Runs the container tests in a VM on Debian's cloud kernel, which has pure cgroup v2 and
//! AppArmor. The host may have neither.

use knarr_test_vm::Guest;

use crate::support;

fn guest() -> Guest {
    let mut guest = Guest::new();
    guest.program(env!("CARGO_BIN_EXE_knarr-pod-shim"));
    guest.program(support::probe_program());
    guest
}

#[test]
fn sandbox_tests_pass_in_a_cgroup_v2_only_guest() {
    let mut guest = guest();
    guest.program("/usr/bin/unshare");
    let modules = [
        "containers --include-ignored",
        "deaths",
        "hostile",
        "parity",
        "rootfs",
        "probes --include-ignored",
    ];
    let said = guest.run_tests(&modules);
    assert!(said.contains("control groups: cpuset cpu io memory"), "{said}");
}

#[test]
fn apparmor_tests_pass_in_a_guest() {
    let mut guest = guest();
    // With the parser, containers get the default profile.
    guest.program("/usr/sbin/apparmor_parser");
    // These select the ABI that the profile is compiled for.
    for path in [
        "/etc/apparmor/parser.conf",
        "/usr/share/apparmor-features/features",
        "/etc/apparmor.d/abi/3.0",
    ] {
        guest.file(path, std::fs::read(path).unwrap());
    }

    guest.run_tests(&["apparmor --ignored"]);
}

/// An SELinux policy in which only MCS categories separate containers.
fn policy() -> Vec<u8> {
    const SIDS: &str = "kernel security unlabeled fs file file_labels init any_socket port netif \
        netmsg node igmp_packet icmp_socket tcp_socket sysctl_modprobe sysctl sysctl_fs \
        sysctl_kernel sysctl_net sysctl_net_unix sysctl_vm sysctl_dev kmod policy scmp_packet \
        devnull";
    const HOST: &str = "(system_u system_r host_t ((s0) (s0 (range c0 c1023))))";

    let categories: Vec<String> = (0..1024).map(|number| format!("c{number}")).collect();
    let each = |names: &mut dyn Iterator<Item = &str>, row: &dyn Fn(&str) -> String| {
        names.map(row).collect::<String>()
    };
    let text = format!(
        "(mls true) (handleunknown allow)
        (class process (transition dyntransition)) (class file (read write open))
        (class dir (read)) (classorder (process file dir))
        {sids} (sidorder ({SIDS})) {contexts}
        (sensitivity s0) (sensitivityorder (s0))
        {declared} (categoryorder ({ordered})) (sensitivitycategory s0 (range c0 c1023))
        (user system_u) (role system_r) (role object_r)
        (type host_t) (type container_t) (type container_file_t)
        (userrole system_u system_r) (userrole system_u object_r)
        (roletype system_r host_t) (roletype system_r container_t)
        (roletype object_r host_t) (roletype object_r container_file_t)
        (userlevel system_u (s0)) (userrange system_u ((s0) (s0 (range c0 c1023))))
        (fsuse xattr ext4 (system_u object_r host_t ((s0) (s0))))
        (fsuse trans tmpfs (system_u object_r host_t ((s0) (s0))))
        (typeattribute any) (typeattributeset any (host_t container_t container_file_t))
        (allow any any (process (transition dyntransition)))
        (allow any any (file (read write open))) (allow any any (dir (read)))
        (mlsconstrain (file (read write open)) (dom h1 h2))",
        sids = each(&mut SIDS.split_whitespace(), &|sid| format!("(sid {sid})")),
        contexts = each(&mut SIDS.split_whitespace(), &|sid| format!("(sidcontext {sid} {HOST})")),
        declared =
            each(&mut categories.iter().map(String::as_str), &|name| format!("(category {name})")),
        ordered = categories.join(" "),
    );

    let dir = tempfile::tempdir().unwrap();
    let [source, binary] = ["policy.cil", "policy"].map(|name| dir.path().join(name));
    std::fs::write(&source, text).unwrap();
    let mut compiler = std::process::Command::new("secilc");
    compiler.args(["-c", "31", "-f", "/dev/null", "-o"]).arg(&binary).arg(source);
    assert!(compiler.status().unwrap().success());
    std::fs::read(binary).unwrap()
}

#[test]
fn selinux_tests_pass_in_a_guest() {
    let mut guest = guest();
    guest.kernel_parameter("security=selinux");
    guest.file("/policy", policy());
    let contexts = "process = \"system_u:system_r:container_t:s0\"
        file = \"system_u:object_r:container_file_t:s0\"";
    guest.file("/etc/selinux/targeted/contexts/lxc_contexts", contexts);
    guest.run_tests(&["selinux --ignored"]);
}
