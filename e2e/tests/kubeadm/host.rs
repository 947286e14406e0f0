//! Gives a test's machine private copies of the paths and settings that kubeadm and upstream's
//! kubelet change, so that both run with their default paths and leave nothing behind.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use knarr_e2e::{Machine, Outcome};

/// No namespace isolates these sysctls. The kubelet writes them unless they have these values.
const SYSCTLS: [(&str, &str); 6] = [
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/keys/root_maxbytes", "25000000"),
];

const MOUNTS: &str = r#"
    for dir in /etc /usr/libexec; do
        mkdir -p "upper$dir" "work$dir"
        mount -t overlay -o "lowerdir=$dir,upperdir=$PWD/upper$dir,workdir=$PWD/work$dir" own $dir
    done
    for dir in /var/lib /var/log; do
        mkdir -p "empty$dir"
        mount --bind "empty$dir" $dir
    done
    # A user namespace may mount /proc only if one without mounts on top exists.
    mkdir proc; mount -t proc proc proc
    mount --make-rshared /
    rm -rf /etc/kubernetes /etc/knarr /etc/resolv.conf /etc/hosts /etc/hostname
    echo host-1 | tee /etc/hostname >/proc/sys/kernel/hostname
    printf '127.0.0.1 %s\n' localhost host-1 >/etc/hosts
    echo 'nameserver 127.0.0.1' >/etc/resolv.conf
    echo 1 >/proc/sys/net/ipv4/ip_forward"#;

/// Call it before anything else runs on the machine.
pub(crate) fn isolate(machine: &Machine) {
    let dir = machine.path("host");
    fs::create_dir(&dir).unwrap();
    Outcome::of(Command::new("sh").args(["-ec", MOUNTS]).current_dir(&dir)).success();
    for (name, value) in SYSCTLS {
        let file = dir.join(name.replace('/', "."));
        fs::write(&file, value).unwrap();
        let sysctl = Path::new("/proc/sys").join(name);
        Outcome::of(Command::new("mount").arg("--bind").args([file, sysctl])).success();
    }
}

/// Creates the machine's own cgroup in every hierarchy, and returns its path.
pub(super) fn cgroup_root(machine: &Machine) -> String {
    let name = machine.claim_cgroup();
    let top = Path::new("/sys/fs/cgroup");
    let below = fs::read_dir(top).unwrap().map(|entry| entry.unwrap().path());
    let is_cgroup = |dir: &PathBuf| dir.join("cgroup.procs").exists();
    let top = top.to_owned();

    for hierarchy in if is_cgroup(&top) { vec![top] } else { below.filter(is_cgroup).collect() } {
        let cgroup = hierarchy.join(&name);
        fs::create_dir_all(&cgroup).unwrap();
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if let Ok(inherited) = fs::read(hierarchy.join(file)) {
                fs::write(cgroup.join(file), inherited).unwrap();
            }
        }
    }
    format!("/{name}")
}

/// Writes a file and creates its directory.
pub(super) fn write(path: &str, text: &str) {
    fs::create_dir_all(Path::new(path).parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}
